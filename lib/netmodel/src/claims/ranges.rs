//! Port ranges, and their claims at load balancer addresses.
//!
//! A range loses to that of an older Service, and
//! wins over external IPs. Ports that a load balancer lists are served inside any range.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use skep_balancing::PORT_RANGES;

use super::{Claims, Key};
use crate::{
    Backend, BackendState, Cause, Frontend, FrontendAddress, ObjectName, PortName, PortRange,
    Problem, Protocol, Scope, ServiceSpec,
};

/// Port ranges of one protocol at one load balancer address. Those of younger Services apply only
/// at their cluster IPs, and the Services get an Event.
#[doc(alias = "limit")]
const ADDRESS_PORT_RANGES_MAX: usize = 256;

type Place = (IpAddr, Protocol);
/// The creation time in seconds, the Service and its range.
type Claim = (i64, ObjectName, PortRange);

#[derive(Debug, Default)]
pub(super) struct RangeClaims {
    claims: HashMap<Place, BTreeSet<Claim>>,
    by_owner: HashMap<ObjectName, BTreeSet<(Place, Claim)>>,
}

impl ServiceSpec {
    /// The frontends that have the port's range, in one scope.
    pub fn ranges(&self) -> impl Iterator<Item = (&Frontend, IpAddr, PortRange)> {
        self.options.port_range.into_iter().flat_map(move |range| {
            let frontends = self
                .frontends
                .iter()
                .filter(|frontend| frontend.scope == Scope::External);
            frontends.filter_map(move |frontend| match frontend.address {
                FrontendAddress::Ip(ip) => Some((frontend, ip, range)),
                FrontendAddress::Balancer(ip) if !self.options.is_range_internal => {
                    Some((frontend, ip, range))
                }
                _ => None,
            })
        })
    }

    /// The active backend that has got a connection to `end` through the port's range.
    pub fn range_backend(&self, end: SocketAddr) -> Option<SocketAddr> {
        self.options
            .port_range
            .filter(|range| range.contains(end.port()))?;
        let at = self
            .backends
            .binary_search_by_key(&(BackendState::Active, end.ip()), |it| {
                (it.state, it.address)
            });
        self.backends.get(at.ok()?).map(Backend::end)
    }
}

impl RangeClaims {
    /// Whether the range of another Service has a port.
    pub(super) fn covers(&self, owner: &ObjectName, (ip, port, protocol): Key) -> bool {
        self.at((ip, protocol))
            .any(|(_, other, range)| range.contains(port) && other != owner)
    }

    fn at(&self, place: Place) -> impl Iterator<Item = &Claim> {
        self.claims
            .get(&place)
            .into_iter()
            .flatten()
            .take(ADDRESS_PORT_RANGES_MAX)
    }

    fn refusal(
        &self,
        owner: &ObjectName,
        (ip, protocol): Place,
        range: PortRange,
    ) -> Option<Cause> {
        match self
            .at((ip, protocol))
            .find(|(.., other)| other.overlaps(range))
        {
            // The oldest claim that overlaps wins, and a range overlaps itself.
            Some((_, first, _)) if first == owner => None,
            Some(_) => Some(Cause::Taken(format!(
                "a part of {range}/{protocol} at {ip}"
            ))),
            // Not even the range's own claim is among those that count.
            None => Some(Cause::Limit(format!(
                "{ip} has more than {ADDRESS_PORT_RANGES_MAX} port ranges; {range} applies only at the cluster IP"
            ))),
        }
    }
}

impl Claims {
    /// Replaces the claims of an owner's ranges, and confines those that lose to the cluster IP.
    /// Returns the other owners that may gain or lose.
    pub(super) fn set_ranges(
        &mut self,
        (owner, created_s): (&ObjectName, i64),
        specs: &mut BTreeMap<PortName, ServiceSpec>,
        node: &[IpAddr],
        problems: &mut Vec<Problem>,
    ) -> BTreeSet<ObjectName> {
        let claim = |(place, range)| (place, (created_s, owner.clone(), range));
        let wanted: BTreeSet<(Place, Claim)> =
            specs.values().flat_map(claimed).map(claim).collect();
        let former = self.ranges.by_owner.remove(owner).unwrap_or_default();

        let mut others = BTreeSet::new();
        for change @ (place, claim) in wanted.symmetric_difference(&former) {
            let all = self.ranges.claims.entry(*place).or_default();
            all.insert(claim.clone());
            // This one is beyond the limit only while the claim exists.
            let displaced = all.iter().nth(ADDRESS_PORT_RANGES_MAX).cloned();
            if !wanted.contains(change) {
                all.remove(claim);
            }
            if all.is_empty() {
                self.ranges.claims.remove(place);
            }
            for (_, name, range) in displaced.iter().chain([claim]) {
                others.extend(
                    self.rivals(*place, *range)
                        .chain([name])
                        .filter(|other| *other != owner)
                        .cloned(),
                );
            }
        }
        if !wanted.is_empty() {
            self.ranges.by_owner.insert(owner.clone(), wanted);
        }

        for spec in specs.values_mut() {
            // Such a load balancer also has the other nodes' addresses, which may be unknown here.
            let at_node =
                claimed(spec)
                    .find(|((ip, _), _)| node.contains(ip))
                    .map(|((ip, _), range)| {
                        Cause::LocalLimit(format!(
                            "{ip} belongs to a node; {range} applies only at the cluster IP"
                        ))
                    });
            let cause = at_node.or_else(|| {
                claimed(spec).find_map(|(at, range)| self.ranges.refusal(owner, at, range))
            });

            spec.options.is_range_internal = cause.is_some();
            let problem = |cause| {
                Problem::limit(
                    "Service",
                    owner,
                    &format!("metadata.annotations[{PORT_RANGES}]"),
                    cause,
                )
            };
            problems.extend(cause.map(problem));
        }
        others
    }

