//! Wrappers for the few system calls that no crate offers in a safe form.
// Apart from the FFI bindings to Ceph, this is the only non-test file that may use unsafe code.
#![allow(unsafe_code)]

use crate::base::reading::Errno;
use libc::{self, EINVAL};
use std::ffi::{CStr, c_int};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::IntoRawFd;
use std::sync::atomic::{AtomicI32, Ordering};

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

/// The termination signals that we handle.
const TERMINATION_SIGNALS: [c_int; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

/// The write end of the pipe that [`heard`] reports signals to.
static HEARD: AtomicI32 = AtomicI32::new(-1);

/// The signal handler. It makes only async-signal-safe calls (signal-safety(7)) and preserves
/// errno.
extern "C" fn heard(signal: c_int) {
    let byte = u8::try_from(signal).unwrap_or_default();
    // SAFETY: one byte of our own stack is written to a descriptor that stays open; errno is this
    // thread's own.
    unsafe {
        let errno = libc::__errno_location();
        let saved_errno = *errno;
        libc::write(HEARD.load(Ordering::Relaxed), (&raw const byte).cast(), 1);
        *errno = saved_errno;
    }
}

/// Installs handlers for SIGTERM, SIGINT and SIGHUP, and returns a closure that waits for the first
/// of them. An ignored signal stays ignored (`nohup`). Child processes are not affected.
///
/// # Errors
/// The pipe cannot be created.
pub fn install_signal_handlers() -> io::Result<impl FnOnce() -> Option<c_int> + Send> {
    let (read, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?;
    HEARD.store(write.into_raw_fd(), Ordering::Relaxed);
    for signal in TERMINATION_SIGNALS {
        // SAFETY: `action` is a local and fully initialized, since zero is valid for each field.
        // The handler is a plain function.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            if libc::sigaction(signal, std::ptr::null(), &raw mut action) != 0
                || action.sa_sigaction == libc::SIG_IGN
            {
                continue;
            }
            action.sa_sigaction = heard as *const () as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
    Ok(move || {
        let mut byte = [0];
        File::from(read).read_exact(&mut byte).ok()?;
        Some(c_int::from(byte[0]))
    })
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
