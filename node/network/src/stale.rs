//! Handles sockets and flows whose backend was removed: reconnects UDP sockets (ADR 298), and
//! resets TCP connections if their Service asks for it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use skep_bpf::{Datapath, Error, RemovedBackend, find_namespaces, reconnect_udp_sockets};
use skep_cni::Attachment;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// The network namespaces of a node's pods.
#[derive(Clone)]
pub(crate) enum PodNamespaces {
    /// The namespaces of pods in our own network.
    Own(watch::Receiver<Vec<Attachment>>),
    /// All namespaces in a directory, where a container runtime keeps them.
    In(PathBuf),
}

impl PodNamespaces {
    pub(crate) fn list(&self) -> Vec<PathBuf> {
        match self {
            PodNamespaces::Own(pods) => pods.borrow().iter().map(|one| one.netns.clone()).collect(),
            PodNamespaces::In(dir) => match std::fs::read_dir(dir) {
                Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        dir = %dir.display(),
                        "failed to list the pods' network namespaces; their sockets keep \
                         removed backends"
                    );
                    Vec::new()
                }
            },
        }
    }

    /// See [`find_namespaces`]. Blocks.
    pub(crate) fn by_address(&self) -> Result<HashMap<IpAddr, Vec<PathBuf>>, Error> {
        let PodNamespaces::Own(pods) = self else {
            return find_namespaces(&self.list());
        };
        let mut found = find_namespaces(&[])?;
        for pod in pods.borrow().iter() {
            found.extend(
                pod.addresses
                    .iter()
                    .map(|it| (*it, vec![pod.netns.clone()])),
            );
        }
        Ok(found)
    }
}

/// Until `stop`, handles stale sockets in all network namespaces of the node. It runs in a task of
/// its own, so that table writes never wait for it.
pub(crate) async fn run(
    datapath: Arc<Datapath>,
    pods: PodNamespaces,
    changed: Arc<Notify>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = changed.notified() => {}
        }
        let udp_changed = datapath.take_udp_changed();
        let backends = datapath.take_removed_backends();
        let draining = datapath.take_draining_backends();
        if !udp_changed && backends.is_empty() && draining.is_empty() {
            continue;
        }

        let pods = pods.list();
        let datapath = Arc::clone(&datapath);
        // Runs on a new thread that then ends, because it does not return to the node's network
        // namespace.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let work = move || drop(sender.send(sweep(&datapath, pods, &backends, &draining)));
        if let Err(error) = std::thread::Builder::new()
            .name("stale-sockets".to_owned())
            .spawn(work)
        {
            tracing::warn!(%error, "failed to handle sockets to removed backends");
            continue;
        }
        match receiver.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to handle sockets to removed backends"
                );
            }
            Err(_) => {
                tracing::warn!("the thread that handles sockets to removed backends panicked");
            }
        }
    }
}

/// Handles the flows first, then the sockets in the thread's own network namespace and in those of
/// the pods. Skips namespaces that no longer exist.
fn sweep(
    datapath: &Datapath,
    pods: Vec<PathBuf>,
    removed: &HashSet<RemovedBackend>,
    draining: &HashSet<RemovedBackend>,
) -> Result<()> {
    let left_by_udp = removed | draining;
    let kernel = datapath.inspect();
    let mut reset = kernel.end_stale_flows(removed)? + kernel.destroy_stale_sockets(removed)?;
    let mut stale = kernel.stale_udp_sockets(&left_by_udp)?;
    for path in pods {
        // The pod has ended since it was listed.
        let Ok(file) = File::open(&path) else {
            continue;
        };
        match setns(&file, CloneFlags::CLONE_NEWNET) {
            Ok(()) => {}
            // The file of a removed namespace is a plain file for a moment.
            Err(Errno::EINVAL) => continue,
            Err(error) => return Err(error).with_context(|| format!("enter {}", path.display())),
        }
        reset += kernel.destroy_stale_sockets(removed)?;
        stale.extend(kernel.stale_udp_sockets(&left_by_udp)?);
    }

    if reset > 0 {
        tracing::info!(reset, "reset TCP connections to removed backends");
    }
    if !stale.is_empty() {
        let reconnected = reconnect_udp_sockets(&stale)?;
        tracing::info!(
            stale = stale.len(),
            reconnected,
            "reconnected UDP sockets to their Services"
        );
    }
    Ok(())
}
