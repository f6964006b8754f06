use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;
use proptest::prelude::*;
use serde_json::{Value, json};
use skep_apiserver::ObjectChange;
use skep_netmodel::reference::{self, Cluster, Party, Target};
use skep_netmodel::{ClusterNetworkPolicy, Direction};
use skep_netstream::v1::{FollowRequest, Phase, WaitRequest};
use skep_netstream::{Item, NODE_FEATURE, Replica, Sink as _, Streamed};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::peers::Report;
use crate::wait::{Audience, plan_pod};

/// Indexes of [`crate::record::SOURCES`].
const NAMESPACES: usize = 0;
const NODES: usize = 1;
const SERVICES: usize = 2;
const SLICES: usize = 3;
const PODS: usize = 4;
const POLICIES: usize = 5;
const CLUSTER_POLICIES: usize = 7;
const LEASES: usize = 9;

/// A store with one server.
#[derive(Default)]
struct World {
    objects: BTreeMap<(usize, String), (u64, Bytes)>,
    revision: u64,
    state: State,
}

impl World {
    /// `object` needs no name. `null` deletes.
    fn write(&mut self, source: usize, key: &str, mut object: Value) {
        self.revision += 1;
        let now = (!object.is_null()).then(|| {
            let (namespace, name) = key
                .split_once('/')
                .map_or((None, key), |(it, name)| (Some(it), name));
            let meta = &mut object["metadata"];
            (meta["namespace"], meta["name"], meta["uid"]) =
                (json!(namespace), json!(name), json!(key));
            meta["resourceVersion"] = json!(self.revision.to_string());
            Bytes::from(object.to_string())
        });
        let before = self
            .objects
            .remove(&(source, key.to_owned()))
            .map(|(_, json)| json);
        self.objects.extend(
            now.clone()
                .map(|now| ((source, key.to_owned()), (self.revision, now))),
        );
        let change = ObjectChange {
            source,
            key: key.into(),
            revision: self.revision,
            now,
            before,
        };
        self.state.apply(
            Vec::from_iter(Record::decode(&change, true, &Default::default())),
            self.revision,
            Instant::now(),
        );
    }

    /// Lets enough time pass for all tombstones to end.
    fn end_tombstones(&mut self) {
        self.revision += 1;
        let later = Instant::now() + skep_netstream::TOMBSTONE_TTL;
        self.state.apply(Vec::new(), self.revision, later);
    }

    /// The state of a server that starts now.
    fn load(&self) -> State {
        let change = |((source, key), (revision, json)): (&(usize, String), &(u64, Bytes))| {
            let source = *source;
            let key = key.as_str().into();
            let now = Some(json.clone());
            ObjectChange {
                source,
                key,
                revision: *revision,
                now,
                before: None,
            }
        };
        let mut changes: Vec<_> = self.objects.iter().map(change).collect();
        changes.sort_by_key(|change| (change.source, change.revision));
        let mut state = State::default();
        state.apply(
            changes
                .iter()
                .filter_map(|it| Record::decode(it, false, &Default::default()))
                .collect(),
            self.revision,
            Instant::now(),
        );
        state
    }

    fn all<K: serde::de::DeserializeOwned>(&self, source: usize) -> Vec<K> {
        let own = self.objects.iter().filter(|((own, _), _)| *own == source);
        own.map(|(_, (_, json))| skep_codec::from_slice(json).unwrap())
            .collect()
    }

    fn connect(&mut self, name: &str, replica: &Replica) {
        let (revision, digest) = replica.position();
        self.state.connect(
            hash(name),
            Follower::new(
                1,
                FollowRequest {
                    revision,
                    digest,
                    partial: None,
                    accepts_patches: name != "older",
                },
                CancellationToken::new(),
            ),
        );
    }

