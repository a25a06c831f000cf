//! A stand-in for pmxcfs that goes away at a chosen access. It is a FUSE file system like the real
//! one, so the tool, librados and `rbd` all meet the kernel's own errors and cache. It is
//! read-only, and speaks the protocol itself (`linux/fuse.h`), because it has to leave in the
//! middle of a request.
//!
//! What it does was seen with pve-cluster 9.1.6.

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const READLINK: u32 = 5;
const OPEN: u32 = 14;
const READ: u32 = 15;
const INIT: u32 = 26;
const OPENDIR: u32 = 27;
const READDIR: u32 = 28;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;

/// For how many seconds the kernel may cache names and attributes. pmxcfs leaves libfuse's default.
const CACHED_FOR: u64 = 1;
/// pmxcfs has the kernel cache no content (`FOPEN_DIRECT_IO`).
const DIRECT_IO: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// `systemctl stop`: it unmounts, which leaves an empty directory.
    Stop,
    /// `kill -9`: the mount stays. Accesses fail with ENOTCONN, unless the kernel's cache answers.
    Crash,
}

/// The first request that fails. The numbers count from 1.
#[derive(Debug, Clone, Copy)]
pub enum Moment {
    Access(usize),
    /// Counts only the opens of files that have this text in their path. Their number does not
    /// depend on the kernel's cache.
    Open(&'static str, usize),
}

#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub at: Moment,
    pub end: End,
    /// With zero, only that access fails. A process that is kept waiting sees an outage that way.
    pub lasts: Duration,
}

#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// The files of the accesses so far. The list ends with the access at which the outage began.
    pub accesses: Vec<PathBuf>,
    /// The files that were opened, also after the outage.
    opens: Vec<PathBuf>,
    pub has_gone: bool,
    pub is_back: bool,
    is_dropped: bool,
}

impl Progress {
    /// Counts the opens of files that have this text in their path.
    pub fn count_opens(&self, part: &str) -> usize {
        self.opens.iter().filter(|file| file.to_string_lossy().contains(part)).count()
    }
}

pub struct Pmxcfs {
    mount_point: PathBuf,
    progress: Arc<Mutex<Progress>>,
}

impl Pmxcfs {
    /// Takes the files that are in `mount_point`, and serves them there until it is dropped.
    pub fn mount(
        mount_point: &Path,
        outage: Option<Outage>,
        progress: Arc<Mutex<Progress>>,
    ) -> Self {
        let files = mount_point.with_extension("files");
        std::fs::rename(mount_point, &files).unwrap();
        std::fs::create_dir(mount_point).unwrap();
        let mount_point = mount_point.to_owned();
        let server = Server {
            files,
            mount_point: mount_point.clone(),
            inodes: vec![PathBuf::new()],
            outage,
            progress: Arc::clone(&progress),
        };
        let device = server.start(1_800_000_000);
        std::thread::spawn(move || server.serve(device));
        Self { mount_point, progress }
    }

    pub fn progress(&self) -> Progress {
        self.progress.lock().unwrap().clone()
    }
}

impl Drop for Pmxcfs {
    fn drop(&mut self) {
        let mut progress = self.progress.lock().unwrap();
        progress.is_dropped = true;
        // This fails while it is unmounted anyway.
        let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
    }
}

struct Request<'a> {
    opcode: u32,
    id: u64,
    /// The file, relative to the mount point.
    file: PathBuf,
    argument: &'a [u8],
}

impl Request<'_> {
    /// Whether it finds a file by its name. For Ceph's files, the first read counts too, because
    /// only librados treats its failure differently from that of the open before it.
    fn is_access(&self) -> bool {
        match self.opcode {
            LOOKUP | READLINK | OPEN | OPENDIR => true,
            READ => self.offset() == 0 && self.file.to_string_lossy().contains("ceph"),
            _ => false,
        }
    }

    fn offset(&self) -> usize {
        number(&self.argument[8..16]) as usize
    }

    fn size(&self) -> usize {
        number(&self.argument[16..20]) as usize
    }

    fn reply(&self, mut device: &File, answer: Result<Vec<u8>, Errno>) {
        let (error, body) = match answer {
            Ok(body) => (0, body),
            Err(errno) => (-(errno as i32), Vec::new()),
        };
        let mut message = words(&[16 + body.len() as u32, error as u32]);
        message.extend(longs(&[self.id]));
        message.extend(body);
        // This fails if the caller has been killed meanwhile.
        let _ = device.write(&message);
    }
}

struct Server {
    files: PathBuf,
    mount_point: PathBuf,
    /// The file of each inode number, from 1 on.
    inodes: Vec<PathBuf>,
    outage: Option<Outage>,
    progress: Arc<Mutex<Progress>>,
}

