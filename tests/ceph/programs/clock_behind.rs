//! Preloaded into a program, it sets the wall clock back by three hours
//! (`tests/ceph/placement/outages.rs`).
#![allow(unsafe_code)] // It stands in for a function of the C library's.

use libc::{CLOCK_REALTIME, CLOCK_REALTIME_COARSE, SYS_clock_gettime, c_int, clockid_t, timespec};

/// `clock_gettime(2)`, three hours behind.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the arguments are the caller's, and the kernel has filled `time` if it succeeds.
    unsafe {
        if libc::syscall(SYS_clock_gettime, clock, time) != 0 {
            return -1;
        }
        if clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE {
            (*time).tv_sec -= 3 * 3600;
        }
    }
    0
}