    /// Sends a node its update. Returns the number of entries, if there is one.
    fn send(&mut self, name: &str, replica: &Replica) -> Option<usize> {
        let (entries, commit) = self.state.flush(hash(name), 1)?;
        let len = entries.len();
        if replica.apply(entries, &commit).is_err() {
            self.connect(name, replica);
            return self.send(name, replica);
        }
        Some(len)
    }

    fn send_and_ack(&mut self, name: &str, replica: &Replica) -> Option<usize> {
        let sent = self.send(name, replica);
        self.state
            .ack(hash(name), 1, ack(replica.position().0), Instant::now());
        sent
    }

    /// Adds a Ready node that has the current state.
    fn join(&mut self, name: &str) -> Replica {
        let status = json!({
            "conditions": [{"type": "Ready", "status": "True"}],
            "declaredFeatures": [NODE_FEATURE],
        });
        self.write(NODES, name, json!({"status": status}));
        let replica = Replica::new(name);
        self.connect(name, &replica);
        self.send_and_ack(name, &replica);
        replica
    }
}

fn ack(revision: u64) -> FollowRequest {
    FollowRequest {
        revision,
        ..FollowRequest::default()
    }
}

fn list<K: Streamed + Clone>(replica: &Replica) -> Vec<K> {
    listed(replica.events())
}

fn listed<K: Clone>(events: futures::stream::BoxStream<'static, Event<Arc<K>>>) -> Vec<K> {
    let events = events.take_while(|event| std::future::ready(!matches!(event, Event::InitDone)));
    let object = |event| {
        if let Event::InitApply(object) = event {
            Some(Arc::unwrap_or_clone(object))
        } else {
            None
        }
    };
    events
        .collect::<Vec<_>>()
        .now_or_never()
        .unwrap()
        .into_iter()
        .filter_map(object)
        .collect()
}

/// The `app` labels of a node's tombstones.
fn tombstones(replica: &Replica) -> Vec<String> {
    let mut items = replica.reader(&[Kind::Tombstone]).items();
    let mut apps = Vec::new();
    while let Some(Some(Item::Pod(Event::InitApply(pod)))) = items.next().now_or_never() {
        apps.push(pod.labels()["app"].clone());
    }
    apps
}

fn names<K: kube::Resource>(objects: &[K]) -> BTreeSet<String> {
    objects
        .iter()
        .map(|it| format!("{}/{}", it.namespace().unwrap_or_default(), it.name_any()))
        .collect()
}

fn pod(node: &str, app: &str, address: &str) -> Value {
    let container = json!({"name": "c", "ports": [{"name": "http", "containerPort": 80}]});
    let addresses: Vec<_> = [address]
        .into_iter()
        .filter(|it| !it.is_empty())
        .map(|ip| json!({"ip": ip}))
        .collect();
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {"nodeName": node, "containers": [container]},
        "status": {"podIPs": addresses},
    })
}

fn allow(subject: &str, peer: &str) -> Value {
    let app = |app| json!({"matchLabels": {"app": app}});
    json!({
        "spec": {
            "podSelector": app(subject),
            "ingress": [{"from": [{"podSelector": app(peer)}]}],
        },
    })
}

fn service(port: u16) -> Value {
    json!({
        "spec": {
            "clusterIP": "10.96.0.5",
            "ports": [{"port": port}],
            "selector": {"app": "web"},
        },
    })
}

