//! Tests of the store's interface: results, watches, restarts, crashes and full disks.
#![allow(clippy::arithmetic_side_effects, clippy::unwrap_used)]

mod basic;
mod cluster;
mod crash;
mod disk_full;
mod faults;
mod fleet;
mod open;
mod pki;
mod support;
mod watch;
