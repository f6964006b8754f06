//! Fills a replica from plain watches, for an API server without the network stream (ADR 351).

mod claims;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{BoxStream, select_all};
use k8s_openapi::ClusterResourceScope;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ObjectMeta;
use kube::runtime::watcher::{Config, Event};
use kube::{Resource, ResourceExt as _};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_netmodel::{ClusterNetworkPolicy, ObjectName};
use tokio::time::{Instant, sleep_until};

pub use self::claims::Addressing;
use self::claims::{Claims, PodClaims};
use crate::entry::{Key, hash};
use crate::object::slice::slice_entry;
use crate::object::{Streamed, namespace_value, peer_addresses, set_pod_ranges};
use crate::replica::Replica;
use crate::tombstones::Tombstones;
use crate::v1::{Entry, Kind};

type Labels = BTreeMap<String, String>;

/// An object whose entry depends on other objects, or any other object's entry.
enum Object {
    Namespace(String, Labels),
    Node(Box<Node>),
    ClusterPolicy(Box<ClusterNetworkPolicy>),
    /// With the hash of its UID.
    Pod(PodClaims, u64),
    Other(Entry),
}

/// Derives for one node the entries that a server would send it.
#[derive(Default)]
struct Resolver {
    own: String,
    claims: Claims,
    namespaces: BTreeMap<String, Labels>,
    nodes: BTreeMap<String, (Labels, Vec<IpAddr>)>,
    policies: BTreeMap<String, ClusterNetworkPolicy>,
    tombstones: Tombstones,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
struct NodeNetworkPolicy(ClusterNetworkPolicy);

/// The kinds that are watched, besides Namespaces, Nodes, Pods and NetworkPolicies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watched {
    /// Services and EndpointSlices.
    BuiltIn,
    /// ClusterNetworkPolicies.
    PodPolicies,
    /// All of these, and NodeNetworkPolicies.
    All,
}

/// Keeps a replica up to date in a cluster without Skep's server, and never returns. The replica
/// stays empty until the CRDs of the policies exist.
#[inline(never)]
pub fn follow_watches<'a>(
    client: &'a kube::Client,
    replica: &'a Replica,
    addressing: Addressing,
    kinds: Watched,
) -> BoxFuture<'a, ()> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(follow_watches_unboxed(client, replica, addressing, kinds))
}

async fn follow_watches_unboxed(
    client: &kube::Client,
    replica: &Replica,
    addressing: Addressing,
    kinds: Watched,
) {
    let mut claims = Claims::new(replica.node(), addressing);
    loop {
        claims.begin_list();
        let mut resolver = Resolver::new(replica.node(), claims);
        watch(client, replica, &mut resolver, kinds).await;
        claims = resolver.claims;
    }
}

/// Follows an older Skep server, until a watch has to list again.
pub(crate) async fn watch_once(client: &kube::Client, replica: &Replica) {
    let claims = Claims::new(replica.node(), Addressing::default());
    let mut resolver = Resolver::new(replica.node(), claims);
    watch(client, replica, &mut resolver, Watched::BuiltIn).await;
}