#[derive(Clone, Debug)]
enum Step {
    Write(usize, String, Value),
    Send(usize),
    Reconnect(usize),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let selector = || {
        (0..3u8).prop_map(|it| {
            if it == 2 {
                json!({})
            } else {
                json!({"matchLabels": {"app": it.to_string()}})
            }
        })
    };
    let peer = (prop::option::of(selector()), selector())
        .prop_map(|(it, pods)| json!({"namespaceSelector": it, "podSelector": pods}));
    let rule = (prop::collection::vec(peer, 0..3usize), any::<bool>());
    let policy =
        (selector(), rule, any::<bool>()).prop_map(|(subject, (peers, is_named), is_egress)| {
            let ports = is_named.then(|| json!([{"port": "http"}]));
            match is_egress {
                true => json!({
                    "spec": {
                        "podSelector": subject,
                        "policyTypes": ["Egress"],
                        "egress": [{"to": peers, "ports": ports}],
                    },
                }),
                false => json!({
                    "spec": {"podSelector": subject, "ingress": [{"from": peers, "ports": ports}]},
                }),
            }
        });
    let pods = || {
        (selector(), selector())
            .prop_map(|(it, pods)| json!({"pods": {"namespaceSelector": it, "podSelector": pods}}))
    };
    let action = prop::sample::select(vec!["Accept", "Deny", "Pass"]);
    let tier = prop::sample::select(vec!["Admin", "Baseline"]);
    let cluster_policy = (tier, pods(), action, pods(), any::<bool>()).prop_map(
        |(tier, subject, action, peer, is_egress)| {
            let (direction, peers) = if is_egress {
                ("egress", "to")
            } else {
                ("ingress", "from")
            };
            json!({
                "spec": {
                    "tier": tier,
                    "subject": subject,
                    direction: [{"action": action, peers: [peer]}],
                },
            })
        },
    );
    let write = |source, key: String, object: Option<Value>| {
        Step::Write(source, key, object.unwrap_or_default())
    };
    let pods = (
        0..2u8,
        0..4u8,
        prop::option::weighted(0.8, (0..3u8, 0..2u8, prop::bool::weighted(0.8))),
    );
    let pods = pods.prop_map(
        move |(namespace, name, spec): (u8, u8, Option<(u8, u8, bool)>)| {
            let address = |has| {
                if has {
                    format!("10.42.{namespace}.{name}")
                } else {
                    String::new()
                }
            };
            let object = spec
                .map(|(node, app, has)| pod(&node.to_string(), &app.to_string(), &address(has)));
            write(PODS, format!("n{namespace}/p{name}"), object)
        },
    );
    prop_oneof![
        6 => pods,
        4 => (0..2usize, 0..3usize, prop::option::weighted(0.7, policy)).prop_map(move |(it, name, object)| write(POLICIES, format!("n{it}/q{name}"), object)),
        3 => (0..3usize, prop::option::weighted(0.7, cluster_policy)).prop_map(move |(name, object)| write(CLUSTER_POLICIES, format!("c{name}"), object)),
        3 => (0..2usize, 0..2usize).prop_map(move |(it, app)| write(NAMESPACES, format!("n{it}"), Some(json!({
            "metadata": {"labels": {"app": app.to_string()}},
        })))),
        2 => (0..3usize, prop::option::of(1..3_u16)).prop_map(move |(name, port)| write(SERVICES, format!("n0/s{name}"), port.map(service))),
        4 => (0..3_usize).prop_map(Step::Send),
        1 => (0..3_usize).prop_map(Step::Reconnect),
        1 => Just(Step::Restart),
    ]
}

/// Whether each connection from or to a pod of `node` is allowed by that pod's policies, as far as
/// `known` tells.
fn verdicts(known: &Cluster, all: &[Pod], node: &str) -> Vec<bool> {
    let party = |ip: IpAddr| Party {
        address: ip,
        pod: known.pods.iter().find(|pod| address(pod) == Some(ip)),
    };
    let own = all
        .iter()
        .filter(|pod| pod.spec.as_ref().unwrap().node_name.as_deref() == Some(node));
    let mut verdicts = Vec::new();
    // The other end's policies are its own node's business.
    for (own, other) in own
        .filter_map(address)
        .flat_map(|own| all.iter().filter_map(address).map(move |it| (own, it)))
    {
        for (direction, from, to) in [
            (Direction::Egress, own, other),
            (Direction::Ingress, other, own),
        ] {
            let target = Target {
                protocol: "TCP",
                port: 80,
            };
            verdicts.push(reference::allowed_in(
                known,
                direction,
                party(from),
                party(to),
                target,
            ));
        }
    }
    verdicts
}

