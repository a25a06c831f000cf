//! What the lines of krbd and libceph in the kernel's log mean: Linux `drivers/block/rbd.c` and
//! `net/ceph`, the spellings of 4.9 to 7.2. Every errno here is positive.

use crate::base::reading::errno_text;
use crate::facts::krbd::protocol_features::ProtocolFeatures;
use crate::rbd::features::Features;
use libc::{EBUSY, EINVAL, ENOENT, ENXIO, EROFS, ESHUTDOWN, ETIMEDOUT};
use regex::{Captures, Regex};
use std::sync::LazyLock;

/// The subject of a line, from the prefix that `rbd_warn` adds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogSubject {
    /// `rbd: rbd3: …`: a disk, also one whose map still waits for its lock.
    Disk(u32),
    /// `rbd: image vm-516-disk-0: …`, before it has a disk, or a parent.
    Image(String),
    /// `rbd: id 101e4cccf697: …`: an image whose name krbd does not know, most likely a parent.
    ImageId(String),
    /// `rbd: …`: the driver itself.
    Driver,
    /// `libceph: …`: a Ceph client, which all mappings with the same options share.
    Client,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelLine {
    pub about: LogSubject,
    pub message: KernelMessage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LogPrefix {
    Krbd,
    Libceph,
}

/// A message's patterns and its constructor. Each pattern must match everything after the subject.
type MessageRow = (&'static [(LogPrefix, &'static str)], Make);

