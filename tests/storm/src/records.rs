//! What the guests write: tests/lab/guest/guest.c has the form of a record.

/// One life of a guest, from its log: which number its records have, and what it knows of each
/// disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Life {
    pub nonce: u32,
    pub disks: Vec<Disk>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disk {
    /// The last record that was flushed before any error.
    pub flushed: u32,
    /// What the guest was told first that was wrong.
    pub error: Option<String>,
    /// A record that was read back without an error, and was another.
    pub wrong: Option<String>,
}

impl Life {
    /// The last life in a log: a reset begins another.
    pub fn last(log: &str) -> Option<Self> {
        let at = log.rfind("boot ")?;
        let mut lines =
            log[at..].split_inclusive('\n').filter(|line| line.ends_with('\n')).map(str::trim_end);
        let mut life =
            Self { nonce: lines.next()?.strip_prefix("boot ")?.parse().ok()?, disks: Vec::new() };
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let [what, number, rest @ ..] = &words[..] else { continue };
            let Ok(number) = number.parse::<usize>() else { continue };
            if life.disks.len() <= number {
                life.disks.resize(number + 1, Disk::default());
            }
            let disk = &mut life.disks[number];
            match (*what, rest) {
                ("disk", [flushed]) if disk.error.is_none() => {
                    disk.flushed = flushed.parse().unwrap_or(disk.flushed)
                }
                ("error", ["record", ..]) if disk.error.is_none() && disk.wrong.is_none() => {
                    disk.wrong = Some(line.to_owned())
                }
                ("error", _) if disk.error.is_none() => disk.error = Some(line.to_owned()),
                _ => {}
            }
        }
        Some(life)
    }

    /// The least that is flushed on any disk; it grows while the guest lives.
    pub fn progress(&self) -> u32 {
        self.disks.iter().map(|disk| disk.flushed).min().unwrap_or(0)
    }
}

const BLOCK: usize = 4096;
const SECTOR: usize = 512;
/// So many records are on their way at a time, and may be there or not.
const AT_ONCE: u32 = 4;

/// The number of a whole record of this life.
fn record(block: &[u8], nonce: u32) -> Option<u32> {
    let mut number = None;
    for (index, sector) in block.chunks(SECTOR).enumerate() {
        let words: Vec<u32> = sector
            .chunks(4)
            .map(|word| u32::from_le_bytes(word.try_into().unwrap_or_default()))
            .collect();
        let (sum, words) = words.split_last()?;
        let total = words
            .iter()
            .fold(2_166_136_261_u32, |total, word| (total ^ word).wrapping_mul(16_777_619));
        let is_ours = words[0] == 0x0A63_6572
            && words[1] == nonce
            && words[3] as usize == index
            && *sum == total;
        if !is_ours || number.is_some_and(|number| number != words[2]) {
            return None;
        }
        number = Some(words[2]);
    }
    number
}

/// The flushed records that a disk lacks, in words.
pub fn missing(image: &[u8], nonce: u32, flushed: u32) -> Vec<String> {
    let blocks = u32::try_from(image.len() / BLOCK).unwrap_or(u32::MAX).max(1);
    let mut faults = Vec::new();
    for expected in flushed.saturating_sub(blocks - 1).max(1)..=flushed {
        let at = (expected % blocks) as usize * BLOCK;
        let found = image.get(at..at + BLOCK).and_then(|block| record(block, nonce));
        let newer = expected + blocks;
        let on_its_way = newer <= flushed + AT_ONCE && found.is_none_or(|found| found == newer);
        if found != Some(expected) && !on_its_way {
            faults.push(found.map_or_else(
                || format!("record {expected} is torn or missing"),
                |found| format!("record {found} stands where {expected} was flushed"),
            ));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(nonce: u32, number: u32) -> Vec<u8> {
        let sector =
            |index: u32| {
                let mut words = vec![0x0A63_6572, nonce, number, index];
                words.resize(127, 7);
                words.push(words.iter().fold(2_166_136_261, |total: u32, word| {
                    (total ^ word).wrapping_mul(16_777_619)
                }));
                words.into_iter().flat_map(u32::to_le_bytes).collect::<Vec<u8>>()
            };
        (0..8).flat_map(sector).collect()
    }

    /// A disk of eight blocks after so many records.
    fn disk(nonce: u32, records: u32) -> Vec<u8> {
        let mut image = vec![0; 8 * BLOCK];
        for number in 1..=records {
            let at = (number % 8) as usize * BLOCK;
            image[at..at + BLOCK].copy_from_slice(&block(nonce, number));
        }
        image
    }

    #[test]
    fn each_flushed_record_is_missed() {
        assert_eq!(missing(&disk(5, 20), 5, 20), [""; 0]);
        assert_eq!(missing(&disk(5, 23), 5, 20), [""; 0], "on their way");
        assert_eq!(
            missing(&disk(5, 20), 6, 20).len(),
            4,
            "another life's, but for those that were on their way"
        );
        assert_eq!(missing(&disk(5, 19), 5, 20).len(), 1);
        let mut torn = disk(5, 20);
        torn[20 % 8 * BLOCK + 100] ^= 1;
        assert_eq!(missing(&torn, 5, 20), ["record 20 is torn or missing"]);
        assert_eq!(missing(&disk(5, 30), 5, 20).len(), 6, "somebody wrote on");
    }

    #[test]
    fn a_log_tells_of_its_last_life_up_to_the_first_error() {
        let life = Life::last(
            "boot 7\ndisk 0 4\nboot 8\ndisk 0 4\ndisk 1 4\ndisk 0 8\nerror 1 write 5\ndisk 1 \
                8\ndisk 0 1",
        )
        .unwrap();
        assert_eq!((life.nonce, life.disks[0].flushed, life.disks[1].flushed), (8, 8, 4));
        assert_eq!(life.disks[1].error.as_deref(), Some("error 1 write 5"));
        assert_eq!(life.progress(), 4);
        assert_eq!(Life::last("boo"), None);
        let life = Life::last("boot 7\nerror 0 record 3\n").unwrap();
        assert_eq!(life.disks[0].wrong.as_deref(), Some("error 0 record 3"));
    }
}
