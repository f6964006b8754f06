//! Addresses and pod CIDRs of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde::Serialize;

use crate::problem::Problem;
use crate::{Keys, ObjectName, PublicKey, WIREGUARD_KEYS, WIREGUARD_POD_RANGES, WIREGUARD_ROTATE};

/// The annotation of a Node with its SNAT addresses: a prefix of each pod CIDR, in which no pod has
/// an address (ADR 375).
pub const SNAT_ADDRESSES: &str = "network.skep.io/snat-addresses";

/// Type of the addresses that other nodes use.
const INTERNAL: &str = "InternalIP";

/// Addresses, pod CIDRs and keys of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NodeSpec {
    /// Its name, or `CLUSTER/NAME` if it is in a linked cluster.
    pub name: String,
    /// Addresses for other nodes, the preferred one first.
    pub addresses: Vec<IpAddr>,
    /// Its pod CIDRs.
    pub pod_cidrs: Vec<IpNet>,
    /// Its SNAT addresses: at most one prefix for each pod CIDR.
    pub snat_prefixes: Vec<IpNet>,
    /// Its WireGuard keys.
    pub keys: Keys,
    /// Whether it is asked to rotate its key.
    pub must_rotate: bool,
    /// The pod ranges of the whole cluster, if the node has a key.
    pub pod_ranges: Vec<IpNet>,
}

/// The known nodes.
#[derive(Debug, Default)]
pub struct Nodes {
    specs: BTreeMap<String, NodeSpec>,
    linked: Vec<NodeSpec>,
}

/// The cluster in a [`NodeSpec::name`], unless it is this one.
pub fn cluster_of_node(name: &str) -> Option<&str> {
    Some(name.split_once('/')?.0)
}

impl Nodes {
    /// An empty set of nodes.
    pub fn new() -> Self {
        Self::default()
    }

    /// This cluster's nodes by name, and then the linked ones that have none of their addresses.
    pub fn specs(&self) -> impl Iterator<Item = &NodeSpec> {
        let own = self.specs.values().filter(|_| !self.linked.is_empty());
        let taken = BTreeSet::from_iter(own.flat_map(|node| &node.addresses));
        let is_apart = move |node: &&NodeSpec| !node.addresses.iter().any(|it| taken.contains(it));
        self.specs
            .values()
            .chain(self.linked.iter().filter(is_apart))
    }

    /// Sets the nodes of the linked clusters that the tunnel reaches.
    pub fn set_linked(&mut self, nodes: Vec<NodeSpec>) {
        self.linked = nodes;
    }

    /// A node by its name.
    pub fn get(&self, name: &str) -> Option<&NodeSpec> {
        self.specs.get(name)
    }

    /// Adds or updates a Node. Returns whether its spec has changed, and invalid fields.
    pub fn upsert(&mut self, node: &Node) -> (bool, Vec<Problem>) {
        let mut problems = Vec::new();
        let Some(spec) = decode_node(node, &mut problems) else {
            return (false, problems);
        };
        let changed = self.specs.get(&spec.name) != Some(&spec);
        if changed {
            self.specs.insert(spec.name.clone(), spec);
        }
        (changed, problems)
    }

    /// Removes a Node. Returns whether it was known.
    pub fn remove(&mut self, name: &str) -> bool {
        self.specs.remove(name).is_some()
    }

    /// Replaces all Nodes, after a relist.
    pub fn replace<'a>(&mut self, nodes: impl IntoIterator<Item = &'a Node>) -> Vec<Problem> {
        self.specs.clear();
        nodes
            .into_iter()
            .flat_map(|node| self.upsert(node).1)
            .collect()
    }
}

fn decode_node(node: &Node, problems: &mut Vec<Problem>) -> Option<NodeSpec> {
    let name = node.metadata.name.clone().unwrap_or_default();
    let object = ObjectName::new("", name.as_str());
    if name.is_empty() {
        problems.push(Problem::new(
            "Node",
            &object,
            "metadata.name".to_owned(),
            "",
        ));
        return None;
    }

    let mut addresses = Vec::new();
    let listed = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .enumerate();
    for (index, one) in listed.filter(|(_, one)| one.type_ == INTERNAL) {
        match one.address.parse::<IpAddr>() {
            // The order is kept, because the first address is preferred.
            Ok(address) if !addresses.contains(&address) => addresses.push(address),
            Ok(_) => {}
            Err(_) => {
                problems.push(Problem::new(
                    "Node",
                    &object,
                    format!("status.addresses[{index}].address"),
                    &one.address,
                ));
            }
        }
    }

    // `podCIDR` is the older field, and only a fallback.
    let spec = node.spec.as_ref();
    let listed = spec
        .and_then(|spec| spec.pod_cidrs.as_deref())
        .filter(|cidrs| !cidrs.is_empty());
    let single = spec
        .and_then(|spec| spec.pod_cidr.as_ref())
        .map(std::slice::from_ref);
    let mut pod_cidrs = Vec::new();
    for (index, text) in listed.or(single).unwrap_or_default().iter().enumerate() {
        match text.parse::<IpNet>() {
            Ok(cidr) => pod_cidrs.push(cidr.trunc()),
            Err(_) => problems.push(Problem::new(
                "Node",
                &object,
                format!("spec.podCIDRs[{index}]"),
                text,
            )),
        }
    }

    let annotation = |key: &str| node.metadata.annotations.as_ref()?.get(key);
    let keys = WIREGUARD_KEYS.map(|slot| {
        let text = annotation(slot)?;
        let key = PublicKey::parse(text);
        problems.extend(key.is_none().then(|| {
            Problem::new(
                "Node",
                &object,
                format!("metadata.annotations[{slot}]"),
                text,
            )
        }));
        key
    });

    let ranges = annotation(WIREGUARD_POD_RANGES)
        .into_iter()
        .flat_map(|text| text.split(','));
    let pod_ranges = ranges.filter_map(|text| text.parse().ok()).collect();

    let snat_prefixes = annotation(SNAT_ADDRESSES).map(|text| {
        decode_snat_prefixes(text, &pod_cidrs).unwrap_or_else(|| {
            let field = format!("metadata.annotations[{SNAT_ADDRESSES}]");
            problems.push(Problem::new("Node", &object, field, text));
            Vec::new()
        })
    });
    Some(NodeSpec {
        name,
        addresses,
        pod_cidrs,
        snat_prefixes: snat_prefixes.unwrap_or_default(),
        keys,
        must_rotate: annotation(WIREGUARD_ROTATE).is_some(),
        pod_ranges,
    })
}