/// Returns when a watch has to list again. The replica changes only after all kinds are listed,
/// because a namespace without its policies would leave new pods open.
async fn watch(client: &kube::Client, replica: &Replica, resolver: &mut Resolver, kinds: Watched) {
    let mut events = select_all([
        objects(client, |it: Namespace| {
            Object::Namespace(it.name_any(), it.labels().clone())
        }),
        objects(client, |it| Object::Node(Box::new(it))),
        objects(client, |it: Pod| {
            Object::Pod(PodClaims::of(&it), hash(it.uid().unwrap_or_default()))
        }),
        objects(client, |it: NetworkPolicy| Object::Other(it.entry())),
    ]);
    if kinds != Watched::PodPolicies {
        events.push(objects(client, |it: Service| Object::Other(it.entry())));
        events.push(objects(client, |it: EndpointSlice| {
            Object::Other(slice_entry(&it))
        }));
    }
    if kinds != Watched::BuiltIn {
        events.push(objects(client, |it| Object::ClusterPolicy(Box::new(it))));
    }
    if kinds == Watched::All {
        events.push(objects(client, |it: NodeNetworkPolicy| {
            Object::ClusterPolicy(Box::new(it.0.for_nodes(&[])))
        }));
    }
    let mut unlisted = events.len();
    let mut listed = HashMap::<_, Entry>::new();
    loop {
        let next_end = resolver.tombstones.next_end().filter(|_| unlisted == 0);
        let next = tokio::select! {
            next = events.next() => next,
            Some(()) = OptionFuture::from(next_end.map(sleep_until)) => {
                replica.load(&resolver.expire(Instant::now()), false);
                continue;
            }
        };
        let Some((is_relist, event)) = next else {
            return;
        };

        let entries = match event {
            _ if is_relist => return,
            Event::Apply(object) | Event::InitApply(object) => {
                resolver.update(object, true, unlisted == 0)
            }
            Event::Delete(object) => resolver.update(object, false, unlisted == 0),
            Event::Init => continue,
            Event::InitDone => {
                unlisted -= 1;
                if unlisted == 0 {
                    // A later entry replaces an earlier one with its key.
                    let all = std::mem::take(&mut listed).into_values();
                    replica.load(&Vec::from_iter(all.chain(resolver.end_list())), true);
                }
                continue;
            }
        };
        match unlisted {
            0 => replica.load(&entries, false),
            _ => listed.extend(
                entries
                    .into_iter()
                    .map(|it| ((it.kind, it.namespace.clone(), it.name.clone()), it)),
            ),
        }
    }
}

/// The events of a kind, and whether each begins a list that replaces earlier events.
fn objects<K>(
    client: &kube::Client,
    reduce: fn(K) -> Object,
) -> BoxStream<'static, (bool, Event<Object>)>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let mut has_events = false;
    let convert = move |event: Event<Arc<K>>| {
        let event = match event {
            Event::Init => return (has_events, Event::Init),
            Event::Apply(object) | Event::InitApply(object) => {
                Event::Apply(reduce(Arc::unwrap_or_clone(object)))
            }
            Event::Delete(object) => Event::Delete(reduce(Arc::unwrap_or_clone(object))),
            Event::InitDone => Event::InitDone,
        };
        has_events = true;
        (false, event)
    };
    skep_informer::watch(client, Config::default())
        .map(convert)
        .boxed()
}

impl Resolver {
    fn new(own: &str, claims: Claims) -> Self {
        Self {
            own: own.to_owned(),
            claims,
            ..Self::default()
        }
    }

    /// Returns the entries that may have changed. Until `is_listed`, a Node is only recorded,
    /// because checking all Nodes and updating the policies each time would take quadratic time.
    fn update(&mut self, object: Object, exists: bool, is_listed: bool) -> Vec<Entry> {
        let mut entries = Vec::new();
        let entry = match object {
            Object::Pod(pod, uid) => {
                let may_free_address = is_listed && self.claims.holds_address(&pod);
                let entry = self.claims.set_pod(pod, exists, is_listed);
                if !exists {
                    entries.extend(self.tombstones.add(entry.clone(), uid, Instant::now()));
                }
                if may_free_address {
                    entries.extend(self.claims.judge_pods());
                }
                entry
            }
            Object::Other(entry) => entry,
            Object::Namespace(name, labels) => {
                let entry = self.namespace(&name, &labels);
                set(&mut self.namespaces, name, exists.then_some(labels));
                entry
            }
            Object::Node(node) => return self.update_node(*node, exists, is_listed),
            Object::ClusterPolicy(policy) => {
                let name = policy.name_any();
                let entry = self.policy(&policy);
                let had_policies = self.has_policies();
                if exists && policy.has_domains() {
                    tracing::warn!(
                        policy = name,
                        "domainNames requires Skep's DNS server; these peers allow nothing"
                    );
                }
                set(&mut self.policies, name, exists.then_some(*policy));
                if had_policies != self.has_policies() {
                    entries.extend(
                        self.namespaces
                            .iter()
                            .map(|(name, labels)| self.namespace(name, labels)),
                    );
                }
                entry
            }
        };
        entries.push(if exists {
            entry
        } else {
            Entry {
                value: None,
                ..entry
            }
        });
        entries
    }

