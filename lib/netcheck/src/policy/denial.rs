//! Explains a connection that NetworkPolicies deny, by the rule that comes nearest to allowing it.

use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_kubernetes::selector;
use skep_netmodel::Direction;

use super::model::{Peer, Policy, Rule};
use crate::Severity::Error;
use crate::finding::{Problem, some_of};
use crate::index::{Index, cost};
use crate::nearest::{Mismatch, compare};
use crate::object::{Labels, Pod};
use crate::{Cluster, Finding, Kind};

/// The label that every namespace has.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// A connection that a node has dropped, because no NetworkPolicy allows it.
pub struct Denied<'a> {
    /// The direction in which it was dropped.
    pub direction: Direction,
    /// The pod whose policies deny it.
    pub subject: &'a core::Pod,
    /// The other end.
    pub remote: Remote<'a>,
    /// The other end's address, as the policies see it.
    pub address: IpAddr,
    /// The destination's port, after translation.
    pub port: u16,
    /// `TCP` or `UDP`.
    pub protocol: &'a str,
    /// The address of the Service that the client connects to.
    pub frontend: Option<SocketAddr>,
}

/// The end of a connection that a rule's peers must include.
#[derive(Clone, Copy)]
pub enum Remote<'a> {
    /// A pod with its own network, and the labels of its namespace if they are known.
    Pod(&'a core::Pod, Option<&'a Labels>),
    /// A process or a pod in a node's network.
    Node,
    /// A client whose address a node has replaced with its own.
    Masqueraded,
    /// Any other host.
    Unknown,
}

/// Why a rule does not allow the connection. The likeliest mistake sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Gap {
    /// The objects allow it, so the node has another version of them.
    None,
    Ignored,
    Subject,
    ServicePort,
    Protocol,
    NamespaceSelector,
    ClusterIp,
    Except,
    LabelTypo,
    Port,
    PodLabels,
    NamespaceLabels,
    /// The rule is for other ports of any peer, as those for DNS often are.
    PortOfAll,
}

/// A rule's gap, what the rule does instead, and the remedy.
type Near = (Gap, String, String);

struct Search<'a> {
    index: &'a Index<'a>,
    denied: &'a Denied<'a>,
    subject: &'a Pod,
    remote: Option<&'a Pod>,
}

/// The likeliest reason why the `policies` of the subject's namespace deny a connection. `None` if
/// they allow it, or if that depends on unknown labels.
pub fn why_denied(policies: &[NetworkPolicy], denied: &Denied<'_>) -> Option<Finding> {
    let decode = |pod| serde_json::from_str::<Pod>(&serde_json::to_string(pod).ok()?).ok();
    let subject = decode(denied.subject)?;
    let remote = match denied.remote {
        Remote::Pod(pod, _) => Some(decode(pod)?),
        _ => None,
    };

    let mut cluster = Cluster::new(None);
    for policy in policies {
        let json = serde_json::to_string(policy).ok()?;
        cluster
            .policies
            .push(Policy::decode(Kind::NetworkPolicy, &json).ok()?);
    }
    cluster.policies.retain(|policy| !policy.is_audit);

    let mut index = Index::new(&cluster, Timestamp::UNIX_EPOCH);
    index.check(Kind::Pod, &subject.metadata, |index| {
        let search = Search {
            index,
            denied,
            subject: &subject,
            remote: remote.as_ref(),
        };
        Vec::from_iter(search.run())
    });
    index.findings.pop()
}

pub(super) fn add_namespace_selector(namespace: &str) -> String {
    format!("add a namespaceSelector for {NAMESPACE_NAME}={namespace} to the same peer")
}

impl Gap {
    fn reason(self) -> &'static str {
        match self {
            Self::None => "Allowed",
            Self::Ignored => "RulesIgnored",
            Self::Subject => "PodNotSelected",
            Self::ServicePort => "ServicePortInPolicy",
            Self::Protocol => "ProtocolNotAllowed",
            Self::NamespaceSelector => "NamespaceSelectorMissing",
            Self::ClusterIp => "ClusterIPInPolicy",
            Self::Except => "AddressExcepted",
            Self::LabelTypo => "LabelTypo",
            Self::Port | Self::PortOfAll => "PortNotAllowed",
            Self::PodLabels => "PodLabelsDiffer",
            Self::NamespaceLabels => "NamespaceLabelsDiffer",
        }
    }
}

