//! Servers tell each other about their nodes' revisions through the store, in a Lease each. That
//! needs no connections between them, and works with an external etcd. A single server writes none.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_netstream::v1::Partial;
use tokio::time::{Instant, sleep, timeout};

use crate::hub::{Hub, pace};
use crate::interest::NodeId;

pub(crate) const NAMESPACE: &str = "kube-system";
/// The prefix of the Leases by which API servers find each other.
pub(crate) const SERVER_PREFIX: &str = "apiserver-";
pub(crate) const REPORT_PREFIX: &str = "skep-network-";
const ANNOTATION: &str = "network.skep.io/report";

/// Nodes that a report lists with revisions of their own.
pub(crate) const BEHIND_MAX: usize = 16;
/// The bounds of the interval between reports.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes that follow a server.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The revision in force on all `nodes` that are not `behind`.
    pub(crate) revision: u64,
    /// The slowest nodes with their revisions, so that they do not hide the others' progress.
    pub(crate) behind: Vec<(NodeId, u64)>,
    /// The revision in force on all `nodes`, if it leaves out some namespaces.
    pub(crate) partial: Option<Partial>,
    /// All nodes, with their lag.
    pub(crate) nodes: Vec<(NodeId, Option<Duration>)>,
}

/// The annotation's JSON.
#[derive(Serialize, Deserialize)]
struct Stored {
    revision: u64,
    behind: Vec<(NodeId, u64)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partial: Option<(u64, Vec<u64>)>,
    /// Base64 of 10 bytes for each node, big-endian: its ID, and its lag in milliseconds or 0.
    nodes: String,
}

impl Report {
    pub(crate) fn of(lease: &Lease) -> Option<Self> {
        let Stored {
            revision,
            behind,
            partial,
            nodes,
        } = serde_json::from_str(lease.annotations().get(ANNOTATION)?).ok()?;
        let node = |&[id @ .., high, low]: &[u8; 10]| {
            let lag_ms = u16::from_be_bytes([high, low]);
            (
                u64::from_be_bytes(id),
                (lag_ms > 0).then(|| Duration::from_millis(lag_ms.into())),
            )
        };
        let partial = partial.map(|(revision, behind)| Partial { revision, behind });
        Some(Self {
            revision,
            behind,
            partial,
            nodes: STANDARD
                .decode(nodes)
                .ok()?
                .as_chunks()
                .0
                .iter()
                .map(node)
                .collect(),
        })
    }

    pub(crate) fn to_lease(&self, name: &str) -> serde_json::Value {
        let node = |(id, lag): &(NodeId, Option<Duration>)| {
            let lag_ms = lag.map_or(0, |lag| {
                u16::try_from(lag.as_millis()).unwrap_or(u16::MAX).max(1)
            });
            id.to_be_bytes().into_iter().chain(lag_ms.to_be_bytes())
        };
        let nodes = STANDARD.encode(self.nodes.iter().flat_map(node).collect::<Vec<u8>>());
        let partial = self
            .partial
            .clone()
            .map(|partial| (partial.revision, partial.behind));
        let stored = json!(Stored {
            revision: self.revision,
            behind: self.behind.clone(),
            partial,
            nodes
        })
        .to_string();
        let metadata =
            json!({"name": name, "namespace": NAMESPACE, "annotations": {ANNOTATION: stored}});
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata})
    }
}

pub(crate) fn lease_name(identity: &str) -> String {
    format!("{REPORT_PREFIX}{:016x}", skep_netstream::hash(identity))
}

/// Writes a report whenever it has news for a wait, and at an interval.
pub(crate) async fn publish(hub: &Hub, client: &kube::Client, name: &str) {
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    let params = PatchParams::apply("skep").force();
    let mut last = None;
    let mut written = Instant::now();
    let mut evaluated = None;
    loop {
        let state = hub.state.lock().await;
        if !state.has_peers() {
            drop(state);
            evaluated = None;
            sleep(Duration::from_millis(250)).await;
            continue;
        }
        let evaluated = evaluated.get_or_insert_with(|| hub.evaluated.subscribe());
        evaluated.mark_unchanged();
        let report = state.plan_report(Instant::now());
        // Each report advances the store's revision. That alone must not cause the next one.
        let partial = report
            .partial
            .clone()
            .map(|partial| Partial::whole(state.changed).and(partial));
        let news = Some((
            report.revision.min(state.changed),
            report.behind.clone(),
            partial,
            report.nodes.len(),
        ));
        drop(state);
        if news != last || written.elapsed() >= INTERVAL_MAX {
            let result = timeout(
                WRITE_TIMEOUT,
                leases.patch(name, &params, &Patch::Apply(report.to_lease(name))),
            )
            .await;
            if let Ok(Err(error)) = &result {
                tracing::debug!(%error, "failed to report the nodes' revisions to other servers");
            }
            (last, written) = (news, Instant::now());
            sleep(skep_clock::fraction(pace(report.nodes.len()), 1, 2).max(INTERVAL_MIN)).await;
        } else {
            let _late = timeout(
                INTERVAL_MAX.saturating_sub(written.elapsed()),
                evaluated.changed(),
            )
            .await;
        }
    }
}