/// The namespaces in which the node isolates unknown pods.
fn annotated(replica: &Replica) -> Vec<String> {
    list::<Namespace>(replica)
        .iter()
        .filter(|it| !it.annotations().is_empty())
        .map(|it| it.name_any())
        .collect()
}

fn address(pod: &Pod) -> Option<IpAddr> {
    pod.status
        .as_ref()?
        .pod_ips
        .as_ref()?
        .first()?
        .ip
        .parse()
        .ok()
}

/// Writes a slice of 100 endpoints, of which the first `count` have been replaced.
fn replace(world: &mut World, count: u32) {
    let endpoint = |at| {
        json!({
            "addresses": [format!("10.42.{}.{at}", u8::from(at < count))],
            "nodeName": "n",
        })
    };
    let meta = json!({
        "labels": {"kubernetes.io/service-name": "checkout"},
        "annotations": {
            "endpoints.kubernetes.io/last-change-trigger-time": "2027-01-01T00:00:00Z",
        },
    });
    let endpoints = Vec::from_iter((0..100_u32).map(endpoint));
    let slice = json!({
        "metadata": meta,
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": endpoints,
    });
    world.write(SLICES, "production/checkout-x7k2p", slice);
}

#[test]
fn a_replaced_endpoint_takes_a_tenth_of_the_bytes_unless_the_node_is_older_or_far_behind() {
    let mut world = World::default();
    let [current, slow, stalled, older] =
        ["current", "slow", "stalled", "older"].map(|it| (it, world.join(it)));
    let sent = |world: &mut World, (name, replica): &(&str, Replica)| {
        let (entries, commit) = world.state.flush(hash(name), 1).unwrap();
        replica.apply(entries.clone(), &commit).unwrap();
        skep_netstream::v1::Update {
            entries,
            commit: Some(commit),
        }
        .encoded_len()
    };
    replace(&mut world, 0);
    for node in [&current, &slow, &stalled, &older] {
        sent(&mut world, node);
    }
    let slices = |replica: &Replica| listed(replica.slices());
    let mut whole = 0;
    for count in 1..=30 {
        replace(&mut world, count);
        whole = sent(&mut world, &older);
        for node in [&current]
            .into_iter()
            .chain((count % 3 == 0).then_some(&slow))
        {
            let bytes = sent(&mut world, node);
            assert!(bytes * 10 <= whole, "{}: {bytes} of {whole} bytes", node.0);
            assert_eq!(slices(&node.1), slices(&older.1));
        }
    }
    assert_eq!(sent(&mut world, &stalled), whole);
}

/// `FollowRequest` and `Entry` as versions without patches know them.
#[derive(prost::Message)]
struct OlderRequest {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(fixed64, tag = "2")]
    digest: u64,
}

#[derive(prost::Message)]
struct OlderEntry {
    /// Without it, an older node deletes the slice.
    #[prost(bytes = "vec", optional, tag = "4")]
    value: Option<Vec<u8>>,
}

#[test]
fn a_stream_resumes_with_whole_slices_if_either_end_is_older() {
    let mut world = World::default();
    let replica = world.join("a");
    let mut version = 0;
    for is_older in [false, true, false] {
        let (revision, digest) = replica.position();
        let mut hello = FollowRequest {
            revision,
            digest,
            partial: None,
            accepts_patches: true,
        }
        .encode_to_vec();
        if is_older {
            // This is all that an older server reads, and all that an older node sends.
            let known = OlderRequest::decode(&hello[..]).unwrap();
            assert_eq!((known.revision, known.digest), (revision, digest));
            hello = known.encode_to_vec();
        }
        let follower = Follower::new(
            1,
            FollowRequest::decode(&hello[..]).unwrap(),
            CancellationToken::new(),
        );
        world.state.connect(hash("a"), follower);
        for is_first in [true, false, false] {
            version += 1;
            replace(&mut world, version);
            let (entries, commit) = world.state.flush(hash("a"), 1).unwrap();
            let has_value = entries
                .iter()
                .map(|entry| OlderEntry::decode(&entry[..]).unwrap().value.is_some());
            assert_eq!(
                Vec::from_iter(has_value),
                [is_older || is_first],
                "version {version}"
            );
            replica.apply(entries, &commit).unwrap();
        }
    }
}

