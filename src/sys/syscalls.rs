//! Wrappers for the few system calls that no crate offers in a safe form.
// Apart from the FFI bindings to Ceph, this is the only non-test file that may use unsafe code.
#![allow(unsafe_code)]

use crate::base::reading::Errno;
use libc::{self, EINVAL};
use std::ffi::{CStr, c_int};
use std::io;

/// Exits immediately, skipping the exit handlers of C and C++ libraries. A worker thread that was
/// abandoned inside Ceph at a deadline still uses what they would destroy, and the process would
/// die of signal 11 or 6 instead of exiting with `code`. Flush any buffered output first.
pub fn end_process(code: c_int) -> ! {
    // SAFETY: `_exit` takes any number, touches no memory of ours and does not return.
    unsafe { libc::_exit(code) }
}

/// Tests whether the kernel accepts a Ceph key, by adding it to this process's keyring
/// (`add_key(2)`, type `ceph`) and removing it again. No other process sees it, and no module is
/// loaded.
///
/// # Errors
/// The errno with which the kernel rejects the key; 19 (ENODEV) if libceph is not loaded.
pub fn offer_kernel_key(description: &CStr, payload: &[u8]) -> Result<(), Errno> {
    // SAFETY: both strings are NUL-terminated, the payload is given with its length, and all
    // outlive the call.
    let key = unsafe {
        libc::syscall(
            libc::SYS_add_key,
            c"ceph".as_ptr(),
            description.as_ptr(),
            payload.as_ptr(),
            payload.len(),
            libc::KEY_SPEC_PROCESS_KEYRING,
        )
    };
    if key < 0 {
        return Err(io::Error::last_os_error().raw_os_error().unwrap_or(EINVAL));
    }
    // SAFETY: all arguments are integers, and `key` is the key that was just added.
    unsafe {
        libc::syscall(libc::SYS_keyctl, libc::KEYCTL_REVOKE, key);
        let keyring = libc::KEY_SPEC_PROCESS_KEYRING;
        libc::syscall(libc::SYS_keyctl, libc::KEYCTL_UNLINK, key, keyring);
    }
    Ok(())
}

/// Whether this process ignores a signal, as it ignores SIGHUP under `nohup`.
pub fn is_ignored(signal: c_int) -> bool {
    // SAFETY: zero is valid for each field of `action`. Without a new action, the call only reads.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Lets this process outlive its terminal, as `nohup` does.
pub fn ignore_hangup() {
    // SAFETY: all arguments are integers.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Terminates the process with a signal, as if no handler had been installed.
pub fn die_of(signal: c_int) -> ! {
    // SAFETY: all arguments are integers.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
    // Reached only if the signal's default action is not to terminate.
    end_process(128 + signal)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rust ignores SIGPIPE before `main`.
    #[test]
    fn an_ignored_signal_is_told_from_others() {
        assert!(is_ignored(libc::SIGPIPE));
        assert!(!is_ignored(libc::SIGKILL));
    }
}
