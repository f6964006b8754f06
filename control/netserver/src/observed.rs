//! Asks nodes for their open and recent connections, and finds the pods at their ends.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use http::Request;
use http_body_util::{BodyExt as _, Collected, Limited};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use prost::Message as _;
use skep_apiserver::{Body, Caller};
use skep_netmodel::{Connection, Observed, Owner, dns_server_pod};
use skep_netstream::v1::Entry;
use skep_netstream::{Streamed, hash};
use tokio::time::{Instant, timeout_at};

use crate::departed::DepartedPod;
use crate::hub::Hub;
use crate::interest::NodeId;
use crate::record::Encoded;
use crate::state::State;

/// The connections that one preview or suggestion considers. It says so if there are more.
#[doc(alias = "limit")]
const FLOWS_MAX: usize = 200_000;
/// The ports of a pod in a preview, which compares each with each port of a rule. A pod with more
/// counts as unknown.
#[doc(alias = "limit")]
const POD_PORTS_MAX: usize = 256;
const RESPONSE_BYTES_MAX: usize = 8 << 20;
const NODES_AT_ONCE: usize = 8;
/// The connections whose pods are looked up in one turn.
const TURN_CONNECTIONS: usize = 512;
const CLOCK_SKEW_S: i64 = 2;

/// The connections to look for.
pub(crate) struct Query {
    /// `None` for those of all pods and nodes.
    pub(crate) namespaces: Option<BTreeSet<String>>,
    pub(crate) since_s: u32,
    pub(crate) nodes_max: usize,
    pub(crate) deadline: Instant,
}

/// Connections from an address to a port. Both ends' nodes may report them.
pub(crate) struct Flow {
    pub(crate) connection: Connection,
    /// The pods at the source and at the destination.
    pub(crate) pods: [Option<Arc<Pod>>; 2],
    /// The reporting node.
    pub(crate) node: Arc<str>,
}

/// The pods that addresses have belonged to.
#[derive(Default)]
struct Owners {
    /// Oldest first.
    departed: HashMap<IpAddr, Vec<DepartedPod>>,
    /// By the hashes of their entries.
    decoded: HashMap<u64, Option<Arc<Pod>>>,
    /// Connections of pods that are not known.
    unknown: usize,
    dns_server: Option<Arc<Pod>>,
    /// When the latest response came, in seconds since the Unix epoch.
    now_s: i64,
}

/// The flows, whether some of current pods are missing, and sentences on all that is. `server` may
/// read all nodes.
pub(crate) async fn observe(
    hub: &Hub,
    server: &Caller,
    query: &Query,
) -> (Vec<Flow>, bool, Vec<String>) {
    let (nodes, mut owners) = hub.read(query.tenant(), |state| query.plan(state)).await;
    owners
        .departed
        .values_mut()
        .for_each(|pods| pods.sort_by_key(|pod| pod.ended));
    let total = nodes.len();
    let mut answered = 0;
    let mut is_partial = false;
    let mut flows = Vec::new();
    let asked = nodes
        .into_iter()
        .take(query.nodes_max)
        .map(|node| async move { (ask(server, &node, query).await, node) });
    let mut answers = futures::stream::iter(asked).buffer_unordered(NODES_AT_ONCE);
    while let Ok(Some((observed, node))) = timeout_at(query.deadline, answers.next()).await {
        let Some(observed) = observed else { continue };
        (answered, is_partial) = (answered + 1, is_partial || observed.is_partial);
        let now = Instant::now();
        owners.now_s = k8s_openapi::jiff::Timestamp::now().as_second();
        for part in observed.connections.chunks(TURN_CONNECTIONS) {
            let entries = |state: &State| {
                let ends = |it: &Connection| {
                    [it.source, it.destination].map(|end| owners.entry(state, end, it.age_s, now))
                };
                part.iter().map(ends).collect::<Vec<_>>()
            };
            let each = part.iter().zip(hub.read(query.tenant(), entries).await);
            flows.extend(
                each.filter_map(|(it, entries)| owners.flow(query, it.clone(), entries, &node)),
            );
            tokio::task::yield_now().await;
        }
        if flows.len() > FLOWS_MAX {
            is_partial = true;
            break;
        }
    }
    let notes = [
        (answered < total)
            .then(|| format!("only {answered} of {total} nodes reported their connections")),
        is_partial.then(|| {
            "some connections are missing, because there were too many different ones".to_owned()
        }),
        (owners.unknown > 0)
            .then(|| "connections with pods that are no longer known are left out".to_owned()),
    ];
    (
        flows,
        is_partial || answered < total,
        notes.into_iter().flatten().collect(),
    )
}

/// Reads a body of at most `bytes_max`.
pub(crate) fn read(body: Body, bytes_max: usize) -> BoxFuture<'static, Result<Bytes, String>> {
    let whole = Limited::new(body, bytes_max).collect();
    whole
        .map(|read| {
            read.map(Collected::to_bytes)
                .map_err(|error| error.to_string())
        })
        .boxed()
}

/// The object of an entry.
pub(crate) fn decode<K: Streamed>(entry: &Encoded) -> Option<K> {
    K::from_entry(&Entry::decode(entry.bytes.clone()).ok()?, "")
}

fn decode_pod(entry: &Encoded) -> Option<Arc<Pod>> {
    let pod: Pod = decode(entry)?;
    let ports = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .flat_map(|one| one.ports.iter().flatten())
        .count();
    (ports <= POD_PORTS_MAX).then(|| Arc::new(pod))
}

