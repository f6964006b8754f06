//! Evaluates the connections that nodes have seen: which of them new policies would deny, and which
//! policies would allow them (ADR 322).
//!
//! A user gets only the connections of pods that they may list, and of nodes whose kubelet API they
//! may use. Other pods at the far end stay unnamed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt as _};
use serde_json::Value;
use skep_apiserver::{ApiServer, Caller, DryRunAdvisor, UserInfo};
use skep_clock::InstantExt as _;
use skep_codec::from_value;
use skep_fair::FairPool;
use skep_netmodel::reference::{Cluster, Party, Target, allowed_at_node, allowed_in};
use skep_netmodel::{AUDIT, ClusterNetworkPolicy, Direction, ObjectName, Owner, suggest_policies};
use skep_netreport::server::{Denied, PREVIEW_MANAGER, Preview, Suggestion};
use skep_netstream::Streamed;
use tokio::time::{Instant, timeout_at};

use crate::hub::{Hub, blocking};
use crate::observed::{Flow, Query, decode, observe};
use crate::record::{Labels, Settings};
use crate::site::may;
use crate::state::State;

/// The nodes that a dry run of a policy asks for their connections. `skep net policy preview` asks
/// all.
#[doc(alias = "limit")]
const DRY_RUN_NODES_MAX: usize = 64;
/// The peers that select nodes, in all policies of a preview. More get 400.
#[doc(alias = "limit")]
const NODE_PEERS_MAX: usize = 256;
/// The connections that the warnings of a dry run name.
const WARNINGS_MAX: usize = 10;
const DRY_RUN_SINCE_S: u32 = 3_600;
/// The timeouts for the nodes' responses. Evaluating them may take as long again.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(25);

const HIDDEN_POD: &str = "a pod of another namespace";
const NODE_NOTE: &str = "between nodes and other hosts, only open TCP connections are known: use audit mode for the rest";
const TIMED_OUT: &str = "not all connections were checked, because the server is busy";

pub(crate) struct Previewer {
    api: ApiServer,
    hub: Arc<Hub>,
    settings: Settings,
    pool: FairPool,
}

/// New and changed policies, as nodes would get them.
#[derive(Default)]
pub(crate) struct Candidates {
    pub(crate) policies: Vec<NetworkPolicy>,
    pub(crate) cluster_policies: Vec<ClusterNetworkPolicy>,
}

/// Flows, and the objects that decide on them.
struct Scene {
    flows: Vec<Flow>,
    is_partial: bool,
    notes: Vec<String>,
    /// The enforced policies.
    cluster: Cluster,
    nodes: BTreeMap<Arc<str>, Labels>,
    resolved: BTreeMap<IpAddr, String>,
    /// The namespaces whose pods the user may list. `None` for all.
    visible: Option<BTreeSet<String>>,
    sees_nodes: bool,
    deadline: Instant,
}

impl Candidates {
    fn decode(objects: Vec<Value>, failsafe_ports: &[u16]) -> Result<Self, String> {
        let mut all = Self::default();
        for (index, object) in objects.into_iter().enumerate() {
            let invalid = |error| format!("[{index}]: {error}");
            match object["kind"].as_str().unwrap_or_default() {
                "NetworkPolicy" => all.policies.push(from_value(object).map_err(invalid)?),
                "ClusterNetworkPolicy" => all
                    .cluster_policies
                    .push(from_value(object).map_err(invalid)?),
                "NodeNetworkPolicy" => {
                    let policy: ClusterNetworkPolicy = from_value(object).map_err(invalid)?;
                    all.cluster_policies.push(policy.for_nodes(failsafe_ports));
                }
                _ => {
                    return Err(format!(
                        "[{index}].kind: expected NetworkPolicy, ClusterNetworkPolicy or NodeNetworkPolicy"
                    ));
                }
            }
        }
        if all
            .cluster_policies
            .iter()
            .map(ClusterNetworkPolicy::node_peers)
            .sum::<usize>()
            > NODE_PEERS_MAX
        {
            return Err(format!("at most {NODE_PEERS_MAX} peers can select nodes"));
        }
        Ok(all)
    }
}

