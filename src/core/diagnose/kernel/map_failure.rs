//! Explains a failed `rbd map` from its exit code (an errno) and the kernel log. Proxmox VE shows
//! neither.

use crate::base::reading::Errno;
use crate::diagnose::clients::lock;
use crate::diagnose::finding::Finding;
use crate::diagnose::images::image::ImageCase;
use crate::diagnose::remedies::advice;
use crate::facts::ceph::image::ImageFacts;
use crate::facts::ceph::keyring::KeyType;
use crate::facts::ceph::object_maps::ObjectMaps;
use crate::facts::krbd::messages::{KernelMessage, each_once, parse};
use crate::rbd::action::{ActionReport, ActionResult, Change};
use crate::rbd::features::Features;
use crate::rbd::findings::{Advice, Code, RemedyKind, Severity, Variant};

/// The last failed map of an image, unless a later change may have fixed its cause. The remedy is
/// another try, if one is left: `next` is how the image would be mapped now.
pub fn finding(image: &ImageCase, next: &Change) -> Option<Finding> {
    let failed = last_failure(image)?;
    let (errno, message) = failed.failure()?;
    let logged: Vec<KernelMessage> =
        failed.kernel_log.iter().filter_map(|line| parse(line)).map(|line| line.message).collect();
    let ended = if message.starts_with("error ") { " fails with" } else { ":" };
    let mut detail = match each_once(&failed.kernel_log).as_slice() {
        [] => format!("`rbd map`{ended} {message}"),
        lines => format!("`rbd map`{ended} {message}; the kernel said: {}", lines.join(" | ")),
    };
    let mut meanings: Vec<String> =
        logged.iter().filter(|logged| fits(logged, errno)).map(KernelMessage::meaning).collect();
    meanings.dedup();
    if !meanings.is_empty() {
        detail.push_str(&format!("; that is: {}", meanings.join("; ")));
    }
    let bad_signatures = logged.iter().filter(|it| **it == KernelMessage::SignatureWrong).count();
    if bad_signatures >= SIGNATURES_ARE_OFF && errno.is_none_or(|errno| errno == libc::ETIMEDOUT) {
        return Some(Finding::of(Variant::MessagesUnsigned, detail));
    }
    let keyring = image.storage().and_then(|storage| storage.keyring.as_ref()?.content.known());
    let new_key = keyring.is_some_and(|keyring| keyring.key == KeyType::Aes256k);
    Some(match cause(errno, &logged, by_rbd(message, errno, new_key)) {
        Code::LockBreakNotPermitted => lock::not_permitted(image, &detail),
        Code::ObjectMapBroken => broken_object_map(image, detail),
        // Tried again: libceph's line may be about another client, and a quota may soon have room.
        code @ (Code::KernelTooOld | Code::KernelKeyringRefused) => {
            try_again(image, Finding::new(code, detail), next)
        }
        // The image was read after that, so the monitors answer.
        Code::ClusterUnreachable => {
            try_again(image, Finding::of(Variant::MapUnanswered, detail), next)
        }
        Code::LockDying => {
            let finding = Finding::new(Code::LockDying, detail).fixed_by(RemedyKind::Wait);
            try_again(image, finding, next)
        }
        code @ (Code::NodeClientBlocklisted | Code::MapFailed) => {
            let advice = advice_on(image, errno);
            let variant = match code {
                Code::NodeClientBlocklisted => Variant::MapFailedOfDeadClient { advice },
                _ => Variant::MapFailedFor { advice },
            };
            try_again(image, Finding::of(variant, detail), next)
        }
        // This is a fault of the tool, not of the image.
        Code::CommandUnknown => Finding::new(Code::CommandUnknown, detail),
        code => Finding::new(code, detail).severity(code.severity().max(Severity::Blocker)),
    })
}

/// This many lines about bad signatures during one map are no accident of the network. The kernel
/// logs two for each message.
const SIGNATURES_ARE_OFF: usize = 6;

/// Messages that `rbd map` itself prints, without involving the kernel (Ceph `src/krbd.cc`), and
/// the cause of each.
const WORDS: [(&str, Code); 8] = [
    ("failed to add secret", Code::KernelKeyringRefused),
    ("failed to add ceph secret key", Code::KernelKeyringRefused),
    ("failed to get mon address", Code::MsModeMismatch),
    // Options that this release of `rbd` does not take, most likely of `rbd_default_map_options`.
    ("unknown map option", Code::MapOptionUnknown),
    ("invalid ms_mode value", Code::MapOptionUnknown),
    ("parse map option", Code::MapOptionUnknown),
    // An argument of ours that this release does not know.
    ("unrecognised option", Code::CommandUnknown),
    ("unrecognized option", Code::CommandUnknown),
];

