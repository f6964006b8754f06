//! The names of the clusters that end-to-end tests share. `./x test` removes them after a run.

/// One node. Tests run concurrently, each in its own namespace.
pub const CONCURRENT: &str = "e2e-shared";
/// One node with this name. Tests take turns, in the nextest group with this name.
pub const SINGLE: &str = "e2e-single";
/// Two nodes. Tests take turns, in the nextest group with this name.
pub const PAIR: &str = "e2e-pair";
/// The nodes of [`PAIR`].
pub const PAIR_NODES: [&str; 2] = ["e2e-pair-1", "e2e-pair-2"];
