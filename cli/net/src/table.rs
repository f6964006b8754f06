//! The rows that nodes report, by subject. Each module says how its rows are merged across nodes,
//! which of them match the argument of `get`, and what their columns are.

pub(super) mod activity;
pub(super) mod conntrack;
pub(super) mod ebpf;
pub(super) mod endpoint;
pub(super) mod flow;
pub(super) mod maglev;
pub(super) mod node;
pub(super) mod path;
pub(super) mod policy;
pub(super) mod service;
pub(super) mod status;