impl Query {
    /// The namespace that is charged for it; empty for the cluster.
    pub(crate) fn tenant(&self) -> &str {
        self.namespaces
            .as_ref()
            .and_then(BTreeSet::first)
            .map_or("", String::as_str)
    }

    pub(crate) fn has(&self, namespace: &str) -> bool {
        self.namespaces
            .as_ref()
            .is_none_or(|all| all.contains(namespace))
    }

    /// The nodes that have, or had, pods of the namespaces.
    fn plan(&self, state: &State) -> (Vec<Arc<str>>, Owners) {
        let mut ids: BTreeSet<NodeId> = self
            .namespaces
            .iter()
            .flatten()
            .flat_map(|it| state.interest.nodes_in(it))
            .collect();
        let mut owners = Owners::default();
        for pod in state
            .departed
            .pods()
            .filter(|pod| pod.ended.elapsed().as_secs() <= self.since_s.into())
        {
            ids.extend(pod.node.filter(|_| self.has(&pod.namespace)));
            pod.addresses.iter().for_each(|address| {
                owners
                    .departed
                    .entry(*address)
                    .or_default()
                    .push(pod.clone());
            });
        }
        let wanted = state
            .nodes
            .iter()
            .filter(|(id, _)| self.namespaces.is_none() || ids.contains(id));
        (
            wanted
                .filter(|(_, node)| node.record.is_skep)
                .map(|(_, node)| node.name.as_str().into())
                .collect(),
            owners,
        )
    }
}

async fn ask(server: &Caller, node: &str, query: &Query) -> Option<Observed> {
    let namespaces = query.namespaces.as_ref().map(|all| {
        format!(
            "&namespaces={}",
            Vec::from_iter(all.iter().cloned()).join(",")
        )
    });
    let path = format!(
        "/api/v1/nodes/{node}/proxy/skep/net/connections?since={}{}",
        query.since_s,
        namespaces.unwrap_or_default()
    );
    let response = server
        .send(Request::get(path).body(Body::default()).ok()?)
        .await;
    let body = read(response.into_body(), RESPONSE_BYTES_MAX).await.ok()?;
    tokio::task::spawn_blocking(move || serde_json::from_slice(&body).ok())
        .await
        .ok()?
}

impl Owners {
    /// The entry and the node of the pod that had an address `age_s` ago.
    fn entry(
        &self,
        state: &State,
        (owner, address): (Owner, IpAddr),
        age_s: Option<u32>,
        now: Instant,
    ) -> Option<(Encoded, Option<NodeId>)> {
        let address = (owner == Owner::Pod).then_some(address)?;
        let was_there = |pod: &&DepartedPod| {
            age_s.is_some_and(|age| now - pod.ended <= Duration::from_secs(u64::from(age) + 1))
        };
        let departed = self
            .departed
            .get(&address)
            .and_then(|all| all.iter().find(was_there));
        let current = || {
            state
                .interest
                .pod(state.interest.pod_at(address)?)
                .map(|it| (&it.entry, it.node, it.started_s))
        };
        let (entry, node, started_s) = departed
            .map(|it| (&it.entry, it.node, it.started_s))
            .or_else(current)?;
        // An older flow is that of a forgotten pod, maybe of another tenant.
        let is_own =
            age_s.is_none_or(|age| self.now_s - i64::from(age) + CLOCK_SKEW_S >= started_s);
        is_own.then(|| (entry.clone(), node))
    }

    /// `None` unless the connection concerns a subject on the reporting node, which is not trusted
    /// with those of others.
    fn flow(
        &mut self,
        query: &Query,
        connection: Connection,
        entries: [Option<(Encoded, Option<NodeId>)>; 2],
        node: &Arc<str>,
    ) -> Option<Flow> {
        let mut pods = [None, None];
        let mut is_wanted = false;
        let mut is_known = true;
        for ((owner, address), (entry, pod)) in [connection.source, connection.destination]
            .into_iter()
            .zip(entries.iter().zip(&mut pods))
        {
            if let Some((entry, of)) = entry {
                pod.clone_from(
                    self.decoded
                        .entry(entry.hash)
                        .or_insert_with(|| decode_pod(entry)),
                );
                is_wanted |= *of == Some(hash(&**node))
                    && pod.as_ref().is_some_and(|pod: &Arc<Pod>| {
                        query.has(&pod.namespace().unwrap_or_default())
                    });
            }
            match owner {
                Owner::Pod => is_known &= pod.is_some(),
                Owner::Dns => {
                    self.dns_server = self
                        .dns_server
                        .take()
                        .or_else(|| dns_server_pod(&[address]).map(Arc::new));
                    pod.clone_from(&self.dns_server);
                }
                Owner::Node => is_wanted |= query.namespaces.is_none(),
                Owner::Other => {}
            }
        }
        self.unknown += usize::from(is_wanted && !is_known);
        let is_domain =
            |name: &String| name.len() <= 253 && name.bytes().all(|byte| byte.is_ascii_graphic());
        let is_valid = ["TCP", "UDP", "SCTP"].contains(&&*connection.protocol)
            && connection.domain.iter().all(is_domain);
        (is_wanted && is_known && is_valid && connection.port != 0).then(|| Flow {
            connection,
            pods,
            node: Arc::clone(node),
        })
    }
}