/// The exit codes of `rbd map` when the kernel does not know the key type: 22 (EINVAL), or 524
/// (ENOTSUPP) truncated to eight bits, which reads as ENOMEM.
const KEY_TYPE: [Errno; 2] = [libc::EINVAL, libc::ENOMEM];

/// Returns the cause according to the last recognized line from `rbd`. `new_key` is true for an
/// aes256k key.
fn by_rbd(output: &str, errno: Option<Errno>, new_key: bool) -> Option<Code> {
    let known = |line: &str| WORDS.iter().find(|(words, _)| line.contains(words));
    let (_, code) = output.split('|').rev().find_map(known)?;
    // Linux before 7.0 has 524 for a type of key that it does not know. With any errno but those
    // of `KEY_TYPE` the kernel refuses keys of every type, for lack of rights or quota.
    let is_type =
        output.contains("(524)") || new_key && errno.is_none_or(|errno| KEY_TYPE.contains(&errno));
    let is_refused = *code == Code::KernelKeyringRefused;
    Some(if is_refused && is_type { Code::KeyTypeUnsupported } else { *code })
}

fn try_again(image: &ImageCase, finding: Finding, next: &Change) -> Finding {
    let advice = match next {
        Change::Map { noshare: true, .. } => Advice::MapAgainWithOwnClient,
        _ => Advice::MapAgain,
    };
    let tried = image.fix(finding.clone(), true, vec![next.clone()]).advised(&advice);
    if tried.remedy.kind == RemedyKind::Automatic { tried } else { finding }
}

/// Whether a map failed because the kernel client is dead, regardless of sysfs and the blocklist.
pub fn client_is_dead(image: &ImageCase) -> bool {
    let failure = last_failure(image).and_then(ActionReport::failure);
    failure.is_some_and(|(errno, _)| errno == Some(libc::ESHUTDOWN))
}

fn last_failure<'a>(image: &ImageCase<'a>) -> Option<&'a ActionReport> {
    let maps = image.recent().into_iter().filter(|r| r.action.is_map());
    // A map that was withheld was never tried.
    maps.rev().find(|report| matches!(report.result, ActionResult::Failed { .. }))
}

/// Whether a kernel message can belong to this map, judging by the errno that it implies.
fn fits(message: &KernelMessage, errno: Option<Errno>) -> bool {
    message.map_errno().is_none_or(|expected| errno.is_none_or(|errno| errno == expected))
}

/// Determines the cause from the kernel log, else from the output of `rbd`, else from the errno
/// (`drivers/block/rbd.c`).
fn cause(errno: Option<Errno>, logged: &[KernelMessage], by_rbd: Option<Code>) -> Code {
    use KernelMessage as M;
    let by_kernel_log = logged.iter().rev().filter(|logged| fits(logged, errno)).find_map(
        |message| match message {
            // Any other errno is not about rights: monitors were busy or out of reach.
            M::BlocklistFailed { errno, .. } if [1, 13].contains(errno) => {
                Some(Code::LockBreakNotPermitted)
            }
            M::PostAcquireFailed { .. } | M::ObjectMapSizeMismatch => Some(Code::ObjectMapBroken),
            M::ExternalLock { .. } | M::IncompatibleLockType | M::BlankLockerAddress => {
                Some(Code::LockExternal)
            }
            M::PeerKeepsLock => Some(Code::InUseElsewhere),
            M::UnsupportedFeatures { features } if features.contains(Features::MIGRATING) => {
                Some(Code::ImageMigrating)
            }
            M::UnsupportedFeatures { .. } => Some(Code::FeaturesUnsupported),
            M::PoolMissing { .. } => Some(Code::PoolMissing),
            M::ImageMissing { .. } => Some(Code::ImageMissing),
            M::ParentChainTooLong => Some(Code::ParentChainTooDeep),
            M::NoOwnerAnswers => Some(Code::LockDying),
            M::AuthFailed { .. } => Some(Code::ClusterAuthFailed),
            M::SecretTooBig { .. } => Some(Code::KeyTypeUnsupported),
            M::OldProtocol { .. } | M::ModeNotAllowed { .. } => Some(Code::MsModeMismatch),
            M::FeaturesMissing { .. } => Some(Code::KernelTooOld),
            M::UnknownOption { .. } | M::ExclusiveLockNotEnabled => Some(Code::MapOptionUnknown),
            _ => None,
        },
    );
    by_kernel_log.or(by_rbd).unwrap_or(match errno {
        Some(libc::ESHUTDOWN) => Code::NodeClientBlocklisted,
        Some(libc::EBUSY) => Code::LockExternal,
        Some(libc::EROFS) => Code::InUseElsewhere,
        Some(libc::ENXIO) => Code::FeaturesUnsupported,
        Some(libc::ETIMEDOUT) => Code::ClusterUnreachable,
        _ => Code::MapFailed,
    })
}

