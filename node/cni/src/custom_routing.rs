//! Finds out whether the administrator's rules or routes may apply to packets for pods. Only then
//! do the programs look up a route for those packets (ADR 84). Also finds out whether any of them
//! treats the flows to one destination differently, so that they cannot share a next hop (ADR 387).

use std::collections::BTreeMap;
use std::io;
use std::iter::successors;

use ipnet::IpNet;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{self, DelRoute, DelRule, NewRoute, NewRule};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::packet_route::rule::RuleAttribute;

use crate::interface::Interfaces;
use crate::route::{PROTOCOL, prefix};

/// The node's rules and routes, as last read.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// Skep's routes. Those of the node's own pod CIDRs are `unreachable`.
    pods: BTreeMap<IpNet, RouteType>,
    pub(crate) is_custom: bool,
    /// One of the routes that depend on the flow. While it exists, the others do not matter.
    by_flow: Option<RouteMessage>,
}

impl Routing {
    /// Whether the next hop of a packet depends on its destination alone.
    pub(crate) fn is_uniform(&self) -> bool {
        !self.is_custom && self.by_flow.is_none()
    }

    pub(crate) async fn observe(interfaces: &Interfaces) -> io::Result<Self> {
        // The default rules have this protocol, and so do those of Skep's encryption.
        let standard = RuleAttribute::Protocol(RouteProtocol::Kernel);
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let rules = match interfaces.rules(family).await {
                // The kernel has no policy routing for the family.
                Err(error) if error.raw_os_error().is_some() => Vec::new(),
                listed => listed?,
            };
            if rules
                .iter()
                .any(|rule| !rule.attributes.contains(&standard))
            {
                return Ok(Self {
                    is_custom: true,
                    ..Self::default()
                });
            }
        }

        let (own, others): (Vec<_>, Vec<_>) = interfaces
            .routes()
            .await?
            .into_iter()
            .partition(|route| route.header.protocol == PROTOCOL);
        let routing = Self {
            pods: own
                .iter()
                .filter_map(|route| Some((prefix(route)?, route.header.kind)))
                .collect(),
            is_custom: false,
            by_flow: own
                .iter()
                .chain(&others)
                .find(|route| depends_on_flow(route))
                .cloned(),
        };
        Ok(Self {
            is_custom: others.iter().any(|route| routing.is_overridden_by(route)),
            ..routing
        })
    }

    /// Whether rules and routes must be read again after an event, or after lost events.
    pub(crate) fn is_outdated_by(&self, event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
        match &event.payload {
            NetlinkPayload::InnerMessage(NewRoute(route) | DelRoute(route)) => {
                route.header.protocol == PROTOCOL
                    || self.is_overridden_by(route)
                    || self.may_change_uniformity(route)
            }
            NetlinkPayload::InnerMessage(message) => matches!(message, NewRule(_) | DelRule(_)),
            // Events were lost.
            _ => true,
        }
    }

    /// A routing daemon may change thousands of multipath routes, which must not each cause a read.
    fn may_change_uniformity(&self, route: &RouteMessage) -> bool {
        match &self.by_flow {
            Some(known) => prefix(known) == prefix(route),
            None => !self.is_custom && depends_on_flow(route),
        }
    }

    /// Whether a route of someone else covers a part of a pod CIDR.
    fn is_overridden_by(&self, route: &RouteMessage) -> bool {
        use RouteAttribute::{Gateway, Metrics, MultiPath, Via};
        let Some(to) = prefix(route) else {
            return false;
        };
        let Some(own) = successors(Some(to), IpNet::supernet).find_map(|net| self.pods.get(&net))
        else {
            return false;
        };

        // The host routes to local pods lack Skep's protocol number, so they are recognized by
        // their shape.
        let is_local_pod_route = *own == RouteType::Unreachable
            && route.header.kind == RouteType::Unicast
            && to.prefix_len() == to.max_prefix_len()
            && !route
                .attributes
                .iter()
                .any(|one| matches!(one, Gateway(_) | Via(_) | MultiPath(_) | Metrics(_)));
        // The kernel's own routes and cached path MTUs are not the administrator's.
        !is_local_pod_route
            && route.header.protocol != RouteProtocol::Kernel
            && !route.header.flags.contains(RouteFlags::Cloned)
    }
}

/// Whether a route selects by the source address or the type of service, or has several next hops.
fn depends_on_flow(route: &RouteMessage) -> bool {
    // Neither a multipath route nor one with a group of next-hop objects names an interface.
    let has_one_hop = route
        .attributes
        .iter()
        .any(|one| matches!(one, RouteAttribute::Oif(_)));
    let header = &route.header;
    header.source_prefix_length != 0
        || header.tos != 0
        || (header.kind == RouteType::Unicast && !has_one_hop)
}
