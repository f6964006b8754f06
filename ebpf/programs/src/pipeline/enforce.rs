//! Stage 5: network policy. A connection keeps its verdict until the policy changes.

pub mod firewall;
pub mod pods;
mod verdict;
