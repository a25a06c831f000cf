//! Preloaded into a program, it sends each message half a second late, as a slow node does
//! (`tests/ceph/hook.rs`).
#![allow(unsafe_code)] // It stands in for a function of the C library's.

use libc::{RTLD_NEXT, c_int, dlsym, msghdr, ssize_t};
use std::time::Duration;

type SendMsg = unsafe extern "C" fn(c_int, *const msghdr, c_int) -> ssize_t;

/// `sendmsg(2)`, late.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sendmsg(socket: c_int, message: *const msghdr, flags: c_int) -> ssize_t {
    std::thread::sleep(Duration::from_millis(500));
    // SAFETY: the next function of this name is the C library's, of this type; the arguments are
    // the caller's.
    unsafe {
        let next: SendMsg = std::mem::transmute(dlsym(RTLD_NEXT, c"sendmsg".as_ptr()));
        next(socket, message, flags)
    }
}