fn broken_object_map(image: &ImageCase, detail: String) -> Finding {
    let rebuild = Change::RebuildObjectMap { snapshot: None };
    let action = image.action(rebuild.clone());
    let finding = Finding::new(Code::ObjectMapBroken, detail);
    if image.survey.history.iter().any(|report| report.action == action) {
        return finding;
    }
    // Rebuilding the snapshots' maps first could take long. Without the feature the kernel needs no
    // map, and enabling it again creates new ones.
    let change = match ObjectMaps::of(image.facts).allow_rebuild(None) {
        Ok(()) => rebuild,
        Err(_) => Change::DisableFeatures { features: Features::MAPS & image.facts.features },
    };
    image.fix(finding, image.settings.change.object_map, vec![change])
}

/// What to do about a map that failed for an unknown cause.
fn advice_on(image: &ImageCase, errno: Option<Errno>) -> String {
    let report = advice::report(image.survey.guest.vmid, &ruled_out(image));
    let advice = match errno {
        Some(libc::EPERM | libc::EACCES) => Advice::CompareCaps,
        Some(libc::EIO) => Advice::OsdReadError,
        Some(libc::ENOENT) => Advice::PartOfMapMissing,
        Some(libc::ENOMEM) => Advice::KernelLacksMemory,
        Some(libc::EINVAL) => Advice::MapOptionsRefused,
        Some(libc::ESHUTDOWN) => Advice::MapOfDeadClient,
        // A map that did not end was killed.
        None => Advice::MapTimedOut,
        _ => return report,
    };
    Advice::IfNotThat { advice: advice.text(), otherwise: report }.text()
}

