//! Formatting of sizes in bytes.

/// Formats a size in the largest binary unit that divides it evenly: `32 GiB`.
pub fn shown_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let exact = |unit: &usize| bytes >= 1 << (10 * unit) && bytes.is_multiple_of(1 << (10 * unit));
    let unit = (0..units.len()).rev().find(exact).unwrap_or(0);
    format!("{} {}", bytes >> (10 * unit), units[unit])
}
