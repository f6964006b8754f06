//! ClusterNetworkPolicy (`policy.networking.k8s.io/v1alpha2`, network-policy-api 0.2).
//!
//! Enumerations are texts and all fields are optional, because the definition in a cluster may be
//! another one than Skep's. What is not understood fails closed when a policy is parsed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};

use crate::identity::Labels;
use crate::selector::Selector;

/// The start of a [`ClusterNetworkPolicy`]'s name if it stands for a NodeNetworkPolicy. No object
/// has a slash in its name.
pub const NODE_POLICY_PREFIX: &str = "node/";

/// A policy for pods of any namespace, which is evaluated before or after their NetworkPolicies. A
/// NodeNetworkPolicy (`skep.io/v1alpha1`) has the same fields, and [becomes one](Self::for_nodes).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNetworkPolicy {
    /// Only the name and the annotation [`AUDIT`](crate::AUDIT) are used.
    pub metadata: ObjectMeta,
    /// Its subjects and rules.
    pub spec: ClusterPolicySpec,
}

/// The `spec` of a [`ClusterNetworkPolicy`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterPolicySpec {
    pub(crate) tier: String,
    pub(crate) priority: i64,
    pub(crate) subject: ClusterPeer,
    pub(crate) ingress: Vec<ClusterRule>,
    pub(crate) egress: Vec<ClusterRule>,
    /// The servers' TCP ports, in a NodeNetworkPolicy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) failsafe: Vec<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterRule {
    pub(crate) action: String,
    #[serde(alias = "from", alias = "to")]
    pub(crate) peers: Vec<ClusterPeer>,
    pub(crate) protocols: Vec<ProtocolMatch>,
}

/// A peer or a subject. One field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClusterPeer {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespaces: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pods: Option<NamespacedPods>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) networks: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) nodes: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) domain_names: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NamespacedPods {
    pub(crate) namespace_selector: LabelSelector,
    pub(crate) pod_selector: LabelSelector,
}

/// One field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ProtocolMatch {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tcp: Option<PortMatch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) udp: Option<PortMatch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sctp: Option<PortMatch>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) destination_named_port: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PortMatch {
    pub(crate) destination_port: Port,
}

/// One field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub(crate) number: Option<i64>,
    pub(crate) range: Option<PortRange>,
}

/// Both ends are included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PortRange {
    pub(crate) start: i64,
    pub(crate) end: i64,
}

impl ClusterNetworkPolicy {
    /// The form of a decoded NodeNetworkPolicy that nodes get. `failsafe` are the TCP ports of the
    /// API server and the store.
    #[must_use]
    pub fn for_nodes(mut self, failsafe: &[u16]) -> Self {
        self.metadata.name = self
            .metadata
            .name
            .map(|name| format!("{NODE_POLICY_PREFIX}{name}"));
        self.spec.failsafe = failsafe.to_vec();
        self
    }

    /// Whether it stands for a NodeNetworkPolicy.
    pub fn is_for_nodes(&self) -> bool {
        self.metadata
            .name
            .as_ref()
            .is_some_and(|name| name.starts_with(NODE_POLICY_PREFIX))
    }

    /// Whether a node with these labels is its subject.
    pub fn has_subject_node(&self, labels: &Labels) -> bool {
        let selector = self.spec.subject.nodes.as_ref().and_then(Selector::parse);
        self.is_for_nodes() && selector.is_some_and(|selector| selector.matches(labels))
    }

    /// Whether its subject or a peer selects nodes.
    pub fn selects_nodes(&self) -> bool {
        self.is_for_nodes() || self.node_peers() > 0
    }

    /// The number of its peers that select nodes.
    pub fn node_peers(&self) -> usize {
        self.peers().filter(|peer| peer.nodes.is_some()).count()
    }

    /// Whether a peer has domain names.
    pub fn has_domains(&self) -> bool {
        self.peers().any(|peer| peer.domain_names.is_some())
    }

    fn peers(&self) -> impl Iterator<Item = &ClusterPeer> {
        self.spec
            .ingress
            .iter()
            .chain(&self.spec.egress)
            .flat_map(|rule| &rule.peers)
    }

    fn rules_mut(&mut self) -> impl Iterator<Item = &mut ClusterRule> {
        self.spec.ingress.iter_mut().chain(&mut self.spec.egress)
    }

    /// The same policy with `networks` in place of domain names. `resolved` has the known names of
    /// addresses, in lower case and without a final dot.
    #[must_use]
    pub fn with_domains(mut self, resolved: &BTreeMap<IpAddr, String>) -> Self {
        for peer in self.spec.egress.iter_mut().flat_map(|rule| &mut rule.peers) {
            let Some(patterns) = peer.domain_names.take() else {
                continue;
            };
            let patterns: Vec<String> = patterns
                .iter()
                .map(|it| it.trim_end_matches('.').to_lowercase())
                .collect();
            let matches = |pattern: &str, name: &str| match pattern.strip_prefix('*') {
                // The suffix keeps its dot, so a wildcard does not match the domain itself.
                Some(suffix) => name.ends_with(suffix),
                None => pattern == name,
            };
            let has = |name: &str| patterns.iter().any(|pattern| matches(pattern, name));

            let addresses = resolved
                .iter()
                .filter(|(_, name)| has(name))
                .map(|(address, _)| IpNet::from(*address));
            peer.networks = Some(addresses.map(|net| net.to_string()).collect());
        }
        self
    }

    /// The same policy with the addresses of the selected nodes as `networks`, because nodes do not
    /// know each other's labels. `nodes` has the labels and addresses of each.
    #[must_use]
    pub fn with_nodes<'a>(
        &self,
        nodes: impl Iterator<Item = &'a (Labels, Vec<IpAddr>)> + Clone,
    ) -> Self {
        let mut policy = self.clone();
        for peer in policy.rules_mut().flat_map(|rule| &mut rule.peers) {
            // An invalid selector stays in place, so that its rule fails closed.
            let Some(selector) = peer.nodes.as_ref().and_then(Selector::parse) else {
                continue;
            };
            let selected = nodes.clone().filter(|(labels, _)| selector.matches(labels));
            let networks = selected
                .flat_map(|(_, addresses)| addresses)
                .map(|it| IpNet::from(it.to_canonical()));
            *peer = ClusterPeer {
                networks: Some(networks.map(|net| net.to_string()).collect()),
                ..Default::default()
            };
        }
        policy
    }

    /// A policy for the same pods whose rules have an unknown peer, so that they all fail closed.
    #[must_use]
    pub fn closed(&self) -> Self {
        let mut policy = self.clone();
        for rule in policy.rules_mut() {
            rule.peers = vec![ClusterPeer::default()];
            rule.protocols.clear();
        }
        policy
    }
}

impl k8s_openapi::Resource for ClusterNetworkPolicy {
    const API_VERSION: &str = "policy.networking.k8s.io/v1alpha2";
    const GROUP: &str = "policy.networking.k8s.io";
    const KIND: &str = "ClusterNetworkPolicy";
    const VERSION: &str = "v1alpha2";
    const URL_PATH_SEGMENT: &str = "clusternetworkpolicies";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for ClusterNetworkPolicy {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
