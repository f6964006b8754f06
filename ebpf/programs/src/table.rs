//! The tables that programs consult.

pub mod activity;
pub mod address;
pub mod affinity;
pub mod backend;
pub mod burst;
pub mod claim;
pub mod conntrack;
pub mod datagram;
pub mod flood;
pub mod forwarded;
pub mod handover;
pub mod hop;
pub mod inherited;
pub mod lru;
pub mod observed;
pub mod policy;
pub mod rate;
pub mod service;
pub mod session;
pub mod traffic;
