//! `skep net`: inspects the datapath of a node or of the whole cluster.
//!
//! [`run`] is the entry. It depends on no kernel and no server, so it also runs on macOS and
//! Windows, as the binary `kubectl-skep`. `skep` adds a node's pinned [`Maps`] (ADR 415).
//!
//! The modules are layers. Each imports only from those below it, and `./x lint` fails on a cycle.
//!
//! | module | holds |
//! |---|---|
//! | `plugin`, `completion` | the names under which kubectl runs a binary; candidates for shells |
//! | `cluster` | `skep cluster`, with the entry [`run_cluster`] |
//! | `command_line` | the global flags, the list of commands, and the dispatch to one of them |
//! | `command` | one module for each command, with its arguments |
//! | `query` | the choice of nodes and rows; asking many nodes at once |
//! | `table` | the rows of each subject: how they are merged, searched and laid out |
//! | `output` | filters, merging, sorting and the output formats, for rows of any type |
//! | `transport` | connections to one node, to an archive, and to the API server |
//! | `name` | the syntax of object names |

#![forbid(unsafe_code)]

// This replaces the standard macro, which panics when the reader has closed the pipe.
#[macro_use(println)]
extern crate anstream;

mod cluster;
mod command;
mod command_line;
pub mod completion;
mod name;
mod output;
pub mod plugin;
mod query;
mod table;
mod transport;

pub use self::cluster::{ClusterArgs, run_cluster};
pub use self::command::preview::read as read_objects;
pub use self::command_line::{NetArgs, run};
pub use self::name::is_service;
pub use self::output::printer::{Format, Printer};
pub use self::output::text::{Text, table};
pub use self::transport::maps::{Capture, Maps, OpenMaps};
pub use self::transport::socket::sockets as local_sockets;

/// Formats an error chain on one line.
pub fn describe(error: &anyhow::Error) -> String {
    skep_informer::describe(error.as_ref())
}
