//! Removes orphaned shims.
//!
//! If the caller of `RunPodSandbox` disconnects while the shim starts, containerd 1.6.20 deletes
//! the sandbox and its bundle, but leaves the shim running. Nothing ever connects to it again.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::ContainerdError;
use super::launch::Launch;
use crate::client::Client;
use crate::process::{Identity, Process};
use crate::v1;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The socket directory that the shims of all containerd instances share.
const SOCKET_DIRECTORY: &str = "/run/containerd/s/";

/// A `containerd-shim-*` process in the namespace of CRI.
struct Shim {
    process: Process,
    sandbox_id: String,
}

/// Checks now, and then at each [`CHECK_INTERVAL`].
pub(super) async fn remove_orphans_forever(
    launch: &Launch,
    client: &Client,
) -> std::convert::Infallible {
    loop {
        if let Err(error) = remove_orphans(launch, client).await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to remove orphaned shims"
            );
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// A sandbox has a bundle before its shim starts, and CRI lists it until all its containers are
/// removed. A shim with neither has nothing to do.
async fn remove_orphans(launch: &Launch, client: &Client) -> Result<(), ContainerdError> {
    let shims = launch.processes().into_iter().filter_map(Shim::open);
    let unbundled: Vec<Shim> = shims
        .filter(|shim| !launch.has_bundle(&shim.sandbox_id))
        .collect();
    if unbundled.is_empty() {
        return Ok(());
    }
    let sandboxes = client
        .list_pod_sandbox(v1::ListPodSandboxRequest::default())
        .await?
        .items;
    for shim in unbundled.iter().filter(|shim| {
        sandboxes
            .iter()
            .all(|sandbox| sandbox.id != shim.sandbox_id)
    }) {
        tracing::info!(
            pid = shim.process.pid(),
            sandbox = shim.sandbox_id,
            "removing a shim that has no sandbox"
        );
        shim.kill().map_err(ContainerdError::Process)?;
    }
    Ok(())
}

impl Shim {
    /// `None` if the process is not a shim, or has exited.
    fn open(pid: i32) -> Option<Self> {
        let process = Process::open(&Identity::of(pid).ok()??).ok()??;
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Some(Self {
            process,
            sandbox_id: decode_sandbox_id(&command_line)?.to_owned(),
        })
    }

    fn kill(&self) -> io::Result<()> {
        let socket = self.socket();
        self.process.signal(Signal::SIGKILL)?;
        socket.map_or(Ok(()), fs::remove_file)
    }

    /// The path of its listening socket, which it inherits as file descriptor 3.
    fn socket(&self) -> Option<PathBuf> {
        let pid = self.process.pid();
        let link = fs::read_link(format!("/proc/{pid}/fd/3")).ok()?;
        let inode = link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        let sockets = fs::read_to_string(format!("/proc/{pid}/net/unix")).ok()?;
        let mut paths = sockets.lines().filter_map(|line| {
            let mut columns = line.split_ascii_whitespace().skip(6);
            columns
                .next()
                .filter(|column| *column == inode)
                .and(columns.next())
        });
        paths
            .find(|path| path.starts_with(SOCKET_DIRECTORY))
            .map(PathBuf::from)
    }
}

/// The `-id` of a shim, from its NUL-separated command line. The short-lived `start` and `delete`
/// commands of the same binary are not shims.
fn decode_sandbox_id(command_line: &str) -> Option<&str> {
    let words: Vec<&str> = command_line.split_terminator('\0').collect();
    let flag = |name| {
        words
            .iter()
            .skip_while(|word| **word != name)
            .nth(1)
            .copied()
    };
    let is_shim = words
        .first()?
        .rsplit('/')
        .next()?
        .starts_with("containerd-shim-");
    let is_command = matches!(*words.last()?, "start" | "delete");
    flag("-id").filter(|_| is_shim && !is_command && flag("-namespace") == Some("k8s.io"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_shims_of_cri_have_a_sandbox() {
        for (command_line, id) in [
            (
                "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id a1 -address /s",
                Some("a1"),
            ),
            (
                "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id a1 -address /s delete",
                None,
            ),
            (
                "/usr/bin/containerd-shim-runc-v2 -namespace default -id a1 -address /s",
                None,
            ),
            ("runc -namespace k8s.io -id a1", None),
            ("", None),
        ] {
            assert_eq!(
                decode_sandbox_id(&command_line.replace(' ', "\0")),
                id,
                "{command_line}"
            );
        }
    }
}