    fn update_node(&mut self, node: Node, exists: bool, is_listed: bool) -> Vec<Entry> {
        let name = node.name_any();
        let has_new_claims = self.claims.set_node(node, exists);
        if !is_listed {
            return Vec::new();
        }

        let mut names = BTreeSet::from([name]);
        let mut pods = Vec::new();
        if has_new_claims {
            names.extend(self.claims.judge_nodes());
            pods = self.claims.judge_pods();
        }
        let (nodes, have_peers_changed) = self.node_entries(names);
        let policies = have_peers_changed.then(|| self.selecting_nodes());
        let policies = policies.into_iter().flatten();
        policies.chain(nodes).chain(pods).collect()
    }

    /// The entries that depend on all Nodes.
    fn end_list(&mut self) -> Vec<Entry> {
        self.claims.judge_nodes();
        let pods = self.claims.end_list();
        let (nodes, _) = self.node_entries(self.claims.node_names());
        self.selecting_nodes().chain(nodes).chain(pods).collect()
    }

    /// The entries of some Nodes, and whether the peers of policies have changed with them.
    fn node_entries(&mut self, names: impl IntoIterator<Item = String>) -> (Vec<Entry>, bool) {
        let mut entries = Vec::new();
        let mut have_peers_changed = false;
        for name in names {
            let mut node = self.claims.checked_node(&name);
            let peer = |node: &Node| (node.labels().clone(), peer_addresses(node));
            have_peers_changed |= set(&mut self.nodes, name.clone(), node.as_ref().map(peer));
            entries.push(match &mut node {
                Some(node) => {
                    set_pod_ranges(node, self.claims.pod_ranges());
                    node.entry()
                }
                None => Key::new(Kind::Node, ObjectName::new("", name)).entry(None, 0),
            });
        }
        (entries, have_peers_changed)
    }

    /// The deletions of the tombstones that have ended.
    fn expire(&mut self, now: Instant) -> Vec<Entry> {
        let ended = self.tombstones.expire(now).into_iter();
        ended
            .map(|name| Key::new(Kind::Tombstone, name).entry(None, 0))
            .collect()
    }

    /// Whether a new pod of any namespace stays closed until the node has seen its labels.
    fn has_policies(&self) -> bool {
        self.policies.values().any(|policy| !policy.is_for_nodes())
    }

    fn namespace(&self, name: &str, labels: &Labels) -> Entry {
        Key::new(Kind::Namespace, ObjectName::new("", name))
            .entry(Some(namespace_value(labels, self.has_policies())), 0)
    }

    fn selecting_nodes(&self) -> impl Iterator<Item = Entry> {
        self.policies
            .values()
            .filter(|policy| policy.selects_nodes())
            .map(|policy| self.policy(policy))
    }

    /// A NodeNetworkPolicy for other nodes has no value.
    fn policy(&self, policy: &ClusterNetworkPolicy) -> Entry {
        let is_subject = self
            .nodes
            .get(&self.own)
            .is_some_and(|(labels, _)| policy.has_subject_node(labels));
        let entry = policy.with_nodes(self.nodes.values()).entry();
        if is_subject || !policy.is_for_nodes() {
            entry
        } else {
            Entry {
                value: None,
                ..entry
            }
        }
    }
}

