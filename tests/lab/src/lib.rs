//! The dispatch lab: benchmarks Skep's Services against other implementations.
//!
//! [`run`] creates hosts for each [`Subject`] as network namespaces, gives all of them the same
//! Services, and sends the same load to all in turns. The results are [`skep_benchmark::Results`].
//!
//! Invariants: the machine's own network does not change. Only the loads of one subject run at a
//! time. Measurements that this machine cannot run are skipped, with the reason in the results.
//!
//! Threads: each pod with a server has one for it. Clients run in threads of their own.

#![allow(clippy::arithmetic_side_effects, clippy::disallowed_methods, reason = "no duration comes from an object")]

mod catalog;
mod daemon;
mod dispatch;
mod feed;
mod hosts;
mod lab;
mod load;
mod machine;
mod plan;
mod programs;
mod rules;
mod site;
mod subject;
mod tool;

pub use dispatch::run;
pub use plan::Args;
pub use subject::{Path, Subject};
