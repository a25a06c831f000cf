//! Preloaded into a program, it causes the fault in `FAULT` once the program has written the text
//! in `FAULT_AFTER` to stderr (`tests/ceph/ending.rs`). Without that variable, the fault begins
//! after the program's first message to Ceph.
//!
//! - `sigterm`, `sigkill`: the process gets that signal, and its main thread does nothing more.
//! - `panic`: the main thread's next `SystemTime::now()` fails.
//! - `stuck`: the main thread does nothing more.
//! - `librbd`: no call of Ceph's libraries that needs the cluster returns any more.
#![allow(unsafe_code)] // It stands in for functions of the C library.

use libc::{RTLD_NEXT, c_int, c_void, clockid_t, dlsym, msghdr, size_t, ssize_t, timespec};
use std::sync::atomic::{AtomicBool, Ordering};

type Write = unsafe extern "C" fn(c_int, *const c_void, size_t) -> ssize_t;
type ClockGettime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
type SendMsg = unsafe extern "C" fn(c_int, *const msghdr, c_int) -> ssize_t;

static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
static CLOCK_FAILS: AtomicBool = AtomicBool::new(false);
static SENDING_HANGS: AtomicBool = AtomicBool::new(false);

fn hang() -> ! {
    loop {
        // SAFETY: it takes no arguments.
        unsafe { libc::pause() };
    }
}

fn begin_fault(fault: &str) {
    match fault {
        "panic" => CLOCK_FAILS.store(true, Ordering::SeqCst),
        "librbd" => SENDING_HANGS.store(true, Ordering::SeqCst),
        "sigterm" | "sigkill" => {
            let signal = if fault == "sigterm" { libc::SIGTERM } else { libc::SIGKILL };
            // SAFETY: all arguments are integers.
            unsafe { libc::kill(libc::getpid(), signal) };
            hang()
        }
        _ => hang(),
    }
}

fn is_main_thread() -> bool {
    // SAFETY: neither takes arguments.
    unsafe { libc::gettid() == libc::getpid() }
}

/// `write(2)`, which looks for the text.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, bytes: *const c_void, length: size_t) -> ssize_t {
    // SAFETY: the next function of this name is the C library's, of this type; the arguments are
    // the caller's.
    let written = unsafe {
        let next: Write = std::mem::transmute(dlsym(RTLD_NEXT, c"write".as_ptr()));
        next(fd, bytes, length)
    };
    if fd == 2
        && length > 0
        && let Ok(text) = std::env::var("FAULT_AFTER")
    {
        // SAFETY: the caller has passed that many bytes.
        let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), length) };
        if String::from_utf8_lossy(bytes).contains(&text) {
            HAS_BEGUN.store(true, Ordering::SeqCst);
        }
    }
    written
}

/// `clock_gettime(2)`. The fault begins here, where the main thread does not hold stderr's lock.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if is_main_thread() && HAS_BEGUN.swap(false, Ordering::SeqCst) {
        begin_fault(&std::env::var("FAULT").unwrap_or_default());
    }
    let is_for_date = clock == libc::CLOCK_REALTIME && is_main_thread();
    let fails = is_for_date && CLOCK_FAILS.swap(false, Ordering::SeqCst);
    // SAFETY: as in `write`. No clock has the number `MAX`.
    unsafe {
        let next: ClockGettime = std::mem::transmute(dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()));
        next(if fails { clockid_t::MAX } else { clock }, time)
    }
}

/// `sendmsg(2)`, by which Ceph's libraries talk to the cluster.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sendmsg(socket: c_int, message: *const msghdr, flags: c_int) -> ssize_t {
    HAS_BEGUN.fetch_or(std::env::var_os("FAULT_AFTER").is_none(), Ordering::SeqCst);
    if SENDING_HANGS.load(Ordering::SeqCst) && !is_main_thread() {
        hang()
    }
    // SAFETY: as in `write`.
    unsafe {
        let next: SendMsg = std::mem::transmute(dlsym(RTLD_NEXT, c"sendmsg".as_ptr()));
        next(socket, message, flags)
    }
}
