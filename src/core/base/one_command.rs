//! Turns a line for bash into one command that a script can run with any shell, or without one.

use crate::base::plain::plain;
use serde::Serializer;

/// Returns the line itself if it only consists of a program and its arguments, and otherwise
/// `bash -c '…'`. It must be bash: dash does not know `$'…'`, and would run a part of such a name
/// as code. A comment stays a comment.
pub fn one_command(line: &str) -> String {
    if line.starts_with('#') {
        plain(line)
    } else if is_only_words(line) {
        line.to_owned()
    } else {
        format!("bash -c '{}'", line.replace('\'', r"'\''"))
    }
}

/// Serializes each line as one command.
pub fn serialize_commands<S: Serializer>(all: &[impl ToString], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(|line| one_command(&line.to_string())))
}

/// Whether splitting the line at spaces and removing its quotes is all that a shell would do.
fn is_only_words(line: &str) -> bool {
    let is_assignment = line.split(' ').next().is_some_and(|first| first.contains('='));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || " _@%+=:,./-".contains(c);
    // `'\''` is a quote within quotes. Without those, every other part is outside of quotes.
    let without_inner_quotes = line.replace(r"'\''", "");
    let mut unquoted = without_inner_quotes.split('\'').step_by(2);
    !is_assignment && unquoted.all(|part| part.chars().all(is_plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_that_needs_a_shell_gets_one() {
        for line in ["rbd unmap /dev/rbd0", "ceph auth caps a mon 'b; c'", r"rm 'it'\''s'", "# a;"]
        {
            assert_eq!(one_command(line), line);
        }
        for (line, command) in [
            ("a && b", "bash -c 'a && b'"),
            ("A=b c", "bash -c 'A=b c'"),
            ("a 'b' >c", r"bash -c 'a '\''b'\'' >c'"),
            (r"a $'\033'", r"bash -c 'a $'\''\033'\'''"),
            ("# a\nb", "# a | b"),
        ] {
            assert_eq!(one_command(line), command);
        }
    }
}
