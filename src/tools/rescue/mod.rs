//! `rescue`: gives a running guest new Ceph clients for disks whose client is blocklisted.

pub mod change;
pub mod command;