impl Search<'_> {
    fn run(&self) -> Option<Problem> {
        let direction = self.denied.direction;
        let labels = &self.subject.metadata.labels;
        let mut isolating = Vec::new();
        let mut nearest: Option<(Near, &Policy, &Rule)> = None;

        for policy in &self.index.cluster.policies {
            let mismatch = self.compare(policy.subject.pod_selector(), labels);
            if mismatch.is_none() && policy.isolates.contains(&direction) {
                isolating.push(&policy.metadata.name);
            }

            let rules = policy.rules.iter().filter(|it| it.direction == direction);
            for rule in rules.take_while(|it| self.index.charge(it.cost * self.port_owner().cost()))
            {
                if let Some(near) = self.in_policy(policy, rule, mismatch.as_ref())
                    && nearest.as_ref().is_none_or(|(best, ..)| near.0 < best.0)
                {
                    nearest = Some((near, policy, rule));
                }
            }
        }

        isolating.first()?;
        let Some(((gap, fact, remedy), policy, rule)) = nearest else {
            return Some(self.no_rule(&some_of(isolating.iter())));
        };
        let name = &policy.metadata.name;
        let cause = format!("{} of NetworkPolicy {name} {fact}", rule.field());
        (gap != Gap::None).then(|| Error.of(gap.reason(), &cause, &remedy))
    }

    /// `mismatch` says why the policy does not select the subject.
    fn in_policy(&self, policy: &Policy, rule: &Rule, mismatch: Option<&Mismatch>) -> Option<Near> {
        let near = self.in_rule(policy, rule)?;
        let would_allow = near.0 == Gap::None;
        match (mismatch, policy.enforces(rule)) {
            (None, true) => Some(near),
            (None, false) if would_allow => Some((
                Gap::Ignored,
                "would allow it, but is ignored".to_owned(),
                format!("add {:?} to spec.policyTypes", rule.direction),
            )),
            // Any other policy is meant for other pods.
            (
                Some(Mismatch {
                    wanted,
                    found,
                    is_typo: true,
                }),
                true,
            ) if would_allow => Some((
                Gap::Subject,
                format!(
                    "would allow it, but the policy is for {wanted}, and {} has {found}",
                    self.subject
                ),
                "correct spec.podSelector".to_owned(),
            )),
            _ => None,
        }
    }

    /// `None` if both the peers and the ports differ.
    fn in_rule(&self, policy: &Policy, rule: &Rule) -> Option<Near> {
        let peers = rule
            .peers
            .iter()
            .filter_map(|peer| self.in_peer(policy, rule, peer));
        let peer = if rule.peers.is_empty() {
            allowed()
        } else {
            peers.min_by_key(|near| near.0)?
        };

        let Denied {
            port,
            protocol,
            frontend,
            ..
        } = *self.denied;
        let has = |port: u16, protocol| rule.has_port(self.port_owner(), port.into(), protocol);
        let frontend = frontend.map(|it| it.port()).filter(|it| has(*it, protocol));
        let other_protocol = if protocol == "TCP" { "UDP" } else { "TCP" };

        match (peer.0, frontend) {
            _ if has(port, protocol) => Some(peer),
            (Gap::ClusterIp, Some(_)) => Some(peer),
            (Gap::None, Some(frontend)) => Some((
                Gap::ServicePort,
                format!("allows the Service's port {frontend}, but policies see the pod's port"),
                format!("change the port to {port}"),
            )),
            (Gap::None, None) if has(port, other_protocol) => Some((
                Gap::Protocol,
                format!("allows port {port} only for {other_protocol}"),
                format!("add the port with protocol {protocol}"),
            )),
            (Gap::None, None) => Some((
                if rule.peers.is_empty() {
                    Gap::PortOfAll
                } else {
                    Gap::Port
                },
                format!("allows only {}", some_of(rule.ports.iter())),
                format!("allow {port}/{protocol} there, or in another rule"),
            )),
            _ => None,
        }
    }

    /// `None` if the peer is far from including the other end.
    fn in_peer(&self, policy: &Policy, rule: &Rule, peer: &Peer) -> Option<Near> {
        let address = self.denied.address;
        let networks = match peer {
            Peer::Pods(namespaces, pods) => return self.in_pods(policy, namespaces.as_ref(), pods),
            Peer::Networks(networks) => networks,
            Peer::Nodes(_) | Peer::Domains(_) => return None,
        };
        let has = |address: IpAddr| networks.iter().any(|net| net.contains(&address));

        if has(address) {
            let mut excepted = rule.excepted.iter().take_while(|_| self.index.charge(1));
            let Some(net) = excepted.find(|net| net.contains(&address)) else {
                return Some(allowed());
            };
            return Some((
                Gap::Except,
                format!("has the exception {net}, which includes {address}"),
                "narrow the exception, or add a peer for that end".to_owned(),
            ));
        }

        let frontend = self.denied.frontend?.ip();
        (self.denied.direction == Direction::Egress && has(frontend)).then(|| {
            let fact =
                format!("allows the Service's address {frontend}, but policies see the backend's");
            (Gap::ClusterIp, fact, self.add_rule())
        })
    }

    fn in_pods(
        &self,
        policy: &Policy,
        namespaces: Option<&LabelSelector>,
        pods: &LabelSelector,
    ) -> Option<Near> {
        let (pod, Remote::Pod(_, namespace_labels)) = (self.remote?, self.denied.remote) else {
            return None;
        };
        let own = &policy.metadata.namespace;
        let other = &pod.metadata.namespace;
        let of_pod = self.compare(pods, &pod.metadata.labels);
        let of_namespace = namespaces
            .zip(namespace_labels)
            .and_then(|(selector, labels)| self.compare(selector, labels));

        if namespaces.is_none() && own != other {
            let fact = format!(
                "has no namespaceSelector, so it selects only pods in {own}, and {pod} is in {other}"
            );
            return match of_pod {
                Some(_) => None,
                // Such a peer is usually meant for the policy's own namespace.
                None if selector::is_empty(pods) => {
                    Some((Gap::NamespaceLabels, fact, self.add_rule()))
                }
                None => Some((Gap::NamespaceSelector, fact, add_namespace_selector(other))),
            };
        }

        let (gap, noun, name, mismatch) = match (of_namespace, of_pod) {
            (None, None) => return Some(allowed()),
            (None, Some(it)) => (Gap::PodLabels, "pod", &pod.metadata.name, it),
            (Some(it), None) => (Gap::NamespaceLabels, "namespace", other, it),
            (Some(_), Some(_)) => return None,
        };
        let Mismatch {
            wanted,
            found,
            is_typo,
        } = mismatch;
        Some((
            if is_typo { Gap::LabelTypo } else { gap },
            format!("selects {noun}s with {wanted}, but {noun} {name} has {found}"),
            format!("label the {noun}, correct the selector, or add a rule"),
        ))
    }

    fn no_rule(&self, isolating: &str) -> Problem {
        let direction = self.denied.direction;
        let address = self.denied.address;
        let end = match (self.remote, self.denied.remote) {
            (Some(pod), _) => format!("{pod} in namespace {}", pod.metadata.namespace),
            (_, Remote::Node) => {
                format!("the node's address {address}, which selectors never match")
            }
            (_, Remote::Masqueraded) => {
                format!("the node's address {address}, which replaces the client's")
            }
            _ => address.to_string(),
        };

        let cause = format!(
            "{} is isolated by NetworkPolicy {isolating}, and no {direction} rule is for {end}",
            self.subject
        );
        Error.of("NoRuleMatches", &cause, &self.add_rule())
    }

    /// The remedy that always works.
    fn add_rule(&self) -> String {
        let Denied {
            direction,
            address,
            port,
            protocol,
            ..
        } = *self.denied;
        let block = format!("an ipBlock that includes {address}");
        let rule = |peer| format!("add an {direction} rule for port {port}/{protocol} with {peer}");

        match (self.remote, self.denied.remote) {
            (Some(pod), _) if pod.metadata.namespace == self.subject.metadata.namespace => {
                rule(format!("a podSelector for {pod}"))
            }
            (Some(pod), _) => rule(format!(
                "a namespaceSelector for {NAMESPACE_NAME}={}",
                pod.metadata.namespace
            )),
            (_, Remote::Masqueraded) => {
                format!(
                    "set the Service's externalTrafficPolicy to Local, or {}",
                    rule(block)
                )
            }
            _ => rule(block),
        }
    }

    /// The pod whose ports a rule may name. A host that is no pod has none.
    fn port_owner(&self) -> &Pod {
        static NONE: LazyLock<Pod> = LazyLock::new(Pod::default);
        match self.denied.direction {
            Direction::Ingress => self.subject,
            Direction::Egress => self.remote.unwrap_or(&NONE),
        }
    }

    fn compare(&self, selector: &LabelSelector, labels: &Labels) -> Option<Mismatch> {
        // After the budget, the result is discarded.
        let is_paid = self.index.charge(cost(selector) * labels.len().max(1));
        is_paid.then(|| compare(selector, labels)).flatten()
    }
}

