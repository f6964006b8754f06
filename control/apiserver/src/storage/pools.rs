//! The pools of claimed values, from which writes allocate.

use std::ops::RangeInclusive;

use bytes::Bytes;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use skep_registry::{Claim, Pools};

use crate::cache::Cache;
use crate::object::Served;

/// The ServiceCIDR with the ranges of the settings.
pub(crate) const DEFAULT_SERVICE_CIDR: &str = "kubernetes";

/// The ranges from which values are allocated.
#[derive(Clone, Debug)]
pub(crate) struct Ranges {
    /// The ranges that the cluster starts with, one of each family that Services can have.
    pub service_cidrs: Vec<IpNet>,
    pub node_ports: RangeInclusive<u16>,
}

/// The pools as one write sees them.
pub(crate) struct AllocationPools<'a> {
    pub cache: &'a Cache,
    pub ranges: &'a Ranges,
    /// The key of the object being written. It may keep the values that it already holds.
    pub owner: &'a [u8],
    /// Claims that the store refused. The cache may not know their holders yet.
    pub refused: &'a [Claim],
}

impl AllocationPools<'_> {
    /// The fraction in use of the node ports, and of each family's cluster IPs.
    pub(crate) fn pressure(&self) -> Vec<(&'static str, f64)> {
        let is_used = |port: &u16| {
            self.is_claimed(&Claim {
                pool: "nodeports",
                value: port.to_string(),
            })
        };
        let ports =
            self.node_ports().filter(is_used).count() as f64 / self.node_ports().len() as f64;
        let served = Served::find(
            &self.cache.registry(),
            "networking.k8s.io",
            "v1",
            "ipaddresses",
        );
        let addresses = served
            .map(|served| self.cache.list(&served, "").items)
            .unwrap_or_default();
        // ServiceCIDRs may overlap.
        let cidrs = IpNet::aggregate(&self.service_cidrs());
        let families = [("cluster_ipv4", false), ("cluster_ipv6", true)]
            .into_iter()
            .filter_map(|(name, is_v6)| {
                let own = cidrs.iter().filter(|cidr| cidr.addr().is_ipv6() == is_v6);
                // For IPv6, `hosts` includes the network address, which no Service gets.
                let size: f64 = own
                    .map(|cidr| cidr.hosts().size_hint().0 as f64 - f64::from(is_v6))
                    .sum();
                let used = addresses
                    .iter()
                    .filter(|address| address.key.contains(':') == is_v6)
                    .count();
                (size > 0.0).then(|| (name, used as f64 / size))
            });
        families.chain([("node_ports", ports)]).collect()
    }
}

impl Pools for AllocationPools<'_> {
    fn is_claimed(&self, claim: &Claim) -> bool {
        self.refused.contains(claim)
            || self
                .cache
                .holder(claim)
                .is_some_and(|holder: Bytes| holder != self.owner)
    }

    fn ip_families(&self) -> Vec<&'static str> {
        self.ranges
            .service_cidrs
            .iter()
            .map(|cidr| {
                if cidr.addr().is_ipv4() {
                    "IPv4"
                } else {
                    "IPv6"
                }
            })
            .collect()
    }

    /// The ranges of the ready ServiceCIDRs, the cluster's own first.
    fn service_cidrs(&self) -> Vec<IpNet> {
        let Some(served) = Served::find(
            &self.cache.registry(),
            "networking.k8s.io",
            "v1",
            "servicecidrs",
        ) else {
            return self.ranges.service_cidrs.clone();
        };
        let mut all = self.cache.list(&served, "").items;
        all.sort_by_key(|object| *object.key != *DEFAULT_SERVICE_CIDR);
        let ready = all
            .iter()
            .filter_map(|object| object.typed::<ServiceCIDR>())
            .filter(|object| is_ready(object));
        let cidrs = ready.flat_map(|object| {
            object
                .spec
                .iter()
                .flat_map(|spec| spec.cidrs.iter().flatten())
        });
        cidrs.filter_map(|cidr| cidr.parse().ok()).collect()
    }

    fn node_ports(&self) -> RangeInclusive<u16> {
        self.ranges.node_ports.clone()
    }

    fn seed(&self) -> u64 {
        rand::random()
    }
}

/// A ServiceCIDR is ready until a controller marks it otherwise.
fn is_ready(object: &ServiceCIDR) -> bool {
    let mut conditions = object
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    object.metadata.deletion_timestamp.is_none()
        && conditions.all(|condition| condition.type_ != "Ready" || condition.status == "True")
}
