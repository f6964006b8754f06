//! Chooses the nodes and rows that the global flags select, asks the nodes, and collects their
//! answers. `context::Context` is the entry point.

pub(super) mod context;
pub(super) mod duplicates;
pub(super) mod flows;
pub(super) mod lookup;
pub(super) mod object;
pub(super) mod pod_names;
pub(super) mod selection;
