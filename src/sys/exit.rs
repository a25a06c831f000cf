//! Ends this process.

use crate::base::exit::Exit;
use crate::sys::shutdown;
use crate::sys::syscalls::end_process;
use std::io::Write as _;

/// Exits with this code, even if an abandoned thread is still inside a Ceph library. No output
/// is lost: it always ends with a newline, which flushes stdout.
pub fn exit_process(exit: Exit) -> ! {
    shutdown::claim();
    let _ = crate::sys::stdout::stdout().flush();
    let _ = std::io::stderr().flush();
    end_process(exit as i32)
}
