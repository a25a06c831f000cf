//! Tests `tests/lab/install rust` on machines whose rustup and apt are stand-ins.

use std::process::Command;

const NEEDED: &str = env!("CARGO_PKG_RUST_VERSION");

/// Sets up a clone, and a PATH without this machine's Rust. The files `default` and `override` have
/// the versions that rustup selects, and each stand-in logs what it changes in `calls`.
const SET_UP: &str = r#"
    for name in Cargo.toml tests/lab/{install,lib.sh}; do install -D "$1/$name" "clone/$name"; done
    mkdir bin
    for name in awk cat cp cut dirname dpkg grep mktemp rm sed sleep tail; do
        ln -s "$(command -v "$name")" bin/
    done
    install -m 755 /dev/stdin stub <<'END'
#!/bin/bash
cd "$MACHINE"
case "${0##*/} $*" in
    'rustc --version') version=$(cat override || cat default) && echo "rustc $version (0 0)" ;;
    'rustup toolchain install '*)
        echo "download $3" >>calls
        [ ! -e offline ] || exit 1
        [ -e default ] || echo "$3.1" >default ;;
    'rustup override set '*) echo "override ${4##*/}" >>calls; echo "$5.1" >override ;;
    'rustup '*) echo "$*" >>calls ;;
    'apt-cache show rustup') [ -e trixie ] ;;
    'apt-get '*' install '*)
        echo "apt-get install ${*:7}" >>calls
        [[ $* != *rustup* ]] || { cp stub bin/rustup; cp stub bin/rustc; } ;;
    'dpkg-query '*) printf '%s installed\n' "${@:4}" ;;
    'id -u') echo 0 ;;
esac
END
    for name in apt-cache apt-get cargo dpkg-query id; do cp stub "bin/$name"; done
    : >calls
"#;
const WITH_RUSTUP: &str = "cp stub bin/rustup; cp stub bin/rustc";

struct Outcome {
    has_passed: bool,
    said: String,
    calls: String,
    default: String,
}

/// Installs Rust on a machine that `prepare` has changed.
fn install_on(prepare: &str) -> Outcome {
    let machine = tempfile::tempdir().unwrap();
    let path = machine.path();
    let mut set_up = Command::new("bash");
    set_up.args(["-ec", &format!("{SET_UP}{prepare}"), "bash", env!("CARGO_MANIFEST_DIR")]);
    assert!(set_up.current_dir(path).status().unwrap().success());
    let mut install = Command::new(path.join("clone/tests/lab/install"));
    install.args(["rust", "build"]).env("PATH", path.join("bin")).env("MACHINE", path);
    let output = install.output().unwrap();
    let read = |name| std::fs::read_to_string(path.join(name)).unwrap_or_default();
    Outcome {
        has_passed: output.status.success(),
        said: String::from_utf8(output.stderr).unwrap(),
        calls: read("calls"),
        default: read("default"),
    }
}

#[test]
fn a_rust_that_is_new_enough_is_kept_without_a_word() {
    for version in [&format!("{NEEDED}.0"), "1.1000.0"] {
        for tools in [WITH_RUSTUP, "cp stub bin/rustc"] {
            let outcome = install_on(&format!("{tools}; echo {version} >default"));
            assert!(outcome.has_passed, "{}", outcome.said);
            assert_eq!((&*outcome.said, &*outcome.calls), ("", ""));
        }
    }
}

#[test]
fn an_older_default_toolchain_stays_and_only_the_clone_gets_the_new_one() {
    let outcome = install_on(&format!("{WITH_RUSTUP}; echo 1.99.0 >default"));
    assert!(outcome.has_passed, "{}", outcome.said);
    assert_eq!(outcome.calls, format!("download {NEEDED}\noverride clone\n"));
    assert_eq!(outcome.default, "1.99.0\n");
}

#[test]
fn trixie_without_rust_gets_it_from_debians_rustup() {
    let outcome = install_on(": >trixie");
    assert!(outcome.has_passed, "{}", outcome.said);
    let expected = format!("apt-get install rustup ca-certificates\ndownload {NEEDED}\n");
    assert_eq!(outcome.calls, expected);
}

#[test]
fn without_rustup_nothing_is_installed_and_one_command_is_printed() {
    let debians_rust = ": >trixie; cp stub bin/rustc; echo 1.85.1 >default";
    for (prepare, cause) in [("", "neither that nor rustup"), (debians_rust, "has Rust 1.85.1")] {
        let Outcome { has_passed, said, calls, .. } = install_on(prepare);
        assert!(!has_passed && calls.is_empty() && said.contains(cause), "{said}{calls}");
        let (_, command) = said.split_once("run: ").unwrap();
        assert_eq!(command.lines().count(), 1, "{said}");

        // The command leaves the shell with that Rust. `curl` prints an installer that shows how.
        let home = tempfile::tempdir().unwrap();
        let stand_ins = r#"apt-get() { :; }
            curl() { echo 'mkdir ~/.cargo; echo "echo $*" >~/.cargo/env'; }"#;
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("{stand_ins}\n{command}")]).env("HOME", home.path());
        let printed = String::from_utf8(shell.output().unwrap().stdout).unwrap();
        assert_eq!(printed, format!("-y --default-toolchain {NEEDED}\n"));
    }
}

#[test]
fn a_download_that_fails_ends_with_the_command_to_repeat() {
    let outcome = install_on(&format!("{WITH_RUSTUP}; echo 1.99.0 >default; : >offline"));
    let command = format!("rustup toolchain install {NEEDED} ");
    assert!(!outcome.has_passed && outcome.said.contains(&command), "{}", outcome.said);
    assert_eq!(outcome.calls, format!("download {NEEDED}\n"));
}
