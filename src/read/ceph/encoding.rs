//! Ceph's wire encoding (`src/include/encoding.h`): little-endian integers, and strings with a
//! four-byte length prefix.

/// The unread rest of a Ceph reply. Each read consumes bytes from the front, and returns `None` if
/// too few are left.
pub struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.bytes().map(u8::from_le_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.bytes().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.bytes().map(u64::from_le_bytes)
    }

    pub fn i64(&mut self) -> Option<i64> {
        self.bytes().map(i64::from_le_bytes)
    }

    /// Reads a string, replacing invalid UTF-8.
    pub fn text(&mut self) -> Option<String> {
        let length = self.u32()?;
        let (text, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(String::from_utf8_lossy(text).into_owned())
    }

    /// Returns a decoder for the payload of a versioned struct (`ENCODE_START`), which follows its
    /// version, compat version and length. Later versions append their fields.
    pub fn structure(&mut self) -> Option<Self> {
        let _versions: [u8; 2] = self.bytes()?;
        let length = self.u32()?;
        let (inside, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(Self(inside))
    }
}

/// Encodes a string for a request.
pub fn encoded_text(text: &str) -> Vec<u8> {
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    [&length.to_le_bytes()[..], text.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_structure_is_skipped_by_its_length_and_what_is_cut_short_is_none() {
        let bytes = b"\x02\x01\x07\0\0\0\x02\0\0\0abX\x09\0\0\0\0\0\0\0";
        let mut answer = Decoder::new(bytes);
        let mut inside = answer.structure().unwrap();
        let expected = (Some("ab"), Some(b'X'), None);
        assert_eq!((inside.text().as_deref(), inside.u8(), inside.u8()), expected);
        assert_eq!((answer.u64(), answer.u8()), (Some(9), None));
        assert!((0..13).all(|length| Decoder::new(&bytes[..length]).structure().is_none()));
    }

    #[test]
    fn a_text_is_read_as_it_was_written() {
        assert_eq!(
            Decoder::new(&encoded_text("101e4cccf697")).text().as_deref(),
            Some("101e4cccf697")
        );
        assert_eq!(Decoder::new(b"\x0c\0\0\x00101e").text(), None);
    }
}
