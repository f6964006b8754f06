//! Resolves conflicts between Services and pods that claim the same external address and port.
//!
//! All claims are kept, so the next one is served when the first is removed. The order is the same
//! on every node: a cluster IP, with all its ports; then load balancer addresses; then external
//! IPs; then host ports. Ties go to the oldest Service, then to the first name.

mod ranges;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use crate::spec::{Frontend, FrontendAddress, Protocol, ServiceSpec};
use crate::{ObjectName, PortName, Problem};

/// An address, a port and a protocol.
type Key = (IpAddr, u16, Protocol);
/// Whether the address is not a load balancer's, and the creation time in seconds. The lowest wins.
type Rank = (bool, i64);

/// The creation time that host ports count as.
pub(crate) const HOST_PORT_CREATED_S: i64 = i64::MAX;

#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// The number of frontends at each cluster IP.
    cluster_ips: HashMap<IpAddr, usize>,
    claimants: BTreeMap<Key, BTreeSet<(Rank, ObjectName)>>,
    by_owner: HashMap<ObjectName, BTreeSet<(Key, Rank)>>,
    ranges: ranges::RangeClaims,
}

impl Claims {
    /// Replaces the claims of an owner, whose specs change from `current` to `wanted`. `node` has
    /// the node's addresses. Returns the other owners that may gain or lose a frontend.
    pub(crate) fn set<'a>(
        &mut self,
        owner: (&ObjectName, i64),
        current: impl Iterator<Item = &'a ServiceSpec>,
        wanted: &mut BTreeMap<PortName, ServiceSpec>,
        node: &[IpAddr],
        problems: &mut Vec<Problem>,
    ) -> BTreeSet<ObjectName> {
        let mut others = self.set_frontends(owner, current, wanted.values());
        others.extend(self.set_ranges(owner, wanted, node, problems));
        others
    }

    fn set_frontends<'a, 'b>(
        &mut self,
        (owner, created_s): (&ObjectName, i64),
        current: impl Iterator<Item = &'a ServiceSpec>,
        wanted: impl Iterator<Item = &'b ServiceSpec> + Clone,
    ) -> BTreeSet<ObjectName> {
        let mut others = BTreeSet::new();
        // Add the new ones first, so that an address in both sets never counts as free.
        cluster_ips(wanted.clone()).for_each(|ip| others.extend(self.count_cluster_ip(ip, true)));
        cluster_ips(current).for_each(|ip| others.extend(self.count_cluster_ip(ip, false)));

        let claim = |spec: &ServiceSpec, frontend: &Frontend| {
            let is_balancer = matches!(frontend.address, FrontendAddress::Balancer(_));
            Some((key(spec.protocol, frontend)?, (!is_balancer, created_s)))
        };
        let claims: BTreeSet<(Key, Rank)> = wanted
            .flat_map(|spec| {
                spec.frontends
                    .iter()
                    .filter_map(move |frontend| claim(spec, frontend))
            })
            .collect();

        let former = self.by_owner.remove(owner).unwrap_or_default();
        for claim @ (key, rank) in claims.symmetric_difference(&former) {
            let claimants = self.claimants.entry(*key).or_default();
            let before = claimants.first().map(|(_, first)| first.clone());
            let entry = (*rank, owner.clone());
            if claims.contains(claim) {
                claimants.insert(entry);
            } else {
                claimants.remove(&entry);
            }

            let after = claimants.first().map(|(_, first)| first.clone());
            // Only the first claimant is served, so a change further back affects nobody.
            if before != after {
                others.extend(before.into_iter().chain(after));
            }
            if claimants.is_empty() {
                self.claimants.remove(key);
            }
        }

        if !claims.is_empty() {
            self.by_owner.insert(owner.clone(), claims);
        }
        others.remove(owner);
        others
    }

    /// Whether the owner gets one of its frontends.
    pub(crate) fn is_granted(
        &self,
        owner: &ObjectName,
        protocol: Protocol,
        frontend: &Frontend,
    ) -> bool {
        key(protocol, frontend).is_none_or(|key| {
            let first = self.claimants.get(&key).and_then(BTreeSet::first);
            // External IPs yield to a load balancer's range. Host ports do not, since no range
            // applies at a node's address.
            let yields = |(is_external, created_s): Rank| {
                is_external && created_s != HOST_PORT_CREATED_S && self.ranges.covers(owner, key)
            };
            !self.cluster_ips.contains_key(&key.0)
                && first.is_some_and(|(rank, first)| first == owner && !yields(*rank))
        })
    }

    /// Returns the first claimants of the address if it has become or ceased to be a cluster IP.
    fn count_cluster_ip(&mut self, ip: IpAddr, is_added: bool) -> Vec<ObjectName> {
        let frontends = self.cluster_ips.entry(ip).or_default();
        let count = if is_added {
            *frontends + 1
        } else {
            frontends.saturating_sub(1)
        };
        let before = std::mem::replace(frontends, count);
        if count == 0 {
            self.cluster_ips.remove(&ip);
        }
        if (before == 0) == (count == 0) {
            return Vec::new();
        }
        let at_address = self
            .claimants
            .range((ip, 0, Protocol::Tcp)..)
            .take_while(|((it, ..), _)| *it == ip);
        at_address
            .filter_map(|(_, claimants)| Some(claimants.first()?.1.clone()))
            .collect()
    }
}

/// `None` for cluster IPs and node ports, which the API server gives to one Service only. The maps
/// hold an IPv4 address and its mapped IPv6 form under the same key.
fn key(protocol: Protocol, frontend: &Frontend) -> Option<Key> {
    let ip = frontend
        .address
        .ip()
        .filter(|_| !frontend.address.is_internal())?;
    Some((ip.to_canonical(), frontend.port, protocol))
}

fn cluster_ips<'a>(specs: impl Iterator<Item = &'a ServiceSpec>) -> impl Iterator<Item = IpAddr> {
    let addresses = specs
        .flat_map(|spec| &spec.frontends)
        .map(|frontend| frontend.address);
    addresses
        .filter(|address| address.is_internal())
        .filter_map(FrontendAddress::ip)
}
