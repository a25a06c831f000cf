//! Reads the default options of `rbd map` for an image: `rbd_default_map_options`, and the `rbd`
//! release, which adds its own ([`crate::facts::krbd::client`]).
//!
//! `rbd map` opens the image and uses the option's effective value (`execute_map` in Ceph's
//! `src/tools/rbd/action/Kernel.cc`): the image's, else the pool's, else that of ceph.conf and the
//! monitors. Values are not merged. Verified on 16.2.15 and 20.2.4.

use crate::base::command::Command;
use crate::base::reading::{Errno, Failure, Reading, error_text};
use crate::facts::ceph::map_options::{MapOptionLevels, OPTION};
use crate::facts::pve::connection::Connection;
use crate::rbd::spec::Spec;
use crate::read::ceph::connect::describe_connection;
use crate::read::ceph::ffi::{Cluster, Pool};
use crate::read::ceph::objects::{header, own_value};
use crate::read::ceph::session::read_each;
use crate::sys::process::{self, Outcome};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The shortest timeout for `rbd --version`, which does not contact the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the option for each image, in their order; each comes with its id, empty for format 1.
/// Opens a connection of its own and returns by `deadline` and at most a second: meant for when a
/// kernel client is dead.
pub fn read_map_options(
    connection: &Connection,
    images: &[(Spec, String)],
    deadline: Duration,
) -> Vec<Reading<MapOptionLevels>> {
    let what = format!("read {OPTION} through {}", describe_connection(connection));
    let mut pools = Pools::new();
    read_each(connection, images, what, deadline, move |session, (spec, id)| {
        of_image(session, &mut pools, spec, id)
    })
}

/// A cache of the pool-level values.
type Pools = HashMap<String, Result<Option<String>, Errno>>;

fn of_image(
    session: &Arc<Cluster>,
    pools: &mut Pools,
    spec: &Spec,
    id: &str,
) -> Result<MapOptionLevels, Failure> {
    let failure = |errno| Failure::errno(format!("read {OPTION} for {spec}"), errno);
    // An image of format 1 has no place for values of its own.
    let mut own = None;
    if !id.is_empty() {
        let pool = session.pool(&spec.pool, spec.namespace.as_deref()).map_err(failure)?;
        own = own_value(&pool, &header(id), OPTION).map_err(failure)?;
    }
    let of_pool = |pool: Arc<Pool>| own_value(&pool, "rbd_info", OPTION);
    let value = pools
        .entry(spec.pool.clone())
        .or_insert_with(|| session.pool(&spec.pool, None).and_then(of_pool));
    let inherited = match value {
        Ok(Some(value)) => value.clone(),
        Ok(None) => session.option(OPTION).map_err(failure)?,
        Err(errno) => return Err(failure(*errno)),
    };
    Ok(MapOptionLevels { own, inherited })
}

/// The release of the `rbd` that maps on this node, `16.2.15`.
pub fn read_release(limit: Duration) -> Reading<String> {
    let failure = |message: String| Failure::new("ask rbd for its release", message);
    let asked =
        process::ask(&Command::new("rbd").arg("--version").deadline(limit.max(READ_TIMEOUT)))
            .and_then(Outcome::check);
    let version = asked.map_err(|error| failure(error_text(&error))).and_then(|outcome| {
        let text = String::from_utf8_lossy(&outcome.stdout).into_owned();
        release(&text).ok_or_else(|| failure(format!("answer not understood: {}", text.trim())))
    });
    version.into()
}

/// The release in `ceph version 16.2.15 (618f44…) pacific (stable)`.
fn release(text: &str) -> Option<String> {
    let release = text.strip_prefix("ceph version ")?.split_whitespace().next()?;
    release.starts_with(|c: char| c.is_ascii_digit()).then(|| release.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_the_third_word() {
        for (text, expected) in [
            (
                "ceph version 16.2.15 (618f440892089921c3e944a991122ddc44e60516) pacific \
                    (stable)\n",
                Some("16.2.15"),
            ),
            ("ceph version 20.2.4 (7f79) tentacle (stable - RelWithDebInfo)\n", Some("20.2.4")),
            ("ceph version Development (no_version) squid (dev)\n", None),
            ("rbd: unknown option\n", None),
            ("", None),
        ] {
            assert_eq!(release(text).as_deref(), expected, "{text}");
        }
    }
}