/// Generates the enum, its explanations and its patterns from one table. Each row has the variant
/// with its fields; after `=>`, the errno of a map that fails for this reason; the explanation,
/// with `+ errno` to append the error; and the patterns, whose capture groups are named after the
/// fields.
macro_rules! messages {
    ($(
        $(#[$doc:meta])*
        $name:ident $({ $($field:ident: $type:ty),* })? $(=> $map:expr)?,
        $meaning:literal $(+ $errno:ident)?:
        $($source:ident $pattern:literal),+;
    )*) => {
        /// What a line says.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum KernelMessage { $($(#[$doc])* $name $({ $($field: $type),* })?),* }

        #[allow(unused_variables)] // not every field is part of each answer
        impl KernelMessage {
            /// Returns the errno of a map that fails for this reason, or `None` if the line does
            /// not explain a failed map.
            pub fn map_errno(&self) -> Option<i32> {
                match self { $(Self::$name $({ $($field),* })? => None$(.or(Some($map)))?),* }
            }

            /// What the line means, to find the cause of a map that failed.
            pub fn meaning(&self) -> String {
                match self {
                    $(Self::$name $({ $($field),* })?
                        => format!($meaning)$( + ": " + &errno_text(*$errno))?),*
                }
            }
        }

        const TABLE: &[MessageRow] = &[$((
            &[$((LogPrefix::$source, $pattern)),+],
            |caught| {
                let _ = caught;
                Some(KernelMessage::$name
                    $({ $($field: FromCapture::of(caught.name(stringify!($field)))?),* })?)
            },
        )),*];
    };
}

// Krbd's older spellings: up to 5.2 `seems dead, breaking lock` and `failed to unlock`; up to 5.10
// `blacklist of … failed`, up to 6.4 `blocklist of … failed` and `failed to acquire exclusive
// lock`.
messages! {
    UnsupportedFeatures { features: Features } => ENXIO, "the kernel cannot map images with \
        {features}":
        Krbd r"image uses unsupported features: 0x(?<features>[0-9a-f]+)";
    PoolMissing { pool: String } => ENOENT, "there is no pool {pool}":
        Krbd r"pool (?<pool>.+) does not exist";
    /// `pool/namespace/image`.
    ImageMissing { image: String } => ENOENT, "there is no image {image}":
        Krbd r"image (?<image>.+/.+) does not exist";
    HeaderInvalid => ENXIO, "the header of the image (format 1) is damaged":
        Krbd r"short header read.*|invalid header";
    ParentChainTooLong => EINVAL, "the clone has more than 16 ancestors":
        Krbd r"parent chain is too long.*";
    ExclusiveLockNotEnabled => EINVAL,
        "the map option `exclusive` or `lock_on_read` needs the feature exclusive-lock, which the \
            image does not have":
        Krbd r"exclusive-lock feature is not enabled";
    LockersUnreadable { errno: i32 }, "the owner of the lock could not be read" + errno:
        Krbd r"failed to get header lockers: (?<errno>-?\d+)";
    WatchersUnreadable { errno: i32 }, "the clients that have the image open could not be \
        read" + errno:
        Krbd r"failed to get watchers: (?<errno>-?\d+)";
    /// A lock of neither krbd nor librbd, such as that of `rbd lock add`, by its tag or its cookie.
    /// Before 2023 the map hung.
    ExternalLock { tag: Option<String>, cookie: Option<String> } => EBUSY, "the image was locked \
        by hand or by a script":
        Krbd r"locked by external mechanism, (?:tag ?(?<tag>.*)|cookie ?(?<cookie>.*))";
    IncompatibleLockType => EBUSY, "the image has a shared lock":
        Krbd r"incompatible lock type detected";
    BlankLockerAddress => EBUSY, "the owner of the lock has no address, so it cannot be fenced":
        Krbd r"locker has a blank address";
    /// Part of normal recovery.
    BreakingLock { client: u64 }, "the lock of client.{client}, which seems gone, is being broken":
        Krbd r"breaking header lock owned by [a-z]+(?<client>\d+)",
        Krbd r"[a-z]+(?<client>\d+) seems dead, breaking lock";
    /// EACCES means that the user lacks permission to blocklist.
    BlocklistFailed { client: u64, errno: i32 } => *errno, "client.{client} could not be put on \
        the OSD blocklist" + errno:
        Krbd r"(?:failed to bl[ao]c?klist [a-z]+|bl[ao]c?klist of [a-z]+)(?<client>\d+)(?: failed)?: (?<errno>-?\d+)";
    BreakFailed { errno: i32 } => *errno, "the lock of a client without a watch could not be \
        broken" + errno:
        Krbd r"failed to break header lock: (?<errno>-?\d+)";
    /// Not caused by another client holding the lock. ESHUTDOWN means that this node's client is
    /// blocklisted.
    LockFailed { errno: i32 } => *errno, "the image's lock could not be taken" + errno:
        Krbd r"failed to lock header: (?<errno>-?\d+)";
    /// The final message after any of the failures above.
    AcquireFailed { errno: i32 } => *errno, "the image's lock could not be taken" + errno:
        Krbd r"failed to acquire (?:exclusive )?lock: (?<errno>-?\d+)";
    /// The image is mapped with the option `exclusive`.
    PeerKeepsLock => EROFS, "the lock's owner is alive and does not release the lock":
        Krbd r"peer will not release lock";
    /// The owner has a watch: it is dying or stuck. krbd asks again.
    NoOwnerAnswers => ETIMEDOUT, "the lock's owner still watches the image, but does not answer":
        Krbd r"no lock owners detected";
    DuplicateOwners, "two clients claim to own the lock":
        Krbd r"duplicate lock owners detected";
    /// krbd asks again.
    RequestFailed { errno: i32 }, "the owner of the lock could not be asked for it" + errno:
        Krbd r"(?:failed to request lock|error requesting lock|failed to decode ResponseMessage): (?<errno>-?\d+)";
    ObjectMapLockFailed { errno: i32 }, "the object map's lock could not be taken" + errno:
        Krbd r"failed to lock object map: (?<errno>-?\d+)";
    /// Part of normal recovery.
    BreakingObjectMapLock { client: u64 }, "the object map's lock of client.{client}, which is \
        gone, is being broken":
        Krbd r"breaking object map lock owned by [a-z]+(?<client>\d+)";
    ObjectMapBreakFailed { errno: i32 }, "the object map's lock could not be broken" + errno:
        Krbd r"failed to (?:break object map lock|get object map lockers): (?<errno>-?\d+)";
    /// The object map needs a rebuild.
    ObjectMapInvalid, "the object map is flagged invalid and not used, which does not stop the map":
        Krbd r"object map is invalid";
    ObjectMapSizeMismatch => EINVAL, "the object map is not as large as the image":
        Krbd r"object map size mismatch.*";
    /// After the lock was taken. ENOENT: it is missing.
    PostAcquireFailed { errno: i32 } => *errno, "the object map could not be loaded" + errno:
        Krbd r"post-acquire action failed: (?<errno>-?\d+)";
    /// The guest's write failed.
    ObjectMapUpdateFailed { errno: i32 }, "the object map could not be written" + errno:
        Krbd r"(?:pre|post|snap) object map update failed: (?<errno>-?\d+)";
    /// The image's lock or its object map's may stay. ESHUTDOWN: this client was put on the
    /// blocklist.
    UnlockFailed { errno: i32 }, "a lock could not be released" + errno:
        Krbd r"failed to unlock(?: header| object map)?: (?<errno>-?\d+)";
    /// An OSD restarted, the network broke, or this client was put on the blocklist.
    WatchLost { errno: i32 }, "the watch on the image was lost" + errno:
        Krbd r"encountered watch error: (?<errno>-?\d+)";
    UnwatchFailed { errno: i32 }, "the watch on the image could not be removed" + errno:
        Krbd r"failed to unwatch: (?<errno>-?\d+)";
    /// With ESHUTDOWN, krbd gives up on this client permanently.
    ReregisterFailed { errno: i32 }, "the watch on the image was lost, and could not be \
        renewed" + errno:
        Krbd r"failed to reregister watch: (?<errno>-?\d+)";
    LockCookieFailed { errno: i32 }, "the lock could not be moved to a new watch" + errno:
        Krbd r"failed to update lock cookie: (?<errno>-?\d+)";
    /// `read`, `write`, `discard` or `zeroout`. The guest sees an I/O error.
    IoFailed { operation: String, errno: i32 }, "a {operation} failed" + errno:
        Krbd r"(?:child )?(?<operation>read|write|discard|zeroout)(?: at objno .*)? result (?<errno>-?\d+).*";
    OsdmapFailed { errno: i32 }, "the monitors did not send the map of the OSDs" + errno:
        Krbd r"failed to get latest osdmap: (?<errno>-?\d+)";
    NoMonitors, "the map was given no monitor":
        Krbd r"no monitor address(?:\(es\)|es)? provided",
        Libceph r"no monitor address(?:\(es\)|es)? provided";
    UnknownOption { option: String } => EINVAL, "the kernel does not know the map option {option}":
        Krbd r"(?:Unknown parameter|bad option at) '(?<option>.*)'",
        Libceph r"Unknown parameter '(?<option>.*)'";
    /// `monitor` is the rank, not the name. The client tries another monitor.
    SessionLost { monitor: u64 }, "the connection to monitor {monitor} was lost":
        Libceph r"mon(?<monitor>\d+) .*session lost.*";
    /// `mon0`, `osd3`.
    SocketFailed { peer: String }, "the connection to {peer} was refused or broke":
        Libceph r"(?<peer>(?:mon|osd)\d+) .*(?:socket closed|socket error|connect error|missed bytes|wrong peer).*";
    AuthFailed { errno: i32 } => *errno, "the monitors refuse the key" + errno:
        Libceph r"auth protocol '.*' (?:(?:m?auth|msgr) authentication(?: to \S+)? failed|init failed): (?<errno>-?\d+)",
        Libceph r"auth method '.*' error (?<errno>-?\d+)",
        Libceph r"error (?<errno>-?\d+) on auth protocol.*";
    /// The kernel reconnects and fails again, until the map times out.
    SignatureWrong, "a message from Ceph was damaged or not signed":
        Libceph r".*signature check failed",
        Libceph r"(?:mon|osd)\d+ .*bad crc/signature";
    /// A key of type aes256k before Linux 7.0.
    SecretTooBig { bytes: u64 } => EINVAL, "the kernel accepts no key of {bytes} bytes (type \
        aes256k)":
        Libceph r"secret too big (?<bytes>\d+)";
    OldProtocol { peer: String } => ETIMEDOUT, "{peer} speaks the protocol msgr1, but ms_mode asks \
        for msgr2":
        Libceph r"(?<peer>(?:mon|osd)\d+) .*server is speaking msgr1 protocol";
    ModeNotAllowed { mode: String } => ETIMEDOUT, "the monitors do not allow connections in the \
        mode {mode}":
        Libceph r"(?:preferred|fallback) mode '(?<mode>.*)' not allowed";
    /// The map fails after a minute of trying.
    FeaturesMissing { missing: ProtocolFeatures } => ETIMEDOUT, "this kernel lacks what the \
        cluster demands: {missing}":
        Libceph r"(?:mon|osd)\d+ .*feature set mismatch, my [0-9a-f]+ < (?:server|peer)'s [0-9a-f]+, missing (?<missing>[0-9a-f]+)",
        Libceph r".*RADOS feature set mismatch: server's required > my supported 0x[0-9a-f]+, missing 0x(?<missing>[0-9a-f]+)",
        Libceph r"(?:mon|osd)\d+ .*missing required protocol features";
    /// Only with the map option `osd_request_timeout`.
    OsdTimeout { osd: u64 }, "OSD {osd} did not answer in time":
        Libceph r"tid \d+ on osd(?<osd>\d+) timeout";
    OsdDown { osd: u64 }, "OSD {osd} is down":
        Libceph r"osd(?<osd>\d+)(?: .*)? down";
}

/// Parses a message field from the capture group of the same name.
trait FromCapture: Sized {
    fn of(group: Option<regex::Match>) -> Option<Self>;
}

impl FromCapture for String {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        Some(group?.as_str().to_owned())
    }
}