/// `None` unless each prefix is in another of the pod CIDRs, so that a node speaks only for its own
/// addresses.
fn decode_snat_prefixes(text: &str, pod_cidrs: &[IpNet]) -> Option<Vec<IpNet>> {
    let mut unused = pod_cidrs.to_vec();
    let decode = |text: &str| {
        let prefix = text.parse::<IpNet>().ok()?.trunc();
        let index = unused.iter().position(|cidr| cidr.contains(&prefix))?;
        unused.swap_remove(index);
        Some(prefix)
    };
    text.split(',').map(decode).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, spec: Value, addresses: Value) -> Node {
        skep_codec::from_value(json!({
            "metadata": {"name": name}, "spec": spec, "status": {"addresses": addresses},
        }))
        .unwrap()
    }

    #[test]
    fn addresses_and_pod_ranges_of_both_families() {
        let mut nodes = Nodes::new();
        let one = node(
            "a",
            json!({"podCIDR": "10.42.1.0/24", "podCIDRs": ["10.42.1.0/24", "fd00:42:1::/64"]}),
            json!([
                {"type": "Hostname", "address": "a"},
                {"type": "InternalIP", "address": "192.168.0.1"},
                {"type": "InternalIP", "address": "fd00::1"},
                {"type": "ExternalIP", "address": "192.0.2.1"},
            ]),
        );
        assert_eq!(nodes.upsert(&one), (true, Vec::new()));
        assert_eq!(
            nodes.upsert(&one),
            (false, Vec::new()),
            "what does not concern the network is no change"
        );
        let spec = nodes.specs().next().unwrap();
        assert_eq!(
            spec.addresses,
            [
                "192.168.0.1".parse::<IpAddr>().unwrap(),
                "fd00::1".parse().unwrap()
            ]
        );
        assert_eq!(
            spec.pod_cidrs,
            [
                "10.42.1.0/24".parse::<IpNet>().unwrap(),
                "fd00:42:1::/64".parse().unwrap()
            ]
        );
        assert!(nodes.remove("a") && !nodes.remove("a"));
    }

    #[test]
    fn invalid_fields_are_reported_and_the_rest_is_used() {
        let mut nodes = Nodes::new();
        let bad = node(
            "b",
            json!({"podCIDR": "10.42.2.7/24"}),
            json!([{"type": "InternalIP", "address": "b.local"}]),
        );
        let (changed, problems) = nodes.upsert(&bad);
        assert!(changed);
        assert_eq!(
            problems[0].to_string(),
            "Node /b: status.addresses[0].address: invalid value \"b.local\""
        );
        assert_eq!(
            nodes.specs().next().unwrap().pod_cidrs,
            ["10.42.2.0/24".parse::<IpNet>().unwrap()]
        );
        assert_eq!(nodes.replace([&node("c", json!({}), json!([]))]), []);
        assert_eq!(
            nodes
                .specs()
                .map(|spec| spec.name.as_str())
                .collect::<Vec<_>>(),
            ["c"]
        );
    }

    #[test]
    fn snat_addresses_must_be_in_the_nodes_own_pod_cidrs() {
        let decode = |text: &str| {
            let cidrs = json!({"podCIDRs": ["10.42.1.0/24", "fd00:42:1::/64"]});
            let mut node = node("a", cidrs, json!([]));
            node.metadata.annotations = Some([(SNAT_ADDRESSES.to_owned(), text.to_owned())].into());
            let mut problems = Vec::new();
            let spec = decode_node(&node, &mut problems).unwrap();
            (spec.snat_prefixes.len(), problems.len())
        };

        assert_eq!(decode("10.42.1.252/30,fd00:42:1::fc/126"), (2, 0));
        for bad in [
            "10.42.2.252/30",
            "10.42.0.0/16",
            "10.42.1.8/32,10.42.1.9/32",
            "x",
        ] {
            assert_eq!(decode(bad), (0, 1), "{bad}");
        }
    }
}
