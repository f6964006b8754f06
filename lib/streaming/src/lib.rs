//! Upgraded HTTP connections (RFC 9110, 7.8).
//!
//! [`relay`] proxies such a connection to another server without parsing it. [`WebSocketOffer`] is
//! for connections that terminate here: it selects a subprotocol and returns a [`WebSocket`].
//! [`spdy`] has the frames that container runtimes use.
//!
//! Invariant: when one side of a relayed connection closes, the other side is closed too.
//!
//! Tasks: [`send`] starts one for each connection. It ends with the response body or the upgraded
//! connection. [`relay`] starts one, which ends when a side closes or its token is cancelled. The
//! caller's guard limits their number.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod keepalive;
mod relay;
mod request;
pub mod spdy;
mod websocket;

pub use keepalive::prepare;
pub use relay::{join_directions, pipe, relay};
pub use request::{headers_to_pass, is_upgrade, send, take_upgrade};
pub use websocket::{WebSocket, WebSocketOffer, close};

/// One message of a [`WebSocket`].
pub use tokio_tungstenite::tungstenite::protocol::Message;