/// Lists the causes that the checks before the map ruled out.
fn ruled_out(image: &ImageCase) -> String {
    let ImageFacts { features, lock, watchers, .. } = image.facts;
    let cluster = image.survey.cluster_facts(image.disk);
    let is_supported = image.kernel().supported.known().is_some_and(|all| all.contains(*features));
    let is_free = lock.known().is_some_and(|lock| lock.lockers.is_empty());
    let lives = image.survey.dead_mappings().next().is_none()
        && cluster.is_some_and(|facts| facts.blocklist.known().is_some());
    let health = cluster.and_then(|facts| facts.health.known());
    let checks = [
        (true, "the image is there and can be read"),
        (is_supported, "the kernel supports all its features"),
        (is_free, "nobody has locked it"),
        (watchers.known().is_some_and(Vec::is_empty), "nobody has it open"),
        (lives, "no kernel client of this node is on the blocklist"),
        (health.is_some_and(|health| health.status == "HEALTH_OK"), "the cluster is healthy"),
    ];
    let passed = checks.iter().filter(|(passed, _)| *passed);
    passed.map(|(_, check)| *check).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_words_come_before_the_errno() {
        let line =
            |text: &str| -> Vec<_> { parse(text).map(|line| line.message).into_iter().collect() };
        let speaks_v1 = "libceph: mon0 (2)10.0.0.1:6789 server is speaking msgr1 protocol";
        let lacks = "libceph: mon0 (1)10.0.0.1:6789 missing required protocol features";
        let lacks_bits = "libceph: mon0 10.0.7.102:6789 feature set mismatch, my 106b84a842a42 < \
            server's 40106b84a842a42, missing 400000000000000";
        for (errno, text, code) in [
            (108, "", Code::NodeClientBlocklisted),
            (13, "rbd: rbd0: failed to blocklist client4127: -13", Code::LockBreakNotPermitted),
            (110, "rbd: rbd0: failed to blocklist client4127: -110", Code::ClusterUnreachable),
            (2, "rbd: rbd0: post-acquire action failed: -2", Code::ObjectMapBroken),
            (22, "rbd: rbd0: object map size mismatch: 2 vs 1", Code::ObjectMapBroken),
            (16, "rbd: rbd0: locked by external mechanism, tag x", Code::LockExternal),
            (30, "rbd: rbd0: peer will not release lock", Code::InUseElsewhere),
            (6, "rbd: image a: image uses unsupported features: 0x40", Code::FeaturesUnsupported),
            (6, "rbd: image a: image uses unsupported features: 0x200", Code::ImageMigrating),
            (110, "rbd: rbd0: no lock owners detected", Code::LockDying),
            (110, "rbd: rbd0: post-acquire action failed: -2", Code::ClusterUnreachable),
            (110, "rbd: rbd7: failed to blocklist client4127: -13", Code::ClusterUnreachable),
            (108, "rbd: rbd7: locked by external mechanism, tag x", Code::NodeClientBlocklisted),
            (110, "", Code::ClusterUnreachable),
            (110, speaks_v1, Code::MsModeMismatch),
            (22, "libceph: secret too big 32", Code::KeyTypeUnsupported),
            (110, lacks_bits, Code::KernelTooOld),
            (110, lacks, Code::KernelTooOld),
            (108, lacks, Code::NodeClientBlocklisted),
            (22, "libceph: Unknown parameter 'rxbounce'", Code::MapOptionUnknown),
            (22, "rbd: bad option at 'rxbounce'", Code::MapOptionUnknown),
            (22, "rbd: rbd0: exclusive-lock feature is not enabled", Code::MapOptionUnknown),
            (110, "rbd: Unknown parameter 'x'", Code::ClusterUnreachable),
            (5, "", Code::MapFailed),
        ] {
            assert_eq!(cause(Some(errno), &line(text), None), code, "{errno} {text}");
        }
    }

    #[test]
    fn rbds_words_come_before_the_errno_and_after_the_kernels() {
        let secret = "error 22 (EINVAL, Invalid argument): rbd: failed to add secret \
            'client.admin' to kernel | rbd: map failed: (22) Invalid argument";
        let key_type = "error 524 (ENOTSUPP, Operation is not supported): rbd: failed to add \
            secret 'client.admin' to kernel | rbd: map failed: (524) Unknown error 524";
        let address = "error 2 (ENOENT, No such file or directory): rbd: failed to get mon address \
            (possible ms_mode mismatch) | rbd: map failed: (2) No such file or directory";
        let option = "error 22 (EINVAL, Invalid argument): rbd: unknown map option 'nonsense' | \
            rbd: couldn't parse map options";
        let mode = "error 22 (EINVAL, Invalid argument): rbd: invalid ms_mode value 'bogus' | rbd: \
            couldn't parse map options";
        let shut_out = "error 108 (ESHUTDOWN, Cannot send after transport endpoint shutdown): rbd: \
            sysfs write failed | rbd: map failed: (108) Cannot send after transport endpoint \
            shutdown";
        for (said, errno, new_key, code) in [
            (secret, 22, true, Some(Code::KeyTypeUnsupported)),
            (secret, 524 & 255, true, Some(Code::KeyTypeUnsupported)),
            (secret, 122, true, Some(Code::KernelKeyringRefused)),
            (secret, 1, true, Some(Code::KernelKeyringRefused)),
            (secret, 22, false, Some(Code::KernelKeyringRefused)),
            (secret, 524 & 255, false, Some(Code::KernelKeyringRefused)),
            (secret, 1, false, Some(Code::KernelKeyringRefused)),
            (key_type, 524 & 255, false, Some(Code::KeyTypeUnsupported)),
            (address, 2, false, Some(Code::MsModeMismatch)),
            (option, 22, false, Some(Code::MapOptionUnknown)),
            (mode, 22, false, Some(Code::MapOptionUnknown)),
            ("exit code 1: rbd: unrecognised option '--x'", 1, false, Some(Code::CommandUnknown)),
            (shut_out, 108, false, None),
            ("", 22, false, None),
        ] {
            let errno = Some(errno);
            assert_eq!(by_rbd(said, errno, new_key), code, "{errno:?} {new_key} {said}");
            let expected = code.unwrap_or(cause(errno, &[], None));
            assert_eq!(cause(errno, &[], code), expected);
        }
        let locked = [KernelMessage::IncompatibleLockType];
        let by_rbd = Some(Code::MsModeMismatch);
        assert_eq!(cause(Some(libc::EBUSY), &locked, by_rbd), Code::LockExternal);
    }
}