impl FromCapture for Option<String> {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        Some(String::of(group))
    }
}

/// An errno: the kernel prints it negative.
impl FromCapture for i32 {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        Some(group?.as_str().parse::<Self>().ok()?.saturating_abs())
    }
}

impl FromCapture for u64 {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        group?.as_str().parse().ok()
    }
}

impl FromCapture for Features {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        u64::from_str_radix(group?.as_str(), 16).ok().map(Self)
    }
}

impl FromCapture for ProtocolFeatures {
    fn of(group: Option<regex::Match>) -> Option<Self> {
        u64::from_str_radix(group.map_or("0", |group| group.as_str()), 16).ok().map(Self)
    }
}

type Make = fn(&Captures) -> Option<KernelMessage>;

impl KernelMessage {
    /// Whether the device's client is on the blocklist, which is the only cause of ESHUTDOWN.
    pub fn shows_dead_client(&self) -> bool {
        match self {
            Self::IoFailed { errno, .. }
            | Self::ReregisterFailed { errno }
            | Self::UnwatchFailed { errno }
            | Self::LockFailed { errno }
            | Self::AcquireFailed { errno }
            | Self::ObjectMapUpdateFailed { errno }
            | Self::UnlockFailed { errno, .. } => *errno == ESHUTDOWN,
            _ => false,
        }
    }
}

