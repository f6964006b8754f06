//! Derives NetworkPolicies from connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::identity::Labels;
use crate::reference::{Party, Target};

/// The addresses of one family that a suggested policy lists for a port. With more, it allows any
/// address of the family.
#[doc(alias = "limit")]
const SUGGESTED_ADDRESSES_MAX: usize = 16;

/// Labels that differ between the pods, revisions or runs of one workload, or by their node.
const VOLATILE_LABELS: [&str; 12] = [
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-completion-index",
    "controller-revision-hash",
    "controller-uid",
    "job-name",
    "pod-template-generation",
    "pod-template-hash",
    "statefulset.kubernetes.io/pod-name",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    JOB_NAME,
];
const JOB_NAME: &str = "batch.kubernetes.io/job-name";
/// Labels that change with a release. They are used only if a pod has no others.
const RELEASE_LABELS: [&str; 4] = [
    "app.kubernetes.io/version",
    "chart",
    "helm.sh/chart",
    "version",
];
/// The labels that name a workload, best first.
const NAME_LABELS: [&str; 4] = ["app.kubernetes.io/name", "app", "k8s-app", "run"];

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    Pods { namespace: String, labels: Labels },
    Block(IpNet),
}

/// Peers by protocol and port.
type Allowed = BTreeMap<(String, u16), BTreeSet<Peer>>;

/// A policy that isolates all pods of a namespace, and one for each workload that allows its
/// connections. A workload is the pods with the same stable labels.
pub fn suggest_policies<'a>(
    namespace: &str,
    connections: impl IntoIterator<Item = (Party<'a>, Party<'a>, Target<'a>)>,
) -> Vec<NetworkPolicy> {
    let mut workloads = BTreeMap::<Labels, [Allowed; 2]>::new();
    for (from, to, target) in connections {
        // A connection needs ingress at its destination (0), and egress at its source (1).
        for (direction, (own, other)) in [(to, from), (from, to)].into_iter().enumerate() {
            let Some(pod) = own
                .pod
                .filter(|pod| pod.metadata.namespace.as_deref() == Some(namespace))
            else {
                continue;
            };
            let allowed = &mut workloads.entry(stable_labels(pod)).or_default()[direction];
            allowed
                .entry((target.protocol.to_owned(), target.port))
                .or_default()
                .insert(peer(other));
        }
    }

    let policy = |name: String, labels: Labels, [ingress, egress]: [Allowed; 2]| {
        let ingress =
            rules(namespace, ingress).map(|(from, ports)| NetworkPolicyIngressRule { from, ports });
        let egress =
            rules(namespace, egress).map(|(to, ports)| NetworkPolicyEgressRule { to, ports });
        let spec = NetworkPolicySpec {
            pod_selector: Some(selector(labels)),
            policy_types: Some(vec!["Ingress".to_owned(), "Egress".to_owned()]),
            ingress: filled(ingress.collect()),
            egress: filled(egress.collect()),
        };
        let metadata = ObjectMeta {
            name: Some(name),
            namespace: Some(namespace.to_owned()),
            ..ObjectMeta::default()
        };
        NetworkPolicy {
            metadata,
            spec: Some(spec),
        }
    };

    let mut names = BTreeSet::new();
    let allowing = workloads
        .into_iter()
        .map(|(labels, allowed)| policy(new_name(&labels, &mut names), labels, allowed));
    // Last, so that applying them in order denies nothing meanwhile.
    allowing
        .chain([policy(
            "default-deny".to_owned(),
            Labels::new(),
            Default::default(),
        )])
        .collect()
}

fn stable_labels(pod: &Pod) -> Labels {
    let keeping = |keeps: &dyn Fn(&str) -> bool| {
        let all = pod.metadata.labels.iter().flatten();
        all.filter(|(key, _)| keeps(key))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect::<Labels>()
    };
    let stable = keeping(&|key| !VOLATILE_LABELS.contains(&key) && !RELEASE_LABELS.contains(&key));
    // An empty selector would match all pods of the namespace.
    if stable.is_empty() {
        keeping(&|key| key == JOB_NAME || RELEASE_LABELS.contains(&key))
    } else {
        stable
    }
}

fn peer(party: Party<'_>) -> Peer {
    party
        .pod
        .map_or(Peer::Block(party.address.into()), |pod| Peer::Pods {
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            labels: stable_labels(pod),
        })
}

/// One rule for all peers that use the same ports.
fn rules(
    namespace: &str,
    allowed: Allowed,
) -> impl Iterator<
    Item = (
        Option<Vec<NetworkPolicyPeer>>,
        Option<Vec<NetworkPolicyPort>>,
    ),
