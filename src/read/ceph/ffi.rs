//! Safe wrappers for the C APIs of librados and librbd, which are loaded at run time.
//!
//! Nothing is linked: a guest without RBD disks never loads Ceph, and a node without it gets an
//! error that names the package. Signatures and layouts follow `rados/librados.h` and
//! `rbd/librbd.h`, and are the same from Ceph 16.2 to 20.2. An [`Errno`] is Ceph's return value,
//! negated. Calling C needs `unsafe`, which only this file and the system call wrappers may use.
//!
//! The few calls that write, to break a lock or to change an image's header, take a permit.
#![allow(unsafe_code)]

use crate::base::reading::{Errno, Failure, OrFailure, Origin};
use crate::facts::ceph::image::{Flags, ImageFacts, Trashed};
use crate::facts::ceph::image_meta::{self, ImageMetaKey};
use crate::facts::ceph::map_invalidation::InvalidateMap;
use crate::facts::ceph::map_options::{self, MapOptionsRecord};
use crate::journal::permit::Permit;
use crate::journal::unrecorded::RecordChange;
use crate::rbd::action::{Action, Change, Target};
use crate::rbd::address::bare_address;
use crate::rbd::lock::{Lock, Locker, Watcher};
use crate::rbd::spec::Spec;
use crate::read::ceph::encoding::encoded_text;
use crate::read::ceph::read_only_commands::{is_reading_command, is_reading_method};
use crate::sys::deferred_drop::drop_at;
use libc::{EINVAL, ENAMETOOLONG, ENOENT, EPERM, ERANGE, ETIMEDOUT};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::iter::repeat_with;
use std::mem::{MaybeUninit, zeroed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A change that the monitors make. Only `change::permitted` may implement this.
pub trait ByMonitors {
    /// The command, in JSON; `None` if this change is made in another way.
    fn monitor_command(&self) -> Option<String>;
}

/// A Ceph library that this node lacks, or that is too old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingLibrary {
    pub library: &'static str,
    /// The Debian package that holds it: `librbd1`.
    pub package: &'static str,
    pub detail: String,
}

impl From<MissingLibrary> for Failure {
    fn from(missing: MissingLibrary) -> Self {
        let MissingLibrary { library, package, detail } = missing;
        Self::new(format!("load {library}"), format!("{detail}; the package {package} provides it"))
            .on(Origin::Library)
    }
}

/// Returns the dynamic loader's own message. The error itself only says which call has failed.
fn loader_message(error: libloading::Error) -> String {
    anyhow::Error::new(error).root_cause().to_string()
}

/// Makes a table of C functions and the function that fills it from a library.
macro_rules! functions {
    ($table:ident, $library:literal, $package:literal,
        { $($name:ident ( $($argument:ty),* ) $(-> $result:ty)?; )* }) => {
        struct $table { $( $name: unsafe extern "C" fn($($argument),*) $(-> $result)?, )* }

        impl $table {
            fn load(library: &str) -> Result<Self, String> {
                // SAFETY: Ceph's libraries only run ordinary C++ initialisers when they are loaded.
                let opened = unsafe { libloading::Library::new(library) };
                let opened = opened.map_err(loader_message)?;
                let table = Self { $(
                    // SAFETY: the type is the function's signature in Ceph's header.
                    $name: *unsafe { opened.get(concat!(stringify!($name),
                        "\0").as_bytes()) }.map_err(loader_message)?,
                )* };
                // Ceph's threads outlive every handle, so the library stays loaded until the
                // process ends.
                std::mem::forget(opened);
                Ok(table)
            }

            fn get() -> Result<&'static Self, MissingLibrary> {
                static TABLE: OnceLock<Result<$table, String>> = OnceLock::new();
                let table = TABLE.get_or_init(|| Self::load($library));
                table.as_ref().map_err(|detail| MissingLibrary {
                    library: $library,
                    package: $package,
                    detail: detail.clone(),
                })
            }
        }
    };
}

type Handle = *mut c_void;

functions!(Rados, "librados.so.2", "librados2", {
    rados_create2(*mut Handle, *const c_char, *const c_char, u64) -> c_int;
    rados_conf_read_file(Handle, *const c_char) -> c_int;
    rados_conf_set(Handle, *const c_char, *const c_char) -> c_int;
    rados_conf_get(Handle, *const c_char, *mut c_char, usize) -> c_int;
    rados_connect(Handle) -> c_int;
    rados_shutdown(Handle);
    rados_cluster_fsid(Handle, *mut c_char, usize) -> c_int;
    rados_get_instance_id(Handle) -> u64;
    rados_getaddrs(Handle, *mut *mut c_char) -> c_int;
    rados_mon_command(Handle, *mut *const c_char, usize, *const c_char, usize, *mut *mut c_char,
        *mut usize,
        *mut *mut c_char, *mut usize) -> c_int;
    rados_mon_command_target(Handle, *const c_char, *mut *const c_char, usize, *const c_char, usize,
        *mut *mut c_char, *mut usize, *mut *mut c_char, *mut usize) -> c_int;
    rados_buffer_free(*mut c_char);
    rados_pool_reverse_lookup(Handle, i64, *mut c_char, usize) -> c_int;
    rados_pool_list(Handle, *mut c_char, usize) -> c_int;
    rados_ioctx_create(Handle, *const c_char, *mut Handle) -> c_int;
    rados_ioctx_create2(Handle, i64, *mut Handle) -> c_int;
    rados_ioctx_set_namespace(Handle, *const c_char);
    rados_ioctx_get_id(Handle) -> i64;
    rados_ioctx_destroy(Handle);
    rados_stat(Handle, *const c_char, *mut u64, *mut i64) -> c_int;
    rados_read(Handle, *const c_char, *mut c_char, usize, u64) -> c_int;
    rados_exec(Handle, *const c_char, *const c_char, *const c_char, *const c_char, usize,
        *mut c_char, usize) -> c_int;
    rados_create_read_op() -> Handle;
    rados_release_read_op(Handle);
    rados_read_op_exec_user_buf(Handle, *const c_char, *const c_char, *const c_char, usize,
        *mut c_char, usize, *mut usize,
        *mut c_int);
    rados_read_op_operate(Handle, Handle, *const c_char, c_int) -> c_int;
    rados_notify2(
        Handle, *const c_char, *const c_char, c_int, u64, *mut *mut c_char, *mut usize
    ) -> c_int;
    rados_create_write_op() -> Handle;
    rados_release_write_op(Handle);
    rados_write_op_assert_exists(Handle);
    rados_write_op_remove(Handle);
    rados_write_op_omap_cmp(Handle, *const c_char, u8, *const c_char, usize, *mut c_int);
    rados_write_op_exec(Handle, *const c_char, *const c_char, *const c_char, usize, *mut c_int);
    rados_write_op_operate(Handle, Handle, *const c_char, *mut i64, c_int) -> c_int;
});

