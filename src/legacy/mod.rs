//! Migration: reads what release 0.1.0 stored in its journal and in /etc/pve, and moves it to where
//! it belongs today. Nothing here serves an older program that is still running.

pub mod disabled_features;
pub mod hookscript_migration;
pub mod own_script_files;
pub mod rbd_id_mtime;
