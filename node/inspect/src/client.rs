//! Client of the node's socket.

use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::v1::GetRequest;
use crate::v1::inspect_client::InspectClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a ping. A stopped daemon still accepts connections.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Failure to reach a node.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens on the socket.
    #[error("cannot connect to a node on {socket}: {cause}")]
    Unreachable {
        /// The socket's path.
        socket: String,
        /// The root cause. tonic's chain of errors repeats it three times.
        cause: String,
    },
}

/// Connects to the daemon that listens on `socket`. Replies may be as large as the tables of a
/// large cluster.
///
/// # Errors
/// Nothing listens on the socket.
pub async fn connect(socket: &Path) -> Result<InspectClient<Channel>, ClientError> {
    let unreachable = |error: tonic::transport::Error| {
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
            error.source()
        });
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        ClientError::Unreachable {
            socket: socket.display().to_string(),
            cause,
        }
    };
    let endpoint =
        Endpoint::from_shared(format!("unix:{}", socket.display())).map_err(unreachable)?;
    let endpoint = endpoint
        .http2_keep_alive_interval(Duration::from_secs(1))
        .keep_alive_timeout(PING_TIMEOUT);
    let channel = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .connect()
        .await
        .map_err(unreachable)?;
    Ok(InspectClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns the decoded rows of a noun.
///
/// # Errors
/// The node fails, or its answer is not a `T`.
pub async fn fetch<T: DeserializeOwned>(
    client: &InspectClient<Channel>,
    noun: &str,
    query: &[(&str, &str)],
) -> Result<T, Status> {
    let query = query
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    let reply = client
        .clone()
        .get(GetRequest {
            noun: noun.to_owned(),
            query,
        })
        .await?
        .into_inner();
    serde_json::from_str(&reply.json)
        .map_err(|error| Status::internal(format!("decode {noun}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_error_names_its_cause_once() {
        let error = connect(Path::new("/nonexistent")).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot connect to a node on /nonexistent: No such file or directory (os error 2)"
        );
    }
}
