//! "Did you mean" suggestions for mistyped names.

use strsim::osa_distance;

/// Returns the known name closest to a mistyped one, or `None` if none is close or there is a tie.
/// Case, spaces, `-` and `_` are ignored.
pub fn nearest<'n>(name: &str, known: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let plain = |text: &str| text.to_lowercase().replace(['-', '_', ' '], "");
    let name = plain(name);
    let most = name.chars().count().div_ceil(4).min(2);
    let distances = known.into_iter().map(|known| (osa_distance(&name, &plain(known)), known));
    let mut close: Vec<_> = distances.filter(|(distance, _)| *distance <= most).collect();
    close.sort_by_key(|(distance, _)| *distance);
    match close.as_slice() {
        [(first, _), (second, _), ..] if first == second => None,
        [(_, known), ..] => Some(known),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn a_slip_is_recognised_and_nothing_is_guessed() {
        for (name, known, meant) in [
            ("deadlin", ["deadline", "check_deadline"], Some("deadline")),
            ("vmpool", ["vm-pool", "local"], Some("vm-pool")),
            ("mdoe", ["mode", "map"], Some("mode")),
            ("ceph3", ["ceph1", "ceph2"], None),
            ("fast", ["slow", "local"], None),
            ("", ["a", "b"], None),
        ] {
            assert_eq!(nearest(name, known), meant, "{name}");
        }
    }
}