impl Server {
    fn start(&self, start_time: u64) -> File {
        let version = format!("{{\n\"starttime\": {start_time},\n\"clinfo\": 4\n}}\n");
        std::fs::write(self.files.join(".version"), version).unwrap();
        let device = File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other",
            device.as_raw_fd()
        );
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("/dev/fuse"), &self.mount_point, Some("fuse"), flags, Some(&*options)).unwrap();
        device
    }

    fn serve(mut self, mut device: File) {
        let mut buffer = vec![0; 1 << 16];
        // Reading fails once the file system is unmounted.
        while let Ok(length) = device.read(&mut buffer) {
            let request = self.parse(&buffer[..length]);
            if matches!(request.opcode, FORGET | BATCH_FORGET | INTERRUPT) {
                continue;
            }
            let Some(outage) = self.count_access(&request) else {
                request.reply(&device, self.answer(&request));
                continue;
            };
            match self.go_away(outage, device, &request) {
                Some(new_device) => device = new_device,
                None => return,
            }
        }
    }

    fn parse<'a>(&self, message: &'a [u8]) -> Request<'a> {
        let opcode = number(&message[4..8]) as u32;
        let inode = number(&message[16..24]).max(1) as usize;
        let argument = &message[40..];
        let mut file = self.inodes[inode - 1].clone();
        if opcode == LOOKUP {
            file.push(OsStr::from_bytes(&argument[..argument.len() - 1]));
        }
        Request { opcode, id: number(&message[8..16]), file, argument }
    }

    /// Returns the outage if it begins with this request.
    fn count_access(&self, request: &Request<'_>) -> Option<Outage> {
        let mut progress = self.progress.lock().unwrap();
        if request.opcode == OPEN {
            progress.opens.push(request.file.clone());
        }
        if progress.has_gone || !request.is_access() {
            return None;
        }
        progress.accesses.push(request.file.clone());
        let outage = self.outage.filter(|outage| match outage.at {
            Moment::Access(number) => number == progress.accesses.len(),
            Moment::Open(part, number) => number == progress.count_opens(part),
        })?;
        progress.has_gone = true;
        Some(outage)
    }

    /// Plays the outage. Returns the device of the next mount, unless the test is over by then.
    fn go_away(&self, outage: Outage, device: File, request: &Request<'_>) -> Option<File> {
        let fail_request = || {
            if outage.end == End::Stop {
                request.reply(&device, Err(Errno::ENOENT));
            }
            drop(device);
        };
        if outage.lasts.is_zero() {
            let new_device = self.restart();
            fail_request();
            return new_device;
        }
        if outage.end == End::Stop {
            let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
        }
        fail_request();
        std::thread::sleep(outage.lasts);
        self.restart()
    }

    fn restart(&self) -> Option<File> {
        let mut progress = self.progress.lock().unwrap();
        if progress.is_dropped {
            return None;
        }
        let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
        progress.is_back = true;
        Some(self.start(1_800_000_001))
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let path = self.files.join(&request.file);
        Ok(match request.opcode {
            // The protocol's version is that of libfuse 2.9.
            INIT => words(&[7, 19, 0, 0, 0, 4096]),
            LOOKUP => {
                let attributes = self.attributes(&request.file)?;
                let inode = self.inode(&request.file);
                [longs(&[inode, 0, CACHED_FOR, CACHED_FOR, 0]), attributes].concat()
            }
            GETATTR => [longs(&[CACHED_FOR, 0]), self.attributes(&request.file)?].concat(),
            READLINK => std::fs::read_link(path).unwrap().into_os_string().into_vec(),
            OPEN => words(&[0, 0, DIRECT_IO, 0]),
            OPENDIR => words(&[0, 0, 0, 0]),
            READ => {
                let content = std::fs::read(path).unwrap().into_iter();
                content.skip(request.offset()).take(request.size()).collect()
            }
            // Every directory of these tests fits into one answer.
            READDIR if request.offset() == 0 => entries(&path),
            READDIR => Vec::new(),
            _ => return Err(Errno::ENOSYS),
        })
    }

    fn inode(&mut self, file: &Path) -> u64 {
        let index = self.inodes.iter().position(|known| known == file).unwrap_or_else(|| {
            self.inodes.push(file.to_owned());
            self.inodes.len() - 1
        });
        index as u64 + 1
    }

    /// Returns a `fuse_attr`.
    fn attributes(&mut self, file: &Path) -> Result<Vec<u8>, Errno> {
        let meta = std::fs::symlink_metadata(self.files.join(file)).map_err(|_| Errno::ENOENT)?;
        let time = meta.mtime() as u64;
        let mut attributes = longs(&[self.inode(file), meta.len(), 1, time, time, time]);
        attributes.extend(words(&[0, 0, 0, meta.mode(), 1, 0, 0, 0, 4096, 0]));
        Ok(attributes)
    }
}

/// Returns a `fuse_dirent` for each file in a directory.
fn entries(directory: &Path) -> Vec<u8> {
    let mut entries = Vec::new();
    for (position, entry) in (1..).zip(std::fs::read_dir(directory).unwrap()) {
        let name = entry.unwrap().file_name().into_vec();
        entries.extend(longs(&[u64::from(u32::MAX), position]));
        entries.extend(words(&[name.len() as u32, 0]));
        entries.extend(name);
        entries.resize(entries.len().next_multiple_of(8), 0);
    }
    entries
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn words(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn longs(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}
