//! Text wrapping, tables and lists. Widths are in terminal columns: a Chinese character takes two,
//! and an escape sequence none.

/// The fewest columns that must remain beside a head for the text to be aligned after it.
const NARROWEST: usize = 24;
/// The indent of wrapped lines if less room than that remains.
const BELOW: usize = 4;
/// The maximum width that a table column is padded to.
const WIDEST_COLUMN: usize = 200;

/// Joins `head` and `text`, wrapped at `width` with a hanging indent. Without a width the result is
/// one line, for scripts. A command between backticks is never broken.
pub fn hanging(head: &str, text: &str, width: Option<usize>) -> String {
    let begin = console::measure_text_width(head);
    let whole = format!("{head}{text}");
    let Some(width) = width.filter(|width| console::measure_text_width(&whole) > *width) else {
        return whole;
    };
    let indent = if begin + NARROWEST > width { BELOW } else { begin };
    let mut out = head.to_owned();
    let mut column = begin;
    for (number, word) in words(text).into_iter().enumerate() {
        let length = console::measure_text_width(word);
        if column + usize::from(number > 0) + length > width && column > indent {
            out = format!("{}\n{:indent$}", out.trim_end(), "");
            column = indent;
        } else if number > 0 {
            out.push(' ');
            column += 1;
        }
        out.push_str(word);
        column += length;
    }
    out
}

/// Splits a text at its spaces. A command between backticks is one word.
pub fn words(text: &str) -> Vec<&str> {
    let mut quoted = false;
    text.split(|c| {
        quoted ^= c == '`';
        c == ' ' && !quoted
    })
    .collect()
}

/// Wraps each line separately, keeping its indent.
pub fn lines(text: &str, width: Option<usize>) -> String {
    let line = |line: &str| {
        let text = line.trim_start();
        hanging(&line[..line.len() - text.len()], text, width) + "\n"
    };
    text.lines().map(line).collect()
}

/// Wraps the lines and turns them into shell comments.
pub fn comments(text: &str, width: Option<usize>) -> String {
    let text = lines(text, width.map(|width| width.saturating_sub(2)));
    text.lines().map(|line| format!("# {line}\n")).collect()
}

/// Formats rows as a table, omitting empty columns. Each column is as wide as its widest cell, and
/// the last cell of a row wraps with a hanging indent.
pub fn columns(indent: &str, rows: &[Vec<String>], width: Option<usize>) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widest = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| console::measure_text_width(cell)).max().unwrap_or(0).min(WIDEST_COLUMN)
    };
    let widths: Vec<usize> = (0..count).map(widest).collect();
    let line = |row: &Vec<String>| {
        let last = row.iter().rposition(|cell| !cell.is_empty()).unwrap_or(0);
        let before = row.iter().zip(&widths).take(last).filter(|(_, width)| **width > 0);
        let padded = before.map(|(cell, width)| {
            console::pad_str(cell, *width, console::Alignment::Left, None).into_owned() + "  "
        });
        let head = indent.to_owned() + &padded.collect::<String>();
        hanging(&head, row.get(last).map_or_default(String::as_str), width).trim_end().to_owned()
            + "\n"
    };
    rows.iter().map(line).collect()
}

/// The items, joined with commas.
pub fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Splits advice into sentences, one per step, dropping the full stops between them. A full stop
/// between backticks does not end a sentence.
pub fn steps(text: &str) -> Vec<&str> {
    let mut steps = Vec::new();
    let mut start = 0;
    let mut quoted = false;
    for (at, character) in text.char_indices() {
        quoted ^= character == '`';
        let next = text[at..].strip_prefix(". ").and_then(|rest| rest.chars().next());
        if !quoted && next.is_some_and(|next| next.is_ascii_uppercase() || next == '`') {
            steps.push(&text[start..at]);
            start = at + ". ".len();
        }
    }
    steps.push(&text[start..]);
    steps
}

/// The text up to the first semicolon.
pub fn first_clause(text: &str) -> &str {
    text.split(';').next().unwrap_or_default()
}

/// Groups the items for which `same` holds, in order of first appearance.
pub fn group_similar<T>(
    items: impl IntoIterator<Item = T>,
    same: impl Fn(&T, &T) -> bool,
) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    for item in items {
        match groups.iter_mut().find(|group| same(&group[0], &item)) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_wraps_below_its_beginning_and_commands_stay_whole() {
        let text = "find out where it is, then run `rbd -p vms status vm-516-disk-1` and wait";
        for (head, width, expected) in [
            ("", None, text),
            (
                "  to do: ",
                Some(200),
                "  to do: find out where it is, then run `rbd -p vms status vm-516-disk-1` and \
                    wait",
            ),
            (
                "  to do: ",
                Some(40),
                "  to do: find out where it is, then run\n         `rbd -p vms status \
                    vm-516-disk-1`\n         and wait",
            ),
            (
                "  a heading that leaves no room: ",
                Some(40),
                "  a heading that leaves no room: find\n    out where it is, then run\n    `rbd -p \
                    vms status vm-516-disk-1`\n    and wait",
            ),
        ] {
            assert_eq!(hanging(head, text, width), expected, "{head:?} {width:?}");
        }
    }

    #[test]
    fn each_sentence_of_advice_is_a_step() {
        for (text, expected) in [
            ("map it again", &["map it again"][..]),
            (
                "Run `a. B`, e.g. now. `check` shows more. Then start it",
                &["Run `a. B`, e.g. now", "`check` shows more", "Then start it"],
            ),
        ] {
            assert_eq!(steps(text), expected);
        }
    }

    #[test]
    fn columns_are_lined_up() {
        let rows = |rows: &[&[&str]]| -> Vec<Vec<String>> {
            rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect()
        };
        for (cells, width, expected) in [
            (rows(&[&["数据库", "a"], &["web", "b"]]), None, "  数据库  a\n  web     b\n"),
            (rows(&[&["a", "", "b"], &["cc", "", ""]]), None, "  a   b\n  cc\n"),
            (
                rows(&[&["scsi0", "one two three four five six"]]),
                Some(34),
                "  scsi0  one two three four five\n         six\n",
            ),
        ] {
            assert_eq!(columns("  ", &cells, width), expected);
        }
    }
}
