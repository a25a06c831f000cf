//! Preloaded into a program, it makes some calls into Ceph's libraries fail
//! (`tests/ceph/failed_reads.rs`).
//!
//! `FAILING_CALLS` lists them, separated by blanks. A function's name fails each call of it.
//! `rados_exec:METHOD` and `rados_stat:OBJECT` fail only the calls with that argument. The calls
//! return EIO, or the number in `FAILING_CALLS_RETURN`.
//!
//! The tool looks each function up in the library itself, where a preloaded function of the same
//! name is not found. So this library replaces the lookup.
#![allow(unsafe_code)] // It stands in for functions of the C library and of Ceph's libraries.

use libc::{EIO, RTLD_NEXT, c_char, c_int, c_void, dlvsym};
use std::ffi::CStr;
use std::mem::transmute;
use std::sync::atomic::{AtomicPtr, Ordering::SeqCst};

type Pointer = *mut c_void;
type Text = *const c_char;
type Dlsym = unsafe extern "C" fn(Pointer, Text) -> Pointer;
type Exec = unsafe extern "C" fn(Pointer, Text, Text, Text, Text, usize, Pointer, usize) -> c_int;
type Stat = unsafe extern "C" fn(Pointer, Text, Pointer, Pointer) -> c_int;

static REAL_EXEC: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
static REAL_STAT: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());

/// `dlsym(3)`, which returns a stand-in for each function that may have to fail.
///
/// # Safety
/// As for the C library's own.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlsym(library: Pointer, name: Text) -> Pointer {
    // SAFETY: the next function of this name is the C library's, of this type; the arguments are
    // the caller's.
    unsafe {
        let next: Dlsym = transmute(dlvsym(RTLD_NEXT, c"dlsym".as_ptr(), c"GLIBC_2.34".as_ptr()));
        let real = next(library, name);
        match CStr::from_ptr(name).to_bytes() {
            b"rados_exec" => {
                REAL_EXEC.store(real, SeqCst);
                exec as Pointer
            }
            b"rados_stat" => {
                REAL_STAT.store(real, SeqCst);
                stat as Pointer
            }
            [b'r', ..] if is_listed("", name) => fail as Pointer,
            _ => real,
        }
    }
}

/// Whether `FAILING_CALLS` has the prefix followed by the name.
///
/// # Safety
/// `name` is a NUL-terminated string.
unsafe fn is_listed(prefix: &str, name: Text) -> bool {
    // SAFETY: as the caller promises.
    let call = format!("{prefix}{}", unsafe { CStr::from_ptr(name) }.to_string_lossy());
    std::env::var("FAILING_CALLS").unwrap_or_default().split(' ').any(|listed| listed == call)
}

/// Stands in for any function that returns an `int` or an `ssize_t`. In C, the caller removes the
/// arguments, so they can be ignored.
extern "C" fn fail() -> isize {
    let result = std::env::var("FAILING_CALLS_RETURN").unwrap_or_default();
    result.parse().unwrap_or(-EIO as isize)
}

unsafe extern "C" fn exec(
    pool: Pointer,
    object: Text,
    class: Text,
    method: Text,
    input: Text,
    input_length: usize,
    output: Pointer,
    output_length: usize,
) -> c_int {
    // SAFETY: `dlsym` has stored librados's function of this type; the arguments are the caller's.
    unsafe {
        if is_listed("rados_exec:", method) {
            return fail() as c_int;
        }
        let real: Exec = transmute(REAL_EXEC.load(SeqCst));
        real(pool, object, class, method, input, input_length, output, output_length)
    }
}

unsafe extern "C" fn stat(pool: Pointer, object: Text, size: Pointer, time: Pointer) -> c_int {
    // SAFETY: `dlsym` has stored librados's function of this type; the arguments are the caller's.
    unsafe {
        if is_listed("rados_stat:", object) {
            return fail() as c_int;
        }
        let real: Stat = transmute(REAL_STAT.load(SeqCst));
        real(pool, object, size, time)
    }
}
