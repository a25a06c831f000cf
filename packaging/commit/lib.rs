//! Asks git which commit the program is built from, for `rbd-preflight --version`.
//!
//! This is a macro so that cargo rebuilds the program alone after a commit. If a build script had
//! to run again, cargo would rebuild the library and all tests too.

use proc_macro::TokenStream;
use std::process::Command;

/// Expands to the first 12 digits of the commit, or to `""` where there is no git.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    expression().as_deref().unwrap_or(r#""""#).parse().expect("the expression is Rust")
}

fn expression() -> Option<String> {
    // A source without git may have been unpacked inside another project's clone.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let commit = git(&["rev-parse", "HEAD"])?;
    // Cargo watches the files that a program includes, and this one changes with HEAD.
    let log = git(&["rev-parse", "--path-format=absolute", "--git-path", "logs/HEAD"]);
    let log = log.and_then(|log| std::fs::canonicalize(log).ok());
    let watch = log.map(|log| format!("const _: &[u8] = include_bytes!({log:?});"));
    Some(format!(r#"{{ {} "{commit:.12}" }}"#, watch.unwrap_or_default()))
}

/// Returns what git prints in the program's source; `None` if it fails or is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    let source = std::env::var_os("CARGO_MANIFEST_DIR")?;
    let output = Command::new("git").current_dir(source).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
