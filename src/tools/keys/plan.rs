//! The steps that switch a storage to another Ceph user. Each step can be repeated and leaves the
//! storage usable. No I/O.

use crate::facts::pve::storage::RbdStorage;

/// Names for a user of the storage's own; the first that is not taken is good.
pub fn names(storage: &RbdStorage) -> impl Iterator<Item = String> {
    let plain = own_name(&storage.id);
    (1..).map(move |number| match number {
        1 => plain.clone(),
        _ => format!("{plain}-{number}"),
    })
}

/// The one of [`names`] that follows the present user's; the first if that is none of them.
pub fn next_name(storage: &RbdStorage, present: &str) -> String {
    let plain = own_name(&storage.id);
    let number = match present.strip_prefix(&plain) {
        Some("") => Some(1),
        rest => rest.and_then(|rest| rest.strip_prefix('-')?.parse::<u32>().ok()),
    };
    number.map_or_else(|| plain.clone(), |number| format!("{plain}-{}", u64::from(number) + 1))
}

/// What the names of a storage's own users begin with.
pub fn own_name(storage: &str) -> String {
    format!("pve-{storage}")
}

/// A keyring's text with a user's key in it; what it has of others stays as it is.
pub fn with_key(keyring: &str, user: &str, key: &str) -> String {
    let own = format!("[client.{user}]");
    let mut text = String::new();
    let mut inside = false;
    for line in keyring.lines() {
        if line.trim_start().starts_with('[') {
            inside = line.trim_start().starts_with(&own);
        }
        if !inside {
            text.push_str(line);
            text.push('\n');
        }
    }
    format!("{text}{own}\n\tkey = {key}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_put_beside_the_others_and_in_the_place_of_its_own() {
        let old = "[client.admin]\n\tkey = a\n\tcaps mon = \"allow *\"";
        let both = with_key(old, "pve-s", "b");
        assert_eq!(both, format!("{old}\n[client.pve-s]\n\tkey = b\n"));
        assert_eq!(with_key(&both, "pve-s", "c"), both.replace("key = b", "key = c"));
        assert_eq!(with_key("", "x", "k"), "[client.x]\n\tkey = k\n");
    }
}