proptest! {
    #[test]
    fn a_nodes_view_gives_the_same_verdicts_as_all_objects(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::default();
        for name in ["n0", "n1"] { world.write(NAMESPACES, name, json!({})); }
        let replicas = ["0", "1", "2"].map(|name| (name, world.join(name)));
        for step in steps {
            match step {
                Step::Write(source, key, object) => world.write(source, &key, object),
                Step::Send(node) => drop(world.send(replicas[node].0, &replicas[node].1)),
                Step::Reconnect(node) => world.connect(replicas[node].0, &replicas[node].1),
                Step::Restart => {
                    world.state = world.load();
                    replicas.iter().for_each(|(name, replica)| world.connect(name, replica));
                }
            }
        }
        let all = Cluster { namespaces: world.all(NAMESPACES), pods: world.all(PODS), policies: world.all(POLICIES), cluster_policies: world.all(CLUSTER_POLICIES) };
        for (name, replica) in &replicas {
            world.send(name, replica);
            let known = Cluster { namespaces: list::<Namespace>(replica), pods: list(replica), policies: list(replica), cluster_policies: list(replica) };
            prop_assert_eq!(verdicts(&known, &all.pods, name), verdicts(&all, &all.pods, name));
        }
        world.end_tombstones();
        for (name, replica) in &replicas {
            world.send(name, replica);
            prop_assert_eq!(tombstones(replica).len(), 0);
            let known = Cluster { namespaces: list::<Namespace>(replica), pods: list(replica), policies: list(replica), cluster_policies: list(replica) };
            prop_assert_eq!(verdicts(&known, &all.pods, name), verdicts(&all, &all.pods, name));
            prop_assert_eq!(names(&list::<Service>(replica)), names(&world.all::<Service>(SERVICES)));
            // Nothing stale is left: a new node gets the same from a new server.
            let fresh = Replica::new(name);
            let former = world.load();
            let former = std::mem::replace(&mut world.state, former);
            world.connect(name, &fresh);
            world.send(name, &fresh);
            world.state = former;
            let values = |replica| list::<Pod>(replica).iter().map(|pod| pod.entry().hash).collect::<Vec<_>>();
            prop_assert_eq!(values(&fresh), values(replica));
            prop_assert_eq!(names(&list::<NetworkPolicy>(&fresh)), names(&known.policies));
            prop_assert_eq!(names(&list::<ClusterNetworkPolicy>(&fresh)), names(&known.cluster_policies));
            prop_assert_eq!(annotated(&fresh), annotated(replica));
        }
    }
}

