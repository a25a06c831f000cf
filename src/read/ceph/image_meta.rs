//! Reads the records ([`ImageRecords`]) in an image's metadata through the OSD object class `rbd`.

use crate::base::reading::Errno;
use crate::facts::ceph::image_meta::{ImageRecords, PREFIX};
use crate::read::ceph::encoding::{Decoder, encoded_text};
use crate::read::ceph::objects::HeaderObject;
use libc::EIO;

pub fn read_records(header: &HeaderObject) -> Result<ImageRecords, Errno> {
    // Keys are listed in sorted order, so ours come right after their common prefix.
    const MOST: u64 = 8;
    let input = [encoded_text(PREFIX), MOST.to_le_bytes().to_vec()].concat();
    let answer = header.pool().class_call(header.object(), "metadata_list", &input)?;
    Ok(ImageRecords::of(&entries(&mut Decoder::new(&answer)).ok_or(EIO)?))
}

fn entries(answer: &mut Decoder<'_>) -> Option<Vec<(String, String)>> {
    let count = answer.u32()?;
    (0..count).map(|_| Some((answer.text()?, answer.text()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_cut_short_is_not_understood() {
        let answer = [
            2_u32.to_le_bytes().to_vec(),
            encoded_text("a"),
            encoded_text("1"),
            encoded_text("b"),
            encoded_text("2"),
        ]
        .concat();
        let entry = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let expected = Some(vec![entry("a", "1"), entry("b", "2")]);
        let read = |length: usize| entries(&mut Decoder::new(&answer[..length]));
        assert_eq!(read(answer.len()), expected);
        assert!((0..answer.len()).all(|length| read(length).is_none()));
    }
}
