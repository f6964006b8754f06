//! The commands, each with its arguments.

pub(super) mod bugreport;
pub(super) mod capture;
pub(super) mod check;
pub(super) mod conntrack;
pub(super) mod diff;
pub(super) mod dns;
pub(super) mod events;
pub(super) mod explain;
pub(super) mod flows;
pub(super) mod map;
pub(super) mod node;
pub(super) mod policy;
pub(super) mod preflight;
pub(super) mod preview;
pub(super) mod prog;
pub(super) mod propagation;
pub(super) mod service;
pub(super) mod status;
pub(super) mod top;
pub(super) mod traffic;
pub(super) mod verify;
