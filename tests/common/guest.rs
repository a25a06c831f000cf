//! Options for starting tests/lab/guest, a guest that writes numbered, checksummed records.

/// The directory with the guest's scripts.
pub const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/guest");

/// How the guest is started.
#[derive(Clone, Copy)]
pub struct Started {
    /// `blockdev` or `drive`.
    pub form: &'static str,
    /// The cache mode of all disks, or one for each with commas between them.
    pub cache: &'static str,
    /// `stop` or `default`.
    pub errors: &'static str,
}

/// The default options. Every QEMU version supports the `drive` form.
pub const USUAL: Started = Started { form: "drive", cache: "none", errors: "stop" };