/// All patterns, compiled. An invalid pattern is skipped; a test ensures that there is none.
static COMPILED: LazyLock<Vec<(LogPrefix, Regex, Make)>> = LazyLock::new(|| {
    let spellings = TABLE.iter().flat_map(|(all, make)| all.iter().map(move |one| (one, *make)));
    let compile = |((source, pattern), make): (&(LogPrefix, &str), Make)| {
        Some((*source, Regex::new(&format!("^(?:{pattern})$")).ok()?, make))
    };
    spellings.filter_map(compile).collect()
});

/// What a line of the kernel's log means, if it is one of krbd or libceph and known.
pub fn parse(line: &str) -> Option<KernelLine> {
    let line = line.trim_end();
    if let Some(text) = line.strip_prefix("libceph: ") {
        return Some(KernelLine {
            about: LogSubject::Client,
            message: message(LogPrefix::Libceph, text)?,
        });
    }
    let text = line.strip_prefix("rbd: ")?;
    subjects(text).find_map(|(about, text)| {
        Some(KernelLine { about, message: message(LogPrefix::Krbd, text)? })
    })
}

/// Leaves out the lines that repeat an earlier one, in its words or in its meaning.
pub fn each_once(lines: &[String]) -> Vec<&str> {
    let mut seen = Vec::new();
    let is_new = |line: &&str| {
        let meaning = parse(line).ok_or_else(|| (*line).to_owned());
        let is_new = !seen.contains(&meaning);
        if is_new {
            seen.push(meaning);
        }
        is_new
    };
    lines.iter().map(String::as_str).filter(is_new).collect()
}