#[test]
fn a_node_gets_only_the_policies_and_pods_that_concern_it() {
    let mut world = World::default();
    let [a, b] = ["a", "b"].map(|name| world.join(name));
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    world.write(PODS, "n/client", pod("b", "client", "10.42.1.1"));
    world.write(PODS, "n/other", pod("b", "other", "10.42.1.2"));
    world.write(POLICIES, "n/web", allow("web", "client"));
    world.send("a", &a);
    world.send("b", &b);
    assert_eq!(
        Vec::from_iter(names(&list::<Pod>(&a))),
        ["n/client", "n/web"]
    );
    assert_eq!(
        Vec::from_iter(names(&list::<Pod>(&b))),
        ["n/client", "n/other"]
    );
    assert_eq!(
        [&a, &b].map(|replica| list::<NetworkPolicy>(replica).len()),
        [1, 0]
    );

    let mut probed = pod("b", "client", "10.42.1.1");
    probed["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    world.write(PODS, "n/client", probed);
    assert_eq!(
        [world.send("a", &a), world.send("b", &b)],
        [None, None],
        "the write changes no entry"
    );

    // The client's status is out of date, and another pod has its address.
    world.write(PODS, "n/other", pod("b", "other", "10.42.1.1"));
    world.send("a", &a);
    assert_eq!(Vec::from_iter(names(&list::<Pod>(&a))), ["n/web"]);
}

#[test]
fn a_pod_that_is_deleted_before_it_has_ended_leaves_a_tombstone_for_a_while() {
    let mut world = World::default();
    let nodes = ["a", "b", "c"].map(|name| (name, world.join(name)));
    // The number of each node's tombstones and policies.
    let counts = |world: &mut World| {
        nodes.each_ref().map(|(name, replica)| {
            world.send(name, replica);
            (
                tombstones(replica).len(),
                list::<NetworkPolicy>(replica).len(),
            )
        })
    };
    let mut web = pod("a", "web", "10.42.0.1");
    world.write(PODS, "n/client", pod("b", "client", "10.42.1.1"));
    world.write(POLICIES, "n/web", allow("web", "client"));
    world.write(POLICIES, "n/client", allow("client", "web"));

    world.write(PODS, "n/web", web.clone());
    web["status"]["phase"] = json!("Succeeded");
    world.write(PODS, "n/web", web);
    world.write(PODS, "n/web", Value::Null);
    assert_eq!(counts(&mut world), [(0, 0), (0, 1), (0, 0)]);

    // Its replacement has the same name, on another node.
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.2"));
    world.write(PODS, "n/web", Value::Null);
    world.write(PODS, "n/web", pod("c", "web", "10.42.2.1"));
    assert_eq!(counts(&mut world), [(1, 1), (1, 1), (0, 1)]);
    assert_eq!(world.state.interest.pod_at([10, 42, 0, 2].into()), None);

    // A new daemon starts with an empty replica.
    let restarted = Replica::new("a");
    world.connect("a", &restarted);
    world.send("a", &restarted);
    assert_eq!(tombstones(&restarted), ["web"]);
    world.connect("a", &nodes[0].1);

    world.write(PODS, "n/other", pod("a", "other", "10.42.0.2"));
    assert_eq!(counts(&mut world), [(1, 1), (0, 1), (0, 1)]);
    world.end_tombstones();
    assert_eq!(counts(&mut world), [(0, 0), (0, 1), (0, 1)]);
}

#[test]
fn a_cluster_policy_follows_the_labels_of_namespaces_and_nodes() {
    let mut world = World::default();
    let replica = world.join("a");
    let labelled = |role: &str| {
        json!({
            "metadata": {"labels": {"role": role}},
            "status": {"addresses": [{"type": "ExternalIP", "address": "192.0.2.7"}]},
        })
    };
    let selector = json!({"matchLabels": {"role": "chosen"}});
    let rule = json!({"action": "Deny", "to": [{"nodes": selector}]});
    world.write(
        CLUSTER_POLICIES,
        "c",
        json!({"spec": {"tier": "Admin", "subject": {"namespaces": selector}, "egress": [rule]}}),
    );
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    let mut networks_after = |source, name: &str, role: &str| {
        world.write(source, name, labelled(role));
        world.send("a", &replica);
        let policy = list::<ClusterNetworkPolicy>(&replica).pop();
        assert_eq!(annotated(&replica), ["n"], "its pods may be peers");
        json!(policy)["spec"]["egress"][0]["peers"][0]["networks"].clone()
    };
    assert_eq!(networks_after(NAMESPACES, "n", "other"), Value::Null);
    assert_eq!(networks_after(NAMESPACES, "n", "chosen"), json!([]));
    assert_eq!(
        networks_after(NODES, "b", "chosen"),
        json!(["192.0.2.7/32"])
    );
    assert_eq!(networks_after(NODES, "b", "other"), json!([]));
    assert_eq!(networks_after(NAMESPACES, "n", "other"), Value::Null);
}

#[test]
fn a_node_resumes_at_a_restarted_server_with_only_what_it_missed() {
    let mut world = World::default();
    (0..100).for_each(|index| world.write(SERVICES, &format!("n/s{index}"), service(80)));
    let replica = world.join("a");
    world.write(SERVICES, "n/s1", service(81));
    world.write(SERVICES, "n/s2", Value::Null);
    world.state = world.load();
    world.connect("a", &replica);
    assert_eq!(world.send("a", &replica), Some(1));
    assert_eq!(list::<Service>(&replica).len(), 99);
    (0..1_000).for_each(|port| world.write(SERVICES, "n/s1", service(port)));
    assert_eq!(world.send("a", &replica), Some(1), "changes are coalesced");
}

#[test]
fn a_terminating_pod_waits_for_its_slices_and_then_for_the_nodes_of_all_servers() {
    let mut world = World::default();
    let replicas = ["a", "b", "c"].map(|name| (name, world.join(name)));
    let slice = |is_terminating: bool| {
        let labels = json!({"kubernetes.io/service-name": "web",
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
        let conditions =
            json!({"ready": !is_terminating, "serving": true, "terminating": is_terminating});
        let endpoint = json!({
            "addresses": ["10.42.0.1"],
            "conditions": conditions,
            "targetRef": {"uid": "n/web"},
        });
        json!({"metadata": {"labels": labels}, "addressType": "IPv4", "endpoints": [endpoint]})
    };
    let labels = [("app".to_owned(), "web".to_owned())].into();
    let stop = WaitRequest {
        phase: Phase::Stop.into(),
        namespace: "n".into(),
        uid: "n/web".into(),
        labels,
        ..Default::default()
    };
    assert!(
        matches!(plan_pod(&world.state, 0, &stop, &["web".to_owned()]), Ok(Audience::Only(nodes)) if nodes.is_empty()),
        "no Service"
    );
    world.write(SERVICES, "n/web", service(80));
    world.write(SLICES, "n/web-1", slice(false));
    assert_eq!(
        plan_pod(&world.state, 0, &stop, &["web".to_owned()])
            .err()
            .unwrap(),
        "the EndpointSlices of Service web still have the pod as ready"
    );
    // A slice of another namespace has no say.
    world.write(SLICES, "other/web-1", slice(false));
    world.write(SLICES, "n/web-1", slice(true));
    assert!(matches!(
        plan_pod(&world.state, 0, &stop, &["web".to_owned()]),
        Ok(Audience::All)
    ));

    // The other server has the nodes b and c. c has not written the update yet.
    let revision = world.revision;
    let mut other = World {
        state: world.load(),
        ..World::default()
    };
    for (name, replica) in &replicas[1..] {
        world.state.disconnect(hash(name), 1);
        other.connect(name, replica);
    }
    world.send_and_ack("a", &replicas[0].1);
    other.send_and_ack("b", &replicas[1].1);
    other.send("c", &replicas[2].1);
    let late = |world: &World| world.state.late(world.state.live(), revision);
    assert_eq!(
        late(&world).unwrap(),
        format!("nodes b, c have not acknowledged revision {revision}")
    );
    let report = |other: &World| Report::to_lease(&other.state.plan_report(Instant::now()), "");
    world.write(LEASES, "kube-system/skep-network-1", report(&other));
    assert_eq!(
        late(&world).unwrap(),
        format!("node c has not acknowledged revision {revision}")
    );
    // A node cannot acknowledge more than it was sent.
    other.state.ack(hash("c"), 1, ack(u64::MAX), Instant::now());
    world.write(LEASES, "kube-system/skep-network-1", report(&other));
    assert_eq!((late(&world), world.state.plan_floor()), (None, revision));
}

#[test]
fn a_new_pod_waits_only_for_the_nodes_whose_policies_concern_it() {
    let mut world = World::default();
    let _replicas = ["a", "b", "c"].map(|name| world.join(name));
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    world.write(POLICIES, "n/web", allow("web", "client"));
    let mut audience = |key: &str, app: &str, reported: &str| {
        world.write(PODS, key, pod("b", app, reported));
        let (namespace, name) = key
            .split_once('/')
            .map(|(a, b)| (a.to_owned(), b.to_owned()))
            .unwrap();
        let phase = Phase::Start.into();
        let uid = key.to_owned();
        let addresses = vec!["10.42.1.1".to_owned()];
        let request = WaitRequest {
            phase,
            namespace,
            name,
            uid,
            addresses,
            ..Default::default()
        };
        let Audience::Only(nodes) = plan_pod(&world.state, hash("b"), &request, &[]).ok()? else {
            panic!("all nodes")
        };
        Some(
            ["a", "b", "c"]
                .into_iter()
                .filter(|name| nodes.contains(&hash(name)))
                .collect::<String>(),
        )
    };
    assert_eq!(audience("free/client", "client", "").as_deref(), Some(""));
    assert_eq!(audience("n/other", "other", "").as_deref(), Some("b"));
    assert_eq!(
        audience("n/client", "client", ""),
        None,
        "peers need its address"
    );
    assert_eq!(
        audience("n/client", "client", "10.42.1.1").as_deref(),
        Some("ab")
    );
}

#[test]
fn a_node_gets_the_peers_that_changed_while_their_policy_was_away() {
    let mut world = World::default();
    let replica = world.join("a");
    world.write(POLICIES, "n/web", allow("web", "client"));
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    world.write(PODS, "n/old", pod("b", "client", "10.42.1.1"));
    world.send("a", &replica);
    world.write(PODS, "n/web", Value::Null);
    world.write(PODS, "n/old", Value::Null);
    world.write(PODS, "n/new", pod("b", "client", "10.42.1.2"));
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    world.send("a", &replica);
    assert_eq!(
        Vec::from_iter(names(&list::<Pod>(&replica))),
        ["n/new", "n/web"]
    );
}

#[test]
fn a_namespace_that_is_behind_holds_up_no_other_on_any_server() {
    let mut world = World::default();
    let replica = world.join("a");
    world.write(SERVICES, "n/web", service(80));
    world.send("a", &replica);
    for extra in [0, 1] {
        let behind = (0..skep_netstream::BEHIND_NAMESPACES_MAX as u64 + extra).collect();
        let partial = Some(Partial {
            revision: u64::MAX,
            behind,
        });
        world.state.ack(
            hash("a"),
            1,
            FollowRequest { partial, ..ack(1) },
            Instant::now(),
        );
        let mut other = World {
            state: world.load(),
            revision: world.revision,
            ..World::default()
        };
        other.write(
            LEASES,
            "kube-system/skep-network-1",
            world.state.plan_report(Instant::now()).to_lease(""),
        );
        for state in [&world.state, &other.state] {
            assert_eq!(
                [None, Some(0), Some(hash("n"))].map(|it| state.in_force_for(hash("a"), it)),
                [1, 1, 2 - extra]
            );
        }
    }
}

#[test]
fn a_pod_with_host_ports_is_a_peer_before_it_has_an_address() {
    let mut world = World::default();
    let mut client = pod("b", "client", "");
    let replica = world.join("a");
    world.write(PODS, "n/web", pod("a", "web", "10.42.0.1"));
    world.write(POLICIES, "n/web", allow("web", "client"));
    for (host_port, pods) in [(0, 1), (8_080, 2)] {
        client["spec"]["containers"][0]["ports"][0]["hostPort"] = host_port.into();
        world.write(PODS, "n/client", client.clone());
        world.send("a", &replica);
        assert_eq!(list::<Pod>(&replica).len(), pods);
    }
}
