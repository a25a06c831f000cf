//! Reads and writes the JSON files in `/run/rbd-preflight`. None of them outlives a reboot.

use crate::base::reading::Failure;
use crate::sys::limited_read::SizeLimit;
use crate::sys::private_dir::{PrivateDir, RUN};
use crate::sys::root::Root;
use crate::sys::write::unsynced;
use anyhow::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub fn read_json<T: DeserializeOwned>(root: &Root, name: &str) -> Result<Option<T>> {
    // The list of a node's task logs may be larger than any configuration file.
    let file = root.path(RUN).join(name);
    match SizeLimit::LIST.read(&file) {
        Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::path("read", &file, &error).into()),
    }
}

pub fn write_json(root: &Root, name: &str, value: &impl Serialize) -> Result<()> {
    PrivateDir::create(&root.path(RUN))?;
    let text = serde_json::to_vec(value)?;
    Ok(unsynced(&root.path(RUN).join(name), ".late-start.", &text, |_| Ok(()))?)
}
