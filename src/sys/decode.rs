//! The text of a file, in whichever encoding an editor saved it.

/// Decodes UTF-8, or UTF-16 if a byte-order mark says so (Notepad's "Unicode", PowerShell's `>`).
/// Invalid bytes, such as an umlaut in Latin-1, become U+FFFD. UTF-16 without the mark gives a text
/// with NUL characters, which the parsers of settings and surveys reject.
pub fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "mode: off # größe\n";
        let utf16 =
            |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", little.as_slice()].concat(),
            [b"\xfe\xff", big.as_slice()].concat(),
        ] {
            assert_eq!(decode(&bytes), text, "{bytes:x?}");
        }
        assert_eq!(decode(b"# gr\xf6\xdfe\n"), "# gr\u{fffd}\u{fffd}e\n");
        assert_eq!(decode(b"\xff\xfea\0b"), "a\u{fffd}", "a file that was cut off");
        assert_eq!(decode(b""), "");
    }
}
