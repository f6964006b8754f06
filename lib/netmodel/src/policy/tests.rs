//! The compiled rows give the same verdicts as the reference, in any order of events.

mod cluster;
mod tenants;
mod tombstones;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::reference::{Cluster, Party, Target, allowed};
use crate::{ANY_POD, ANYONE};

/// Reads the tables as the eBPF programs do.
fn verdict(state: &PolicyState, from: IpAddr, to: IpAddr, proto: u8, port: u16) -> bool {
    verdict_in(state, false, (from, to, proto, port))
}

/// With `audits`, the rows for audits are read where a pod has them.
fn verdict_in(
    state: &PolicyState,
    audits: bool,
    (from, to, proto, port): (IpAddr, IpAddr, u8, u16),
) -> bool {
    let one = |own: IpAddr, other: IpAddr, direction: Direction| {
        if !state
            .endpoints
            .get(&own)
            .is_some_and(|enforced| enforced.is(direction))
        {
            return true;
        }
        let subject = state.peers.get(&own).map_or(0, |ids| ids.identity);
        let mut peers = vec![ANYONE];
        if let Some(ids) = state.peers.get(&other) {
            peers.extend([ANY_POD, ids.namespace, ids.identity]);
        }
        for namespace in [state.peers.get(&own).map(|ids| ids.namespace), None] {
            let holds = state
                .blocks
                .iter()
                .filter(|(it, _)| it.namespace == namespace && it.net.contains(&other));
            peers.extend(
                holds
                    .max_by_key(|(block, _)| block.net.prefix_len())
                    .map(|(_, id)| *id),
            );
        }
        let has =
            |key: &RowKey| (key.subject, key.direction, key.is_audit) == (subject, direction, true);
        let mut first = Row::default();
        let is_audit = audits && state.rows.keys().any(has);
        for peer in peers {
            let own = state.rows.iter().filter(|(key, _)| {
                **key
                    == RowKey {
                        subject,
                        direction,
                        is_audit,
                        peer,
                        ..**key
                    }
            });
            let narrowest = own
                .filter(|(key, _)| key.ports.contains(proto, port))
                .max_by_key(|(key, _)| key.ports);
            narrowest
                .into_iter()
                .flat_map(|(_, row)| row.rules())
                .for_each(|rule| first.add(rule));
        }
        let decider = first
            .admin
            .filter(|rule| rule.action != Action::Pass)
            .or(first.other);
        decider.is_some_and(|rule| rule.action != Action::Deny)
    };
    from == to || (one(from, to, Direction::Egress) && one(to, from, Direction::Ingress))
}

fn address(number: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 42, number / 4, number % 4))
}

fn namespace(name: &str, label: &str) -> Namespace {
    let labels = json!({"kubernetes.io/metadata.name": name, "team": label});
    skep_codec::from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap()
}

fn pod(number: u8, namespace: &str, label: &str, port: u16) -> Pod {
    skep_codec::from_value(json!({
        "metadata": {
            "namespace": namespace,
            "name": format!("p{number}"),
            "labels": {"app": label},
        },
        "spec": {
            "containers": [{"name": "c", "ports": [{"name": "web", "containerPort": port}]}],
        },
        "status": {"phase": "Running", "podIPs": [{"ip": address(number).to_string()}]},
    }))
    .unwrap()
}

fn selector(key: &'static str) -> impl Strategy<Value = Value> {
    let value = prop::sample::select(vec!["a", "b", "c"]);
    prop_oneof![
        Just(json!({})),
        value
            .clone()
            .prop_map(move |value| json!({"matchLabels": {key: value}})),
        (prop::sample::select(vec!["In", "NotIn"]), value).prop_map(move |(op, value)| json!({
            "matchExpressions": [{"key": key, "operator": op, "values": [value, "z"]}],
        })),
        prop::sample::select(vec!["Exists", "DoesNotExist"])
            .prop_map(move |op| json!({"matchExpressions": [{"key": key, "operator": op}]})),
    ]
}

