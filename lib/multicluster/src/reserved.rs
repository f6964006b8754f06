//! The addresses that a linked cluster must not claim.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

/// The ranges that no backend in another cluster can be in, each with its name.
const SPECIAL: [(&str, &str); 9] = [
    ("0.0.0.0/8", "unspecified"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/3", "multicast and reserved"),
    ("::/96", "unspecified and loopback"),
    ("::ffff:0:0/96", "IPv4-mapped"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
    // AWS has its metadata service here.
    ("fd00:ec2::/64", "instance metadata"),
];

/// The special ranges, and the addresses of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserved {
    special: Vec<(IpNet, &'static str)>,
    /// Sorted, and without overlaps.
    pods: Vec<IpNet>,
    services: Vec<IpNet>,
    hosts: BTreeSet<IpAddr>,
}

impl Reserved {
    /// `pods` and `services` are the cluster's ranges, as far as they are known.
    pub fn new<'a>(
        nodes: impl IntoIterator<Item = &'a Node>,
        mut pods: Vec<IpNet>,
        services: Vec<IpNet>,
    ) -> Self {
        let mut hosts = BTreeSet::new();
        for node in nodes {
            let cidrs = node
                .spec
                .iter()
                .flat_map(|it| it.pod_cidrs.iter().flatten());
            pods.extend(cidrs.filter_map(|text| text.parse::<IpNet>().ok()));
            let addresses = node
                .status
                .iter()
                .flat_map(|it| it.addresses.iter().flatten());
            hosts.extend(addresses.filter_map(|it| it.address.parse::<IpAddr>().ok()));
        }

        let special = SPECIAL.iter();
        let special = special.filter_map(|(range, name)| Some((range.parse().ok()?, *name)));
        let mut pods = IpNet::aggregate(&pods);
        pods.sort_unstable();
        Self {
            special: special.collect(),
            pods,
            services,
            hosts,
        }
    }

    /// What a prefix overlaps, e.g. `this cluster's pods (10.42.0.0/16)`.
    pub fn conflict(&self, prefix: IpNet) -> Option<String> {
        if let Some((range, name)) = self.special.iter().find(|it| overlap(it.0, prefix)) {
            return Some(format!("{name} addresses ({range})"));
        }
        if let Some(range) = self.services.iter().find(|it| overlap(**it, prefix)) {
            return Some(format!("this cluster's cluster IPs ({range})"));
        }

        let below = self
            .pods
            .partition_point(|it| it.broadcast() < prefix.network());
        if let Some(range) = self.pods.get(below).filter(|it| overlap(**it, prefix)) {
            return Some(format!("this cluster's pods ({range})"));
        }
        let host = self
            .hosts
            .range(prefix.network()..=prefix.broadcast())
            .next();
        host.map(|address| format!("this cluster's nodes ({address})"))
    }
}

/// Whether two prefixes have an address in common.
pub fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_special_addresses_are_named() {
        let node = "{spec: {podCIDRs: [10.42.3.0/24]}, \
            status: {addresses: [{type: ExternalIP, address: 192.0.2.7}]}}";
        let node: Node = serde_saphyr::from_str(node).unwrap();
        let [pods, services] = ["fd00:42::/48", "10.96.0.0/16"].map(|it| vec![it.parse().unwrap()]);
        let reserved = Reserved::new([&node], pods, services);
        assert_eq!(reserved.special.len(), SPECIAL.len());

        for (prefix, expected) in [
            ("10.42.3.9/32", "this cluster's pods (10.42.3.0/24)"),
            ("10.42.0.0/16", "this cluster's pods (10.42.3.0/24)"),
            ("fd00:42:0:7::1/128", "this cluster's pods (fd00:42::/48)"),
            ("10.96.0.1/32", "this cluster's cluster IPs (10.96.0.0/16)"),
            ("192.0.2.0/24", "this cluster's nodes (192.0.2.7)"),
            ("169.254.1.1/32", "link-local addresses (169.254.0.0/16)"),
            ("::1/128", "unspecified and loopback addresses (::/96)"),
            ("10.42.4.1/32", ""),
            ("192.0.2.8/32", ""),
            ("fd00:43::1/128", ""),
        ] {
            let conflict = reserved.conflict(prefix.parse().unwrap());
            assert_eq!(conflict.unwrap_or_default(), expected, "{prefix}");
        }
    }
}