fn message(source: LogPrefix, text: &str) -> Option<KernelMessage> {
    let mut spellings = COMPILED.iter().filter(|(by, ..)| *by == source);
    spellings.find_map(|(_, pattern, make)| make(&pattern.captures(text)?))
}

/// Yields every way to split a line into subject and message. An image name may contain a colon,
/// and `image p/i does not exist` has no subject.
fn subjects(text: &str) -> impl Iterator<Item = (LogSubject, &str)> {
    let ends = text.match_indices(": ").map(|(at, _)| at);
    let named = ends.filter_map(move |at| Some((subject(&text[..at])?, &text[at + 2..])));
    named.chain([(LogSubject::Driver, text)])
}

fn subject(text: &str) -> Option<LogSubject> {
    if let Some(image) = text.strip_prefix("image ") {
        return Some(LogSubject::Image(image.to_owned()));
    }
    if let Some(id) = text.strip_prefix("id ") {
        return Some(LogSubject::ImageId(id.to_owned()));
    }
    text.strip_prefix("rbd")?.parse().ok().map(LogSubject::Disk)
}

#[cfg(test)]
mod tests {
    use super::*;
    use KernelMessage as M;

    fn message(text: &str) -> Option<KernelMessage> {
        parse(text).map(|line| line.message)
    }

    #[test]
    fn every_pattern_compiles() {
        let expected = TABLE.iter().map(|(spellings, _)| spellings.len()).sum::<usize>();
        assert_eq!(COMPILED.len(), expected);
    }

    #[test]
    fn what_a_line_is_about_is_told() {
        let by_id = LogSubject::ImageId("101e4c".into());
        for (line, about) in [
            ("rbd: rbd12: peer will not release lock", LogSubject::Disk(12)),
            ("rbd: image vm-1: no lock owners detected", LogSubject::Image("vm-1".into())),
            ("rbd: image odd: rbd1: object map is invalid", LogSubject::Image("odd: rbd1".into())),
            ("rbd: id 101e4c: image uses unsupported features: 0x1", by_id),
            ("rbd: pool p does not exist", LogSubject::Driver),
            ("rbd: image p/n/i does not exist", LogSubject::Driver),
            ("libceph: mon0 (1)10.0.0.1:6789 session lost", LogSubject::Client),
        ] {
            assert_eq!(parse(line).unwrap().about, about, "{line}");
        }
    }