impl Previewer {
    pub(crate) fn new(api: &ApiServer, hub: &Arc<Hub>, settings: Settings) -> Self {
        Self {
            api: api.clone(),
            hub: Arc::clone(hub),
            settings,
            pool: FairPool::new(skep_shares::PREVIEWS),
        }
    }

    /// Decodes policies of any kind. The error says which one is invalid.
    pub(crate) async fn candidates(&self, objects: Vec<Value>) -> Result<Candidates, String> {
        let ports = self.settings.failsafe_ports.clone();
        let mut all = blocking(move || Candidates::decode(objects, &ports)).await?;
        if all
            .cluster_policies
            .iter()
            .any(ClusterNetworkPolicy::selects_nodes)
        {
            let nodes = self
                .hub
                .read("", |state| state.cluster_policies.nodes.clone())
                .await;
            let policies = all.cluster_policies;
            all.cluster_policies = blocking(move || {
                policies
                    .iter()
                    .map(|it| it.with_nodes(nodes.values()))
                    .collect()
            })
            .await;
        }
        Ok(all)
    }

    /// The connections of the last `since_s` seconds that the policies would deny, also if they are
    /// in audit mode.
    pub(crate) async fn preview(&self, user: &Caller, new: Candidates, since_s: u32) -> Preview {
        self.preview_within(user, new, since_s, (usize::MAX, TIMEOUT))
            .await
    }

    /// Policies for the connections of the last `since_s` seconds that pass now. `None` if the
    /// server is busy.
    pub(crate) async fn suggest(
        &self,
        user: &Caller,
        namespace: &str,
        since_s: u32,
    ) -> Option<Suggestion> {
        let namespace = namespace.to_owned();
        let deadline = Instant::now().plus(TIMEOUT);
        let query = Query {
            namespaces: Some([namespace.clone()].into()),
            since_s,
            nodes_max: usize::MAX,
            deadline,
        };
        self.evaluate(user, &query, TIMEOUT, move |scene| {
            scene.suggest(&namespace)
        })
        .await
    }

    async fn preview_within(
        &self,
        user: &Caller,
        new: Candidates,
        since_s: u32,
        (nodes_max, timeout): (usize, Duration),
    ) -> Preview {
        let namespaces = new.cluster_policies.is_empty().then(|| {
            new.policies
                .iter()
                .filter_map(|it| it.namespace())
                .collect()
        });
        let query = Query {
            namespaces,
            since_s,
            nodes_max,
            deadline: Instant::now().plus(timeout),
        };
        let preview = self
            .evaluate(user, &query, timeout, move |scene| scene.preview(new))
            .await;
        preview.unwrap_or_else(|| Preview {
            denied: Vec::new(),
            is_partial: true,
            notes: vec![TIMED_OUT.to_owned()],
        })
    }

