//! Starts a child process, writes to it, and copies its log.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt as _;
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio_util::codec::{FramedRead, LinesCodec};

/// The environment variables that a child inherits. All others may hold credentials.
const INHERITED: [&str; 4] = [
    "LD_LIBRARY_PATH",
    "RUST_BACKTRACE",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];
const LOG_LINE_BYTES_MAX: usize = 64 << 10;

/// The command that runs the caller's binary under another name.
#[must_use]
pub fn own_binary(name: &str) -> Command {
    // An upgrade may have replaced the file at the binary's path.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).env_clear();
    for name in INHERITED {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    command
}

/// Starts a child, whose log goes to the caller's, with `name` in the field `process`. If the child
/// inherited the standard error instead, a pipe from the daemon would never end.
///
/// # Errors
/// The process cannot be started.
pub fn spawn(
    name: &'static str,
    mut command: Command,
) -> io::Result<(Child, ChildStdin, ChildStdout)> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;

    let pipes = child
        .stdin
        .take()
        .zip(child.stdout.take())
        .zip(child.stderr.take());
    let ((input, output), log) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    tokio::spawn(copy_log(name, log));
    Ok((child, input, output))
}

/// Writes one line of JSON to a child.
///
/// # Errors
/// The child has exited, or does not read within `timeout`.
pub async fn send_line(
    input: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
    timeout: Duration,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    tokio::time::timeout(timeout, input.write_all(&line)).await?
}

/// Makes the calling child independent of the daemon's terminal, and names it.
pub fn detach(name: &str) {
    // `setsid` fails only if the process already leads a process group.
    let _leader = nix::unistd::setsid();
    // The kernel has named the process `exe`.
    let _unnamed = std::fs::write("/proc/self/comm", name);
}

/// Copies a child's JSON lines, which may be hostile, to the daemon's log.
async fn copy_log(process: &str, log: ChildStderr) {
    let mut lines = FramedRead::new(log, LinesCodec::new_with_max_length(LOG_LINE_BYTES_MAX));
    while let Some(Ok(line)) = lines.next().await {
        // A line that is not JSON, such as a fatal error, is logged whole as an error.
        let mut fields: Map<String, Value> = serde_json::from_str(&line).unwrap_or_default();
        let level = fields.remove("level").unwrap_or_default();
        let message = fields.remove("message").unwrap_or_default();
        // The daemon's log adds its own timestamp.
        fields.remove("timestamp");

        // Control characters could forge log lines, or drive the reader's terminal.
        let message = message
            .as_str()
            .unwrap_or(&line)
            .replace(char::is_control, " ");
        let fields = Value::Object(fields);
        match level.as_str() {
            Some("TRACE" | "DEBUG") => tracing::debug!(process, %fields, "{message}"),
            Some("INFO") => tracing::info!(process, %fields, "{message}"),
            Some("WARN") => tracing::warn!(process, %fields, "{message}"),
            _ => tracing::error!(process, %fields, "{message}"),
        }
    }
}