functions!(Rbd, "librbd.so.1", "librbd1", {
    rbd_open(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
    rbd_close(Handle) -> c_int;
    rbd_open_read_only(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
    rbd_open_by_id_read_only(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;
    rbd_stat(Handle, *mut ImageInfo, usize) -> c_int;
    rbd_get_old_format(Handle, *mut u8) -> c_int;
    rbd_get_id(Handle, *mut c_char, usize) -> c_int;
    rbd_get_features(Handle, *mut u64) -> c_int;
    rbd_get_op_features(Handle, *mut u64) -> c_int;
    rbd_get_data_pool_id(Handle) -> i64;
    rbd_get_flags(Handle, *mut u64) -> c_int;
    rbd_snap_list(Handle, *mut SnapInfo, *mut c_int) -> c_int;
    rbd_snap_list_end(*mut SnapInfo);
    rbd_snap_get_namespace_type(Handle, u64, *mut c_int) -> c_int;
    rbd_snap_is_protected(Handle, *const c_char, *mut c_int) -> c_int;
    rbd_snap_set_by_id(Handle, u64) -> c_int;
    rbd_list_lockers(Handle, *mut c_int, *mut c_char, *mut usize, *mut c_char, *mut usize,
        *mut c_char, *mut usize,
        *mut c_char, *mut usize) -> isize;
    rbd_watchers_list(Handle, *mut ImageWatcher, *mut usize) -> c_int;
    rbd_watchers_list_cleanup(*mut ImageWatcher, usize);
    rbd_get_parent(Handle, *mut LinkedImageSpec, *mut SnapSpec) -> c_int;
    rbd_linked_image_spec_cleanup(*mut LinkedImageSpec);
    rbd_snap_spec_cleanup(*mut SnapSpec);
    rbd_mirror_image_get_info(Handle, *mut MirrorImageInfo, usize) -> c_int;
    rbd_mirror_image_get_info_cleanup(*mut MirrorImageInfo);
    rbd_mirror_image_get_mode(Handle, *mut c_int) -> c_int;
    rbd_migration_status(Handle, *const c_char, *mut MigrationStatus, usize) -> c_int;
    rbd_migration_status_cleanup(*mut MigrationStatus);
    rbd_namespace_exists(Handle, *const c_char, *mut bool) -> c_int;
    rbd_trash_list(Handle, *mut TrashInfo, *mut usize) -> c_int;
    rbd_trash_list_cleanup(*mut TrashInfo, usize);
    rbd_lock_acquire(Handle, c_int) -> c_int;
    rbd_lock_release(Handle) -> c_int;
    rbd_lock_break(Handle, c_int, *const c_char) -> c_int;
});

/// Loads both libraries, or names the first that cannot be loaded here.
pub fn libraries() -> Result<(), MissingLibrary> {
    Rados::get()?;
    Rbd::get()?;
    Ok(())
}

/// The release of the installed Ceph libraries, such as `20.2.4`; `None` if unknown.
/// `rados_version` is no help: it is the API version, the same from 16 to 20.
pub fn release() -> Option<String> {
    Rados::get().ok()?;
    // SAFETY: librados has loaded it already.
    let common = unsafe { libloading::Library::new("libceph-common.so.2") }.ok()?;
    // SAFETY: this is the mangled name of `const char *ceph_version_to_str()` (Ceph
    // `src/common/version.h`) from 16 to 20.
    let version = unsafe {
        common.get::<unsafe extern "C" fn() -> *const c_char>(b"_Z19ceph_version_to_strv\0")
    };
    let version = *version.ok()?;
    // SAFETY: the string lives as long as the library, which librados keeps loaded.
    let text = unsafe { rust_text(version()) };
    Some(text).filter(|text| !text.is_empty())
}

/// `rbd_image_info_t`.
#[repr(C)]
struct ImageInfo {
    size: u64,
    obj_size: u64,
    num_objs: u64,
    order: c_int,
    block_name_prefix: [c_char; 24],
    parent_pool: i64,
    parent_name: [c_char; 96],
}

/// `rbd_snap_info_t`.
#[repr(C)]
struct SnapInfo {
    id: u64,
    size: u64,
    name: *const c_char,
}

/// `rbd_image_watcher_t`.
#[repr(C)]
struct ImageWatcher {
    addr: *mut c_char,
    id: i64,
    cookie: u64,
}

/// `rbd_linked_image_spec_t`.
#[repr(C)]
struct LinkedImageSpec {
    pool_id: i64,
    pool_name: *mut c_char,
    pool_namespace: *mut c_char,
    image_id: *mut c_char,
    image_name: *mut c_char,
    trash: bool,
}

/// `rbd_snap_spec_t`.
#[repr(C)]
struct SnapSpec {
    id: u64,
    namespace_type: c_int,
    name: *mut c_char,
}

/// `rbd_mirror_image_info_t`.
#[repr(C)]
struct MirrorImageInfo {
    global_id: *mut c_char,
    state: c_int,
    primary: bool,
}

/// `rbd_image_migration_status_t`.
#[repr(C)]
struct MigrationStatus {
    source_pool_id: i64,
    source_pool_namespace: *mut c_char,
    source_image_name: *mut c_char,
    source_image_id: *mut c_char,
    dest_pool_id: i64,
    dest_pool_namespace: *mut c_char,
    dest_image_name: *mut c_char,
    dest_image_id: *mut c_char,
    state: c_int,
    state_description: *mut c_char,
}

/// `rbd_trash_image_info_t`.
#[repr(C)]
struct TrashInfo {
    id: *mut c_char,
    name: *mut c_char,
    source: c_int,
    deletion_time: i64,
    deferment_end_time: i64,
}

/// Ceph's return value: not negative, or a negative errno.
fn check(result: c_int) -> Result<c_int, Errno> {
    if result < 0 { Err(result.saturating_neg()) } else { Ok(result) }
}

/// The result of `rados_connect`, for which 0 alone is success. It is 1 where a monitor accepted
/// the client and its map did not come in time (`MonClient::authenticate`). librados has shut down
/// by then: the next call would crash, or never return.
fn check_connected(result: c_int) -> Result<(), Errno> {
    if check(result)? == 0 { Ok(()) } else { Err(ETIMEDOUT) }
}

/// Checks a pool id, which can be a negative errno: librbd looks the id up again if the pool is
/// gone.
fn check_pool(result: i64) -> Result<i64, Errno> {
    match result {
        0.. => Ok(result),
        _ => Err(Errno::try_from(result.saturating_neg()).unwrap_or(EINVAL)),
    }
}

/// Converts to a C string. EINVAL for an embedded NUL, which no Ceph name can contain.
fn c_text(text: &str) -> Result<CString, Errno> {
    CString::new(text).map_err(|_| EINVAL)
}

/// A copy of C's text, empty for NULL.
///
/// # Safety
/// `text` is NULL or a NUL-terminated string.
unsafe fn rust_text(text: *const c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: as the caller promises.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// The text before the first NUL of a buffer that C wrote.
fn buffer_text(buffer: &[u8]) -> String {
    let text = buffer.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text).into_owned()
}

/// The texts of a buffer that C wrote, each ended by NUL.
fn buffer_texts(buffer: &[u8]) -> Vec<String> {
    let mut texts: Vec<String> = buffer
        .split(|byte| *byte == 0)
        .map(|text| String::from_utf8_lossy(text).into_owned())
        .collect();
    texts.pop(); // what follows the last NUL
    texts
}

/// Fetches a string, growing the buffer on `ERANGE` (or `ENAMETOOLONG`, which `rados_conf_get`
/// returns instead).
fn ask_text(ask: impl Fn(*mut c_char, usize) -> c_int) -> Result<String, Errno> {
    let mut buffer = vec![0_u8; 256];
    loop {
        match check(ask(buffer.as_mut_ptr().cast(), buffer.len())) {
            Ok(_) => return Ok(buffer_text(&buffer)),
            Err(ERANGE | ENAMETOOLONG) if buffer.len() < 1 << 20 => {
                buffer.resize(buffer.len() * 4, 0)
            }
            Err(errno) => return Err(errno),
        }
    }
}

/// Fetches bytes, growing the buffer on `ERANGE`. A call that never returns `ERANGE` is truncated
/// at 4 KiB.
fn ask_bytes(ask: impl Fn(*mut c_char, usize) -> c_int) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0_u8; 4096];
    loop {
        match check(ask(buffer.as_mut_ptr().cast(), buffer.len())) {
            Ok(length) => {
                buffer.truncate(usize::try_from(length).unwrap_or(0));
                return Ok(buffer);
            }
            Err(ERANGE) if buffer.len() < 1 << 20 => buffer.resize(buffer.len() * 16, 0),
            Err(errno) => return Err(errno),
        }
    }
}

/// How many times to try fetching a list that keeps growing.
const LIST_TRIES: usize = 8;

/// Asks for a list, with more room as long as the answer is `ERANGE`.
///
/// # Safety
/// All zeroes is a value of `Entry`. `ask` writes at most as many entries as the number says, and
/// sets the number to at most that many where it succeeds.
unsafe fn ask_list<Entry>(
    ask: impl Fn(*mut Entry, &mut usize) -> c_int,
) -> Result<Vec<Entry>, Errno> {
    let mut room = 32;
    for _ in 0..LIST_TRIES {
        let mut list: Vec<_> = repeat_with(MaybeUninit::<Entry>::zeroed).take(room).collect();
        match check(ask(list.as_mut_ptr().cast(), &mut room)) {
            // SAFETY: each entry is all zeroes, or was written.
            Ok(_) => {
                let filled = list.into_iter().take(room);
                return Ok(filled.map(|entry| unsafe { entry.assume_init() }).collect());
            }
            Err(ERANGE) => room = room.saturating_add(8),
            Err(errno) => return Err(errno),
        }
    }
    Err(ERANGE)
}

/// The name of a value of one of librbd's enumerations, which begin with 0.
pub fn name_of(value: i32, names: &[&str]) -> String {
    let name = usize::try_from(value).ok().and_then(|value| names.get(value));
    name.map_or_else(|| format!("unknown {value}"), |name| (*name).to_owned())
}

/// A monitor command's reply: the errno if it failed, the output, and the status message.
type Reply = (Option<Errno>, Vec<u8>, String);

/// A handle on a cluster (`rados_t`): configured, then connected, shut down when it is dropped.
pub struct Cluster {
    handle: Handle,
    rados: &'static Rados,
}

// SAFETY: librados documents `rados_t` as usable from any thread, and from several at once.
unsafe impl Send for Cluster {}

// SAFETY: as above.
unsafe impl Sync for Cluster {}

impl Cluster {
    /// A handle for `client.<user>`, not yet configured or connected.
    pub fn create(user: &str) -> Result<Self, Failure> {
        let rados = Rados::get()?;
        let failure = |errno| {
            Failure::errno(format!("create a Ceph client for client.{user}"), errno).on(Origin::Own)
        };
        let name = c_text(&format!("client.{user}")).map_err(failure)?;
        let mut handle = std::ptr::null_mut();
        // Without a cluster name, `$cluster` is the name of the ceph.conf, as for QEMU and `rbd`.
        // SAFETY: the strings are NUL-terminated and outlive the call; `handle` is a place for the
        // result.
        let result =
            unsafe { (rados.rados_create2)(&raw mut handle, c"".as_ptr(), name.as_ptr(), 0) };
        check(result).map_err(failure)?;
        Ok(Self { handle, rados })
    }

    /// Reads a ceph.conf; `None` stands for Ceph's default places (`/etc/ceph/ceph.conf`, …).
    /// Errno 2 if the file is missing, 13 if it may not be read, 22 if it is no ceph.conf.
    pub fn read_conf(&self, path: Option<&str>) -> Result<(), Errno> {
        let path = path.map(c_text).transpose()?;
        let pointer = path.as_ref().map_or(std::ptr::null(), |path| path.as_ptr());
        // SAFETY: the handle is live; the path is NULL or a string that outlives the call.
        check(unsafe { (self.rados.rados_conf_read_file)(self.handle, pointer) }).map(drop)
    }

    /// Errno 2 if this Ceph does not know the option, 22 if the value does not fit.
    pub fn set(&self, option: &str, value: &str) -> Result<(), Errno> {
        let option = c_text(option)?;
        let value = c_text(value)?;
        // SAFETY: the handle is live; both strings outlive the call.
        check(unsafe { (self.rados.rados_conf_set)(self.handle, option.as_ptr(), value.as_ptr()) })
            .map(drop)
    }

    /// An option's effective value; after connecting this includes what the monitors hold.
    /// Errno 2 if this Ceph does not know the option.
    pub fn option(&self, option: &str) -> Result<String, Errno> {
        let option = c_text(option)?;
        // SAFETY: the handle is live; C writes at most `length` bytes.
        ask_text(|buffer, length| unsafe {
            (self.rados.rados_conf_get)(self.handle, option.as_ptr(), buffer, length)
        })
    }

    /// Blocks for at most `client_mount_timeout`.
    /// Errno 110 if no monitor answered, 13 or 1 if the key is wrong, 2 if the keyring is missing.
    pub fn connect(&self) -> Result<(), Errno> {
        // SAFETY: the handle is live and not yet connected.
        check_connected(unsafe { (self.rados.rados_connect)(self.handle) })
    }

    pub fn fsid(&self) -> Result<String, Failure> {
        // SAFETY: the handle is connected; C writes at most `length` bytes.
        let fsid = ask_text(|buffer, length| unsafe {
            (self.rados.rados_cluster_fsid)(self.handle, buffer, length)
        });
        fsid.or_failure("read the cluster's fsid")
    }

    /// This client's number, the one that its watches and locks carry.
    pub fn instance_id(&self) -> u64 {
        // SAFETY: the handle is connected.
        unsafe { (self.rados.rados_get_instance_id)(self.handle) }
    }

    /// This client's address as the messenger formats it: `10.0.0.1:0/492268007`. Several addresses
    /// are in brackets, and may have a `v1:` or `v2:` prefix.
    pub fn addresses(&self) -> Result<String, Errno> {
        let mut text = std::ptr::null_mut();
        // SAFETY: the handle is connected; the out-pointer is valid.
        check(unsafe { (self.rados.rados_getaddrs)(self.handle, &raw mut text) })?;
        // SAFETY: librados gave a NUL-terminated string of its own, or NULL.
        let addresses = unsafe { rust_text(text) };
        // SAFETY: the string is librados's, freed once, and not used after; NULL is left alone.
        unsafe { (self.rados.rados_buffer_free)(text) };
        Ok(addresses)
    }

    /// Sends a read-only JSON command to the monitors and returns its output. Errno 13: the
    /// client's caps do not allow it.
    pub fn mon_command(&self, command: &str) -> Result<Vec<u8>, Errno> {
        let (errno, output, _) = self.mon_reply(command)?;
        errno.map_or(Ok(output), Err)
    }

    /// Has the monitors make the change that the permit names.
    pub fn change_by_monitors(&self, permit: &Permit<impl ByMonitors>) -> Result<Vec<u8>, Errno> {
        let command = permit.change().monitor_command().ok_or(EPERM)?;
        let (errno, output, _) = self.send(None, &command)?;
        errno.map_or(Ok(output), Err)
    }

    /// Like `mon_command`, but also returns the output and status message of a failed command.
    ///
    /// # Errors
    /// The command is not read-only, or contains a NUL.
    pub fn mon_reply(&self, command: &str) -> Result<Reply, Errno> {
        self.ask(None, command)
    }

    /// Sends a read-only command to the named monitor, like `ceph tell mon.NAME`.
    ///
    /// # Errors
    /// The monitor's errno; 6 (ENXIO) where its `admin_socket` is switched off.
    pub fn tell_monitor(&self, name: &str, command: &str) -> Result<Vec<u8>, Errno> {
        let (errno, output, _) = self.ask(Some(name), command)?;
        errno.map_or(Ok(output), Err)
    }

    /// Sends a command that only reads.
    fn ask(&self, monitor: Option<&str>, command: &str) -> Result<Reply, Errno> {
        if !is_reading_command(command) {
            log::error!("a command that may change something was kept from the monitors");
            return Err(EPERM);
        }
        self.send(monitor, command)
    }

    /// Sends a command to the monitor of this name, or to whichever this client is connected to.
    fn send(&self, monitor: Option<&str>, command: &str) -> Result<Reply, Errno> {
        let monitor = monitor.map(c_text).transpose()?;
        let command = c_text(command)?;
        let mut commands = [command.as_ptr()];
        let (commands, count) = (commands.as_mut_ptr(), commands.len());
        let input = std::ptr::null();
        let input_length = 0;
        let mut out = std::ptr::null_mut();
        let mut out_length = 0;
        let mut status = std::ptr::null_mut();
        let mut status_length = 0;
        // SAFETY: the handle is connected; the monitor's name is NUL-terminated; one command of one
        // string; no input; places for both answers.
        let result = unsafe {
            match &monitor {
                Some(name) => (self.rados.rados_mon_command_target)(
                    self.handle,
                    name.as_ptr(),
                    commands,
                    count,
                    input,
                    input_length,
                    &raw mut out,
                    &raw mut out_length,
                    &raw mut status,
                    &raw mut status_length,
                ),
                None => (self.rados.rados_mon_command)(
                    self.handle,
                    commands,
                    count,
                    input,
                    input_length,
                    &raw mut out,
                    &raw mut out_length,
                    &raw mut status,
                    &raw mut status_length,
                ),
            }
        };
        let words = String::from_utf8_lossy_owned(self.take_buffer(status, status_length));
        Ok((check(result).err(), self.take_buffer(out, out_length), words))
    }

    /// Copies and frees a buffer that librados gave.
    fn take_buffer(&self, buffer: *mut c_char, length: usize) -> Vec<u8> {
        if buffer.is_null() {
            return Vec::new();
        }
        // SAFETY: librados gave this buffer with this length.
        let copy = unsafe { std::slice::from_raw_parts(buffer.cast::<u8>(), length) }.to_vec();
        // SAFETY: the buffer is librados's, freed once, and not used after.
        unsafe { (self.rados.rados_buffer_free)(buffer) };
        copy
    }

    /// Errno 2 if there is no pool of this number.
    pub fn pool_name(&self, id: i64) -> Result<String, Errno> {
        // SAFETY: the handle is connected; C writes at most `length` bytes.
        ask_text(|buffer, length| unsafe {
            (self.rados.rados_pool_reverse_lookup)(self.handle, id, buffer, length)
        })
    }

    /// The names of all pools, also of those that this user may not read.
    pub fn pools(&self) -> Result<Vec<String>, Errno> {
        let mut buffer = vec![0_u8; 1024];
        loop {
            // SAFETY: the handle is connected; C writes at most the buffer's length, and returns
            // the length that it needs.
            let needed = check(unsafe {
                (self.rados.rados_pool_list)(self.handle, buffer.as_mut_ptr().cast(), buffer.len())
            })?;
            match usize::try_from(needed) {
                Ok(needed) if needed > buffer.len() => buffer.resize(needed, 0),
                _ => break,
            }
        }
        let mut names = buffer_texts(&buffer);
        names.retain(|name| !name.is_empty());
        Ok(names)
    }

    /// A pool's namespace, `None` for the default one. Errno 2 if there is no such pool.
    pub fn pool(self: &Arc<Self>, name: &str, namespace: Option<&str>) -> Result<Arc<Pool>, Errno> {
        let name = c_text(name)?;
        // SAFETY: the handle is connected; the name outlives the call.
        self.io_context(namespace, |io| unsafe {
            (self.rados.rados_ioctx_create)(self.handle, name.as_ptr(), io)
        })
    }

    pub fn pool_by_id(
        self: &Arc<Self>,
        id: i64,
        namespace: Option<&str>,
    ) -> Result<Arc<Pool>, Errno> {
        // SAFETY: the handle is connected.
        self.io_context(namespace, |io| unsafe {
            (self.rados.rados_ioctx_create2)(self.handle, id, io)
        })
    }

    fn io_context(
        self: &Arc<Self>,
        namespace: Option<&str>,
        create: impl FnOnce(*mut Handle) -> c_int,
    ) -> Result<Arc<Pool>, Errno> {
        let namespace = c_text(namespace.unwrap_or_default())?;
        let mut io = std::ptr::null_mut();
        check(create(&raw mut io))?;
        // SAFETY: the io context was just made; librados copies the name.
        unsafe { (self.rados.rados_ioctx_set_namespace)(io, namespace.as_ptr()) };
        Ok(Arc::new(Pool { io, cluster: Arc::clone(self) }))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // SAFETY: the handle is live and used by nobody else: every `Pool` and `Image` holds an
        // `Arc` of this.
        unsafe { (self.rados.rados_shutdown)(self.handle) };
    }
}

/// `rbd_open` and its like.
type OpenImage = unsafe extern "C" fn(Handle, *const c_char, *mut Handle, *const c_char) -> c_int;

/// A namespace of a pool (`rados_ioctx_t`).
pub struct Pool {
    io: Handle,
    cluster: Arc<Cluster>,
}

// SAFETY: an io context may be used from several threads as long as nobody sets its namespace or
// locator; only `Cluster::io_context` does, before anybody else has it.
unsafe impl Send for Pool {}

// SAFETY: as above.
unsafe impl Sync for Pool {}

impl Pool {
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub fn id(&self) -> i64 {
        // SAFETY: the io context is live.
        unsafe { (self.cluster.rados.rados_ioctx_get_id)(self.io) }
    }

    /// Errno 2 if there is no such object.
    pub fn stat(&self, object: &str) -> Result<(), Errno> {
        self.modified(object).map(drop)
    }

    /// An object's mtime in Unix seconds, by the clock of the client that modified it. Registering
    /// a watch updates it; a watch timing out does not. Errno 2 if there is no such object.
    pub fn modified(&self, object: &str) -> Result<i64, Errno> {
        let object = c_text(object)?;
        let mut size = 0;
        let mut modified = 0;
        // SAFETY: the io context is live; the name outlives the call; both out-pointers are valid.
        let result = unsafe {
            (self.cluster.rados.rados_stat)(
                self.io,
                object.as_ptr(),
                &raw mut size,
                &raw mut modified,
            )
        };
        check(result).map(|_| modified)
    }

    /// Whether the user may write objects whose names start with `object`. Changes nothing: it
    /// sends a conditional remove for a name that is never used. An OSD checks caps before it looks
    /// up the object.
    pub fn may_write_beside(&self, object: &str) -> Result<bool, Errno> {
        let name = c_text(&format!("{object}.rbd-preflight.no-such-object"))?;
        // SAFETY: the io context is live; the name outlives the operation, which is released once;
        // no time is given.
        let result = unsafe {
            let rados = self.cluster.rados;
            let operation = (rados.rados_create_write_op)();
            (rados.rados_write_op_assert_exists)(operation);
            (rados.rados_write_op_remove)(operation);
            let time = std::ptr::null_mut();
            let result = (rados.rados_write_op_operate)(operation, self.io, name.as_ptr(), time, 0);
            (rados.rados_release_write_op)(operation);
            result
        };
        match check(result) {
            Ok(_) | Err(ENOENT) => Ok(true),
            Err(EPERM) => Ok(false),
            Err(errno) => Err(errno),
        }
    }

    /// The first 4096 bytes of an object.
    pub fn read(&self, object: &str) -> Result<Vec<u8>, Errno> {
        let object = c_text(object)?;
        // SAFETY: the io context is live; C writes at most `length` bytes.
        ask_bytes(|buffer, length| unsafe {
            (self.cluster.rados.rados_read)(self.io, object.as_ptr(), buffer, length, 0)
        })
    }

    /// Calls a method of the class `rbd` on an object; for methods that only read.
    pub fn class_call(&self, object: &str, method: &str, input: &[u8]) -> Result<Vec<u8>, Errno> {
        self.class_method(c"rbd", object, method, input)
    }

    /// Calls a method of the class `rbd` once per input, in a single round trip. Each reply must
    /// fit in 64 bytes. Stops at the first failure.
    pub fn class_calls(
        &self,
        object: &str,
        method: &str,
        inputs: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, Errno> {
        #[derive(Clone)]
        struct Place {
            answer: [u8; 64],
            length: usize,
            result: c_int,
        }
        let object = c_text(object)?;
        let method = c_text(method)?;
        let mut places = vec![Place { answer: [0; 64], length: 0, result: 0 }; inputs.len()];
        // SAFETY: the io context is live; inputs and places are given with their lengths, and
        // neither moves before the operation is over, which is released once.
        let result = unsafe {
            let all = (self.cluster.rados.rados_create_read_op)();
            for (input, place) in inputs.iter().zip(&mut places) {
                (self.cluster.rados.rados_read_op_exec_user_buf)(
                    all,
                    c"rbd".as_ptr(),
                    method.as_ptr(),
                    input.as_ptr().cast(),
                    input.len(),
                    place.answer.as_mut_ptr().cast(),
                    place.answer.len(),
                    &raw mut place.length,
                    &raw mut place.result,
                );
            }
            let result =
                (self.cluster.rados.rados_read_op_operate)(all, self.io, object.as_ptr(), 0);
            (self.cluster.rados.rados_release_read_op)(all);
            result
        };
        check(result)?;
        let answer = |place: &Place| {
            check(place.result)?;
            place.answer.get(..place.length).map(<[u8]>::to_vec).ok_or(ERANGE)
        };
        places.iter().map(answer).collect()
    }

    /// Calls a method of any class on an object; for methods that only read.
    /// Errno 95: the OSD does not know the class or the method; 34: the answer has more than a MiB.
    pub fn class_method(
        &self,
        class: &CStr,
        object: &str,
        method: &str,
        input: &[u8],
    ) -> Result<Vec<u8>, Errno> {
        if !is_reading_method(method) {
            log::error!("the method {method} may change something, and was not called");
            return Err(EPERM);
        }
        self.call_method(class, object, method, input)
    }

    /// Sets or removes the key that the permit names in an image's metadata. Errno 1 for a key that
    /// is not this tool's: others, such as `conf_rbd_cache`, change how the image is used.
    pub fn change_metadata(&self, permit: &Permit<RecordChange>) -> Result<(), Errno> {
        let RecordChange { object, key, value, replaces } = permit.change();
        if !key.starts_with(image_meta::PREFIX) {
            return Err(EPERM);
        }
        let (method, input) = metadata_call(key, value.as_deref());
        match replaces {
            Some(from) => self.call_if_unchanged(object, (key, from), &[(method, input)]),
            None => self.call_method(c"rbd", object, &method.to_string_lossy(), &input).map(drop),
        }
    }

    /// Writes the map options that the permit names, together with our record of them, in one
    /// transaction of the OSD. Errno 125 (ECANCELED) if the image's value is no longer the one that
    /// the permit replaces, and 1 for a permit of another change.
    pub fn change_map_options(&self, permit: &Permit<Action>) -> Result<(), Errno> {
        let Action { target, change } = permit.change();
        let (from, to, record) = match change {
            Change::AddNoshare { from, to } => {
                let record = MapOptionsRecord { had: from.clone(), wrote: to.clone() };
                (from, Some(to), Some(serde_json::to_string(&record).map_err(|_| EINVAL)?))
            }
            Change::RestoreMapOptions { from, to } => (from, to.as_ref(), None),
            _ => return Err(EPERM),
        };
        let key = format!("conf_{}", map_options::OPTION);
        let mut calls = vec![metadata_call(ImageMetaKey::MapOptions.name(), record.as_deref())];
        calls.extend((from.as_ref() != to).then(|| metadata_call(&key, to.map(String::as_str))));
        let object = format!("rbd_header.{}", target.id.as_ref().ok_or(EINVAL)?);
        self.call_if_unchanged(&object, (&key, from.as_deref().unwrap_or("")), &calls)
    }

    /// Calls methods of the class `rbd` in one transaction. Errno 125 (ECANCELED) if the metadata
    /// `key` no longer has the value `from`.
    fn call_if_unchanged(
        &self,
        object: &str,
        (key, from): (&str, &str),
        calls: &[(&CStr, Vec<u8>)],
    ) -> Result<(), Errno> {
        /// `LIBRADOS_CMPXATTR_OP_EQ`. A key that does not exist equals the empty string.
        const EQUALS: u8 = 1;
        let object = c_text(object)?;
        // The class stores metadata in the header's omap (`RBD_METADATA_KEY_PREFIX`).
        let stored = c_text(&format!("metadata_{key}"))?;
        // SAFETY: the io context is live; names and inputs outlive the operation, which is released
        // once; inputs are given with their lengths; no time and no places for results are given.
        check(unsafe {
            let rados = self.cluster.rados;
            let no_result = std::ptr::null_mut();
            let all = (rados.rados_create_write_op)();
            (rados.rados_write_op_assert_exists)(all);
            let value = from.as_ptr().cast();
            let length = from.len();
            (rados.rados_write_op_omap_cmp)(all, stored.as_ptr(), EQUALS, value, length, no_result);
            for (method, input) in calls {
                let class = c"rbd".as_ptr();
                let method = method.as_ptr();
                let bytes = input.as_ptr();
                (rados.rados_write_op_exec)(
                    all,
                    class,
                    method,
                    bytes.cast(),
                    input.len(),
                    no_result,
                );
            }
            let time = std::ptr::null_mut();
            let result = (rados.rados_write_op_operate)(all, self.io, object.as_ptr(), time, 0);
            (rados.rados_release_write_op)(all);
            result
        })
        .map(drop)
    }

    /// Sets the flags that the permit names, and waits until the image's clients know that its
    /// header has changed. They would otherwise go on trusting the stored map.
    pub fn invalidate_object_map(&self, permit: &Permit<InvalidateMap>) -> Result<(), Errno> {
        /// librbd waits as long for its own notifications.
        const NOTIFY_MILLISECONDS: u64 = 5000;
        let InvalidateMap { target, flags, .. } = permit.change();
        let header = self.set_flags(target, *flags, None)?;
        let header = c_text(&header)?;
        // librbd and krbd take an empty notification for an update of the header.
        // SAFETY: the io context is live; the message is empty; no place for replies is given.
        check(unsafe {
            (self.cluster.rados.rados_notify2)(
                self.io,
                header.as_ptr(),
                std::ptr::null(),
                0,
                NOTIFY_MILLISECONDS,
                std::ptr::null_mut(),
                std::ptr::null_mut(),
            )
        })
        .map(drop)
    }

    /// Flags the object map that the permit names, going by the `facts` of its image. No client is
    /// notified, because the change is only made while none has the image open.
    pub fn invalidate_unused_map(
        &self,
        permit: &Permit<Action>,
        facts: &ImageFacts,
    ) -> Result<(), Errno> {
        let Action { target, change: Change::InvalidateObjectMap { snapshot } } = permit.change()
        else {
            return Err(EINVAL);
        };
        let id = snapshot.as_ref().map(|name| facts.snapshot_id(name).ok_or(libc::ENOENT));
        self.set_flags(target, Flags::invalid(facts.features), id.transpose()?).map(drop)
    }

    /// Sets flags of an image or a snapshot, and returns the name of the header object.
    fn set_flags(
        &self,
        target: &Target,
        flags: Flags,
        snapshot: Option<u64>,
    ) -> Result<String, Errno> {
        let header = format!("rbd_header.{}", target.id.as_ref().ok_or(EINVAL)?);
        let bits = u64::from(flags.object_map_invalid) | (u64::from(flags.fast_diff_invalid) << 1);
        // The method takes the flags, a mask, and optionally a snapshot's ID.
        let input = [bits, bits].into_iter().chain(snapshot).flat_map(u64::to_le_bytes);
        self.call_method(c"rbd", &header, "set_flags", &Vec::from_iter(input))?;
        Ok(header)
    }

    fn call_method(
        &self,
        class: &CStr,
        object: &str,
        method: &str,
        input: &[u8],
    ) -> Result<Vec<u8>, Errno> {
        let object = c_text(object)?;
        let method = c_text(method)?;
        // SAFETY: the io context is live; input and output are given with their lengths.
        ask_bytes(|buffer, length| unsafe {
            (self.cluster.rados.rados_exec)(
                self.io,
                object.as_ptr(),
                class.as_ptr(),
                method.as_ptr(),
                input.as_ptr().cast(),
                input.len(),
                buffer,
                length,
            )
        })
    }

    /// Whether this pool has the RBD namespace. Call it on the default namespace.
    pub fn namespace_exists(&self, namespace: &str) -> Result<bool, Failure> {
        let rbd = Rbd::get()?;
        let what = &format!("look for the namespace {namespace}");
        let name = c_text(namespace).or_failure(what)?;
        let mut exists = false;
        // SAFETY: the io context is live; the name outlives the call; the out-pointer is valid.
        check(unsafe { (rbd.rbd_namespace_exists)(self.io, name.as_ptr(), &raw mut exists) })
            .or_failure(what)?;
        Ok(exists)
    }

    /// Lists the images in the trash, each with its original name.
    pub fn trash(&self) -> Result<Vec<(String, Trashed)>, Failure> {
        let rbd = Rbd::get()?;
        // SAFETY: the io context is live; entries are numbers and pointers.
        let list = unsafe { ask_list(|list, room| (rbd.rbd_trash_list)(self.io, list, room)) };
        let mut list = list.or_failure("list the trash")?;
        let entries = list.iter().map(trashed).collect();
        // SAFETY: librbd filled this many entries.
        unsafe { (rbd.rbd_trash_list_cleanup)(list.as_mut_ptr(), list.len()) };
        Ok(entries)
    }

    /// The state of an image's live migration (`rbd_image_migration_state_t`).
    pub fn migration_state(&self, image: &str) -> Result<i32, Failure> {
        let rbd = Rbd::get()?;
        let failure = |errno| Failure::errno(format!("read the migration of {image}"), errno);
        let name = c_text(image).map_err(failure)?;
        // SAFETY: zero is a valid value of every field.
        let mut status: MigrationStatus = unsafe { zeroed() };
        // SAFETY: the io context is live; the struct is given with its size.
        let result = unsafe {
            (rbd.rbd_migration_status)(
                self.io,
                name.as_ptr(),
                &raw mut status,
                size_of::<MigrationStatus>(),
            )
        };
        check(result).map_err(failure)?;
        let state = status.state;
        // SAFETY: librbd filled the struct; it is not used after.
        unsafe { (rbd.rbd_migration_status_cleanup)(&raw mut status) };
        Ok(state)
    }

    /// Opens an image for reading. Registers no watch.
    pub fn open(self: &Arc<Self>, image: &str) -> Result<Image, Failure> {
        self.open_by(|rbd| rbd.rbd_open_read_only, image, format!("open {image}"))
    }

    /// Opens an image by its id for reading, also one in the trash. Registers no watch.
    pub fn open_by_id(self: &Arc<Self>, id: &str) -> Result<Image, Failure> {
        self.open_by(|rbd| rbd.rbd_open_by_id_read_only, id, format!("open the image of id {id}"))
    }

    /// Opens an image for writing, which registers a watch. Only a permit to break that image's
    /// lock allows this.
    pub fn open_for_writing(self: &Arc<Self>, permit: &Permit<Action>) -> Result<Image, Failure> {
        let image = &permit.change().target.spec.image;
        let what = format!("open {image} for writing");
        dead_owner(permit).map_err(|_| Failure::new(&what, "the permit is for another change"))?;
        let mut image = self.open_by(|rbd| rbd.rbd_open, image, what)?;
        image.opened = None;
        Ok(image)
    }

    fn open_by(
        self: &Arc<Self>,
        function: fn(&Rbd) -> OpenImage,
        image: &str,
        what: String,
    ) -> Result<Image, Failure> {
        let rbd = Rbd::get()?;
        let mut handle = std::ptr::null_mut();
        let opened = c_text(image).and_then(|name| {
            // SAFETY: the io context is live; the name outlives the call; the out-pointer is valid.
            check(unsafe {
                function(rbd)(self.io, name.as_ptr(), &raw mut handle, std::ptr::null())
            })
        });
        opened.map_err(|errno| Failure::errno(what, errno))?;
        Ok(Image { handle, rbd, pool: Arc::clone(self), opened: Some(Instant::now()) })
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // SAFETY: the io context is live and nobody else has it; images hold an `Arc` of this.
        unsafe { (self.cluster.rados.rados_ioctx_destroy)(self.io) };
    }
}

/// An open image (`rbd_image_t`), closed when it is dropped.
pub struct Image {
    handle: Handle,
    rbd: &'static Rbd,
    pool: Arc<Pool>,
    /// `None` if it was opened for writing: its watch must end when it is closed.
    opened: Option<Instant>,
}

/// The minimum time that a clone stays open. librbd completes the open and then locks a mutex of
/// the parent, which closing frees (`librbd/ImageState.cc`). Closing too early aborts this process
/// (SIGABRT, `std::system_error`).
const OPEN_FOR: Duration = Duration::from_secs(1);

/// An image that is closed when this is dropped.
struct Closing {
    handle: Handle,
    rbd: &'static Rbd,
    /// Lives until the image is closed.
    _pool: Arc<Pool>,
}

// SAFETY: librbd's images may be closed by any thread.
unsafe impl Send for Closing {}

impl Drop for Closing {
    fn drop(&mut self) {
        // SAFETY: the image is open and nobody else has it; its io context lives as long as this.
        unsafe { (self.rbd.rbd_close)(self.handle) };
    }
}

// SAFETY: librbd's images are internally locked and may be used from any thread.
unsafe impl Send for Image {}

// SAFETY: as above.
unsafe impl Sync for Image {}

pub struct Sizes {
    /// Bytes.
    pub size: u64,
    /// Bytes in an object.
    pub object_size: u64,
    pub objects: u64,
}

/// The parent of a clone.
pub struct ParentLink {
    pub pool_id: i64,
    /// Its name is its id where only that is known.
    pub spec: Spec,
    pub id: String,
    /// The image lies in the trash.
    pub trashed: bool,
    pub snapshot_id: u64,
    pub snapshot: String,
}

impl Image {
    pub fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    fn number<T: Default>(
        &self,
        get: unsafe extern "C" fn(Handle, *mut T) -> c_int,
    ) -> Result<T, Errno> {
        let mut value = T::default();
        // SAFETY: the image is open; the out-pointer has the getter's result type.
        check(unsafe { get(self.handle, &raw mut value) })?;
        Ok(value)
    }

    pub fn sizes(&self) -> Result<Sizes, Errno> {
        // SAFETY: zero is a valid value of every field.
        let mut info: ImageInfo = unsafe { zeroed() };
        // SAFETY: the image is open; the struct is given with its size.
        check(unsafe { (self.rbd.rbd_stat)(self.handle, &raw mut info, size_of::<ImageInfo>()) })?;
        Ok(Sizes { size: info.size, object_size: info.obj_size, objects: info.num_objs })
    }

    /// Whether the image is of format 1.
    pub fn old_format(&self) -> Result<bool, Errno> {
        self.number(self.rbd.rbd_get_old_format).map(|old| old != 0)
    }

    /// The image's id; empty for format 1.
    pub fn id(&self) -> Result<String, Errno> {
        // SAFETY: the image is open; C writes at most `length` bytes.
        ask_text(|buffer, length| unsafe { (self.rbd.rbd_get_id)(self.handle, buffer, length) })
    }

    pub fn features(&self) -> Result<u64, Errno> {
        self.number(self.rbd.rbd_get_features)
    }

    /// The number of the pool that holds the data; the image's own where no other does.
    pub fn data_pool_id(&self) -> Result<i64, Errno> {
        // SAFETY: the image is open.
        check_pool(unsafe { (self.rbd.rbd_get_data_pool_id)(self.handle) })
    }

    /// `RBD_OPERATION_FEATURE_*` bits.
    pub fn op_features(&self) -> Result<u64, Errno> {
        self.number(self.rbd.rbd_get_op_features)
    }

    /// `RBD_FLAG_*` bits of the head.
    pub fn flags(&self) -> Result<u64, Errno> {
        self.number(self.rbd.rbd_get_flags)
    }

    /// The numbers and names of snapshots of every kind.
    pub fn snapshots(&self) -> Result<Vec<(u64, String)>, Errno> {
        let ask = |list, room: &mut usize| {
            let mut entries = c_int::try_from(*room).unwrap_or(c_int::MAX);
            // SAFETY: the image is open; the list has this many entries.
            let result = unsafe { (self.rbd.rbd_snap_list)(self.handle, list, &raw mut entries) };
            *room = usize::try_from(entries).unwrap_or(0);
            result
        };
        // SAFETY: entries are numbers and pointers.
        let mut list: Vec<SnapInfo> = unsafe { ask_list(ask) }?;
        // A NULL name ends the list.
        let filled = list.iter().take_while(|info| !info.name.is_null());
        // SAFETY: librbd filled these entries with strings of its own.
        let snapshots = filled.map(|info| (info.id, unsafe { rust_text(info.name) })).collect();
        // SAFETY: as above.
        unsafe { (self.rbd.rbd_snap_list_end)(list.as_mut_ptr()) };
        Ok(snapshots)
    }

    /// What a snapshot is (`rbd_snap_namespace_type_t`).
    pub fn snapshot_namespace(&self, id: u64) -> Result<i32, Errno> {
        let mut kind = 0;
        // SAFETY: the image is open; the out-pointer is valid.
        check(unsafe { (self.rbd.rbd_snap_get_namespace_type)(self.handle, id, &raw mut kind) })?;
        Ok(kind)
    }

    /// Whether a user snapshot is protected.
    pub fn snapshot_protected(&self, name: &str) -> Result<bool, Errno> {
        let name = c_text(name)?;
        let mut protected = 0;
        // SAFETY: the image is open; the name outlives the call; the out-pointer is valid.
        check(unsafe {
            (self.rbd.rbd_snap_is_protected)(self.handle, name.as_ptr(), &raw mut protected)
        })?;
        Ok(protected != 0)
    }

    /// Switches this handle from the head to a snapshot.
    pub fn look_at_snapshot(&self, id: u64) -> Result<(), Errno> {
        // SAFETY: the image is open.
        check(unsafe { (self.rbd.rbd_snap_set_by_id)(self.handle, id) }).map(drop)
    }

    /// The lock object, as it was when the image was opened.
    pub fn lock(&self) -> Result<Lock, Errno> {
        let mut sizes = [256_usize; 4];
        for _ in 0..LIST_TRIES {
            let [mut tag, mut clients, mut cookies, mut addresses] =
                sizes.map(|size| vec![0_u8; size]);
            let [tag_size, clients_size, cookies_size, addresses_size] = &mut sizes;
            let mut exclusive = 0;
            // SAFETY: the image is open; each buffer is given with its size, each size can be
            // written.
            let result = unsafe {
                (self.rbd.rbd_list_lockers)(
                    self.handle,
                    &raw mut exclusive,
                    tag.as_mut_ptr().cast(),
                    tag_size,
                    clients.as_mut_ptr().cast(),
                    clients_size,
                    cookies.as_mut_ptr().cast(),
                    cookies_size,
                    addresses.as_mut_ptr().cast(),
                    addresses_size,
                )
            };
            match check(result as c_int) {
                Ok(count) => {
                    let lists = [
                        (clients, *clients_size),
                        (cookies, *cookies_size),
                        (addresses, *addresses_size),
                    ];
                    let lockers = if count == 0 { Vec::new() } else { lockers(lists) };
                    return Ok(Lock { exclusive: exclusive != 0, tag: buffer_text(&tag), lockers });
                }
                Err(ERANGE) => sizes = sizes.map(|size| size.max(256)),
                Err(errno) => return Err(errno),
            }
        }
        Err(ERANGE)
    }

    /// Queries the current watchers of the image's header.
    pub fn watchers(&self) -> Result<Vec<Watcher>, Errno> {
        // SAFETY: the image is open; entries are numbers and pointers.
        let mut list = unsafe {
            ask_list(|list, room| (self.rbd.rbd_watchers_list)(self.handle, list, room))
        }?;
        let watchers = list.iter().map(watcher).collect();
        // SAFETY: librbd filled this many entries.
        unsafe { (self.rbd.rbd_watchers_list_cleanup)(list.as_mut_ptr(), list.len()) };
        Ok(watchers)
    }

    /// The parent of a clone; `None` for an image that is no clone.
    pub fn parent(&self) -> Result<Option<ParentLink>, Errno> {
        // SAFETY: zero is a valid value of every field of both.
        let (mut image, mut snapshot): (LinkedImageSpec, SnapSpec) = unsafe { zeroed() };
        // SAFETY: the image is open; both out-pointers are valid.
        match check(unsafe {
            (self.rbd.rbd_get_parent)(self.handle, &raw mut image, &raw mut snapshot)
        }) {
            Err(ENOENT) => return Ok(None),
            Err(errno) => return Err(errno),
            Ok(_) => {}
        }
        // SAFETY: librbd filled both with strings of its own.
        let parent = unsafe {
            let name = rust_text(image.image_name);
            let id = rust_text(image.image_id);
            let spec = Spec {
                pool: rust_text(image.pool_name),
                namespace: Some(rust_text(image.pool_namespace)).filter(|name| !name.is_empty()),
                image: if name.is_empty() { id.clone() } else { name },
            };
            ParentLink {
                pool_id: image.pool_id,
                spec,
                id,
                trashed: image.trash,
                snapshot_id: snapshot.id,
                snapshot: rust_text(snapshot.name),
            }
        };
        // SAFETY: librbd filled both; they are not used after.
        unsafe {
            (self.rbd.rbd_linked_image_spec_cleanup)(&raw mut image);
            (self.rbd.rbd_snap_spec_cleanup)(&raw mut snapshot);
        }
        Ok(Some(parent))
    }

    /// Its `rbd_mirror_image_state_t`, and whether this cluster's copy is primary.
    pub fn mirror_state(&self) -> Result<(i32, bool), Errno> {
        // SAFETY: zero is a valid value of every field.
        let mut info: MirrorImageInfo = unsafe { zeroed() };
        let size = size_of::<MirrorImageInfo>();
        // SAFETY: the image is open; the struct is given with its size.
        check(unsafe { (self.rbd.rbd_mirror_image_get_info)(self.handle, &raw mut info, size) })?;
        // SAFETY: librbd filled the struct.
        unsafe { (self.rbd.rbd_mirror_image_get_info_cleanup)(&raw mut info) };
        Ok((info.state, info.primary))
    }

    /// `rbd_mirror_image_mode_t`.
    pub fn mirror_mode(&self) -> Result<i32, Errno> {
        self.number(self.rbd.rbd_mirror_image_get_mode)
    }

    /// Acquires the exclusive lock (`RBD_LOCK_MODE_EXCLUSIVE`). If the owner no longer watches,
    /// librbd blocklists it and breaks the lock. A live owner is asked to hand the lock over, so
    /// the caller must rule that out first. Errno 13: not allowed to blocklist; 16: locked by other
    /// means; 22: no exclusive-lock, or the blocklist command was rejected.
    pub fn acquire_lock(&self, permit: &Permit<Action>) -> Result<(), Errno> {
        dead_owner(permit)?;
        // SAFETY: the image is open for writing.
        check(unsafe { (self.rbd.rbd_lock_acquire)(self.handle, RBD_LOCK_MODE_EXCLUSIVE) })
            .map(drop)
    }

    /// Blocklists the owner named in the permit and breaks its lock, even if it still watches the
    /// image. The caller must be certain that the owner is dead.
    pub fn break_lock(&self, permit: &Permit<Action>) -> Result<(), Errno> {
        let owner = c_text(&dead_owner(permit)?.address)?;
        // SAFETY: the image is open for writing; the text outlives the call.
        let broken = unsafe {
            (self.rbd.rbd_lock_break)(self.handle, RBD_LOCK_MODE_EXCLUSIVE, owner.as_ptr())
        };
        check(broken).map(drop)
    }

    pub fn release_lock(&self, _permit: &Permit<Action>) -> Result<(), Errno> {
        // SAFETY: the image is open for writing.
        check(unsafe { (self.rbd.rbd_lock_release)(self.handle) }).map(drop)
    }
}

const RBD_LOCK_MODE_EXCLUSIVE: c_int = 0;

/// Returns the method of the class `rbd` that sets or removes a key of an image's metadata, and its
/// input.
fn metadata_call(key: &str, value: Option<&str>) -> (&'static CStr, Vec<u8>) {
    match value {
        Some(value) => {
            let one = 1_u32.to_le_bytes().to_vec();
            (c"metadata_set", [one, encoded_text(key), encoded_text(value)].concat())
        }
        None => (c"metadata_remove", encoded_text(key)),
    }
}

/// The owner whose lock a permit allows to break; errno 1 if it is for another change.
fn dead_owner(permit: &Permit<Action>) -> Result<&Locker, Errno> {
    match &permit.change().change {
        Change::BreakLock { owner, .. } => Ok(owner),
        _ => Err(EPERM),
    }
}

/// The owners of a lock, from librbd's lists of their clients, cookies and addresses.
fn lockers(lists: [(Vec<u8>, usize); 3]) -> Vec<Locker> {
    let [clients, cookies, addresses] =
        lists.map(|(buffer, used)| buffer_texts(buffer.get(..used).unwrap_or_default()));
    let all = clients.into_iter().zip(cookies).zip(addresses);
    all.map(|((client, cookie), address)| Locker {
        client,
        cookie,
        address: bare_address(&address).to_owned(),
    })
    .collect()
}

fn trashed(entry: &TrashInfo) -> (String, Trashed) {
    // `rbd_trash_image_source_t`.
    const SOURCES: [&str; 5] = ["user", "mirroring", "migration", "removing", "user-parent"];
    // SAFETY: librbd filled this entry with strings of its own.
    let (id, name) = unsafe { (rust_text(entry.id), rust_text(entry.name)) };
    let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
    let trashed = Trashed {
        id,
        source: name_of(entry.source, &SOURCES),
        deleted: seconds(entry.deletion_time),
        kept_until: seconds(entry.deferment_end_time),
    };
    (name, trashed)
}

fn watcher(entry: &ImageWatcher) -> Watcher {
    // SAFETY: librbd filled this entry with a string of its own.
    let address = unsafe { rust_text(entry.addr) };
    Watcher {
        address: bare_address(&address).to_owned(),
        client: entry.id as u64,
        cookie: entry.cookie,
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let early = self.opened.filter(|opened| opened.elapsed() < OPEN_FOR);
        let early = early.filter(|_| !matches!(self.parent(), Ok(None)));
        let closing = Closing { handle: self.handle, rbd: self.rbd, _pool: Arc::clone(&self.pool) };
        if let Some(opened) = early {
            drop_at(opened + OPEN_FOR, closing);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_library_or_symbol_is_an_error_with_its_name() {
        let missing = Rados::load("libnosuchceph.so.9").err().unwrap();
        assert!(missing.contains("libnosuchceph.so.9"), "{missing}");
        let symbol = Rados::load("libc.so.6").err().unwrap();
        assert!(symbol.contains("rados_create2"), "{symbol}");
    }

    #[test]
    fn a_missing_library_names_its_package() {
        let (library, package, detail) = ("librbd.so.1", "librbd1", "not found".to_owned());
        let text = Failure::from(MissingLibrary { library, package, detail }).to_string();
        assert_eq!(text, "cannot load librbd.so.1: not found; the package librbd1 provides it");
    }

    #[test]
    fn only_zero_is_a_connection() {
        let results = [0, 1, 2, -110, -13].map(check_connected);
        assert_eq!(results, [Ok(()), Err(ETIMEDOUT), Err(ETIMEDOUT), Err(110), Err(13)]);
    }

    #[test]
    fn an_errno_is_no_pool() {
        assert_eq!([7, -110, -2].map(check_pool), [Ok(7), Err(110), Err(2)]);
    }

    #[test]
    fn layouts_are_those_of_the_headers_on_64_bit() {
        let sizes = [
            size_of::<ImageInfo>(),
            size_of::<SnapInfo>(),
            size_of::<ImageWatcher>(),
            size_of::<LinkedImageSpec>(),
            size_of::<SnapSpec>(),
            size_of::<MirrorImageInfo>(),
            size_of::<MigrationStatus>(),
            size_of::<TrashInfo>(),
        ];
        assert_eq!(sizes, [160, 24, 24, 48, 24, 16, 80, 40]);
    }

    #[test]
    fn lists_of_lockers_are_taken_apart() {
        let list = |text: &[u8]| (text.to_vec(), text.len());
        let found = lockers([
            list(b"client.1\0client.2\0"),
            list(b"auto 7\0auto 8\0"),
            list(b"v1:10.0.0.1:0/1\0\0"),
        ]);
        let found: Vec<_> = found.iter().map(|l| [&l.client[..], &l.cookie, &l.address]).collect();
        assert_eq!(found, [["client.1", "auto 7", "10.0.0.1:0/1"], ["client.2", "auto 8", ""]]);
    }

    #[test]
    fn a_watchers_address_loses_its_type() {
        let entry = ImageWatcher { addr: c"v1:10.0.0.1:0/2".as_ptr().cast_mut(), id: 4, cookie: 7 };
        let expected = Watcher { address: "10.0.0.1:0/2".to_owned(), client: 4, cookie: 7 };
        assert_eq!(watcher(&entry), expected);
    }

    #[test]
    fn what_is_in_the_trash_has_the_name_that_it_had() {
        for (source, deletion_time, expected) in [
            (0, 10, ("user", 10, 70)),
            (3, 20, ("removing", 20, 80)),
            (9, -1, ("unknown 9", 0, 59)),
        ] {
            let (id, name) = (c"1".as_ptr().cast_mut(), c"a".as_ptr().cast_mut());
            let deferment_end_time = deletion_time + 60;
            let (name, told) =
                trashed(&TrashInfo { id, name, source, deletion_time, deferment_end_time });
            assert_eq!((name.as_str(), told.id.as_str()), ("a", "1"));
            assert_eq!((told.source.as_str(), told.deleted, told.kept_until), expected);
        }
        assert_eq!(name_of(-1, &["user"]), "unknown -1");
    }
}
