//! Exposes a node's datapath state over gRPC, over HTTP and from the pinned maps.
//!
//! [`InspectService`] serves the node's socket, with the protocol of `skep-inspect`. [`routes`]
//! serves the same messages as JSON, for the kubelet's API. [`read`] makes them from the pinned
//! maps, without a daemon.
//!
//! Invariants: tables are read from the kernel, never from the daemon's memory. The programs
//! write debug lines only while a client follows them.
//!
//! Each client that follows debug lines has a task and a channel of 256 lines. While somebody
//! watches flows, a thread reads them from the kernel; each watcher has a channel of 8 batches.
//! [`InspectService::sample_flows`] is a loop that keeps past totals of the flow history.

#![forbid(unsafe_code)]

mod connections;
mod dns;
mod encryption;
mod explain;
mod export;
mod flows;
mod linked;
mod lookup;
mod nouns;
pub mod preflight;
pub mod read;
mod service;
mod stats;
mod status;
mod tenant;
mod timing;
mod traffic;
mod verify;
mod web;

pub use explain::{ExplainError, FindPod, explain};
pub use export::{FlowExport, FlowExportError};
pub use flows::UnknownVerdict;
pub use linked::Probe;
pub use lookup::{Lookups, TraceRoute};
pub use nouns::{Query, delete_connections, get};
pub use service::{Bgp, FindNamespaces, InspectService};
pub use skep_bpf::{CapturedPacket, ExplainContext, Inspector, pin_dir};
pub use skep_inspect::v1;
pub use skep_tables::Difference;
pub use timing::Timing;
pub use traffic::{Traffic, TrafficPods};
pub use verify::Verify;
pub use web::routes;
