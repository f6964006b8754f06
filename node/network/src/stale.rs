//! Destroys sockets and flows to backends that were removed.

use std::collections::HashSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use skep_bpf::{Datapath, RemovedBackend};
use skep_cni::Network;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The network namespaces of a node's pods.
#[derive(Clone)]
pub(crate) enum PodNamespaces {
    /// The namespaces of pods in our own network.
    Own(Arc<Network>),
    /// All namespaces in a directory, where a container runtime keeps them.
    In(PathBuf),
}

impl PodNamespaces {
    async fn list(&self) -> Vec<PathBuf> {
        match self {
            PodNamespaces::Own(network) => network.attachments().await.into_iter().map(|one| one.netns).collect(),
            PodNamespaces::In(dir) => match std::fs::read_dir(dir) {
                Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
                Err(error) => {
                    tracing::warn!(%error, dir = %dir.display(), "failed to list the pods' network namespaces; their sockets to removed backends stay open");
                    Vec::new()
                }
            },
        }
    }
}

/// Until `stop`, destroys sockets to removed backends, in all network namespaces of the node. It
/// runs in a task of its own, so that table writes never wait for it.
pub(crate) async fn run(datapath: Arc<Datapath>, pods: PodNamespaces, gone: Arc<Notify>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = gone.notified() => {}
        }
        let backends = datapath.take_removed_backends();
        if backends.is_empty() {
            continue;
        }
        let pods = pods.list().await;
        let datapath = Arc::clone(&datapath);
        // Runs on a new thread that then ends, because it does not return to the node's network
        // namespace.
        let (answer, answered) = tokio::sync::oneshot::channel();
        let sweep = move || drop(answer.send(destroy(&datapath, pods, &backends)));
        if let Err(error) = std::thread::Builder::new().name("stale-sockets".to_owned()).spawn(sweep) {
            tracing::warn!(%error, "failed to close sockets to removed backends");
            continue;
        }
        match answered.await {
            Ok(Ok(0)) => {}
            Ok(Ok(ended)) => tracing::info!(ended, "closed sockets and flows to removed backends"),
            Ok(Err(error)) => {
                tracing::warn!(error = format!("{error:#}"), "failed to close sockets to removed backends");
            }
            Err(_) => tracing::warn!("the thread that closes sockets to removed backends panicked"),
        }
    }
}

/// Destroys the flows first, then the sockets in the thread's own network namespace and in those of
/// the pods. Skips namespaces that no longer exist.
fn destroy(datapath: &Datapath, pods: Vec<PathBuf>, gone: &HashSet<RemovedBackend>) -> Result<usize> {
    let kernel = datapath.inspect();
    let mut ended = kernel.end_stale_flows(gone)? + kernel.destroy_stale_sockets(gone)?;
    for path in pods {
        let Ok(file) = File::open(&path) else { continue };
        match setns(&file, CloneFlags::CLONE_NEWNET) {
            Ok(()) => {}
            // The file of a removed namespace is a plain file for a moment.
            Err(Errno::EINVAL) => continue,
            Err(error) => return Err(error).with_context(|| format!("enter {}", path.display())),
        }
        ended += kernel.destroy_stale_sockets(gone)?;
    }
    Ok(ended)
}