fn peer() -> impl Strategy<Value = Value> {
    let block = (0u8..8, 24u8..=32, prop::option::of(27u8..=32)).prop_map(|(low, bits, hole)| {
        let net = |bits: u8| IpNet::new(address(low), bits).unwrap().trunc().to_string();
        let except: Vec<String> = hole
            .filter(|hole| *hole > bits)
            .into_iter()
            .map(net)
            .collect();
        json!({"ipBlock": {"cidr": net(bits), "except": except}})
    });
    prop_oneof![
        selector("app").prop_map(|pods| json!({"podSelector": pods})),
        selector("team").prop_map(|namespaces| json!({"namespaceSelector": namespaces})),
        (selector("app"), selector("team")).prop_map(
            |(pods, namespaces)| json!({"podSelector": pods, "namespaceSelector": namespaces})
        ),
        block,
    ]
}

fn port() -> impl Strategy<Value = Value> {
    let protocol = prop::sample::select(vec!["TCP", "UDP", "SCTP"]);
    prop_oneof![
        protocol
            .clone()
            .prop_map(|protocol| json!({"protocol": protocol})),
        (protocol.clone(), 79u16..83)
            .prop_map(|(protocol, port)| json!({"protocol": protocol, "port": port})),
        (protocol.clone(), 70u16..81, 80u16..90).prop_map(
            |(protocol, port, end)| json!({"protocol": protocol, "port": port, "endPort": end})
        ),
        protocol.prop_map(|protocol| json!({"protocol": protocol, "port": "web"})),
    ]
}

fn rules(peers: &'static str) -> impl Strategy<Value = Value> {
    let rule = (
        prop::collection::vec(peer(), 0..3),
        prop::collection::vec(port(), 0..3),
    )
        .prop_map(move |(list, ports)| json!({peers: list, "ports": ports}));
    prop::collection::vec(rule, 0..3).prop_map(Value::from)
}

/// The annotations of the policy with this number.
fn audit(number: u8) -> Value {
    json!({AUDIT: (number == 0).to_string()})
}

fn policy() -> impl Strategy<Value = NetworkPolicy> {
    let types = prop::sample::select(vec![
        json!(null),
        json!(["Ingress"]),
        json!(["Egress"]),
        json!(["Ingress", "Egress"]),
    ]);
    let parts = (
        0u8..5,
        prop::sample::select(vec!["x", "y"]),
        selector("app"),
        types,
        rules("from"),
        rules("to"),
    );
    parts.prop_map(|(number, namespace, pods, types, ingress, egress)| {
        let spec = json!({
            "podSelector": pods,
            "policyTypes": types,
            "ingress": ingress,
            "egress": egress,
        });
        let meta = json!({
            "namespace": namespace,
            "name": format!("n{number}"),
            "annotations": audit(number),
        });
        skep_codec::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    })
}

