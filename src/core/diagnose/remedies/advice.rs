//! Advice for failures that have no finding of their own: based on the errno, or else what was
//! ruled out and where to report the problem.

use crate::base::reading::{Errno, Failure, Origin};
use crate::rbd::findings::Advice;

pub(crate) fn unread(vmid: u32, failures: &[&Failure]) -> String {
    let advice = failures.iter().filter_map(|failure| match failure.errno {
        Some(errno) => by_errno(errno),
        None if failure.origin == Origin::Late => Some(Advice::NoAnswerInTime),
        None => (failure.origin == Origin::Own).then_some(Advice::RunWithMoreTime),
    });
    let mut advice: Vec<String> = advice.map(|advice| advice.text()).collect();
    advice.dedup();
    if advice.is_empty() {
        let ruled_out = "the cluster answers and accepts the storage's key, and did not report the \
            image as missing";
        return report(vmid, ruled_out);
    }
    Advice::TryAgainAfter { advice: advice.join("; ") }.text()
}

/// What to do about an errno of Ceph's.
pub(crate) fn by_errno(errno: Errno) -> Option<Advice> {
    Some(match errno {
        libc::EPERM | libc::EACCES => Advice::CompareCaps,
        libc::ENOENT => Advice::PartOfImageMissing,
        libc::EIO => Advice::OsdReadError,
        libc::ETIMEDOUT => Advice::NoAnswerInTime,
        libc::ESHUTDOWN => Advice::ClientBlocklisted,
        libc::ENOMEM | libc::EMFILE | libc::ENFILE | libc::EAGAIN => Advice::NodeLacksResources,
        libc::EOPNOTSUPP => Advice::OsdsTooOld,
        libc::ENOSYS => Advice::PluginNotLoaded,
        libc::EBADMSG | libc::EINVAL => Advice::HeaderNotUnderstood,
        _ => return None,
    })
}

/// Returns the advice to file a bug report, for a failure with an unknown cause.
pub(crate) fn report(vmid: u32, ruled_out: &str) -> String {
    let ruled_out = ruled_out.to_owned();
    let vmid = vmid.to_string();
    Advice::ReportUnknownCause { ruled_out, vmid }.text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_errno_that_is_known_says_what_to_do_and_any_other_what_to_send() {
        for (errno, told) in [
            (1, "ceph auth get client.USER"),
            (5, "ceph health detail"),
            (110, "connect_timeout"),
            (108, "ceph osd blocklist ls"),
            (24, "ulimit -a"),
            (95, "ceph versions"),
            (22, "rbd info"),
        ] {
            let failure = Failure::errno("read it", errno);
            let text = unread(516, &[&failure, &failure]);
            assert!(text.contains(told) && text.matches(told).count() == 1, "{errno}: {text}");
        }
        let late = unread(516, &[&Failure::late("read it")]);
        assert!(late.starts_with("Ceph did not answer in time"), "{late}");
        let unknown = [Failure::errno("read it", 75), Failure::new("read it", "not understood")];
        for text in unknown.map(|failure| unread(516, &[&failure])) {
            let told = ["--save-survey 516.json", "ruled out:"];
            assert!(told.iter().all(|words| text.contains(words)), "{text}");
        }
    }
}
