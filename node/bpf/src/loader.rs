//! Loads, pins, attaches and replaces programs and maps.

pub(crate) mod attach;
pub(crate) mod chaining;
pub(crate) mod detach;
pub(crate) mod grow;
pub(crate) mod layout;
pub(crate) mod load;
pub(crate) mod migrate;
pub(crate) mod object;
pub(crate) mod observer;
pub(crate) mod options;
pub(crate) mod tracepoint;
pub(crate) mod uplink;
pub(crate) mod xdp;
pub(crate) mod xdp_mode;