    #[test]
    fn every_spelling_of_krbd_is_known() {
        let features = Features(0x40);
        let tag = |tag: &str| M::ExternalLock { tag: Some(tag.into()), cookie: None };
        let cookie = M::ExternalLock { tag: None, cookie: Some("c d".into()) };
        let io = |operation: &str, errno| M::IoFailed { operation: operation.into(), errno };
        for (text, expected) in [
            ("image uses unsupported features: 0x40", M::UnsupportedFeatures { features }),
            ("short header read (want 112 got 0)", M::HeaderInvalid),
            ("invalid header", M::HeaderInvalid),
            ("exclusive-lock feature is not enabled", M::ExclusiveLockNotEnabled),
            ("failed to get header lockers: -5", M::LockersUnreadable { errno: 5 }),
            ("failed to get watchers: -110", M::WatchersUnreadable { errno: 110 }),
            ("locked by external mechanism, tag kube", tag("kube")),
            ("locked by external mechanism, tag ", tag("")),
            ("locked by external mechanism, cookie c d", cookie),
            ("incompatible lock type detected", M::IncompatibleLockType),
            ("locker has a blank address", M::BlankLockerAddress),
            ("breaking header lock owned by client4324", M::BreakingLock { client: 4324 }),
            ("client4324 seems dead, breaking lock", M::BreakingLock { client: 4324 }),
            ("failed to blocklist client4324: -13", M::BlocklistFailed { client: 4324, errno: 13 }),
            ("blocklist of client4324 failed: -13", M::BlocklistFailed { client: 4324, errno: 13 }),
            ("blacklist of client4324 failed: -22", M::BlocklistFailed { client: 4324, errno: 22 }),
            ("failed to break header lock: -5", M::BreakFailed { errno: 5 }),
            ("failed to lock header: -108", M::LockFailed { errno: 108 }),
            ("failed to acquire lock: -110", M::AcquireFailed { errno: 110 }),
            ("failed to acquire exclusive lock: -512", M::AcquireFailed { errno: 512 }),
            ("peer will not release lock", M::PeerKeepsLock),
            ("no lock owners detected", M::NoOwnerAnswers),
            ("duplicate lock owners detected", M::DuplicateOwners),
            ("error requesting lock: -5", M::RequestFailed { errno: 5 }),
            ("failed to request lock: -107", M::RequestFailed { errno: 107 }),
            ("failed to decode ResponseMessage: -22", M::RequestFailed { errno: 22 }),
            ("failed to lock object map: -16", M::ObjectMapLockFailed { errno: 16 }),
            ("breaking object map lock owned by client7", M::BreakingObjectMapLock { client: 7 }),
            ("failed to break object map lock: -5", M::ObjectMapBreakFailed { errno: 5 }),
            ("failed to get object map lockers: -2", M::ObjectMapBreakFailed { errno: 2 }),
            ("object map is invalid", M::ObjectMapInvalid),
            ("object map size mismatch: 4 vs 8", M::ObjectMapSizeMismatch),
            ("post-acquire action failed: -2", M::PostAcquireFailed { errno: 2 }),
            ("pre object map update failed: -108", M::ObjectMapUpdateFailed { errno: 108 }),
            ("post object map update failed: -108", M::ObjectMapUpdateFailed { errno: 108 }),
            ("snap object map update failed: -2", M::ObjectMapUpdateFailed { errno: 2 }),
            ("failed to unlock header: -108", M::UnlockFailed { errno: 108 }),
            ("failed to unlock: -108", M::UnlockFailed { errno: 108 }),
            ("failed to unlock object map: -108", M::UnlockFailed { errno: 108 }),
            ("encountered watch error: -107", M::WatchLost { errno: 107 }),
            ("failed to unwatch: -108", M::UnwatchFailed { errno: 108 }),
            ("failed to reregister watch: -108", M::ReregisterFailed { errno: 108 }),
            ("failed to update lock cookie: -16", M::LockCookieFailed { errno: 16 }),
            ("write result -108", io("write", 108)),
            ("child read result -5", io("read", 5)),
            ("discard at objno 3 0~4194304 result -108", io("discard", 108)),
            ("failed to get latest osdmap: -110", M::OsdmapFailed { errno: 110 }),
        ] {
            for subject in ["rbd0", "image vm-516-disk-0", "id 101e4cccf697"] {
                let line = format!("rbd: {subject}: {text}");
                assert_eq!(message(&line), Some(expected.clone()), "{line}");
            }
        }
    }