    /// The Services whose claims depend on the node's addresses: those with a range.
    pub(crate) fn node_dependent_owners(&self) -> BTreeSet<ObjectName> {
        self.ranges.by_owner.keys().cloned().collect()
    }

    /// The owners of ranges and single ports that a range may affect.
    fn rivals(
        &self,
        place @ (ip, _): Place,
        range: PortRange,
    ) -> impl Iterator<Item = &ObjectName> {
        let ranges = self
            .ranges
            .at(place)
            .filter(move |(.., other)| other.overlaps(range))
            .map(|(_, name, _)| name);
        let ports = self
            .claimants
            .range((ip, range.first, Protocol::Tcp)..=(ip, range.last, Protocol::Sctp));
        ranges.chain(
            ports
                .filter_map(|(_, claimants)| claimants.first())
                .map(|(_, name)| name),
        )
    }
}

fn claimed(spec: &ServiceSpec) -> impl Iterator<Item = (Place, PortRange)> {
    let external = spec
        .ranges()
        .filter(|(frontend, ..)| !frontend.address.is_internal());
    external.map(|(_, ip, range)| ((ip.to_canonical(), spec.protocol), range))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::{Model, NodeIdentity};

    const SHARED: &str = "192.0.2.9";

    /// A load balancer with a range, or an external IP. A lower port counts as older.
    fn service(port: u16, range: Option<(u16, u16)>) -> Service {
        let mut service = json!({
            "metadata": {"namespace": "a", "name": format!("{port:03}")},
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": format!("10.96.{}.{}", port / 256, port % 256),
                "externalIPs": [SHARED],
                "ports": [{"port": port}],
            },
        });
        if let Some((first, last)) = range {
            service["metadata"]["annotations"] =
                json!({PORT_RANGES: format!("{port}={first}-{last}")});
            service["spec"]["externalIPs"] = json!([]);
            service["status"] = json!({"loadBalancer": {"ingress": [{"ip": SHARED}]}});
        }
        skep_codec::from_value(service).unwrap()
    }

    /// The frontends and ranges of each Service.
    fn counts(model: &Model) -> Vec<(usize, usize)> {
        model
            .specs()
            .map(|spec| (spec.frontends.len(), spec.ranges().count()))
            .collect()
    }

    #[test]
    fn the_oldest_range_wins_unless_the_address_is_a_nodes() {
        let mut model = Model::new(NodeIdentity::default());
        model.upsert_service(&service(15, None));
        model.upsert_service(&service(2, Some((20, 29))));
        let problems = model.upsert_service(&service(1, Some((10, 20)))).problems;
        assert_eq!(
            problems[0].cause,
            Cause::Taken("a part of 20-29/TCP at 192.0.2.9".to_owned())
        );
        assert_eq!(counts(&model), [(2, 2), (2, 1), (1, 0)]);
        model.remove_service("a", "001");
        assert_eq!(counts(&model), [(2, 2), (2, 0)]);
        model.replace_node_addresses(vec![SHARED.parse().unwrap()]);
        assert_eq!(counts(&model), [(2, 1), (2, 0)]);
    }

    #[test]
    fn a_range_beyond_the_limit_is_served_once_there_is_room() {
        let mut model = Model::new(NodeIdentity::default());
        for port in (1..=ADDRESS_PORT_RANGES_MAX as u16 + 1).rev() {
            model.upsert_service(&service(port, Some((port + 1_000, port + 1_000))));
        }
        assert!(counts(&model).ends_with(&[(2, 2), (2, 1)]));
        model.remove_service("a", "001");
        assert_eq!(counts(&model), [(2, 2); ADDRESS_PORT_RANGES_MAX]);
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_the_history(
            changes in prop::collection::vec((1..7_u16, prop::option::of((1..9_u16, 0..3_u16))), 1..20),
        ) {
            let [mut model, mut fresh] = [(); 2].map(|()| Model::new(NodeIdentity::default()));
            let mut last = BTreeMap::new();
            for (port, range) in changes {
                last.insert(port, service(port, range.map(|(first, more)| (first, first + more))));
                model.upsert_service(&last[&port]);
            }
            last.values().for_each(|service| drop(fresh.upsert_service(service)));
            prop_assert!(model.specs().eq(fresh.specs()));
        }
    }
}
