//! Computes a node's routes to other nodes, and the prefixes for its eBPF programs.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;

use crate::{NodeSpec, UnknownMode, cluster_of_node};

/// How packets get to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RoutingMode {
    /// Native routing, without encapsulation.
    #[default]
    Native,
    /// In a VXLAN tunnel.
    Vxlan,
}

/// Routes and prefixes of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RoutingSpec {
    /// Routes in the node's routing table, by prefix.
    pub routes: Vec<RouteSpec>,
    /// Prefixes of the cluster, sorted and without duplicates.
    pub remotes: Vec<RemoteSpec>,
    /// The SNAT addresses of all nodes.
    pub snat: Vec<SnatSpec>,
    /// Problems of nodes, as messages.
    pub problems: Vec<String>,
}

/// A route to pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RouteSpec {
    /// The pods' prefix.
    pub prefix: IpNet,
    /// The next hop.
    pub hop: Hop,
}

/// Next hop of a route to pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Hop {
    /// A node, which must be a neighbor or have a route.
    Via(IpAddr),
    /// The tunnel to a node.
    Tunnel(IpAddr),
    /// None: the prefix is the node's own, and only its existing pods have routes.
    Unreachable,
}

/// A prefix of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RemoteSpec {
    /// The prefix.
    pub prefix: IpNet,
    /// Kind of its addresses.
    pub kind: RemoteKind,
    /// The tunnel endpoint: the address of the node that owns the prefix. `None` for a listed
    /// or linked prefix.
    pub node: Option<IpAddr>,
    /// Name of that node; empty without one.
    pub name: String,
    /// Whether packets go there through the tunnel.
    pub tunnel: bool,
}

/// Addresses from which a node forwards when its own is out of ports (ADR 375).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct SnatSpec {
    /// The addresses.
    pub prefix: IpNet,
    /// The node's address of the same family, which policies see instead.
    pub node: IpAddr,
}

/// Kind of a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RemoteKind {
    /// Pods.
    Pods,
    /// A node.
    Node,
    /// Hosts outside the cluster that see pods' own addresses.
    Listed,
    /// The pods of a linked cluster, which the host's routes lead to.
    Linked,
}

/// Routes and prefixes for the node `own`. Packets to `listed` prefixes are not masqueraded.
pub fn plan_routing<'a>(
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
    own: &str,
    mode: RoutingMode,
    listed: &[IpNet],
) -> RoutingSpec {
    plan_mixed_routing(nodes, own, |_| mode == RoutingMode::Vxlan, listed, &[])
}

/// As [`plan_routing`], with a tunnel to the nodes whose tunnel endpoint `is_tunneled`.
/// `linked` has the routed pod ranges of other clusters, which are not masqueraded either.
pub fn plan_mixed_routing<'a>(
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
    own: &str,
    is_tunneled: impl Fn(IpAddr) -> bool,
    listed: &[IpNet],
    linked: &[IpNet],
) -> RoutingSpec {
    // The node itself comes first, so that no other node can claim its prefixes. Likewise its
    // cluster.
    let is_linked = |node: &NodeSpec| cluster_of_node(&node.name).is_some();
    let mut nodes: Vec<&NodeSpec> = nodes.into_iter().collect();
    nodes.sort_by_key(|node| (node.name != own, is_linked(node), node.name.as_str()));
    // Tunnel endpoints are in the family of this node's first address, where possible.
    let family = nodes
        .first()
        .filter(|node| node.name == own)
        .and_then(|node| node.addresses.first())
        .map(IpAddr::is_ipv4);

    let mut draft = Draft::default();
    for node in nodes {
        let is_own = node.name == own;
        let Some(endpoint) = preferred(&node.addresses, family) else {
            draft.problems.push(format!(
                "node {} has no address to route its pods through",
                node.name
            ));
            continue;
        };

        let tunnel = !is_own && (is_linked(node) || is_tunneled(endpoint));
        for &address in &node.addresses {
            draft.claim(
                RemoteKind::Node,
                address.into(),
                node,
                if tunnel { endpoint } else { address },
                tunnel,
            );
        }

        for &prefix in &node.pod_cidrs {
            if !draft.claim(RemoteKind::Pods, prefix, node, endpoint, tunnel) {
                continue;
            }
            draft.snat.extend(snat_in(node, prefix));

            let hop = match (is_own, tunnel) {
                // An unused address of the node's own pods must not follow the default route.
                (true, _) => Hop::Unreachable,
                (false, true) => Hop::Tunnel(endpoint),
                // Without a tunnel, the next hop must be in the prefix's family.
                (false, false) => match preferred(&node.addresses, Some(prefix_is_v4(&prefix))) {
                    Some(via) if via.is_ipv4() == prefix_is_v4(&prefix) => Hop::Via(via),
                    _ => {
                        draft.problems.push(format!(
                            "node {} has no address of the family of {prefix}",
                            node.name
                        ));
                        continue;
                    }
                },
            };
            draft.routes.insert(prefix, hop);
        }
    }

    // These never replace a prefix of a node.
    let linked = linked.iter().map(|it| (it, RemoteKind::Linked));
    let listed = listed.iter().map(|it| (it, RemoteKind::Listed));
    for (prefix, kind) in linked.chain(listed) {
        let spec = RemoteSpec {
            prefix: prefix.trunc(),
            kind,
            node: None,
            name: String::new(),
            tunnel: false,
        };
        draft.remotes.entry(spec.prefix).or_insert(spec);
    }
    RoutingSpec {
        routes: draft
            .routes
            .into_iter()
            .map(|(prefix, hop)| RouteSpec { prefix, hop })
            .collect(),
        remotes: draft.remotes.into_values().collect(),
        snat: draft.snat,
        problems: draft.problems,
    }
}

