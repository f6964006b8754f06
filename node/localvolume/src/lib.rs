//! A CSI driver whose volumes are directories of the node, or files that pods use as block devices.
//! The default StorageClass uses it.
//!
//! [`serve`] runs it. It registers with the kubelet like any other driver, through a socket in
//! `plugins_registry`. The controllers create, expand and delete volumes through the kubelet.
//!
//! Invariants: only [`Options::volumes_dir`] holds data, and only a deletion removes any. A volume
//! that is mounted is not deleted. A size is refused if the file system has too little free space.
//! The size of a directory is enforced by a project quota, if the file system has them. Else it can
//! use all space later.
//!
//! Tasks: one for each of the two sockets. They end with [`serve`].

mod controller;
mod device;
mod driver;
mod node;
mod quota;
mod registration;

pub use device::remove_devices;
pub use driver::{Error, NAME, Options, serve};
