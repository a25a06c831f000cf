//! Computes an object's placement group, as every client does. Ceph's C API does not expose this,
//! and the monitors map only one object per request (`osd map`).

/// `CEPH_STR_HASH_RJENKINS`, the only hash that pools have had since Ceph 0.20.
pub const RJENKINS: u8 = 2;
/// Separates the namespace from the object name (`pg_pool_t::hash_key`).
const SEPARATOR: char = '\u{1f}';

/// The number of an object's placement group within a pool of `groups` (`ceph_stable_mod`).
pub fn group_of(namespace: &str, object: &str, groups: u32) -> u32 {
    let hash = match namespace {
        "" => rjenkins(object.as_bytes()),
        _ => rjenkins(format!("{namespace}{SEPARATOR}{object}").as_bytes()),
    };
    let mask = groups.next_power_of_two() - 1;
    if hash & mask < groups { hash & mask } else { hash & (mask >> 1) }
}

/// Bob Jenkins's hash of 1996 (`ceph_str_hash_rjenkins`).
fn rjenkins(text: &[u8]) -> u32 {
    let mut a = 0x9e37_79b9_u32;
    let mut b = 0x9e37_79b9_u32;
    let mut c = 0_u32;
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |all, byte| all << 8 | u32::from(*byte));
    let (chunks, rest) = text.as_chunks::<12>();
    for chunk in chunks {
        a = a.wrapping_add(number(&chunk[..4]));
        b = b.wrapping_add(number(&chunk[4..8]));
        c = c.wrapping_add(number(&chunk[8..]));
        (a, b, c) = mix(a, b, c);
    }
    let part =
        |from: usize| number(rest.get(from..).map_or(&[], |rest| &rest[..rest.len().min(4)]));
    // The lowest byte of the last word is reserved for the length.
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    c = c.wrapping_add(length).wrapping_add(part(8) << 8);
    mix(a.wrapping_add(part(0)), b.wrapping_add(part(4)), c).2
}

fn mix(mut a: u32, mut b: u32, mut c: u32) -> (u32, u32, u32) {
    for (right, left, last) in [(13, 8, 13), (12, 16, 5), (3, 10, 15)] {
        a = a.wrapping_sub(b).wrapping_sub(c) ^ (c >> right);
        b = b.wrapping_sub(c).wrapping_sub(a) ^ (a << left);
        c = c.wrapping_sub(a).wrapping_sub(b) ^ (b >> last);
    }
    (a, b, c)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ceph osd map POOL OBJECT [NAMESPACE]` of Ceph 16.2.15 says the whole hash as `raw_pgid`.
    #[test]
    fn an_object_is_where_ceph_says() {
        for (namespace, object, hash) in [
            ("", "a", 0x29ee_c818),
            ("", "rbd_id.vm-1", 0xf071_f2b6),
            ("", "rbd_header.10ab12345678", 0x1c9b_b4cf),
            ("", "rbd_data.101e4cccf697.0000000000000003", 0x335a_68fb),
            ("", "rbd_data.2.101e4cccf697.00000000000fffff", 0x792f_0ed6),
            ("tenant", "a", 0x3dd6_3e54),
            ("tenant", "rbd_header.10ab12345678", 0xbb68_d0c4),
            ("tenant", "rbd_data.101e4cccf697.0000000000000003", 0x551c_1e54),
        ] {
            let expected = hash & 0x7fff_ffff;
            assert_eq!(group_of(namespace, object, 1 << 31), expected, "{namespace}/{object}");
        }
        let object = "rbd_data.101e4cccf697.0000000000000003";
        assert_eq!([12, 11, 8, 1].map(|groups| group_of("", object, groups)), [0xb, 3, 3, 0]);
    }
}
