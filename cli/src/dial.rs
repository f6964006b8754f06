//! `skep dial-stdio`: the node's end of `skep net` through `pods/exec` (ADR 352).

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use tokio::net::UnixStream;

/// Relays between stdin, stdout and a node's socket, until one of them closes.
///
/// # Errors
/// Nothing listens on the socket.
pub(crate) fn run(socket: &Path) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .context("start the runtime")?;
    let relayed = runtime.block_on(async {
        let (mut from, mut to) = UnixStream::connect(socket).await?.into_split();
        let mut stdin = tokio::io::stdin();
        let mut stdout = tokio::io::stdout();
        tokio::select! {
            copied = tokio::io::copy(&mut stdin, &mut to) => copied,
            copied = tokio::io::copy(&mut from, &mut stdout) => copied,
        }
    });

    // A read of stdin cannot be cancelled.
    runtime.shutdown_background();
    relayed
        .map(|_| ExitCode::SUCCESS)
        .with_context(|| format!("cannot reach the daemon at {}", socket.display()))
}