fn allowed() -> Near {
    (Gap::None, String::new(), String::new())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The reason for a connection from `front/client` to port 8080 of `shop/web`.
    fn reason(rules: &str, knows_namespace: bool) -> Option<&'static str> {
        let pod = |namespace: &str, name: &str| -> core::Pod {
            let metadata = json!({"namespace": namespace, "name": name, "labels": {"app": name}});
            serde_json::from_value(json!({"metadata": metadata})).unwrap()
        };
        let rules: Value = serde_saphyr::from_str(rules).unwrap();
        let policy = json!({
            "metadata": {"namespace": "shop", "name": "rules"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules},
        });

        let client = pod("front", "client");
        let labels = Labels::from([("team".to_owned(), "sales".to_owned())]);
        let denied = Denied {
            direction: Direction::Ingress,
            subject: &pod("shop", "web"),
            remote: Remote::Pod(&client, knows_namespace.then_some(&labels)),
            address: [10, 42, 0, 2].into(),
            port: 8080,
            protocol: "TCP",
            frontend: Some(([10, 96, 0, 7], 80).into()),
        };
        why_denied(&[serde_json::from_value(policy).unwrap()], &denied).map(|it| it.reason)
    }

    #[test]
    fn the_nearest_of_several_rules_is_blamed() {
        let unrelated = "{ports: [{port: 9090}]}, {from: [{podSelector: {}}]}, \
                         {from: [{namespaceSelector: {matchLabels: {team: ops}}}]}";
        for (rule, expected) in [
            (
                "{from: [{podSelector: {matchLabels: {app: client}}}]}",
                "NamespaceSelectorMissing",
            ),
            (
                "{from: [{namespaceSelector: {matchLabels: {team: sale}}}]}",
                "LabelTypo",
            ),
            (
                "{from: [{namespaceSelector: {}}], ports: [{port: 443}]}",
                "PortNotAllowed",
            ),
            ("{ports: [{port: 80}]}", "ServicePortInPolicy"),
            (
                "{ports: [{port: 8080, protocol: UDP}]}",
                "ProtocolNotAllowed",
            ),
            (
                "{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8]}}]}",
                "AddressExcepted",
            ),
        ] {
            assert_eq!(
                reason(&format!("[{unrelated}, {rule}]"), true),
                Some(expected)
            );
        }
    }

    #[test]
    fn no_rule_is_blamed_if_another_may_allow_the_connection() {
        let rules = |team| {
            format!(
                "[{{ports: [{{port: 80}}]}}, {{from: [{{namespaceSelector: {{matchLabels: {{team: {team}}}}}}}]}}]"
            )
        };
        assert_eq!(reason(&rules("sales"), true), None);
        assert_eq!(reason(&rules("ops"), false), None);
        assert_eq!(reason(&rules("ops"), true), Some("ServicePortInPolicy"));
    }
}
