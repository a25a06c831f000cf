//! Options for starting tests/lab/guest, a guest that writes numbered, checksummed records.

use super::succeed;
use serde_json::Value;
use std::process::Command;

/// The directory with the guest's scripts.
pub const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/guest");

/// Builds the guest's firmware unless it is up to date, and returns its path.
pub fn rom() -> &'static str {
    let rom = concat!(env!("CARGO_MANIFEST_DIR"), "/target/guest.rom");
    succeed(Command::new(format!("{TOOLS}/build")).arg(rom));
    rom
}

/// How the guest is started.
#[derive(Clone, Copy)]
pub struct Started {
    /// `blockdev`, `drive` or `filtered`.
    pub form: &'static str,
    /// The cache mode of all disks, or one for each with commas between them.
    pub cache: &'static str,
    /// `stop` or `default`.
    pub errors: &'static str,
}

/// The default options. Every QEMU version supports the `drive` form.
pub const USUAL: Started = Started { form: "drive", cache: "none", errors: "stop" };

/// Copies an image to a file as the next guest would read it.
pub const READ_BACK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/read-back");

/// Options of `rbd create` with which each of the guest's first 2,000 rounds begins a new object.
pub const SMALL_OBJECTS: [&str; 4] = ["--size", "32M", "--object-size", "16K"];

/// Pauses a guest with one disk of [`SMALL_OBJECTS`] between two rounds, each of which has four
/// writes and then one read. `ask` sends a command to its QEMU.
pub fn stop_before_new_object(ask: impl Fn(&str) -> Value) {
    loop {
        ask("stop");
        let drives = ask("query-blockstats");
        let disk = drives.as_array().unwrap().iter().find(|drive| drive["qdev"] == "scsi0");
        let bytes = |key: &str| disk.unwrap()["stats"][key].as_u64().unwrap();
        assert!(bytes("wr_bytes") < 24 << 20, "the guest has nearly filled its disk");
        if bytes("wr_bytes") == 4 * bytes("rd_bytes") {
            return;
        }
        ask("cont");
    }
}