    #[test]
    fn every_spelling_of_the_driver_itself_is_known() {
        for (line, expected) in [
            ("rbd: pool a b does not exist", M::PoolMissing { pool: "a b".into() }),
            ("rbd: image p/ns/i does not exist", M::ImageMissing { image: "p/ns/i".into() }),
            ("rbd: image p/i: j does not exist", M::ImageMissing { image: "p/i: j".into() }),
            ("rbd: parent chain is too long (17)", M::ParentChainTooLong),
            ("rbd: no monitor address(es) provided", M::NoMonitors),
            ("rbd: failed to get latest osdmap: -110", M::OsdmapFailed { errno: 110 }),
            ("rbd: Unknown parameter 'rxbounce'", M::UnknownOption { option: "rxbounce".into() }),
            ("rbd: bad option at 'rxbounce'", M::UnknownOption { option: "rxbounce".into() }),
        ] {
            assert_eq!(message(line), Some(expected), "{line}");
        }
    }

    #[test]
    fn every_spelling_of_libceph_is_known() {
        let lost = M::SessionLost { monitor: 2 };
        let socket = |peer: &str| M::SocketFailed { peer: peer.into() };
        let auth = |errno| M::AuthFailed { errno };
        let missing = |bits| M::FeaturesMissing { missing: ProtocolFeatures(bits) };
        let old = M::OldProtocol { peer: "mon0".into() };
        for (text, expected) in [
            ("mon2 (1)10.72.36.245:40083 session lost, hunting for new mon", lost),
            ("mon1 (2)10.0.0.1:3300 socket closed (con state OPEN)", socket("mon1")),
            ("osd3 (1)10.0.0.1:6801 socket error on write", socket("osd3")),
            ("auth protocol 'cephx' mauth authentication failed: -13", auth(13)),
            ("auth protocol 'cephx' auth authentication failed: -13", auth(13)),
            ("auth protocol 'cephx' msgr authentication failed: -13", auth(13)),
            ("auth protocol 'cephx' msgr authentication to osd failed: -1", auth(1)),
            ("secret too big 32", M::SecretTooBig { bytes: 32 }),
            (
                "mon0 10.0.7.102:6789 feature set mismatch, my 106b84a842a42 < server's \
                    40106b84a842a42, missing 400000000000000",
                missing(1 << 58),
            ),
            ("mon0 10.0.7.102:6789 missing required protocol features", missing(0)),
            (
                "RADOS feature set mismatch: server's required > my supported 0x2f018fb87aa4aafe, \
                    missing 0x200000",
                missing(1 << 21),
            ),
            ("mon0 (2)10.0.0.1:6789 server is speaking msgr1 protocol", old),
            ("preferred mode 'crc' not allowed", M::ModeNotAllowed { mode: "crc".into() }),
            ("auth method 'x' error -1", auth(1)),
            ("error -22 on auth protocol 2 init", auth(22)),
            ("tid 12 on osd3 timeout", M::OsdTimeout { osd: 3 }),
            ("osd3 (1)10.0.0.1:6801 down", M::OsdDown { osd: 3 }),
            ("osd3 down", M::OsdDown { osd: 3 }),
            ("Unknown parameter 'ms_mode'", M::UnknownOption { option: "ms_mode".into() }),
            ("no monitor address(es) provided", M::NoMonitors),
        ] {
            assert_eq!(message(&format!("libceph: {text}\n")), Some(expected), "{text}");
        }
    }

    #[test]
    fn a_feature_set_mismatch_is_told_with_what_demands_it() {
        let told = M::FeaturesMissing { missing: ProtocolFeatures(1 << 58) }.meaning();
        assert!(told.contains("CRUSH_TUNABLES5 (bit 58, Linux 4.5 and later)"), "{told}");
    }

    #[test]
    fn other_lines_are_not_guessed_at() {
        for line in [
            "rbd: loaded (major 251)",
            "rbd: rbd0: something new: -5",
            "rbd: rbd0: failed to lock header: -99999999999",
            "rbd: rbd0: failed to lock header: -108 and more",
            "libceph: client4154 fsid c0c55799-7178-41aa-804e-6e900331f900",
            "usb 1-1: failed to lock header: -108",
            "",
        ] {
            assert_eq!(message(line), None, "{line}");
        }
    }
}