> {
    let mut by_peer = BTreeMap::<Peer, Vec<(String, u16)>>::new();
    for (port, peers) in allowed {
        widen(peers)
            .into_iter()
            .for_each(|peer| by_peer.entry(peer).or_default().push(port.clone()));
    }

    let mut by_ports = BTreeMap::<Vec<(String, u16)>, Vec<NetworkPolicyPeer>>::new();
    for (peer, ports) in by_peer {
        by_ports.entry(ports).or_default().push(match peer {
            Peer::Block(net) => NetworkPolicyPeer {
                ip_block: Some(IPBlock {
                    cidr: net.to_string(),
                    except: None,
                }),
                ..NetworkPolicyPeer::default()
            },
            Peer::Pods {
                namespace: of,
                labels,
            } => NetworkPolicyPeer {
                namespace_selector: (of != namespace)
                    .then(|| selector([("kubernetes.io/metadata.name".to_owned(), of)].into())),
                pod_selector: Some(selector(labels)),
                ip_block: None,
            },
        });
    }

    let port = |(protocol, number): (String, u16)| NetworkPolicyPort {
        protocol: Some(protocol),
        port: Some(IntOrString::Int(number.into())),
        end_port: None,
    };
    by_ports
        .into_iter()
        .map(move |(ports, peers)| (Some(peers), Some(ports.into_iter().map(port).collect())))
}

/// Replaces the addresses of a family with its whole range if there are too many.
fn widen(mut peers: BTreeSet<Peer>) -> BTreeSet<Peer> {
    for any in
        [IpAddr::from([0; 4]), IpAddr::from([0; 16])].map(|address| IpNet::new_assert(address, 0))
    {
        let is_inside = |peer: &Peer| matches!(peer, Peer::Block(net) if any.contains(net));
        if peers.iter().filter(|peer| is_inside(peer)).count() > SUGGESTED_ADDRESSES_MAX {
            peers.retain(|peer| !is_inside(peer));
            peers.insert(Peer::Block(any));
        }
    }
    peers
}

/// A valid name that is not among `taken`.
fn new_name(labels: &Labels, taken: &mut BTreeSet<String>) -> String {
    let value = NAME_LABELS
        .iter()
        .find_map(|key| labels.get(*key))
        .or(labels.values().next());
    let base = value
        .filter(|value| !value.is_empty())
        .map_or("pods", String::as_str);
    let base = format!(
        "allow-{}",
        base.to_ascii_lowercase().replace(['_', '.'], "-")
    );
    let mut names =
        std::iter::once(base.clone()).chain((2_u32..).map(|number| format!("{base}-{number}")));
    names
        .find(|name| taken.insert(name.clone()))
        .unwrap_or_default()
}

fn selector(labels: Labels) -> LabelSelector {
    LabelSelector {
        match_labels: (!labels.is_empty()).then_some(labels),
        match_expressions: None,
    }
}

fn filled<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;
    use crate::reference::{Cluster, allowed};

    #[test]
    fn only_the_seen_connections_of_a_workload_are_allowed() {
        let pod = |namespace: &str, app: &str, hash: &str| -> Pod {
            let labels = json!({"app": app, "pod-template-hash": hash, "version": hash});
            from_value(json!({"metadata": {"namespace": namespace, "labels": labels}})).unwrap()
        };
        let pods = [
            pod("a", "Web_1", "1"),
            pod("a", "db", "1"),
            pod("b", "Web_1", "1"),
            pod("a", "Web_1", "2"),
            pod("a", "idle", "1"),
        ];
        let party = |index: u8| Party {
            address: [10, 0, 0, index].into(),
            pod: pods.get(usize::from(index)),
        };
        let tcp = |port| Target {
            protocol: "TCP",
            port,
        };
        let clients = (100..=116).map(|outside| (outside, 0, 443));
        let seen: Vec<_> = [(0, 1, 5432), (2, 0, 80), (1, 200, 25)]
            .into_iter()
            .chain(clients)
            .collect();
        let policies = suggest_policies(
            "a",
            seen.iter()
                .map(|&(from, to, port)| (party(from), party(to), tcp(port))),
        );
        let names: Vec<_> = policies
            .iter()
            .filter_map(|policy| policy.metadata.name.as_deref())
            .collect();
        assert_eq!(names, ["allow-web-1", "allow-db", "default-deny"]);
        let namespace = |name| {
            from_value(json!({
                "metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}},
            }))
        };
        let cluster = Cluster {
            namespaces: ["a", "b"].map(|name| namespace(name).unwrap()).into(),
            policies,
            ..Cluster::default()
        };
        let passes = |&(from, to, port): &(u8, u8, u16)| {
            allowed(&cluster, party(from), party(to), tcp(port))
        };
        // Also the next revision, and further clients of a port that has many.
        assert!(
            seen.iter()
                .chain(&[(3, 1, 5432), (250, 0, 443)])
                .all(passes)
        );
        assert!(
            ![
                (0, 1, 80),
                (1, 0, 5432),
                (2, 1, 5432),
                (1, 201, 25),
                (250, 0, 80),
                (4, 200, 25)
            ]
            .iter()
            .any(passes)
        );
    }
}
