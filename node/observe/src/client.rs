//! Client of the node's socket.

use std::path::Path;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::v1::inspect_client::InspectClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a ping. A stopped daemon still accepts connections.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Failure to reach a node.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens on the socket.
    #[error("cannot connect to a node on {socket}")]
    Unreachable {
        /// The socket's path.
        socket: String,
        /// The error of the connection.
        #[source]
        source: tonic::transport::Error,
    },
}

/// Connects to the daemon that listens on `socket`. Replies may be as large as the tables of a
/// large cluster.
///
/// # Errors
/// Nothing listens on the socket.
pub async fn connect(socket: &Path) -> Result<InspectClient<Channel>, ClientError> {
    let unreachable = |source| ClientError::Unreachable { socket: socket.display().to_string(), source };
    let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).map_err(unreachable)?;
    let endpoint = endpoint.http2_keep_alive_interval(Duration::from_secs(1)).keep_alive_timeout(PING_TIMEOUT);
    let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await.map_err(unreachable)?;
    Ok(InspectClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}
