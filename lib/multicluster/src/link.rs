//! The link to another cluster, and the Secret with the credentials of all links.

use ipnet::IpNet;
use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde::{Deserialize, Serialize};

use crate::kind::kind;

/// The Secret with this cluster's name and its links' credentials. Without it, nothing is imported
/// or exported, so that another implementation of KEP-1645 can run.
pub const SECRET: &str = "skep-clusterset";
/// The namespace of [`SECRET`].
pub const SECRET_NAMESPACE: &str = "kube-system";
/// The key of this cluster's name in [`SECRET`].
pub const NAME_KEY: &str = "cluster-name";
/// The item of [`LinkSpec::namespaces`] for all whose names do not begin with `kube-`.
pub const ALL_NAMESPACES: &str = "*";
/// The condition of a link whose API server answers, and whose objects are listed.
pub const CONNECTED: &str = "Connected";
/// The condition of a link from which nothing is left out for a quota.
pub const WITHIN_QUOTA: &str = "WithinQuota";

kind! {
    /// Imports the exported Services of the cluster with this name.
    ClusterLink(LinkSpec, LinkStatus) is "clusterlinks" in "skep.io" / "v1alpha1",
    ClusterResourceScope
}

/// What a linked cluster may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LinkSpec {
    /// The URL of its API server.
    pub server: String,
    /// How connections reach its backends.
    pub path: LinkPath,
    /// The CIDRs in which its backends may be.
    pub addresses: Vec<String>,
    /// The CIDRs in which the tunnel may end.
    pub node_addresses: Vec<String>,
    /// The namespaces that import from it.
    pub namespaces: Vec<String>,
    /// The quota of imported Services.
    pub max_services: usize,
    /// The quota of their endpoints.
    pub max_endpoints: usize,
}

/// How connections reach the backends of a linked cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkPath {
    /// Straight to its pods, by the routes of the network.
    #[default]
    Routed,
    /// To its pods, through the tunnel between the nodes of two Skep clusters.
    Tunnel,
    /// To the load balancer address of each Service.
    LoadBalancer,
}

/// The state of a link.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatus {
    /// [`CONNECTED`] and [`WITHIN_QUOTA`].
    pub conditions: Vec<Condition>,
    /// For [`LinkPath::Tunnel`], the nodes whose addresses have been checked. Sorted by name.
    pub nodes: Vec<LinkedNode>,
}

/// A node at which the tunnel ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkedNode {
    /// Its name in its own cluster.
    pub name: String,
    /// At most one of each family.
    pub addresses: Vec<String>,
    /// At most one of each family.
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    /// Its public WireGuard keys by slot, as in the annotations of a Node. Empty for a free slot.
    pub keys: Vec<String>,
}

impl LinkSpec {
    /// [`LinkSpec::addresses`], without invalid ones.
    pub fn ranges(&self) -> Vec<IpNet> {
        parse_all(&self.addresses)
    }

    /// [`LinkSpec::node_addresses`], without invalid ones.
    pub fn node_ranges(&self) -> Vec<IpNet> {
        parse_all(&self.node_addresses)
    }

    /// Whether a namespace imports from the cluster.
    pub fn has_namespace(&self, namespace: &str) -> bool {
        let is_match = |listed: &String| {
            listed == namespace || (listed == ALL_NAMESPACES && !namespace.starts_with("kube-"))
        };
        self.namespaces.iter().any(is_match)
    }
}

impl LinkStatus {
    /// The condition of a type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.conditions.iter().find(|it| it.type_ == kind)
    }
}

/// The keys in [`SECRET`] of a link's bearer token, and of its CAs in PEM.
pub fn credential_keys(link: &str) -> [String; 2] {
    [format!("{link}.token"), format!("{link}.ca.crt")]
}

fn parse_all(texts: &[String]) -> Vec<IpNet> {
    let parsed = texts.iter().filter_map(|text| text.parse::<IpNet>().ok());
    parsed.map(|range| range.trunc()).collect()
}
