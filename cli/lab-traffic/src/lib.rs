//! The clients and backends of a load balancer, as Ethernet frames, for `skep bench forward`.
//!
//! [`Peers`] is both far ends of many TCP connections. It queues the frames that they send, in
//! batches, and checks every frame that the balancer sends: its next hop, its checksums, and that
//! it belongs to the connection at which it arrives. Nothing is retransmitted.
//!
//! A balancer may forward a SYN, or answer it with a cookie and open the backend's connection
//! later. It must keep the client's sequence numbers, and may translate the backend's.
//!
//! A run has millions of frames, so this crate is optimized in development builds too. That is why
//! it is separate from the lab, and writes its few headers itself (ADR 380).

#![forbid(unsafe_code)]
#![allow(
    clippy::arithmetic_side_effects,
    reason = "no duration comes from an object"
)]

mod batch;
mod flow;
mod peers;
mod segment;

pub use batch::{BATCH_FRAMES, Batch};
pub use peers::{Network, Peers, Side, Tally};
pub use segment::{Fault, Mac};