    /// Runs `work` on a thread for blocking calls, for about `timeout`.
    async fn evaluate<T: Send + 'static>(
        &self,
        user: &Caller,
        query: &Query,
        timeout: Duration,
        work: impl FnOnce(Scene) -> T + Send + 'static,
    ) -> Option<T> {
        let turn = timeout_at(query.deadline, self.pool.acquire(query.tenant()))
            .await
            .ok()?
            .ok()?;
        let server = self.api.caller(UserInfo::authenticated(
            "system:apiserver",
            &["system:masters"],
        ));
        let (flows, is_partial, notes) = observe(&self.hub, &server, query).await;
        let deadline = Instant::now().plus(timeout);
        let namespaces: BTreeSet<String> = flows
            .iter()
            .flat_map(|flow| &flow.pods)
            .flatten()
            .filter_map(|pod| pod.namespace())
            .collect();
        let rights = async {
            let mut visible = (!may(user, "list", ("pods", ""), "").await).then(BTreeSet::new);
            if let Some(visible) = &mut visible {
                for namespace in &namespaces {
                    visible.extend(
                        may(user, "list", ("pods", ""), namespace)
                            .await
                            .then(|| namespace.clone()),
                    );
                }
            }
            (
                visible,
                query.namespaces.is_none() && may(user, "get", ("nodes", "proxy"), "").await,
            )
        };
        let (visible, sees_nodes) = timeout_at(deadline, rights).await.ok()?;
        let reporters: BTreeSet<_> = flows.iter().map(|flow| Arc::clone(&flow.node)).collect();
        let read = |state: &State| {
            let labels = |node: &Arc<str>| {
                Some((
                    Arc::clone(node),
                    state.cluster_policies.nodes.get(&**node)?.0.clone(),
                ))
            };
            let nodes = reporters.iter().filter_map(labels).collect();
            let entries = |namespace: &str| {
                state
                    .interest
                    .policies_in(namespace)
                    .map(|(_, entry)| entry.clone())
                    .collect::<Vec<_>>()
            };
            let of_cluster = entries("");
            let own: Vec<_> = namespaces.iter().flat_map(|it| entries(it)).collect();
            let namespace = |name: String| {
                let metadata = ObjectMeta {
                    labels: state.interest.namespace_labels(&name).cloned(),
                    name: Some(name),
                    ..ObjectMeta::default()
                };
                Namespace {
                    metadata,
                    ..Namespace::default()
                }
            };
            (
                nodes,
                of_cluster,
                own,
                namespaces.into_iter().map(namespace).collect(),
            )
        };
        let (nodes, of_cluster, own, namespaces) = self.hub.read(query.tenant(), read).await;
        let run = move || {
            let _turn = turn;
            let domain = |flow: &Flow| {
                Some((
                    flow.connection.destination.1,
                    flow.connection.domain.clone()?,
                ))
            };
            let resolved = flows.iter().filter_map(domain).collect();
            let of_cluster = of_cluster
                .iter()
                .filter_map(decode::<ClusterNetworkPolicy>)
                .filter(is_enforced);
            let cluster_policies = of_cluster
                .map(|policy| policy.with_domains(&resolved))
                .collect();
            let policies = own.iter().filter_map(decode).filter(is_enforced).collect();
            let cluster = Cluster {
                namespaces,
                policies,
                cluster_policies,
                pods: Vec::new(),
            };
            work(Scene {
                flows,
                is_partial,
                notes,
                cluster,
                nodes,
                resolved,
                visible,
                sees_nodes,
                deadline,
            })
        };
        tokio::task::spawn_blocking(run).await.ok()
    }

    /// Whether nodes have this very policy. Tools that sync a cluster make such dry runs all the
    /// time.
    async fn is_current(&self, new: &Candidates) -> bool {
        let entries = new
            .policies
            .iter()
            .map(Streamed::entry)
            .chain(new.cluster_policies.iter().map(Streamed::entry));
        for new in entries.collect::<Vec<_>>() {
            let has = |state: &State| {
                state
                    .interest
                    .policies_in(&new.namespace)
                    .any(|(_, it)| it.hash == new.hash)
            };
            if !self.hub.read(&new.namespace, has).await {
                return false;
            }
        }
        true
    }
}

impl DryRunAdvisor for Previewer {
    fn concerns(&self, group: &str, plural: &str, field_manager: Option<&str>) -> bool {
        field_manager != Some(PREVIEW_MANAGER)
            && matches!(
                (group, plural),
                ("networking.k8s.io", "networkpolicies")
                    | ("policy.networking.k8s.io", "clusternetworkpolicies")
                    | ("skep.io", "nodenetworkpolicies")
            )
    }

