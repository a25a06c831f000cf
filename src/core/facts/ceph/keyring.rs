//! Parses a keyring to find the type of a user's key and whether Ceph can read the file. No I/O.
//! Only the key's header is decoded, and no key material is kept.
//!
//! Follows `KeyRing::decode_plaintext` and `CryptoKey::decode` (Ceph `src/auth`; verified on
//! 16.2.15, 18.2.7 and 20.2.4). The file has ceph.conf syntax, with one section per user that holds
//! `key`, `caps SERVICE` and `auid`. Any other line, or an undecodable key of any user, makes Ceph
//! reject the whole file. A key is the base64 of: type (le16), creation time (2 × le32), length
//! (le16), secret.

use crate::base::reading::{Failure, Origin};
use crate::facts::ceph::conf::{
    SectionType, bad_encoding, first_odd_character, first_refused, lines, settings,
};
use libc::{EIO, ENOENT};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The key type that Ceph generates since CVE-2025-30156.
pub const AES256K: &str = "aes256k";
/// The type that every release, kernel and Proxmox VE takes.
pub const AES: &str = "aes";

/// The default user of Ceph's tools and of Proxmox VE. It is never removed.
pub const ADMIN: &str = "admin";

/// The type of a user's key, or why it is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum KeyType {
    /// `aes`, type 1: 40 characters that begin with `AQ`. Known to every release; what
    /// CVE-2025-30156 is about.
    Aes,
    /// `aes256k`, type 2: 60 characters that begin with `Ag`. Known since Ceph 19.2.6, 20.2.4 and
    /// 21.2, and Linux 7.0.
    Aes256k,
    /// Another type, by its number.
    Other(u16),
    /// No release of Ceph reads this file.
    Malformed {
        /// The first line that is wrong, from 1.
        line: usize,
        /// What is wrong with the line. Never quotes it.
        why: String,
    },
    /// The file has no key of the user.
    NoKey,
    /// There is no file.
    NoFile,
}

/// The result of parsing a keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Keyring {
    /// The user's key.
    pub key: KeyType,
    /// The first line with a key, the user's or another's, of a type newer than `aes`: a library
    /// that does not know the type reads nothing of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newer: Option<usize>,
    /// If the file has no key for the user, the first few users that it has keys for:
    /// `client.admin`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    /// The first line that some Ceph releases reject, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub odd: Option<(usize, String)>,
}

/// The maximum length of `others`.
const FEW: usize = 8;

/// Kinds of users (`EntityName::from_str`).
const ENTITIES: [&str; 6] = ["auth", "mon", "osd", "mds", "mgr", "client"];

pub fn read_key(text: &[u8], user: &str) -> Keyring {
    if let Some((line, why)) = bad_encoding(text) {
        return malformed(line, &why);
    }
    let user = format!("client.{user}");
    let mut keyring = Keyring::of(KeyType::NoKey);
    for line in lines(&String::from_utf8_lossy(text)) {
        // Lines outside any section belong to `global`, which is not a user.
        let of_a_user = !["", "global"].contains(&line.section.as_str());
        let wrong = match &line.kind {
            SectionType::Section if of_a_user && !is_entity(&line.section) => {
                Some("its section is not a Ceph user")
            }
            SectionType::Junk => Some("it is neither a section nor `name = value`"),
            SectionType::Option { name, value } if of_a_user && name == "key" => {
                match key_type(value) {
                    Ok(number) => {
                        let key = KeyType::of_type(number);
                        if !matches!(key, KeyType::Aes | KeyType::Other(0)) {
                            keyring.newer.get_or_insert(line.number);
                        }
                        if line.section == user {
                            keyring.key = key;
                        } else if keyring.others.len() < FEW
                            && !keyring.others.contains(&line.section)
                        {
                            keyring.others.push(line.section);
                        }
                        None
                    }
                    Err(why) => Some(why),
                }
            }
            SectionType::Option { name, .. } if of_a_user => misplaced(name),
            SectionType::Section | SectionType::Option { .. } | SectionType::Nothing => None,
        };
        if let Some(why) = wrong {
            return malformed(line.number, why);
        }
    }
    if keyring.key != KeyType::NoKey {
        keyring.others.clear();
    }
    // Unlike `lines`, Ceph does not take a no-break space for a blank.
    keyring.odd =
        first_odd_character(text).or_else(|| first_refused(&String::from_utf8_lossy(text)));
    keyring
}

