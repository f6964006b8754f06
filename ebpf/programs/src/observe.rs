//! What programs report to `skep net` and to the metrics.

pub mod event;
pub mod failure;
pub mod history;
pub mod listener;
pub mod netfilter;
pub mod stats;
pub mod traffic;
