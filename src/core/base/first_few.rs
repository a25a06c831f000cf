//! Shortens long lists for messages.

/// How many items of a long list are named.
pub const FEW: usize = 4;

/// Whether a list of this length is shortened. "and 1 more" would save nothing.
pub fn is_long(length: usize) -> bool {
    length > FEW + 1
}

/// Joins the items of a short list, or else the first few and the number of the others:
/// `osd.0, osd.1, osd.2, osd.3, and 295 more`.
pub fn first_few(items: &[String], separator: &str) -> String {
    if !is_long(items.len()) {
        return items.join(separator);
    }
    format!("{}{separator}and {} more", items[..FEW].join(separator), items.len() - FEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_list_is_shortened() {
        let of = |count: u32| first_few(&Vec::from_iter((0..count).map(|n| n.to_string())), ", ");
        assert_eq!([of(0), of(5), of(6)], ["", "0, 1, 2, 3, 4", "0, 1, 2, 3, and 2 more"]);
    }
}
