//! Control loops that must run in the API server, and write without a client.

pub(crate) mod address;
pub(crate) mod bootstrap;
pub(crate) mod definitions;
pub(crate) mod expiry;
pub(crate) mod peers;
