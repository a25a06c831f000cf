//! Turns what Ceph writes as JSON into JSON, so that a field that we never use spoils no answer.

/// What C prints for a number that is not finite.
const NOT_FINITE: [&str; 4] = ["inf", "-inf", "nan", "-nan"];

/// Replaces a bare `inf` or `nan` with `null`, and bytes that are not UTF-8 with U+FFFD.
///
/// Ceph before 18.2.5 and 19.2.7 writes `inf` as a pool's read balance score in a large cluster,
/// and Ceph 16 does so for a pool option with that value.
pub fn to_strict_json(answer: &[u8]) -> String {
    let text = String::from_utf8_lossy(answer);
    let mut json = String::with_capacity(text.len());
    let mut rest = &*text;
    while let Some(start) = rest.find(['"', 'i', 'n', '-']) {
        json.push_str(&rest[..start]);
        rest = &rest[start..];
        if let Some(after) = NOT_FINITE.iter().find_map(|word| rest.strip_prefix(word)) {
            json.push_str("null");
            rest = after;
        } else {
            let length = if rest.starts_with('"') { string_length(rest) } else { 1 };
            json.push_str(&rest[..length]);
            rest = &rest[length..];
        }
    }
    json + rest
}

/// Returns the length of the string that `text` begins with, including its quotes.
fn string_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return index + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_numbers_that_are_not_finite_become_null() {
        let answer =
            b"{\"inf\":inf,\"b\":[-inf, nan,-nan,1.5],\"c\":\"\\\":inf,\\\\\",\"d\":\"\xff\"}";
        let parsed: Value = serde_json::from_str(&to_strict_json(answer)).unwrap();
        let list = json!([null, null, null, 1.5]);
        assert_eq!(parsed, json!({ "inf": null, "b": list, "c": "\":inf,\\", "d": "\u{fffd}" }));
    }
}
