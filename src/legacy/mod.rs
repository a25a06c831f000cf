//! Code that exists only for what release 0.1.0 left on nodes, or for nodes that still run it.

pub mod disabled_features;
pub mod hookscript_migration;
pub mod own_script_files;
pub mod rbd_id_mtime;
