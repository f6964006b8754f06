//! Resolver settings: those in a `resolv.conf` ([`ResolvConf`]), and those that a pod gets from its
//! node ([`NodeDns`]).

#![forbid(unsafe_code)]

mod file;
mod pod;

pub use file::ResolvConf;
pub use pod::{NodeDns, PodDns};