    fn warnings(&self, user: UserInfo, object: Value) -> BoxFuture<'_, Vec<String>> {
        let warnings = async move {
            let Ok(new) = self.candidates(vec![object]).await else {
                return Vec::new();
            };
            if self.is_current(&new).await {
                return Vec::new();
            }
            let user = self.api.caller(user);
            let limits = (DRY_RUN_NODES_MAX, DRY_RUN_TIMEOUT);
            let Preview { denied, notes, .. } = self
                .preview_within(&user, new, DRY_RUN_SINCE_S, limits)
                .await;
            let line = |Denied {
                            source,
                            destination,
                            port,
                            protocol,
                            direction,
                            age_s,
                        }: &Denied| {
                let when =
                    age_s.map_or_else(|| "open".to_owned(), |age| format!("seen {age}s ago"));
                format!(
                    "would deny {source} -> {destination} on {port}/{protocol} ({direction}, {when})"
                )
            };
            let more = denied
                .len()
                .checked_sub(WARNINGS_MAX)
                .filter(|more| *more > 0);
            let more =
                more.map(|more| format!("would deny {more} more: see skep net policy preview"));
            let notes = notes.into_iter().map(|note| format!("preview: {note}"));
            denied
                .iter()
                .take(WARNINGS_MAX)
                .map(line)
                .chain(more)
                .chain(notes)
                .collect()
        };
        warnings.boxed()
    }
}

impl Scene {
    fn preview(mut self, new: Candidates) -> Preview {
        if new
            .cluster_policies
            .iter()
            .any(ClusterNetworkPolicy::has_domains)
        {
            self.notes.push(
                "a domain name matches only the addresses resolved for a name of an existing \
                 policy"
                    .to_owned(),
            );
        }
        if new
            .cluster_policies
            .iter()
            .any(ClusterNetworkPolicy::is_for_nodes)
        {
            self.notes.push(NODE_NOTE.to_owned());
        }
        let mut after = self.cluster.clone();
        replace(&mut after.policies, new.policies);
        replace(
            &mut after.cluster_policies,
            new.cluster_policies
                .into_iter()
                .map(|it| it.with_domains(&self.resolved))
                .collect(),
        );
        let mut latest = BTreeMap::<Denied, Option<u32>>::new();
        for flow in self
            .flows
            .iter()
            .take_while(|_| Instant::now() < self.deadline)
        {
            let denies = |cluster| {
                [Direction::Egress, Direction::Ingress]
                    .into_iter()
                    .find(|it| !self.allows(cluster, flow, *it))
            };
            let own =
                |it: &Direction| self.is_visible(flow, usize::from(*it == Direction::Ingress));
            let denying = [Direction::Egress, Direction::Ingress]
                .into_iter()
                .filter(own)
                .find(|it| !self.allows(&after, flow, *it));
            let Some(direction) = denying.filter(|_| denies(&self.cluster).is_none()) else {
                continue;
            };
            let port = flow.connection.port;
            let protocol = flow.connection.protocol.clone();
            let age_s = flow.connection.age_s;
            let source = self.text(flow, 0);
            let destination = self.text(flow, 1);
            let direction = direction.to_string();
            let key = Denied {
                age_s: None,
                source,
                destination,
                port,
                protocol,
                direction,
            };
            latest
                .entry(key)
                .and_modify(|it| *it = age_s.min(*it))
                .or_insert(age_s);
        }
        let mut denied: Vec<Denied> = latest
            .into_iter()
            .map(|(one, age_s)| Denied { age_s, ..one })
            .collect();
        denied.sort_unstable();
        Preview {
            denied,
            is_partial: self.is_partial || Instant::now() >= self.deadline,
            notes: self.into_notes(),
        }
    }