/// Whether two keyrings have the same key of a user; `None` where one of them has none.
pub fn has_same_key(one: &[u8], other: &[u8], user: &str) -> Option<bool> {
    Some(coded_key(one, user)? == coded_key(other, user)?)
}

/// The users that a keyring has a key of, without `client.`.
pub fn holders(text: &[u8]) -> Vec<String> {
    let keys = settings(&String::from_utf8_lossy(text), "key").into_iter();
    keys.filter_map(|key| Some(key.section.strip_prefix("client.")?.to_owned())).collect()
}

/// The user's key in base64, without padding.
fn coded_key(text: &[u8], user: &str) -> Option<String> {
    let section = format!("client.{user}");
    let found = settings(&String::from_utf8_lossy(text), "key");
    let key = found.into_iter().rfind(|setting| setting.section == section)?.value;
    Some(key.split('=').next()?.to_owned()).filter(|key| !key.is_empty())
}

/// The type of a key as `ceph auth get-key` prints it.
pub fn type_of(key: &str) -> KeyType {
    key_type(key).map_or(KeyType::NoKey, KeyType::of_type)
}

fn malformed(line: usize, why: &str) -> Keyring {
    Keyring::of(KeyType::Malformed { line, why: why.to_owned() })
}

fn is_entity(section: &str) -> bool {
    section.split_once('.').is_some_and(|(kind, _)| ENTITIES.contains(&kind))
}

/// What is wrong with a setting that is no key.
fn misplaced(name: &str) -> Option<&'static str> {
    match name {
        "auid" => None,
        "pending_key" => {
            Some("`pending key` is for `ceph auth`, and no client reads a keyring that has it")
        }
        name if name.strip_prefix("caps_").is_some_and(|service| !service.is_empty()) => None,
        _ => Some("it sets neither `key` nor `caps SERVICE`"),
    }
}

/// Returns a key's type number. Checks the secret's length without decoding it.
fn key_type(value: &str) -> Result<u16, &'static str> {
    const HEADER: usize = 12;
    let coded = value.split('=').next().unwrap_or_default();
    if coded.is_empty() {
        return Err("its key is empty");
    }
    // Selecting a key with a double click misses the `=` padding.
    let whole = value.split_whitespace().next().unwrap_or_default().len();
    if !whole.is_multiple_of(4) && whole < coded.len().next_multiple_of(4) {
        return Err(CUT_OFF);
    }
    let sixbits: Option<Vec<u32>> = coded.bytes().map(sixbit).collect();
    let sixbits = sixbits.ok_or("its key is not base64")?;
    let length = sixbits.len() * 3 / 4;
    let (groups, _) = sixbits.as_chunks::<4>();
    let header: Vec<u8> = groups.iter().take(HEADER / 3).flat_map(decoded).collect();
    let &[low, high, .., length_low, length_high] = header.as_slice() else { return Err(CUT_OFF) };
    let number = u16::from_le_bytes([low, high]);
    let secret = u16::from_le_bytes([length_low, length_high]);
    let least = match KeyType::of_type(number) {
        KeyType::Aes => 16,
        KeyType::Aes256k => 32,
        _ => 0,
    };
    if header.len() < HEADER || secret < least || length < HEADER + usize::from(secret) {
        return Err(CUT_OFF);
    }
    Ok(number)
}

const CUT_OFF: &str = "its key is cut off";