/// A change of the cluster.
#[derive(Clone, Debug)]
enum Event {
    Namespace(&'static str, &'static str),
    Pod(u8, &'static str, &'static str, u16),
    NoPod(u8),
    Policy(Box<NetworkPolicy>),
    NoPolicy(&'static str, u8),
    ClusterPolicy(Box<ClusterNetworkPolicy>),
    NoClusterPolicy(u8),
    /// Gives the first policy of each kind these rules, and keeps its subjects.
    Rules(Box<NetworkPolicy>, Box<ClusterNetworkPolicy>),
}

fn event() -> impl Strategy<Value = Event> {
    let name = prop::sample::select(vec!["x", "y", "w"]);
    let label = prop::sample::select(vec!["a", "b", "c"]);
    prop_oneof![
        1 => (name.clone(), label.clone()).prop_map(|(name, label)| Event::Namespace(name, label)),
        4 => (0u8..8, label, prop::sample::select(vec![80u16, 81]))
            .prop_map(|(number, label, port)| Event::Pod(number, ["x", "y", "w"][number as usize % 3], label, port)),
        1 => (0u8..8).prop_map(Event::NoPod),
        4 => policy().prop_map(|policy| Event::Policy(Box::new(policy))),
        1 => (name, 0u8..5).prop_map(|(name, number)| Event::NoPolicy(name, number)),
        4 => cluster::policy().prop_map(|policy| Event::ClusterPolicy(Box::new(policy))),
        1 => (0u8..5).prop_map(Event::NoClusterPolicy),
        3 => (policy(), cluster::policy()).prop_map(|(own, cluster)| Event::Rules(Box::new(own), Box::new(cluster))),
    ]
}

/// The model, and the same objects as lists.
struct Both {
    model: PolicyModel,
    namespaces: BTreeMap<String, Namespace>,
    pods: BTreeMap<u8, Pod>,
    policies: BTreeMap<(String, String), NetworkPolicy>,
    cluster_policies: BTreeMap<String, ClusterNetworkPolicy>,
    /// The tables that follow from the changes alone.
    followed: PolicyState,
}

impl Both {
    fn new() -> Self {
        let mut both = Self {
            model: PolicyModel::new([]),
            namespaces: BTreeMap::new(),
            pods: BTreeMap::new(),
            policies: BTreeMap::new(),
            cluster_policies: BTreeMap::new(),
            followed: PolicyState::default(),
        };
        both.model.set_complete();
        ["x", "y", "w"]
            .into_iter()
            .for_each(|name| both.take(Event::Namespace(name, "a")));
        both
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Namespace(name, label) => {
                let object = namespace(name, label);
                self.model.upsert_namespace(&object);
                self.namespaces.insert(name.to_owned(), object);
            }
            Event::Pod(number, namespace, label, port) => {
                let object = pod(number, namespace, label, port);
                // The events may come in any order.
                if number % 2 == 0 {
                    self.model
                        .attach(address(number), namespace, &format!("p{number}"));
                }
                self.model.upsert_pod(&object);
                self.model
                    .attach(address(number), namespace, &format!("p{number}"));
                self.pods.insert(number, object);
            }
            Event::NoPod(number) => {
                if let Some(pod) = self.pods.remove(&number) {
                    self.model.remove_pod(
                        &pod.metadata.namespace.unwrap(),
                        &pod.metadata.name.unwrap(),
                    );
                    self.model.detach(address(number));
                }
            }
            Event::Policy(policy) => {
                self.model.upsert_policy(&policy);
                let key = (
                    policy.metadata.namespace.clone().unwrap(),
                    policy.metadata.name.clone().unwrap(),
                );
                self.policies.insert(key, *policy);
            }
            Event::NoPolicy(namespace, number) => {
                let name = format!("n{number}");
                self.model.remove_policy(namespace, &name);
                self.policies.remove(&(namespace.to_owned(), name));
            }
            Event::ClusterPolicy(policy) => {
                self.model.upsert_cluster_policy(&policy);
                self.cluster_policies
                    .insert(policy.metadata.name.clone().unwrap(), *policy);
            }
            Event::Rules(own, cluster) => {
                if let Some((policy, rules)) = self.policies.values_mut().next().zip(own.spec) {
                    policy.spec.as_mut().unwrap().ingress = rules.ingress;
                    self.model.upsert_policy(policy);
                }
                if let Some(policy) = self.cluster_policies.values_mut().next() {
                    policy.spec.egress = cluster.spec.egress;
                    self.model.upsert_cluster_policy(policy);
                }
            }
            Event::NoClusterPolicy(number) => {
                self.model.remove_cluster_policy(&format!("c{number}"));
                self.cluster_policies.remove(&format!("c{number}"));
            }
        }
        let delta = self.model.take_delta();
        assert_eq!(delta.problems, []);
        follow(&mut self.followed.names, delta.names);
        follow(&mut self.followed.rows, delta.rows);
        follow(&mut self.followed.peers, delta.peers);
        follow(&mut self.followed.blocks, delta.blocks);
        follow(&mut self.followed.endpoints, delta.endpoints);
    }

    fn cluster(&self) -> Cluster {
        Cluster {
            namespaces: self.namespaces.values().cloned().collect(),
            pods: self.pods.values().cloned().collect(),
            policies: self.policies.values().cloned().collect(),
            cluster_policies: self.cluster_policies.values().cloned().collect(),
        }
    }

    fn check(&self, audits: bool) {
        let mut cluster = self.cluster();
        cluster
            .policies
            .retain(|policy| audits || policy.metadata.name.as_deref() != Some("n0"));
        cluster
            .cluster_policies
            .retain(|policy| audits || policy.metadata.name.as_deref() != Some("c0"));
        let outside = address(15);
        let mut parties: Vec<Party<'_>> = self
            .pods
            .iter()
            .map(|(number, pod)| Party {
                address: address(*number),
                pod: Some(pod),
            })
            .collect();
        parties.push(Party {
            address: outside,
            pod: None,
        });
        for from in &parties {
            for to in &parties {
                for (protocol, proto) in [("TCP", 6), ("UDP", 17), ("SCTP", 132), ("ICMP", 1)] {
                    for port in if proto == 1 {
                        vec![0]
                    } else {
                        vec![79, 80, 81]
                    } {
                        let wanted = allowed(&cluster, *from, *to, Target { protocol, port });
                        let found = verdict_in(
                            self.model.state(),
                            audits,
                            (from.address, to.address, proto, port),
                        );
                        assert_eq!(
                            found, wanted,
                            "{} to {}:{port}/{protocol}",
                            from.address, to.address
                        );
                    }
                }
            }
        }
    }
}

