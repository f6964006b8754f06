//! Converts errors to the gRPC status of a request.

use std::error::Error as _;

use skep_bpf::Error;
use tonic::Status;

/// The status for an error of the datapath, with all its causes in the message.
pub(crate) fn failed(error: &Error) -> Status {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        text = format!("{text}: {cause}");
    }
    match error {
        Error::DebugBusy => Status::resource_exhausted(text),
        _ => Status::internal(text),
    }
}

/// The status for an error that no request should cause.
pub(crate) fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Runs `work` on a thread for blocking calls. A panic fails only the request.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(internal)
}