fn sixbit(character: u8) -> Option<u32> {
    let value = match character {
        b'A'..=b'Z' => character - b'A',
        b'a'..=b'z' => character - b'a' + 26,
        b'0'..=b'9' => character - b'0' + 52,
        b'+' => 62,
        b'/' => 63,
        _ => return None,
    };
    Some(value.into())
}

fn decoded(four: &[u32; 4]) -> [u8; 3] {
    let [_, first, second, third] =
        four.iter().fold(0, |all, sixbit| all << 6 | sixbit).to_be_bytes();
    [first, second, third]
}

impl KeyType {
    pub fn is_aes256k(&self) -> bool {
        *self == Self::Aes256k
    }

    fn of_type(number: u16) -> Self {
        match number {
            1 => Self::Aes,
            2 => Self::Aes256k,
            number => Self::Other(number),
        }
    }
}

impl Keyring {
    fn of(key: KeyType) -> Self {
        Self { key, newer: None, others: Vec::new(), odd: None }
    }
    /// Explains a failed connection by a defect in the keyring, if that is certainly the cause: the
    /// client failed with a keyring error before contacting a monitor, and this keyring has
    /// something that it may be unable to parse.
    pub fn why_unread(&self, failure: &Failure) -> Option<String> {
        // 5 (EIO) from 16 to 18, 2 (ENOENT) in 20.
        let not_read = [Some(EIO), Some(ENOENT)].contains(&failure.errno);
        if failure.origin == Origin::Keyring {
            return Some(failure.message.clone());
        }
        match (&self.key, self.newer) {
            _ if failure.origin != Origin::Outside || !not_read => None,
            (KeyType::Malformed { line, why }, _) => Some(format!("line {line}: {why}")),
            (_, Some(line)) => Some(format!(
                "line {line}: a key of a type newer than aes, which Ceph's libraries on this node \
                    do not know (aes256k is known since 19.2.6, 20.2.4 and 21.2)"
            )),
            _ => self.odd.as_ref().map(|(line, why)| format!("line {line}: {why}")),
        }
    }
}

impl fmt::Display for KeyType {
    /// As in `client.admin has …`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Aes => f.write_str("a key of type aes"),
            Self::Aes256k => f.write_str("a key of type aes256k"),
            Self::Other(number) => {
                write!(f, "a key of type {number}, which rbd-preflight does not know")
            }
            Self::Malformed { line, why } => {
                write!(f, "a keyring that Ceph cannot read: line {line}: {why}")
            }
            Self::NoKey => f.write_str("no key in its keyring"),
            Self::NoFile => f.write_str("no keyring"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_no_break_space_is_named_where_the_keyring_was_not_read() {
        let key = "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==";
        for (line, text) in [
            (1, format!("[client.admin]\u{a0}\n\tkey = {key}\n")),
            (2, format!("[client.admin]\n\u{a0}key = {key}\n")),
            (2, format!("[client.admin]\n\tkey =\u{a0}{key}\n")),
        ] {
            // What Ceph 20 answers.
            let failure = Failure::errno("connect", ENOENT);
            let why = read_key(text.as_bytes(), "admin").why_unread(&failure).unwrap_or_default();
            assert!(why.starts_with(&format!("line {line}: it has a no-break space")), "{why}");
        }
    }

    /// A key: its type, the length that it names, and as many bytes of a secret.
    fn coded(number: u16, named: u16, secret: usize) -> String {
        let header = [number.to_le_bytes().as_slice(), &[0x5a; 8], &named.to_le_bytes()].concat();
        let bytes = [header, vec![0xa5; secret]].concat();
        let alphabet: Vec<char> =
            ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['+', '/']).collect();
        let mut text = String::new();
        for chunk in bytes.chunks(3) {
            let whole = [0, chunk[0], *chunk.get(1).unwrap_or(&0), *chunk.get(2).unwrap_or(&0)];
            let whole = u32::from_be_bytes(whole);
            let sixbits = (0..4).map(|at| alphabet[(whole >> (18 - 6 * at)) as usize & 63]);
            text.extend(sixbits.take(chunk.len() + 1));
            text.push_str(&"=".repeat(3 - chunk.len()));
        }
        text
    }

