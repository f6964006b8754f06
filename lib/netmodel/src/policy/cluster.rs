//! ClusterNetworkPolicy (`policy.networking.k8s.io/v1alpha2`, network-policy-api 0.2).
//!
//! Enumerations are texts and all fields are optional, because the definition in a cluster may be
//! another one than Skep's. What is not understood fails closed when a policy is parsed.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};

use crate::identity::Labels;
use crate::selector::Selector;

/// A policy for pods of any namespace, which is evaluated before or after their NetworkPolicies.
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
    /// Whether a peer selects nodes.
    pub fn selects_nodes(&self) -> bool {
        self.spec.egress.iter().flat_map(|rule| &rule.peers).any(|peer| peer.nodes.is_some())
    }

    /// The same policy with the addresses of the selected nodes as `networks`, because nodes do not
    /// know each other's labels. `nodes` has the labels and addresses of each.
    #[must_use]
    pub fn with_nodes<'a>(&self, nodes: impl Iterator<Item = &'a (Labels, Vec<IpAddr>)> + Clone) -> Self {
        let mut policy = self.clone();
        for peer in policy.spec.egress.iter_mut().flat_map(|rule| &mut rule.peers) {
            let Some(selector) = peer.nodes.as_ref().and_then(Selector::parse) else { continue };
            let selected = nodes.clone().filter(|(labels, _)| selector.matches(labels));
            let networks = selected.flat_map(|(_, addresses)| addresses).map(|it| IpNet::from(it.to_canonical()));
            *peer = ClusterPeer { networks: Some(networks.map(|net| net.to_string()).collect()), ..Default::default() };
        }
        policy
    }

    /// A policy for the same pods whose rules have an unknown peer, so that they all fail closed.
    #[must_use]
    pub fn closed(&self) -> Self {
        let mut policy = self.clone();
        for rule in policy.spec.ingress.iter_mut().chain(&mut policy.spec.egress) {
            (rule.peers, rule.protocols) = (vec![ClusterPeer::default()], Vec::new());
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
