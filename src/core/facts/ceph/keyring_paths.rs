//! Expands the option `keyring` of a ceph.conf into paths, as librados does for QEMU.
//!
//! A librados client for each guest would cost more than the rest of its check, and could not know
//! QEMU's `$pid` or `$home` either. `tests/ceph/two_clusters.rs` compares this with a real QEMU.

/// Returns the paths in the order in which they are tried. `None` if they depend on more than the
/// user and the name of the ceph.conf: on the process, its host or directory, or other options.
pub fn keyring_paths(value: &str, conf: &str, user: &str) -> Option<Vec<String>> {
    let cluster = conf.rsplit('/').next()?.strip_suffix(".conf").unwrap_or("ceph");
    let name = format!("client.{user}");
    let mut parts = value.split('$');
    let mut expanded = parts.next()?.to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_');
        let (variable, rest) = match part.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None => part.split_at(end.unwrap_or(part.len())),
        };
        expanded += match variable {
            "cluster" => cluster,
            "name" => &name,
            "type" => "client",
            "id" | "num" => user,
            _ => return None,
        };
        expanded += rest;
    }
    let paths = expanded.split(',').filter(|path| !path.is_empty());
    // These may separate or quote paths, or be part of one.
    let unsure = [';', '=', ' ', '\t', '\\', '"', '\''];
    let is_plain = |path: &str| path.starts_with('/') && !path.contains(unsure);
    let paths: Option<Vec<_>> = paths.map(|path| is_plain(path).then(|| path.to_owned())).collect();
    paths.filter(|paths| !paths.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_sure_is_expanded() {
        let paths = |value| keyring_paths(value, "/etc/a.b.conf", "vms").map(|all| all.join(" "));
        let expanded = paths("/$cluster.$name,/${type}_$id-$num");
        assert_eq!(expanded.as_deref(), Some("/a.b.client.vms /client_vms-vms"));
        for value in ["/$host", "/$cluster_network", "/$idx", "/${id", "/a,b", "/a /b", r"/a\#", ""]
        {
            assert_eq!(paths(value), None, "{value}");
        }
    }
}
