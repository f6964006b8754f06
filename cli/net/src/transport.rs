//! Connections to nodes and to the API server. `source::Source` is one node, however it is reached.

pub(super) mod api;
pub(super) mod archive;
pub(super) mod chart;
pub(super) mod flows;
pub(super) mod maps;
pub(super) mod remote;
pub(super) mod report;
pub(super) mod socket;
pub(super) mod source;
pub(super) mod tenant;
pub(super) mod timeout;