/// Returns whether the map has changed.
fn set<T: PartialEq>(map: &mut BTreeMap<String, T>, name: String, value: Option<T>) -> bool {
    let has_changed = map.remove(&name) != value;
    map.extend(value.map(|value| (name, value)));
    has_changed
}

impl k8s_openapi::Resource for NodeNetworkPolicy {
    const API_VERSION: &str = "skep.io/v1alpha1";
    const GROUP: &str = "skep.io";
    const KIND: &str = "NodeNetworkPolicy";
    const VERSION: &str = "v1alpha1";
    const URL_PATH_SEGMENT: &str = "nodenetworkpolicies";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for NodeNetworkPolicy {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0.metadata
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::json;

    use super::*;

    fn policy() -> ClusterNetworkPolicy {
        let edge = json!({"nodes": {"matchLabels": {"role": "edge"}}});
        let spec =
            json!({"tier": "Admin", "subject": edge, "egress": [{"action": "Deny", "to": [edge]}]});
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_node_policy_follows_the_labels_of_its_subject_and_its_peers() {
        let mut resolver = Resolver {
            own: "n1".to_owned(),
            ..Resolver::default()
        };
        resolver.update(
            Object::ClusterPolicy(Box::new(policy().for_nodes(&[]))),
            true,
            true,
        );
        for (number, role, peers) in [
            (2, "edge", None),
            (1, "edge", Some(2)),
            (2, "db", Some(1)),
            (1, "db", None),
        ] {
            let node = json!({
                "metadata": {"name": format!("n{number}"), "labels": {"role": role}},
                "status": {
                    "addresses": [{
                        "type": "InternalIP",
                        "address": format!("192.0.2.{number}"),
                    }],
                },
            });
            let entries = resolver.update(
                Object::Node(Box::new(skep_codec::from_value(node).unwrap())),
                true,
                true,
            );
            let current = entries[0]
                .value
                .as_ref()
                .map(|value| ClusterNetworkPolicy::from_value(value, "n1").unwrap());
            assert_eq!(
                current.map(|it| format!("{it:?}").matches("/32").count()),
                peers,
                "{number} {role}"
            );
        }
    }

    #[test]
    fn a_reader_gets_a_deleted_pod_as_a_tombstone_until_that_ends() {
        let mut resolver = Resolver::default();
        let replica = Replica::new("n1");
        let pod = json!({
            "metadata": {"namespace": "n", "name": "web"},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"podIP": "10.42.0.1"},
        });
        let pod: Pod = skep_codec::from_value(pod).unwrap();
        let listed = || {
            let mut items = replica.reader(&[Kind::Pod, Kind::Tombstone]).items();
            let mut events = Vec::new();
            while let Some(Some(crate::Item::Pod(event))) = items.next().now_or_never() {
                events.push(match event {
                    Event::InitApply(pod) => pod.name_any(),
                    other => format!("{other:?}"),
                });
            }
            events
        };

        for (exists, name) in [(true, "web"), (false, "web/7")] {
            let entries = resolver.update(Object::Pod(PodClaims::of(&pod), 7), exists, true);
            replica.load(&entries, false);
            assert_eq!(listed(), ["Init", name, "InitDone"]);
        }
        let later = Instant::now() + crate::TOMBSTONE_TTL;
        replica.load(&resolver.expire(later), false);
        assert_eq!(listed(), ["Init", "InitDone"]);
    }

    #[test]
    fn unknown_pods_are_closed_while_there_is_a_cluster_policy() {
        let mut resolver = Resolver::default();
        resolver.update(
            Object::Namespace("shop".to_owned(), Labels::new()),
            true,
            true,
        );
        for exists in [true, false] {
            let entries = resolver.update(Object::ClusterPolicy(Box::new(policy())), exists, true);
            assert_eq!(
                entries[0].value,
                Some(namespace_value(&Labels::new(), exists))
            );
        }
    }
}
