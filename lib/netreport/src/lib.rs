//! The JSON that the control plane and the nodes' DNS servers send to `skep net`, and the reading
//! of flow events that it shares with the dashboard.
//!
//! It is apart from its senders, so that the client depends on none of them (ADR 415).

#![forbid(unsafe_code)]

pub mod denial;
pub mod dns;
pub mod server;
