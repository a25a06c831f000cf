//! Compares the versions of Proxmox VE's packages.

/// The numbers of a version: `[9, 1, 24]`.
pub type Version = [u32; 3];

/// Parses a package's version, such as `9.1.24` or `9.1.24+local1`.
pub fn parse(text: &str) -> Option<Version> {
    let mut numbers = text.split(['.', '-', '+', '~']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}