fn follow<K: Ord, V>(state: &mut BTreeMap<K, V>, delta: BTreeMap<K, Option<V>>) {
    for (key, value) in delta {
        match value {
            Some(value) => state.insert(key, value),
            None => state.remove(&key),
        };
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn rows_mean_what_the_policies_say(events in prop::collection::vec(event(), 1..30)) {
        let mut both = Both::new();
        for event in events {
            both.take(event);
        }
        both.check(false);
        both.check(true);
        prop_assert_eq!(&both.followed, both.model.state());
    }

    #[test]
    fn removing_all_objects_empties_the_tables(events in prop::collection::vec(event(), 1..30)) {
        let mut both = Both::new();
        for event in events {
            both.take(event);
        }
        (0..8).for_each(|number| both.take(Event::NoPod(number)));
        ["x", "y", "w"].into_iter().for_each(|name| (0..5).for_each(|number| both.take(Event::NoPolicy(name, number))));
        (0..5).for_each(|number| both.take(Event::NoClusterPolicy(number)));
        let state = both.model.state();
        prop_assert!(state.rows.is_empty() && state.peers.is_empty() && state.blocks.is_empty());
        prop_assert_eq!((state.endpoints.len(), state.names.len()), (0, 3), "the namespaces stay");
    }
}

#[test]
fn a_pod_that_is_not_known_yet_is_shut_off_where_a_policy_may_select_it() {
    let mut model = PolicyModel::new([]);
    model.attach(address(1), "x", "p1");
    assert_eq!(model.state().endpoints[&address(1)], Enforcement::BOTH);
    model.set_complete();
    assert_eq!(model.state().endpoints[&address(1)], Enforcement::default());
    let deny = json!({"metadata": {"namespace": "x", "name": "deny"}, "spec": {"podSelector": {}}});
    model.upsert_policy(&skep_codec::from_value(deny).unwrap());
    assert_eq!(model.state().endpoints[&address(1)], Enforcement::BOTH);
    model.upsert_pod(&pod(1, "x", "a", 80));
    assert_eq!(
        model.state().endpoints[&address(1)],
        Enforcement {
            ingress: true,
            egress: false
        }
    );
    model.remove_policy("x", "deny");
    assert_eq!(model.state().endpoints[&address(1)], Enforcement::default());
}

#[test]
fn a_local_address_belongs_to_the_pod_it_was_assigned_to() {
    let mut model = PolicyModel::new([]);
    model.upsert_pod(&pod(1, "x", "a", 80));
    let first = model.state().peers[&address(1)];
    let mut second = pod(1, "y", "b", 80);
    second.metadata.name = Some("other".to_owned());
    model.attach(address(1), "y", "other");
    assert!(
        !model.state().peers.contains_key(&address(1)),
        "nobody's, while its pod is unknown"
    );
    model.upsert_pod(&second);
    assert_ne!(model.state().peers[&address(1)], first);
    // The object of the former pod may still exist.
    model.upsert_pod(&pod(1, "x", "c", 80));
    assert_eq!(
        model.state().names[&model.state().peers[&address(1)].identity],
        "pods y{app=b} web=80/6"
    );
}

#[test]
fn ids_of_a_former_daemon_are_kept() {
    let mut model = PolicyModel::new([
        (40, "pods x{app=a} web=80/6".to_owned()),
        (41, "policy x/gone".to_owned()),
    ]);
    model.upsert_pod(&pod(1, "x", "a", 80));
    model.upsert_pod(&pod(2, "x", "b", 80));
    assert_eq!(model.state().peers[&address(1)].identity, 40);
    assert!(model.state().peers[&address(2)].identity > 41);
}

#[test]
fn a_change_of_a_policy_keeps_what_both_versions_name() {
    let deny = |port: u16| {
        let rule =
            json!([{"from": [{"ipBlock": {"cidr": "10.42.0.0/30"}}], "ports": [{"port": port}]}]);
        let spec = json!({"podSelector": {}, "ingress": rule});
        skep_codec::from_value(json!({"metadata": {"namespace": "x", "name": "n"}, "spec": spec}))
            .unwrap()
    };
    let mut model = PolicyModel::new([]);
    model.upsert_pod(&pod(1, "x", "a", 80));
    model.attach(address(1), "x", "p1");
    model.upsert_policy(&deny(80));
    model.take_delta();
    model.upsert_policy(&deny(81));
    let delta = model.take_delta();
    assert_eq!(
        (delta.names.len(), delta.blocks.len(), delta.rows.len()),
        (0, 0, 2),
        "{delta:?}"
    );
}

/// A policy of the namespace `x` that lets these peers connect to these ports of all pods.
fn allowing(name: &str, peers: impl IntoIterator<Item = Value>, ports: u64) -> NetworkPolicy {
    let ports: Vec<Value> = (1..=ports).map(|port| json!({"port": port})).collect();
    let spec =
        json!({"podSelector": {}, "ingress": [{"from": Value::from_iter(peers), "ports": ports}]});
    skep_codec::from_value(json!({"metadata": {"namespace": "x", "name": name}, "spec": spec}))
        .unwrap()
}

fn host(number: u64) -> Ipv4Addr {
    Ipv4Addr::from(0xc612_0000 + number as u32)
}

fn hosts(len: u64) -> impl Iterator<Item = Value> {
    (0..len).map(|number| json!({"ipBlock": {"cidr": format!("{}/32", host(number))}}))
}

/// A model with one pod of the namespace `x` on the node.
fn with_pod() -> PolicyModel {
    let mut model = PolicyModel::new([]);
    model.set_complete();
    model.upsert_pod(&pod(1, "x", "a", 80));
    model.attach(address(1), "x", "p1");
    model
}

/// The number of rows that come from policies.
fn rules_len(model: &PolicyModel) -> usize {
    model
        .state()
        .rows
        .values()
        .filter(|row| row.rules().any(|rule| rule != Rule::DEFAULT))
        .count()
}

fn refused(model: &mut PolicyModel) -> Vec<String> {
    model
        .take_delta()
        .problems
        .into_iter()
        .map(|problem| problem.object.name)
        .collect()
}

#[test]
fn a_policy_with_too_many_peers_isolates_and_allows_nothing_until_there_is_room() {
    let most = model::admit::NAMESPACE_POLICY_PEERS_MAX;
    let mut model = with_pod();
    let allows =
        |model: &PolicyModel, from| verdict(model.state(), host(from).into(), address(1), 6, 1);
    let except: Vec<String> = (1..most - model::admit::EXCEPT_PEERS as u64)
        .map(|number| format!("{}/32", host(number)))
        .collect();
    model.upsert_policy(&allowing(
        "large",
        [json!({"ipBlock": {"cidr": "198.18.0.0/16", "except": except}})],
        1,
    ));
    assert!(refused(&mut model).is_empty() && allows(&model, most));
    model.upsert_policy(&allowing("small", hosts(1), 1));
    assert_eq!(refused(&mut model), ["large"]);
    assert!(allows(&model, 0) && !allows(&model, most));
    assert_eq!(model.state().blocks.len(), 1);
    model.remove_policy("x", "small");
    assert!(refused(&mut model).is_empty() && allows(&model, most));
}

#[test]
fn a_policy_with_too_many_rows_isolates_and_allows_nothing_until_there_is_room() {
    let most = model::admit::NAMESPACE_POLICY_ROWS_MAX;
    let mut model = with_pod();
    let allows = |model: &PolicyModel| verdict(model.state(), host(0).into(), address(1), 6, 1);
    model.upsert_policy(&allowing("large", hosts(512), most / 512 + 1));
    assert_eq!(refused(&mut model), ["large"]);
    assert!(!allows(&model) && rules_len(&model) == 0);
    // Equal peers count like different ones, and keep this test fast.
    model.upsert_policy(&allowing(
        "large",
        hosts(1).flat_map(|peer| vec![peer; 512]),
        most / 512,
    ));
    assert!(refused(&mut model).is_empty() && allows(&model));
    // Another identity on the node doubles the rows.
    model.upsert_pod(&pod(2, "x", "b", 80));
    model.attach(address(2), "x", "p2");
    assert_eq!(refused(&mut model), ["large"]);
    assert!(!allows(&model) && rules_len(&model) == 0);
    model.detach(address(2));
    assert!(allows(&model));
}
