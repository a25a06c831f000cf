//! Decides whether another client may have written to an image since its guest last did. Both
//! resuming a paused guest and advising to do so follow this rule. Pure.
//!
//! The evidence is the exclusive lock. A client needs it to write, and keeps it until another
//! client requests it. That client releases the lock when it closes the image, so an unlocked image
//! does not prove that there were no other writes.

use crate::base::reading::Reading;
use crate::facts::ceph::image::ImageFacts;
use crate::rbd::features::Features;
use crate::rbd::lock::Locker;

/// Why a guest cannot trust its cached view of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterDoubt {
    /// Another client has owned the lock since.
    LockLost,
    /// The image has no exclusive lock.
    NoLock,
    /// The lock could not be read.
    Unread,
}

impl WriterDoubt {
    pub fn why(self) -> &'static str {
        match self {
            Self::LockLost => {
                "its client does not own the image's lock: others may have written since"
            }
            Self::NoLock => {
                "the image has no exclusive lock, so nothing shows whether others have written \
                    since"
            }
            Self::Unread => {
                "it is not known who owns the image's lock, so others may have written since"
            }
        }
    }
}

/// `had_lock` is whether the guest's client has held the lock since QEMU started, or `None` if
/// unknown. krbd takes the lock when it maps an image, librbd on the first write. `is_own`
/// recognizes the guest's clients, alive or dead.
///
/// # Errors
/// Why others may have written.
pub fn rule_out_others(
    image: &ImageFacts,
    had_lock: Option<bool>,
    is_own: impl Fn(&Locker) -> bool,
) -> Result<(), WriterDoubt> {
    if !image.features.contains(Features::EXCLUSIVE_LOCK) {
        return Err(WriterDoubt::NoLock);
    }
    let Reading::Known(lock) = &image.lock else { return Err(WriterDoubt::Unread) };
    match &lock.lockers[..] {
        [owner] if is_own(owner) => Ok(()),
        [] if had_lock == Some(false) => Ok(()),
        _ => Err(WriterDoubt::LockLost),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reading::Failure;
    use crate::rbd::lock::Lock;
    use crate::samples::sample_survey;

    const OWN: &str = "10.0.0.11:0/5";

    fn image(owners: &[&str]) -> ImageFacts {
        let survey = sample_survey();
        let owner = |address: &&str| {
            let [client, cookie, address] = ["client.5", "auto 5", address].map(str::to_owned);
            Locker { client, cookie, address }
        };
        let lockers = owners.iter().map(owner).collect();
        let lock = Lock { tag: "internal".to_owned(), exclusive: true, lockers };
        ImageFacts { lock: Reading::Known(lock), ..survey.disks[0].facts().unwrap().clone() }
    }

    #[test]
    fn only_the_lock_proves_that_nobody_else_has_written() {
        let is_own = |owner: &Locker| owner.address == OWN;
        let other = "10.0.0.12:0/5";
        for (owners, had_lock, expected) in [
            (&[OWN][..], Some(true), Ok(())),
            (&[OWN], None, Ok(())),
            (&[], Some(false), Ok(())),
            (&[], Some(true), Err(WriterDoubt::LockLost)),
            (&[], None, Err(WriterDoubt::LockLost)),
            (&[other], Some(false), Err(WriterDoubt::LockLost)),
            (&[OWN, other], Some(true), Err(WriterDoubt::LockLost)),
        ] {
            let found = rule_out_others(&image(owners), had_lock, is_own);
            assert_eq!(found, expected, "{owners:?} {had_lock:?}");
        }
        let unread = Reading::Unknown(Failure::errno("list the lockers", 110));
        let unread = ImageFacts { lock: unread, ..image(&[OWN]) };
        assert_eq!(rule_out_others(&unread, Some(false), is_own), Err(WriterDoubt::Unread));
        let unlocked = ImageFacts { features: Features::LAYERING, ..image(&[]) };
        assert_eq!(rule_out_others(&unlocked, Some(false), is_own), Err(WriterDoubt::NoLock));
    }
}
