//! Tests of the scripts that run the test suite.

use std::process::Command;

/// `packaging/test` builds the package in such a folder.
#[test]
fn test_programs_run_in_a_folder_with_a_blank_in_its_name() {
    let folder = tempfile::Builder::new().prefix("Büro Test ").tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    let script = "#!/bin/sh\necho \"test result: ok. $*\"\n";
    let install = format!("install -m 755 /dev/stdin \"$1\" <<'END'\n{script}END\n");
    let installed =
        Command::new("sh").args(["-ec", &install, "sh"]).arg(file("program")).status().unwrap();
    assert!(installed.success());
    let programs = format!("one\t{0}\ntwo\t{0}\tmodule::\n", file("program").display());
    std::fs::write(file("programs"), programs).unwrap();
    let mut command = Command::new("tests/lab/side-by-side");
    command
        .arg("2")
        .arg(file("programs"))
        .arg(file("logs"))
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = command.output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{said}");
    assert!(
        said.contains("one: test result: ok. \n")
            && said.contains("two: test result: ok. module::\n"),
        "{said}"
    );
}

#[test]
fn a_test_program_that_hangs_is_ended_and_its_log_is_shown() {
    let folder = tempfile::tempdir().unwrap();
    let (hang, programs) = (folder.path().join("hang"), folder.path().join("programs"));
    std::fs::write(&hang, "echo 'test stuck has been running'; exec sleep 60\n").unwrap();
    std::fs::write(&programs, format!("one\t/bin/sh\t{}\n", hang.display())).unwrap();
    let mut command = Command::new("tests/lab/side-by-side");
    command.arg("1").arg(programs).arg(folder.path().join("logs")).arg("3");
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let said = String::from_utf8(output.stdout).unwrap();
    assert_eq!(said, "test stuck has been running\n   one: ENDED after 3 s\n");
}

/// Runs `tests/run` in a tree where all that it calls is a stub. A stub fails if its path and
/// first argument contain `failing`.
fn whole_suite_passes(failing: &str) -> bool {
    const SCRIPT: &str = r#"
        install -D "$1/tests/run" tests/run
        printf '%s\n' '#!/bin/sh' 'echo "$1"' 'case "$0 $1" in *"$FAILING"*) exit 1 ;; esac' >stub
        for name in bin/{cargo,shellcheck} packaging/{test,ansible/test} \
            tests/lab/{ceph,guest/build,install,lint-python,mail,on-ceph,on-kernel,root} \
            tests/lab/{side-by-side,test-programs} \
            tests/scripts/{metrics/run,workflows}; do
            install -D stub "$name"
        done
        PATH=$PWD/bin:$PATH tests/run"#;
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new("bash");
    command.args(["-ec", SCRIPT, "bash", env!("CARGO_MANIFEST_DIR")]).env("FAILING", failing);
    command.current_dir(folder.path()).output().unwrap().status.success()
}

#[test]
fn the_whole_suite_fails_if_a_part_fails_in_the_background() {
    assert!(whole_suite_passes("no such command"));
    // `packaging/test` is given the lab's absolute path when it tests, and `--build` before that.
    for part in ["tests/lab/side-by-side", "tests/lab/on-kernel", "packaging/test /"] {
        assert!(!whole_suite_passes(part), "{part}");
    }
}
