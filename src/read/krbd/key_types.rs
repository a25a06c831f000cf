//! Tests whether this node's kernel can use a Ceph key of type aes256k, by offering it a dummy key.
//! If the test cannot run, the diagnosis guesses from the kernel's version.
//!
//! `rbd map` passes the key to the kernel with `add_key(2)`, as a key of type `ceph`. The kernel
//! parses it in `ceph_key_preparse` (`net/ceph/crypto.c`). The key consists of its type (le16), its
//! creation time (2 × le32), the length of its secret (le16), and the secret. An aes256k key has
//! type 2 and a secret of 32 bytes. Kernels treat it in three ways:
//!
//! - Up to Linux 6.19, `set_secret` does not know the type, and fails with 524 (ENOTSUPP).
//! - Some of these kernels, such as 6.12.118, first compare the length with `CEPH_MAX_KEY_LEN`,
//!   which is 16. They fail with 22 (EINVAL), and log `libceph: secret too big 32`.
//! - Linux 7.0 and later accept any type with up to 32 bytes, and check it when the key is used.
//!
//! The test has been run on Linux 6.1, 6.12.117 and 7.2.13.
//!
//! That log line could be mistaken for the error of an `rbd map` that runs at the same time. So the
//! test first offers a secret of 16 bytes, which old kernels reject without logging anything. It
//! offers 32 bytes only if the kernel has not rejected the type.

use crate::base::errno::ENOTSUPP;
use crate::base::reading::{Errno, Failure, Reading};
use crate::facts::krbd::key_types::AES256K_PROBE;
use crate::sys::root::Root;
use crate::sys::syscalls::offer_kernel_key;
use libc::{EINVAL, ENODEV};

/// Asks the running kernel. The result is unknown for a root other than the system's, while libceph
/// is not loaded, or if keys cannot be added.
pub fn takes_aes256k(root: &Root) -> Reading<bool> {
    if !root.is_system() {
        return Reading::Unknown(Failure::new(
            AES256K_PROBE,
            "this root is not the running kernel's",
        ));
    }
    // The key is private to this process, and to each thread.
    ask(|secret| offer_kernel_key(c"rbd-preflight:aes256k", &payload(secret)))
}

/// Derives the answer from `offer`, which submits a key with a secret of the given length in bytes.
fn ask(offer: impl Fn(u16) -> Result<(), Errno>) -> Reading<bool> {
    let answer = match offer(16) {
        // EINVAL says nothing about the type yet, because the kernel may only object to the length.
        Ok(()) | Err(EINVAL) => offer(32),
        refused => refused,
    };
    match answer {
        Ok(()) => Reading::Known(true),
        Err(EINVAL | ENOTSUPP) => Reading::Known(false),
        Err(ENODEV) => Reading::Unknown(Failure::new(AES256K_PROBE, "libceph is not loaded")),
        Err(errno) => Reading::Unknown(Failure::errno(AES256K_PROBE, errno)),
    }
}

/// Builds a dummy key of type 2.
fn payload(secret: u16) -> Vec<u8> {
    const AES256K: u16 = 2;
    let header = [AES256K.to_le_bytes().as_slice(), &[0; 8], &secret.to_le_bytes()].concat();
    [header, vec![0; usize::from(secret)]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::krbd::key_types::unlikely;
    use std::cell::RefCell;

    /// The answer, and what was offered.
    fn asked(kernel: impl Fn(u16) -> Result<(), Errno>) -> (Option<bool>, Vec<u16>) {
        let offered = RefCell::new(Vec::new());
        let answer = ask(|secret| {
            offered.borrow_mut().push(secret);
            kernel(secret)
        });
        (answer.known().copied(), offered.into_inner())
    }

    #[test]
    fn each_age_of_kernels_gives_its_answer_and_no_old_one_a_line() {
        assert_eq!(asked(|_| Err(ENOTSUPP)), (Some(false), vec![16]), "6.1");
        let by_length = |secret| Err(if secret > 16 { EINVAL } else { ENOTSUPP });
        assert_eq!(asked(by_length), (Some(false), vec![16]), "6.12.118");
        assert_eq!(asked(|_| Ok(())), (Some(true), vec![16, 32]), "7.2");
        let half = |secret| if secret > 16 { Err(EINVAL) } else { Ok(()) };
        assert_eq!(asked(half), (Some(false), vec![16, 32]), "with a part of the change");
        let strict = |secret| if secret < 32 { Err(EINVAL) } else { Ok(()) };
        assert_eq!(asked(strict), (Some(true), vec![16, 32]), "one that minds the length");
    }

    #[test]
    fn a_kernel_that_cannot_be_asked_says_neither_yes_nor_no() {
        for errno in [ENODEV, 1, 12, 13, 38, 122] {
            assert_eq!(asked(|_| Err(errno)).0, None, "{errno}");
        }
        let elsewhere = takes_aes256k(&Root::new("/nonexistent"));
        assert!(elsewhere.failure().unwrap().message.contains("not the running kernel's"));
    }

    #[test]
    fn a_version_is_a_guess() {
        let unlikely: Vec<bool> =
            [(0, 0), (5, 3), (6, 19), (7, 0), (7, 2), (10, 0)].map(unlikely).into();
        assert_eq!(unlikely, [false, true, true, false, false, false]);
    }

    #[test]
    fn the_key_is_laid_out_as_the_kernel_reads_it() {
        let key = payload(32);
        assert_eq!((key.len(), &key[..2], &key[10..12]), (44, &[2, 0][..], &[32, 0][..]));
    }
}
