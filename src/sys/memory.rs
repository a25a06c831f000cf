//! How much memory this machine has, and how much is left for further guests.

use crate::sys::root::Root;

/// Returns the available memory in bytes: `MemAvailable` plus the reclaimable part of the ZFS ARC,
/// which the kernel counts as used. `None` if the kernel does not report it.
pub fn available(root: &Root) -> Option<u64> {
    let kernel = field(&kernel_file(root, "/proc/meminfo")?, "MemAvailable:", 1)? * 1024;
    let cache = kernel_file(root, "/proc/spl/kstat/zfs/arcstats")
        .and_then(|text| Some(field(&text, "size", 2)?.saturating_sub(field(&text, "c_min", 2)?)));
    Some(kernel + cache.unwrap_or(0))
}

/// Bytes of memory and swap together, used or not. By default the kernel refuses to allocate more
/// than that at once. `None` where the kernel does not say.
pub fn with_swap(root: &Root) -> Option<u64> {
    let text = kernel_file(root, "/proc/meminfo")?;
    Some((field(&text, "MemTotal:", 1)? + field(&text, "SwapTotal:", 1)?) * 1024)
}

/// Reads a file below `root`, falling back to the real one if a test's directory tree lacks it.
fn kernel_file(root: &Root, path: &str) -> Option<String> {
    let own = root.path(path);
    std::fs::read_to_string(if own.exists() { own } else { path.into() }).ok()
}

fn field(text: &str, name: &str, column: usize) -> Option<u64> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(name))?;
    line.split_whitespace().nth(column)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_zfs_caches_is_free() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        std::fs::create_dir_all(root.path("/proc/spl/kstat/zfs")).unwrap();
        std::fs::write(root.path("/proc/meminfo"), "MemTotal: 9 kB\nMemAvailable:   4 kB\n")
            .unwrap();
        let zfs = "13 1 0x01\nname   type data\nc_min   4    1000\nsize    4    3000\n";
        std::fs::write(root.path("/proc/spl/kstat/zfs/arcstats"), zfs).unwrap();
        assert_eq!(available(&root), Some(4096 + 2000));
        std::fs::write(root.path("/proc/meminfo"), "").unwrap();
        assert_eq!(available(&root), None);
    }
}
