//! The images in the docs have their own background, so they are readable in every viewer.

use regex::Regex;
use std::io::Write;
use std::process::{Command, Stdio};

/// Whether a rectangle as large as the image is drawn behind all text.
fn has_background(svg: &str) -> bool {
    let size = Regex::new(r#"viewBox="0 0 (\d+) (\d+)""#).unwrap().captures(svg).unwrap();
    let (width, height) = (&size[1], &size[2]);
    let below = svg.split("<text").next().unwrap();
    below.contains(&format!("<rect width=\"{width}\" height=\"{height}\""))
}

#[test]
fn pictures_have_their_own_background() {
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/docs")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "svg") {
            let svg = std::fs::read_to_string(&path).unwrap();
            assert!(has_background(&svg), "{}", path.display());
        }
    }
}

/// Returns the output of `tests/scripts/recording` for a text, or `None` if the script rejects it.
fn recorded(text: &str, options: &[&str]) -> Option<String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts/recording");
    let mut python = Command::new(script);
    python.args(options);
    let mut python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    python.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = python.wait_with_output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_recording_begins_with_its_end() {
    let steps: String =
        (0..6).map(|step| format!("Step {step} is done.\n\n# command {step}\n<out>\n\n")).collect();
    let told = "VM 516 \"a\" on pve1: repairable: dead\n\
        VM 516 \"a\" on pve1 is running, after 1 try.\n";
    let svg = recorded(&format!("{steps}{told}"), &[]).unwrap();
    let pages: Vec<&str> = svg.split("<g ").skip(1).collect();
    assert!(has_background(&svg) && pages.len() == 6, "{svg}");
    assert!(pages[0].contains("repairable: dead") && pages[0].contains("1 try"), "{svg}");
    assert!(!pages[0].contains("opacity=\"0\""), "the first page shows without animation: {svg}");
    assert!(pages[1..].iter().all(|page| page.contains("opacity=\"0\"")), "{svg}");
    assert!(svg.contains("&lt;out&gt;"), "{svg}");
    assert_eq!(recorded("nothing of it\n", &[]), None);
}

#[test]
fn the_still_has_the_cause_and_the_start() {
    let told = "VM 516 \"a\" on pve1: repairable: the client is dead, so a map fails\n\
        VM 516 \"a\" on pve1 is running, after 1 try.\n";
    let svg = recorded(told, &["--still"]).unwrap();
    assert!(has_background(&svg) && svg.matches("<text").count() == 6, "{svg}");
    assert!(svg.contains("repairable: the client is dead</text>"), "{svg}");
    assert!(svg.contains("is running, after 1 try.</text>"), "{svg}");
}