#[derive(Default)]
struct Draft {
    routes: BTreeMap<IpNet, Hop>,
    remotes: BTreeMap<IpNet, RemoteSpec>,
    snat: Vec<SnatSpec>,
    problems: Vec<String>,
}

impl Draft {
    /// Whether the node gets the prefix. The first claim wins.
    fn claim(
        &mut self,
        kind: RemoteKind,
        prefix: IpNet,
        node: &NodeSpec,
        endpoint: IpAddr,
        tunnel: bool,
    ) -> bool {
        if let Some(current) = self.remotes.get(&prefix) {
            self.problems.push(format!(
                "nodes {} and {} both have {prefix}",
                current.name, node.name
            ));
            return false;
        }
        let name = node.name.clone();
        self.remotes.insert(
            prefix,
            RemoteSpec {
                prefix,
                kind,
                node: Some(endpoint),
                name,
                tunnel,
            },
        );
        true
    }
}

/// A node's SNAT addresses in one of its pod CIDRs, if it has an own address of that family.
fn snat_in(node: &NodeSpec, pod_cidr: IpNet) -> Option<SnatSpec> {
    let prefix = node
        .snat_prefixes
        .iter()
        .find(|it| pod_cidr.contains(*it))?;
    let address = node
        .addresses
        .iter()
        .find(|it| it.is_ipv4() == prefix_is_v4(prefix))?;
    Some(SnatSpec {
        prefix: *prefix,
        node: *address,
    })
}

/// An address of the requested family, if there is one.
fn preferred(addresses: &[IpAddr], v4: Option<bool>) -> Option<IpAddr> {
    let of_family = addresses
        .iter()
        .find(|one| v4.is_none_or(|v4| one.is_ipv4() == v4));
    of_family.or(addresses.first()).copied()
}

fn prefix_is_v4(prefix: &IpNet) -> bool {
    matches!(prefix, IpNet::V4(_))
}

impl fmt::Display for RoutingMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Native => "native",
            Self::Vxlan => "vxlan",
        })
    }
}

impl std::str::FromStr for RoutingMode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        match text {
            "native" => Ok(Self::Native),
            "vxlan" => Ok(Self::Vxlan),
            _ => Err(UnknownMode::Routing(text.to_owned())),
        }
    }
}

impl fmt::Display for Hop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Via(node) => write!(f, "via {node}"),
            Self::Tunnel(node) => write!(f, "tunnel {node}"),
            Self::Unreachable => f.write_str("unreachable"),
        }
    }
}

#[cfg(test)]
mod tests;