    fn suggest(mut self, namespace: &str) -> Suggestion {
        let passes = |flow: &&Flow| {
            [Direction::Egress, Direction::Ingress]
                .iter()
                .all(|it| self.allows(&self.cluster, flow, *it))
        };
        let passing = self
            .flows
            .iter()
            .take_while(|_| Instant::now() < self.deadline)
            .filter(passes);
        let (named, hidden): (Vec<_>, Vec<_>) =
            passing.partition(|flow| (0..2).all(|end| !self.is_hidden_pod(flow, end)));
        let has_hidden = !hidden.is_empty();
        let policies = suggest_policies(namespace, named.into_iter().map(Flow::parts));
        self.notes.extend(
            has_hidden
                .then(|| "connections with pods that you may not list are not allowed".to_owned()),
        );
        Suggestion {
            policies,
            notes: self.into_notes(),
        }
    }

    fn into_notes(mut self) -> Vec<String> {
        self.notes
            .extend((Instant::now() >= self.deadline).then(|| TIMED_OUT.to_owned()));
        self.notes
    }

    fn allows(&self, cluster: &Cluster, flow: &Flow, direction: Direction) -> bool {
        let (from, to, target) = flow.parts();
        match flow.end(usize::from(direction == Direction::Ingress)).0 {
            Owner::Pod => allowed_in(cluster, direction, from, to, target),
            Owner::Node => self.nodes.get(&flow.node).is_none_or(|labels| {
                allowed_at_node(cluster, (labels, direction), from, to, target)
            }),
            // The DNS server is only a peer.
            Owner::Dns | Owner::Other => true,
        }
    }

    fn is_hidden_pod(&self, flow: &Flow, end: usize) -> bool {
        let namespace = flow.pods[end]
            .as_ref()
            .and_then(|pod| pod.metadata.namespace.as_ref());
        flow.end(end).0 == Owner::Pod
            && self
                .visible
                .as_ref()
                .zip(namespace)
                .is_some_and(|(all, own)| !all.contains(own))
    }

    fn is_visible(&self, flow: &Flow, end: usize) -> bool {
        if flow.end(end).0 == Owner::Node {
            self.sees_nodes
        } else {
            !self.is_hidden_pod(flow, end)
        }
    }

    fn text(&self, flow: &Flow, end: usize) -> String {
        match (&flow.pods[end], flow.end(end)) {
            _ if self.is_hidden_pod(flow, end) => HIDDEN_POD.to_owned(),
            (Some(pod), _) => {
                ObjectName::new(pod.namespace().unwrap_or_default(), pod.name_any()).to_string()
            }
            (None, (Owner::Node, address)) if self.sees_nodes => {
                format!("node {} ({address})", flow.node)
            }
            (None, (_, address)) => match flow.connection.domain.as_ref().filter(|_| end == 1) {
                Some(domain) => format!("{domain} ({address})"),
                None => address.to_string(),
            },
        }
    }
}

impl Flow {
    /// The source for 0, and the destination for 1.
    fn end(&self, end: usize) -> (Owner, IpAddr) {
        [self.connection.source, self.connection.destination][end]
    }

    fn parts(&self) -> (Party<'_>, Party<'_>, Target<'_>) {
        let party = |end: usize| Party {
            address: self.end(end).1,
            pod: self.pods[end].as_deref(),
        };
        (
            party(0),
            party(1),
            Target {
                protocol: &self.connection.protocol,
                port: self.connection.port,
            },
        )
    }
}

pub(crate) fn is_enforced(policy: &impl Resource) -> bool {
    policy
        .annotations()
        .get(AUDIT)
        .is_none_or(|value| value != "true")
}

/// Adds policies, in place of those with their names.
fn replace<K: Resource>(all: &mut Vec<K>, new: Vec<K>) {
    let names: BTreeSet<_> = new
        .iter()
        .map(|policy| (policy.namespace(), policy.name_any()))
        .collect();
    all.retain(|policy| !names.contains(&(policy.namespace(), policy.name_any())));
    all.extend(new);
}
