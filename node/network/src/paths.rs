//! Measures loss, latency and MTU on the paths to other nodes (ADR 416).

mod echo;
mod path;
pub(crate) mod reach;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_netmodel::{RemoteKind, RemoteSpec};
use skep_observe::v1;
use skep_telemetry::{Component, Sample, labels, write_metric};
use tokio::sync::watch;
use tokio::time::sleep;

use self::echo::{Echo, known_mtu};
use self::path::Path;

/// The other nodes that a node probes at a time. In a larger cluster, they take turns.
#[doc(alias = "limit")]
const PROBED_NODES_MAX: usize = 16;
/// The seconds for which the same nodes are probed.
const TURN_S: i64 = 300;
/// The interval of probes. An answer that takes longer counts as lost.
const INTERVAL: Duration = Duration::from_secs(1);

/// Another node, and the address to which its pods' packets are sent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Peer {
    name: String,
    address: IpAddr,
}

/// The state that the probing loop shares.
#[derive(Default)]
pub(crate) struct Paths {
    /// By name, beginning after this node.
    peers: watch::Sender<Vec<Peer>>,
    pub(crate) measured: watch::Sender<Vec<v1::Path>>,
}

impl Paths {
    /// Takes the other nodes from the prefixes of their pods.
    pub(crate) fn set_peers(&self, own: &str, remotes: &[RemoteSpec]) {
        let others = remotes
            .iter()
            .filter(|it| it.kind == RemoteKind::Pods && it.name != own);
        let peers = others.filter_map(|it| {
            Some(Peer {
                name: it.name.clone(),
                address: it.node?,
            })
        });
        let mut peers = Vec::from_iter(peers);
        peers.sort_unstable();
        peers.dedup();

        // Each node begins at another, so that all get the same number of probes.
        let before = peers.partition_point(|it| it.name.as_str() < own);
        peers.rotate_left(before);
        self.peers.send_replace(peers);
    }

    /// Exports the measurements for as long as `self` lives.
    pub(crate) fn register_metrics(self: &Arc<Self>) {
        let paths = Arc::downgrade(self);
        Component::Node.registry().add_source(move |text| {
            if let Some(paths) = paths.upgrade() {
                write_metrics(text, &paths.measured.borrow());
            }
        });
    }
}

/// Never returns. `full_size` is the size of pods' largest packets between nodes, in bytes.
pub(crate) async fn run(shared: Arc<Paths>, full_size: u32) {
    let mut peers = shared.peers.subscribe();
    loop {
        // A node without peers opens no socket.
        drop(peers.wait_for(|all| !all.is_empty()).await);
        let probed = probe(&shared, full_size).await;
        shared.measured.send_replace(Vec::new());
        if let Err(error) = probed {
            tracing::warn!(%error, "failed to probe the paths to other nodes; retrying");
            sleep(Duration::from_mins(1)).await;
        }
    }
}

/// Returns when there is no other node.
async fn probe(shared: &Paths, full_size: u32) -> io::Result<()> {
    let mut echo = Echo::default();
    let mut paths = BTreeMap::<Peer, Path>::new();
    loop {
        let turn = skep_wallclock::now().as_second() / TURN_S;
        let chosen = plan_turn(&shared.peers.borrow(), turn.unsigned_abs() as usize);
        if chosen.is_empty() {
            return Ok(());
        }
        paths.retain(|peer, _| chosen.contains(peer));

        echo.begin_round();
        for peer in chosen {
            let address = peer.address;
            let path = paths.entry(peer).or_insert_with(|| Path::new(full_size));
            for size in path.sizes() {
                echo.send(address, size)?;
            }
        }

        // The kernel notes when each answer arrives, so this task need not be awake.
        sleep(INTERVAL).await;
        let answers = echo.answers();
        let mut rows = Vec::new();
        for (peer, path) in &mut paths {
            path.record(|size| answers.get(&(peer.address, size)).copied());
            rows.push(v1::Path {
                peer: peer.name.clone(),
                address: peer.address.to_string(),
                ..path.row(|| known_mtu(peer.address).ok())
            });
        }
        shared.measured.send_replace(rows);
    }
}

/// The nodes to probe in a turn. Successive turns cover all.
fn plan_turn(peers: &[Peer], turn: usize) -> Vec<Peer> {
    let mut groups = peers.chunks(PROBED_NODES_MAX);
    let index = turn.checked_rem(groups.len()).unwrap_or(0);
    groups.nth(index).unwrap_or_default().to_vec()
}

fn write_metrics(text: &mut String, paths: &[v1::Path]) {
    let mut gauge = |name: &str, help: &str, value: fn(&v1::Path) -> Option<f64>| {
        let sample = |path: &v1::Path| {
            let labels = labels([("peer", path.peer.as_str())]);
            Some(Sample::new(labels, value(path)?))
        };
        write_metric(text, name, "gauge", help, paths.iter().filter_map(sample));
    };
    gauge(
        "skep_path_loss_ratio",
        "The part of the last minute's probes that another node has not answered",
        |it| Some(f64::from(it.lost) / f64::from(it.probes)),
    );
    gauge(
        "skep_path_rtt_seconds",
        "The median round-trip time to another node",
        |it| Some(it.rtt_ms? / 1e3),
    );
    gauge(
        "skep_path_mtu_bytes",
        "The largest packet that reaches another node, up to the size that pods need",
        |it| it.mtu.map(f64::from),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_sends_and_gets_few_probes_and_all_pairs_have_a_turn() {
        let remote = |number: u8| RemoteSpec {
            prefix: format!("10.42.{number}.0/24").parse().unwrap(),
            kind: RemoteKind::Pods,
            node: Some([192, 0, 2, number].into()),
            name: format!("node-{number}"),
            tunnel: false,
        };
        let remotes = Vec::from_iter((0..41).map(remote));
        let mut pairs = std::collections::HashSet::new();
        for turn in 7..10 {
            let mut received = BTreeMap::<String, usize>::new();
            for own in &remotes {
                let paths = Paths::default();
                paths.set_peers(&own.name, &remotes);
                let chosen = plan_turn(&paths.peers.borrow(), turn);
                assert!(chosen.len() <= PROBED_NODES_MAX);
                for peer in chosen {
                    *received.entry(peer.name.clone()).or_default() += 1;
                    pairs.insert((own.name.clone(), peer.name));
                }
            }
            assert!(received.values().all(|count| *count <= PROBED_NODES_MAX));
        }
        assert_eq!(pairs.len(), 41 * 40);
    }
}
