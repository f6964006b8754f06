//! The cloud plugin protocol (`proto/cloud.proto`) and its client (ADR 281).
//!
//! [`Plugin`] is the entry point. It sends the same messages to an executable or a gRPC server.
//!
//! Invariant: every call has a timeout. An executable that exceeds it is killed.

use std::path::PathBuf;
use std::process::Stdio;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

/// The messages and the service.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub(crate) mod v1 {
    tonic::include_proto!("skep.cloud.v1");
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// A plugin: the path of an executable, `unix:///PATH`, or `http://HOST:PORT`.
#[derive(Clone, Debug)]
pub struct Plugin(Transport);

#[derive(Clone, Debug)]
enum Transport {
    Executable(PathBuf),
    /// The channel needs a runtime, so the first call creates it.
    Grpc(Box<Endpoint>, Arc<OnceLock<Channel>>),
}

/// A call failed.
#[derive(Debug, thiserror::Error)]
#[error("cloud plugin: {method}: {message}")]
pub(crate) struct Error {
    /// The method.
    pub(crate) method: &'static str,
    /// The plugin's error message, or why its response is invalid.
    pub(crate) message: String,
}

impl FromStr for Plugin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected =
            "expected the absolute path of an executable, unix:///PATH or http://HOST:PORT";
        if text.starts_with('/') {
            std::fs::metadata(text)
                .map_err(|error| format!("cannot find the executable: {error}"))?;
            return Ok(Self(Transport::Executable(text.into())));
        }
        if !text.starts_with("unix:///") && !text.starts_with("http://") {
            return Err(expected.to_owned());
        }
        let endpoint = Endpoint::from_shared(text.to_owned()).map_err(|_| expected)?;
        Ok(Self(Transport::Grpc(Box::new(endpoint), Arc::default())))
    }
}

impl Plugin {
    /// Calls a method of the service `Cloud`.
    ///
    /// # Errors
    /// The plugin is unreachable, fails, times out, or returns an invalid response.
    pub(crate) async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, Error>
    where
        Q: prost::Message + Serialize + 'static,
        A: prost::Message + DeserializeOwned + Default + 'static,
    {
        let call = async {
            match &self.0 {
                Transport::Executable(path) => run(Command::new(path).arg(method), request).await,
                Transport::Grpc(endpoint, channel) => {
                    let mut client = tonic::client::Grpc::new(
                        channel
                            .get_or_init(|| skep_outbound::channel(endpoint))
                            .clone(),
                    );
                    client.ready().await.map_err(|error| error.to_string())?;
                    let path = PathAndQuery::try_from(format!("/skep.cloud.v1.Cloud/{method}"));
                    let request = tonic::Request::new(request);
                    let codec = tonic_prost::ProstCodec::default();
                    let answer = client
                        .unary(request, path.map_err(|error| error.to_string())?, codec)
                        .await;
                    answer.map(tonic::Response::into_inner).map_err(|status| {
                        let cause = std::error::Error::source(&status).map(skep_informer::describe);
                        format!(
                            "{:?}: {}",
                            status.code(),
                            cause.as_deref().unwrap_or(status.message())
                        )
                    })
                }
            }
        };
        let answer = tokio::time::timeout(TIMEOUT, call).await;
        answer
            .unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}")))
            .map_err(|message| Error { method, message })
    }
}

async fn run<A: DeserializeOwned + Default>(
    command: &mut Command,
    request: impl Serialize,
) -> Result<A, String> {
    let input = serde_json::to_string(&request).map_err(|error| error.to_string())? + "\n";
    let program = command.as_std().get_program().display().to_string();
    let failed = |error: std::io::Error| format!("run {program}: {error}");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(failed)?;
    let stdin = child.stdin.take();
    // The executable need not read stdin.
    let write = async move { stdin?.write_all(input.as_bytes()).await.ok() };
    let output = tokio::join!(write, child.wait_with_output())
        .1
        .map_err(failed)?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "{}: {}",
            output.status,
            said.trim().chars().take(1_000).collect::<String>()
        ));
    }
    match output.stdout.trim_ascii() {
        [] => Ok(A::default()),
        json => serde_json::from_slice(json).map_err(|error| format!("invalid response: {error}")),
    }
}

#[cfg(test)]
mod tests;
