//! The README's table of faults shows what the tool is worth, and must be the output of
//! `tests/scripts/worth`.

use std::process::Command;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_table_of_faults_is_what_comes_out() {
    let mut worth = Command::new(format!("{ROOT}/tests/scripts/worth"));
    let ran = worth.env("RBD_PREFLIGHT", env!("CARGO_BIN_EXE_rbd-preflight")).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    let table = String::from_utf8(ran.stdout).unwrap();
    let file = format!("{ROOT}/README.md");
    let readme = std::fs::read_to_string(&file).unwrap();
    let heading = table.lines().next().unwrap();
    let begin = readme.find(heading).unwrap_or_else(|| panic!("README has no table `{heading}`"));
    let shown = readme[begin..].split_inclusive("\n\n").next().unwrap().trim_end();
    if std::env::var_os("RBD_PREFLIGHT_WRITE_DOCS").is_some() {
        std::fs::write(&file, readme.replacen(shown, table.trim_end(), 1)).unwrap();
    } else {
        assert!(shown == table.trim_end(), "README does not show what comes out:\n{table}");
    }
}
