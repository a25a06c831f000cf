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
