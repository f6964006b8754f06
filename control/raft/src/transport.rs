//! The interface of the peer transport.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::NodeId;
use crate::db::{decode, encode};
use crate::message::Request;

/// A member's peer settings.
#[derive(Clone, Debug)]
pub struct Peers {
    /// The `host:port` advertised to peers. If it has changed since the last start, the membership
    /// is updated.
    pub advertise: String,
    /// Whether a new store waits to be added to a cluster instead of bootstrapping one. Has no
    /// effect if the directory already has a store.
    pub join: bool,
    /// Carries the requests.
    pub transport: Arc<dyn Transport>,
}

/// Carries requests between members.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Passes the requests of other members to `handler`, until the future is dropped. An opened
    /// store calls this once.
    fn serve(&self, handler: Arc<dyn Handler>) -> BoxFuture<'static, ()>;

    /// Sends a request to the member `target` at `host:port`, and returns the response. The caller
    /// sets the timeout.
    fn call(
        &self,
        target: NodeId,
        address: &str,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;
}

/// Handles peer requests.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request.
    fn handle(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, TransportError>>;
}

/// Why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransportError {
    /// The request did not arrive.
    #[error("{0}")]
    NotSent(String),
    /// The request may have arrived and been executed.
    #[error("{0}")]
    Lost(String),
}

impl Peers {
    /// Sends a request to a member, and decodes the response, whose type depends on the request.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        target: NodeId,
        address: &str,
        request: &Request,
    ) -> Result<T, TransportError> {
        let answer = self
            .transport
            .call(target, address, encode(request).into())
            .await?;
        decode(&answer).map_err(|error| {
            TransportError::Lost(format!("invalid response from member {target}: {error}"))
        })
    }
}
