//! Finds out whether the administrator's rules or routes may apply to packets for pods. Only then
//! do the programs look up a route for those packets (ADR 84).

use std::collections::BTreeMap;
use std::io;
use std::iter::successors;

use futures::TryStreamExt as _;
use ipnet::IpNet;
use rtnetlink::IpVersion;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage::{self, DelRoute, DelRule, NewRoute, NewRule};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::packet_route::rule::RuleAttribute;

use crate::interface::{Interfaces, into_io};
use crate::route::{PROTOCOL, prefix};

/// The node's rules and routes, as last read.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// Skep's routes. Those of the node's own pod CIDRs are `unreachable`.
    pods: BTreeMap<IpNet, RouteType>,
    pub(crate) is_custom: bool,
}

impl Routing {
    pub(crate) async fn observe(interfaces: &Interfaces) -> io::Result<Self> {
        // The default rules have this protocol, and so do those of Skep's encryption.
        let standard = RuleAttribute::Protocol(RouteProtocol::Kernel);
        for family in [IpVersion::V4, IpVersion::V6] {
            let rules: Vec<_> = match interfaces
                .handle
                .rule()
                .get(family)
                .execute()
                .try_collect()
                .await
            {
                // The kernel has no policy routing for the family.
                Err(rtnetlink::Error::NetlinkError(_)) => Vec::new(),
                listed => listed.map_err(into_io)?,
            };
            if rules
                .iter()
                .any(|rule| !rule.attributes.contains(&standard))
            {
                return Ok(Self {
                    pods: BTreeMap::new(),
                    is_custom: true,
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
                route.header.protocol == PROTOCOL || self.is_overridden_by(route)
            }
            NetlinkPayload::InnerMessage(message) => matches!(message, NewRule(_) | DelRule(_)),
            // Events were lost.
            _ => true,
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
