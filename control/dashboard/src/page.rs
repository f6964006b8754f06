//! The pages.

pub(crate) mod action;
mod findings;
pub(crate) mod list;
pub(crate) mod log;
pub(crate) mod more;
pub(crate) mod network;
pub(crate) mod object;
pub(crate) mod overview;
pub(crate) mod shell;
pub(crate) mod sign_in;
pub(crate) mod yaml;
