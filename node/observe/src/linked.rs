//! Shows which backends are in linked clusters, and probes the way there.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use nix::sched::{CloneFlags, setns};
use skep_netmodel::{Ejection, cluster_of_node};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::nouns::Query;
use crate::v1;

/// The addresses in one request of `skep cluster link` to a node. More get 400.
#[doc(alias = "limit")]
const REACH_TARGETS_MAX: usize = 8;

/// Each request has a thread.
static PROBES: Semaphore = Semaphore::const_new(4);

/// Probes addresses from the network namespace of the calling thread. Port 0 stands for ICMP.
pub type Probe = fn(&[SocketAddr]) -> io::Result<Vec<v1::Reach>>;

/// Adds the clusters of a frontend's backends.
pub(crate) fn name_backends(
    service: &mut v1::Service,
    cluster_at: impl Fn(IpAddr) -> Option<String>,
) {
    // Only Services with tiers have linked backends.
    for backend in service.backends.iter_mut().filter(|it| !it.tier.is_empty()) {
        let Some(cluster) = backend.address.parse().ok().and_then(&cluster_at) else {
            continue;
        };
        backend.cluster = cluster;
        // The kernel has one flag for a silent node and for a silent cluster.
        if backend.reason == Ejection::Unreachable.name() {
            backend.reason = "unreachable".to_owned();
        }
    }
}

/// Ends the paths that lead to a linked cluster, whose nodes cannot be asked.
pub(crate) fn end_paths(
    explanation: &mut v1::Explanation,
    cluster_at: impl Fn(IpAddr) -> Option<String>,
) {
    let outcomes = explanation
        .outcome
        .iter_mut()
        .chain(&mut explanation.others);
    for outcome in outcomes {
        let address = outcome.destination.parse::<SocketAddr>().ok();
        let by_tunnel = cluster_of_node(&outcome.next).map(str::to_owned);
        if let Some(cluster) = by_tunnel.or_else(|| cluster_at(address?.ip())) {
            outcome.receiver = format!("cluster {cluster}");
            outcome.next.clear();
            outcome.question = None;
        }
    }
}

/// Probes `targets`, which are separated by commas, from `netns` or else from the node.
pub(crate) async fn reach(
    probe: Probe,
    query: &Query,
    netns: Option<PathBuf>,
) -> Result<Vec<v1::Reach>, Status> {
    let texts = query.get("targets").map_or("", String::as_str).split(',');
    let targets: Option<Vec<SocketAddr>> = texts.map(|text| text.parse().ok()).collect();
    let Some(targets) = targets.filter(|all| all.len() <= REACH_TARGETS_MAX) else {
        return Err(Status::invalid_argument(format!(
            "targets: expected 1 to {REACH_TARGETS_MAX} of ADDRESS:PORT, separated by commas"
        )));
    };

    let permit = PROBES
        .try_acquire()
        .map_err(|_| Status::resource_exhausted("too many probes are running"))?;
    let run = move || {
        let _permit = permit;
        if let Some(netns) = netns {
            setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
        }
        probe(&targets)
    };

    // A new thread, because one of the blocking pool would stay in the pod's namespace.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || sender.send(run()))?;
    let answer = answer.await;
    Ok(answer.map_err(|error| Status::internal(error.to_string()))??)
}