    fn aes() -> String {
        coded(1, 16, 16)
    }

    fn aes256k() -> String {
        coded(2, 32, 32)
    }

    fn key(text: &str) -> KeyType {
        read_key(text.as_bytes(), "admin").key
    }

    #[test]
    fn keys_are_what_ceph_makes() {
        let (aes, aes256k) = (aes(), aes256k());
        assert!(aes.starts_with("AQ") && aes.len() == 40 && aes.ends_with("=="), "{aes}");
        assert!(aes256k.starts_with("Ag") && aes256k.ends_with('='), "{aes256k}");
        assert_eq!(aes256k.len(), 60);
    }

    /// Each as the real 16.2.15 and 20.2.4 took it, by `rbd ls`.
    #[test]
    fn the_type_is_read_from_whatever_ceph_reads() {
        let (aes, aes256k) = (aes(), aes256k());
        let among = format!("[client.admin]\nkey = {aes}\n[mon.]\nkey = {aes}\n");
        for (text, expected) in [
            (format!("[client.admin]\n\tkey = {aes}\n"), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {aes256k}\n"), KeyType::Aes256k),
            (format!("[client.admin]\n\tcaps mon = \"allow *\"\n\tkey = {aes}\n"), KeyType::Aes),
            (format!("[client.admin]\r\n\tkey = {aes}\r\n\tauid = 0\r\n"), KeyType::Aes),
            (format!("# c\n; d\n\n[client.admin]   # e\nkey=\"{aes}\" # f\n"), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {aes} xx\n"), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {aes}==\n"), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {}\\\n{}\n", &aes[..20], &aes[20..]), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {aes256k}\n\tkey = {aes}\n"), KeyType::Aes),
            (format!("[client.a]\nkey = {aes256k}\n[client.admin]\nkey = {aes}\n"), KeyType::Aes),
            (format!("[global]\nfoo = bar\n{among}"), KeyType::Aes),
            (format!("[client.admin]\n\tkey = {}\n", coded(0, 16, 16)), KeyType::Other(0)),
            (format!("[client.admin]\n\tkey = {}\n", coded(3, 48, 48)), KeyType::Other(3)),
            (format!("[client.other]\n\tkey = {aes}\n"), KeyType::NoKey),
            ("[client.admin]\n\tcaps mon = \"allow *\"\n".to_owned(), KeyType::NoKey),
            (format!("{aes}\n"), KeyType::NoKey),
            (String::new(), KeyType::NoKey),
        ] {
            assert_eq!(key(&text), expected, "{text}");
        }
    }

    /// Each refused by the real 16.2.15 (`rbd ls`: 5) and 20.2.4 (2), the one with a byte order
    /// mark by 16.2.15 with an abort.
    #[test]
    fn what_no_ceph_reads_is_named_by_its_line_and_nothing_of_it() {
        let (aes, aes256k) = (aes(), aes256k());
        let good = format!("[client.admin]\n\tkey = {aes}\n");
        for (text, line, why) in [
            (format!("{good}\tpending key = {aes256k}\n"), 3, "pending key"),
            (format!("[client.admin]\n\tkey = {}!{}\n", &aes[..20], &aes[21..]), 2, "not base64"),
            (format!("[client.admin]\n\tkey = {}\n", &aes[..30]), 2, "cut off"),
            (format!("[client.admin]\n\tkey = {}\n", &aes[..38]), 2, "cut off"),
            (format!("[client.admin]\n\tkey = {}\n", coded(1, 16, 12)), 2, "cut off"),
            (format!("[client.admin]\n\tkey = {}\n", coded(2, 16, 16)), 2, "cut off"),
            ("[client.admin]\n\tkey = AQ==\n".to_owned(), 2, "cut off"),
            ("[client.admin]\n\tkey =\n".to_owned(), 2, "empty"),
            (format!("[client.admin]\n\tkey {aes}\n"), 2, "neither `key`"),
            (format!("[client.admin]\n\tKey = {aes}\n"), 2, "neither `key`"),
            (format!("{good}\tcaps = \"allow *\"\n"), 3, "neither `key`"),
            (format!("{good}\n\tfoo = bar\n"), 4, "neither `key`"),
            (format!("{good}{aes256k}x\njunk\n"), 3, "neither `key`"),
            (format!("{good}junk line\n"), 3, "neither a section"),
            (format!("[admin]\n\tkey = {aes}\n{good}"), 1, "not a Ceph user"),
            (format!("\u{feff}{good}"), 1, "byte order mark"),
        ] {
            let found = key(&text);
            let KeyType::Malformed { line: at, why: told } = found else {
                panic!("{found}: {text}")
            };
            assert!(at == line && told.contains(why), "{at}: {told}: {text}");
            assert!(!told.contains(&aes[..20]) && !told.contains(&aes256k[..20]), "{told}");
        }
    }

    #[test]
    fn it_is_why_a_client_did_not_connect_only_where_that_is_sure() {
        let keyring = |text: String| read_key(format!("[client.a]\n{text}\n").as_bytes(), "a");
        let pending = keyring(format!("key = {}\npending key = {}", aes(), aes256k()));
        let newer = keyring(format!("key = {}", aes256k()));
        let old = keyring(format!("key = {}", aes()));
        let why = |keyring: &Keyring, errno| keyring.why_unread(&Failure::errno("connect", errno));
        let why = |keyring, errno| why(keyring, errno).unwrap_or_default();
        assert!(why(&pending, 5).starts_with("line 3: `pending key`"));
        assert!(!why(&pending, 2).is_empty());
        assert!(why(&newer, 5).starts_with("line 2: a key of a type newer"));
        assert_eq!([why(&old, 5), why(&newer, 13), why(&newer, 110)], ["", "", ""]);
        let own = Failure::errno("create a client", 5).on(Origin::Own);
        assert_eq!(pending.why_unread(&own), None);
    }

    #[test]
    fn a_key_of_anybodys_that_an_older_library_cannot_read_is_seen() {
        let text = format!("[client.a]\nkey = {}\n[client.b]\n\nkey = {}\n", aes(), aes256k());
        for (user, key) in [("a", KeyType::Aes), ("b", KeyType::Aes256k)] {
            let expected = Keyring { newer: Some(5), ..Keyring::of(key) };
            assert_eq!(read_key(text.as_bytes(), user), expected);
        }
    }

    #[test]
    fn keys_of_a_user_are_compared_whatever_else_the_files_have() {
        let (one, other) = (aes(), aes256k());
        let plain = format!("[client.a]\n\tkey = {one}\n");
        let among =
            format!("[client.b]\nkey = {other}\n\n[client.a]\ncaps mon = x\nkey=\"{one}\" # c\n");
        let same = |other: &str| has_same_key(plain.as_bytes(), other.as_bytes(), "a");
        assert_eq!([same(&plain), same(&among)], [Some(true); 2]);
        assert_eq!(same(&plain.replace(&one, &other)), Some(false));
        assert_eq!([same(""), same(&plain.replace("client.a", "client.b"))], [None; 2]);
        let expected = [KeyType::Aes, KeyType::Aes256k, KeyType::NoKey];
        assert_eq!([type_of(&one), type_of(&other), type_of("")], expected);
    }

    #[test]
    fn a_keyring_without_the_users_key_says_whose_keys_it_has() {
        let text =
            format!("[client.a]\nkey = {0}\n[client.b]\nkey = {0}\n[client.a]\nkey = {0}\n", aes());
        assert_eq!(read_key(text.as_bytes(), "c").others, ["client.a", "client.b"]);
        assert!(read_key(text.as_bytes(), "a").others.is_empty());
    }
}
