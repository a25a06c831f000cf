//! Predicts whether Proxmox VE accepts a storage's keyring, and builds commands that fix it.
//!
//! `PVE::CephConfig::ceph_connect_option` validates the keyring every time a storage is used, with
//! or without krbd and even if the image is already mapped. It dies with "Not a proper rbd
//! authentication file". The rule depends on the version. Up to libpve-storage-perl 9.1.8 (and in
//! all of 5 to 8) it requires `[name]`, directly followed by `key =` and a value ending in `==`,
//! which an aes256k key does not. Since 9.1.9 any value passes. Both reject caps before the key. We
//! therefore extract the regex from the installed module and apply that.

use crate::base::reading::{Failure, Reading};
use crate::sys::limited_read::read_config;
use crate::sys::root::Root;
use regex::bytes::{Regex, RegexBuilder};

pub const CHECK: &str = "/usr/share/perl5/PVE/CephConfig.pm";

/// The regex that a keyring has to match on this node.
pub type KeyringPattern = Reading<Regex>;

/// Extracts the regex from the installed Perl module, without running it.
pub fn installed_check(root: &Root) -> KeyringPattern {
    let what = || format!("read {CHECK}");
    let odd = "its check of a keyring is not one that rbd-preflight knows";
    let text = read_config(root.path(CHECK)).map_err(|error| Failure::io(what(), &error));
    let check = text.and_then(|text| {
        pattern(&String::from_utf8_lossy(&text)).ok_or_else(|| Failure::new(what(), odd))
    });
    check.into()
}

/// Extracts the regex for RBD keyrings from the module's source. Returns `None` if Perl and this
/// program might interpret it differently.
pub fn pattern(module: &str) -> Option<Regex> {
    let (_, check) = module.split_once("ceph_check_keyfile = sub")?;
    let (_, of_rbd) = check.split_once("'rbd'")?;
    let (_, test) = of_rbd.split_once("$content !~ /")?;
    let end = pattern_end(test)?;
    let flags = test[end + 1..].split(';').next()?.trim();
    // A regex after the `elsif` belongs to another storage type.
    if of_rbd.find("elsif").is_some_and(|other| other < of_rbd.len() - test.len())
        || !["", "m"].contains(&flags)
    {
        return None;
    }
    let pattern = &test[..end];
    if has_variables(pattern) {
        return None;
    }
    // PVE reads the file as bytes.
    RegexBuilder::new(pattern).multi_line(flags == "m").unicode(false).build().ok()
}

/// Whether the pattern contains variables, which Perl would interpolate and we cannot.
fn has_variables(pattern: &str) -> bool {
    let after_dollar = pattern.split('$').skip(1).map(|rest| rest.chars().next());
    let anchor = |next: Option<char>| matches!(next, None | Some(')' | '|'));
    pattern.contains('@') || !after_dollar.into_iter().all(anchor)
}

/// Returns the offset of the pattern's closing slash.
fn pattern_end(test: &str) -> Option<usize> {
    let mut escaped = false;
    test.find(|c| {
        let ends = c == '/' && !escaped;
        escaped = c == '\\' && !escaped;
        ends
    })
}

/// Whether a keyring passes the check. Perl treats an empty file or `0` as missing.
pub fn accepts(check: &Regex, text: &[u8]) -> bool {
    !text.is_empty() && text != b"0" && check.is_match(text)
}

/// Whether the check lets a key of type aes256k pass, which ends in only one `=`.
pub fn accepts_aes256k(check: &Regex) -> bool {
    accepts(check, b"[client.a]\n\tkey = Ag=\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a Perl module with this check for RBD keyrings.
    fn module(test: &str) -> String {
        format!(
            "package X;\nmy $ceph_check_keyfile = sub {{\n my ($f, $type) = @_;\n if ($type eq \
                'rbd') {{\n  {test}\n }} elsif ($type eq 'cephfs') {{\n  die if $content !~ \
                /^b$/;\n }}\n}};\n"
        )
    }

    fn check(value: &str) -> Regex {
        pattern(&module(&format!(r"die if $content !~ /\[\S+\]\s*key\s*=\s*{value}\s*$/m;")))
            .unwrap()
    }

    /// The expected results come from libpve-storage-perl 9.1.7 and 9.1.9.
    #[test]
    fn the_checks_of_both_ages_are_tried() {
        let (old, new) = (check(r"\S+=="), check(r"\S+"));
        for (text, by_old, by_new) in [
            ("[client.admin]\n\tkey = AQ==\n", true, true),
            ("[client.admin]\n\tkey = AQ==\n\tcaps mon = \"allow *\"\n", true, true),
            ("[client.admin]\r\n\tkey = AQ==\r\n", true, true),
            ("[client.admin]\n\tkey = Ag=\n", false, true),
            ("[client.admin]\n\tcaps mon = \"allow *\"\n\tkey = AQ==\n", false, false),
            ("[client.admin]\n# mine\n\tkey = AQ==\n", false, false),
            ("[client.admin]\n\tkey = AQ== # mine\n", false, false),
            ("[client.a]\n\tcaps mon = x\n\tkey = AQ==\n[client.b]\nkey = AQ==\n", true, true),
            ("[client.a]\n\u{a0}key = AQ==\n", false, false),
            ("AQ==\n", false, false),
            ("", false, false),
        ] {
            let accepted = (accepts(&old, text.as_bytes()), accepts(&new, text.as_bytes()));
            assert_eq!(accepted, (by_old, by_new), "{text:?}");
        }
    }

    #[test]
    fn a_check_that_is_not_understood_is_none() {
        for test in [
            r"die if $content !~ $re;",
            r"die if $content !~ /$name==/m;",
            r"die if $content !~ /a@b/m;",
            r"die if $content !~ /a/mx;",
            r"die if $content !~ /(?<=a)b/;",
            r"die if $content !~ /a",
            r"return;",
        ] {
            assert!(pattern(&module(test)).is_none(), "{test}");
        }
        assert!(pattern("package X;").is_none());
        let escaped = pattern(&module(r"die if $content !~ /a\/b(c|$)/;")).unwrap();
        assert_eq!(escaped.as_str(), r"a\/b(c|$)");
    }
}
