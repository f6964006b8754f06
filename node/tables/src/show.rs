//! Text form of map entries, for `skep net map get` and `skep net explain`.

use std::net::{Ipv6Addr, SocketAddr};

use serde::Serialize;
use skep_abi::{
    Activity, Affinity, AffinityKey, Announced, AnnouncedKey, BLOCK_OF_CLUSTER, Backend,
    BackendKey, Be16, BlockPrefix, CtBucket, CtRow, CtSlot, Egress, Endpoint, FragmentKey,
    FragmentPorts, Interface, Ip, MaglevRow, Map, NAME_ENDPOINT, NAME_LAST_ID, NAME_NODE,
    NAME_POLICY, NAME_SERVICE, Name, NameKey, Origin, Peer, Plain as _, PodNetns, PolicyEpoch,
    PolicyPrefix, PolicyRow, PolicyRule, PrefixKey, Remote, Resolved, ResolvedKey, RouteKey,
    RoutePrefix, SCOPE_INTERNAL, Svc, SvcFlags, SvcKey, TIER_DEFAULT, TrafficBytes, TrafficKey,
    Tuple, UdpOriginKey, Versioned,
};
use skep_netmodel::{Algorithm, BackendState, WEIGHT_DEFAULT};

use crate::balancing::{decode_algorithm, decode_phase, decode_row};
use crate::decode::protocol;
use crate::flags::names;
use crate::policy_rows::{action_text, block_text, decode_ports, direction_text};
use crate::prefix::prefix_text;

/// An element of a map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MapEntry {
    /// Name of the map.
    pub map: &'static str,
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
}

impl MapEntry {
    /// From an element.
    pub fn new(map: &'static str, key: &impl Show, value: &impl Show) -> Self {
        Self {
            map,
            key: key.show(),
            value: value.show(),
        }
    }

    /// From a key that is followed by its value; `None` if these bytes are too few.
    pub(crate) fn decode<M: Map<Key: Show, Value: Show>>(entry: &[u8]) -> Option<Self> {
        let (key, value) = entry.split_at_checked(size_of::<M::Key>())?;
        let key = M::Key::from_prefix(key)?;
        Some(Self::new(
            M::SPEC.name,
            &key,
            &M::Value::from_prefix(value)?,
        ))
    }
}

/// A map key or value with a human-readable form.
pub trait Show {
    /// The text.
    fn show(&self) -> String;
}

fn end(address: &Ip, port: Be16) -> SocketAddr {
    SocketAddr::new((*address).into(), port.get())
}

fn mac(bytes: [u8; 6]) -> String {
    bytes.map(|byte| format!("{byte:02x}")).join(":")
}

impl Show for u32 {
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Show for u64 {
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Show for Ip {
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Show for SvcKey {
    fn show(&self) -> String {
        if *self == SvcKey::address(self.addr) {
            return format!("{} (wildcard)", self.addr);
        }

        if *self == SvcKey::external_address(self.addr) {
            return format!("{} (wildcard from outside)", self.addr);
        }
        let scope = if self.scope == SCOPE_INTERNAL {
            " internal"
        } else {
            ""
        };

        format!(
            "{}/{}{scope}",
            end(&self.addr, self.port),
            protocol(self.proto)
        )
    }
}

impl Show for Svc {
    fn show(&self) -> String {
        if self.flags.contains(SvcFlags::ADDRESS) {
            return "other ports are refused".to_owned();
        }

        let mut text = format!(
            "service {}, rows from {}, {} active",
            self.service, self.base, self.active
        );
        if self.terminating > 0 {
            text += &format!(", {} inactive", self.terminating);
        }

        if self.affinity_timeout_s > 0 {
            text += &format!(", affinity {} s", self.affinity_timeout_s);
        }
        if self.flags.contains(SvcFlags::SERVICE_AFFINITY) {
            text += &format!(", shares the affinity of service {}", self.affinity_id);
        }
        if self.flags.contains(SvcFlags::MOVES_FLOWS) {
            text += ", moves UDP flows";
        }
        if decode_algorithm(self) != Algorithm::Random {
            text += &format!(", {}", decode_algorithm(self).name());
        }

        if self.slots > 0 {
            text += &format!(", table rows from {}, {} slots", self.maglev, self.slots);
        }
        if let Some(phase) = decode_phase(self) {
            text += &format!(", scales to zero: {}", phase.name());
        }
        if self.flags.contains(SvcFlags::ANSWERS_EMPTY) {
            text += ", answers empty connections";
        }

        if self.flags.contains(SvcFlags::DSR) {
            text += ", direct server return";
        }
        text
    }
}

impl Show for Backend {
    fn show(&self) -> String {
        let weight = if self.weight == WEIGHT_DEFAULT {
            String::new()
        } else {
            format!(", weight {}", self.weight)
        };
        let tier = decode_row(self)
            .tier
            .map(|tier| format!(", tier {}", tier.name()))
            .unwrap_or_default();
        let state = match decode_row(self).state {
            BackendState::Active => String::new(),
            BackendState::Standby => ", standby".to_owned(),
            BackendState::Ejected(reason) => format!(", ejected ({})", reason.name()),
            BackendState::Terminating => ", terminating".to_owned(),
        };

        format!(
            "{}/{} of service {}{weight}{tier}{state}",
            end(&self.addr, self.port),
            protocol(self.proto),
            self.service
        )
    }
}

impl Show for BackendKey {
    fn show(&self) -> String {
        format!("{} of service {}", end(&self.addr, self.port), self.service)
    }
}

impl Show for TrafficKey {
    fn show(&self) -> String {
        format!(
            "{} to {} of service {}",
            self.client, self.server, self.service
        )
    }
}

impl Show for TrafficBytes {
    fn show(&self) -> String {
        format!("{} bytes sent, {} received", self.sent, self.received)
    }
}

impl Show for i32 {
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Show for MaglevRow {
    fn show(&self) -> String {
        let slots = self.0.map(|slot| slot.to_string());
        format!("backends {}", slots.join(" "))
    }
}

impl Show for Endpoint {
    fn show(&self) -> String {
        let host = mac(self.host_mac);
        let pod = mac(self.pod_mac);
        format!(
            "endpoint {}, ifindex {}, MAC {pod} behind {host}, flags {}",
            self.id,
            self.ifindex,
            names(self.flags)
        )
    }
}

impl Show for PodNetns {
    fn show(&self) -> String {
        format!(
            "endpoint {}{}",
            self.endpoint,
            if self.is_per_packet == 0 {
                ""
            } else {
                ", per packet"
            }
        )
    }
}

impl Show for PrefixKey {
    fn show(&self) -> String {
        prefix_text(self.addr, self.bits)
    }
}

impl Show for Remote {
    fn show(&self) -> String {
        format!(
            "node {} at {}, flags {}",
            self.id,
            self.node,
            names(self.flags)
        )
    }
}

impl Show for Tuple {
    fn show(&self) -> String {
        format!(
            "{} to {}/{}",
            end(&self.src, self.src_port),
            end(&self.dst, self.dst_port),
            protocol(self.proto)
        )
    }
}

impl Show for CtRow {
    fn show(&self) -> String {
        let translation = if self.entry.to == self.original {
            String::new()
        } else {
            format!(" as {}", self.entry.to.show())
        };
        format!(
            "{}{translation}, {}, {}, owners {:?}",
            self.original.show(),
            self.entry.kind.name(),
            self.status.state.name(),
            self.owners
        )
    }
}

impl Show for CtBucket {
    fn show(&self) -> String {
        let text = |slot: &CtSlot| {
            let direction = if slot.is_reply() { " (reply)" } else { "" };
            format!("row {}{direction}", slot.row())
        };
        let used = self.slots.iter().filter(|slot| **slot != CtSlot::FREE);
        Vec::from_iter(used.map(text)).join(", ")
    }
}

impl Show for AnnouncedKey {
    fn show(&self) -> String {
        format!("{} on ifindex {}", self.addr, self.ifindex)
    }
}

impl Show for Announced {
    fn show(&self) -> String {
        format!(
            "at {}",
            self.mac.map(|byte| format!("{byte:02x}")).join(":")
        )
    }
}

impl Show for Egress {
    fn show(&self) -> String {
        match (self.addr.is_none(), self.via.is_none()) {
            (false, _) => format!("leaves as {}", self.addr),
            (true, false) => format!("leaves through the node of {}", self.via),
            (true, true) => "has no gateway".to_owned(),
        }
    }
}

impl Show for Interface {
    fn show(&self) -> String {
        format!(
            "{} {}{}",
            self.v4,
            self.v6,
            if self.is_secondary == 0 {
                ""
            } else {
                " (secondary)"
            }
        )
    }
}

impl Show for RoutePrefix {
    fn show(&self) -> String {
        let RouteKey {
            ifindex,
            metric,
            gateway,
            dst,
        } = self.key;

        let via = if gateway.is_none() {
            String::new()
        } else {
            format!(" via {gateway}")
        };
        let len = self.bits.saturating_sub(RouteKey::NEXT_HOP_BITS);
        format!(
            "{}/{len}{via} ifindex {ifindex} metric {metric}",
            Ipv6Addr::from(dst.0)
        )
    }
}

impl Show for NameKey {
    fn show(&self) -> String {
        let kind = |kind| name_kind(kind).map_or_else(|| format!("kind {kind}"), str::to_owned);
        if self.kind == NAME_LAST_ID {
            format!("last {} id", kind(self.id))
        } else {
            format!("{} {}", kind(self.kind), self.id)
        }
    }
}

/// What the ids of a [`NameKey::kind`] stand for.
pub(crate) fn name_kind(kind: u32) -> Option<&'static str> {
    match kind {
        NAME_SERVICE => Some("service"),
        NAME_ENDPOINT => Some("endpoint"),
        NAME_NODE => Some("node"),
        NAME_POLICY => Some("policy"),
        NAME_LAST_ID => Some("last id"),
        _ => None,
    }
}

impl Show for Name {
    fn show(&self) -> String {
        self.as_str().to_owned()
    }
}

impl Show for Peer {
    fn show(&self) -> String {
        let state = if self.is_deleted == 0 {
            ""
        } else {
            ", deleted"
        };
        format!(
            "identity {}, namespace {}{state}",
            self.identity, self.namespace
        )
    }
}

impl Show for BlockPrefix {
    fn show(&self) -> String {
        let owner = if self.key.owner == BLOCK_OF_CLUSTER {
            "network"
        } else {
            "block"
        };
        format!("{owner} {}", block_text(self))
    }
}

impl Show for PolicyPrefix {
    fn show(&self) -> String {
        let direction = direction_text(self.key.direction);
        format!(
            "subject {} {direction} peer {} {}",
            self.key.subject,
            self.key.peer,
            decode_ports(self)
        )
    }
}

impl Show for PolicyRow {
    fn show(&self) -> String {
        let text = |rule: PolicyRule| match rule.policy {
            0 => "allow by default".to_owned(),
            policy if rule.tier() == TIER_DEFAULT => {
                format!("deny by isolation of policy {policy}")
            }
            policy => format!(
                "{} by rule {} of policy {policy}",
                action_text(rule),
                rule.index()
            ),
        };
        let rules = [self.admin, self.other]
            .into_iter()
            .filter(|rule| *rule != PolicyRule::default());
        rules.map(text).collect::<Vec<_>>().join(", before ")
    }
}

impl<T: Show + Copy> Show for Versioned<T> {
    fn show(&self) -> String {
        { self.after }.show()
    }
}

impl Show for ResolvedKey {
    fn show(&self) -> String {
        format!("{} for interface {}", self.addr, self.ifindex)
    }
}

impl Show for Resolved {
    fn show(&self) -> String {
        let slots = self
            .patterns
            .iter()
            .zip(self.expires_s)
            .filter(|(id, _)| **id != 0);
        let slots: Vec<String> = slots
            .map(|(id, expires_s)| format!("peer {id} until {expires_s} s"))
            .collect();
        format!("{}: {}", self.name.as_str(), slots.join(", "))
    }
}

impl Show for PolicyEpoch {
    fn show(&self) -> String {
        // The seed is a secret: with it, a pod could make its flows evict those of others.
        format!("generation {}", self.generation)
    }
}

impl Show for UdpOriginKey {
    fn show(&self) -> String {
        let side = if self.is_frontend == 0 {
            "backend"
        } else {
            "frontend"
        };
        format!(
            "socket {} to {side} {}",
            self.cookie,
            end(&self.addr, self.port)
        )
    }
}

impl Show for Origin {
    fn show(&self) -> String {
        end(&self.addr, self.port).to_string()
    }
}

impl Show for AffinityKey {
    fn show(&self) -> String {
        format!("{} to service {}", client(&self.client), self.service)
    }
}

impl Show for Affinity {
    fn show(&self) -> String {
        format!("{} in row {}", end(&self.addr, self.port), self.row)
    }
}

impl Show for Activity {
    fn show(&self) -> String {
        let ignored = &self.ignored;
        let ports = ignored.ports.iter().take(ignored.ports_len as usize);
        let ports = ports.map(|[first, last]| format!("ports {first}-{last}"));
        let sources = ignored.sources.iter().take(ignored.sources_len as usize);
        let sources = sources
            .map(|[network, mask]| prefix_text(*network, u128::from_ne_bytes(mask.0).count_ones()));
        let ignored = Vec::from_iter(ports.chain(sources)).join(", ");

        if self.last_ns == 0 {
            return format!("no data; ignores {ignored}");
        }
        let port = format!("{}/{}", self.port, protocol(self.proto));
        format!(
            "last data at {port} with {}; ignores {ignored}",
            self.client
        )
    }
}

impl Show for FragmentKey {
    fn show(&self) -> String {
        format!("{} to {} id {:#x}", self.src, self.dst, self.id)
    }
}

impl Show for FragmentPorts {
    fn show(&self) -> String {
        format!("ports {} to {}", self.src, self.dst)
    }
}

/// The client of an affinity: an address outside, or `netns COOKIE` inside the cluster.
pub fn client(of: &Ip) -> String {
    match of.0 {
        [0xff, 0, 0, 0, 0, 0, 0, 0, cookie @ ..] => format!("netns {}", u64::from_ne_bytes(cookie)),
        _ => of.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_abi::{PROTO_TCP, SCOPE_EXTERNAL};

    use super::*;

    #[test]
    fn elements_read_as_people_write_them() {
        let addr = Ip::from(Ipv4Addr::new(10, 96, 0, 10));
        let key = SvcKey {
            addr,
            port: Be16::new(80),
            proto: PROTO_TCP,
            scope: SCOPE_EXTERNAL,
        };
        assert_eq!(key.show(), "10.96.0.10:80/TCP");
        assert_eq!(SvcKey::address(addr).show(), "10.96.0.10 (wildcard)");
        let frontend = Svc {
            service: 3,
            base: 16,
            active: 2,
            affinity_timeout_s: 30,
            ..Svc::default()
        };
        assert_eq!(
            frontend.show(),
            "service 3, rows from 16, 2 active, affinity 30 s"
        );
        assert_eq!(PrefixKey { bits: 120, addr }.show(), "10.96.0.10/24");
        assert_eq!(client(&Ip::of_cookie(7)), "netns 7");
        assert_eq!(client(&addr), "10.96.0.10");
    }
}
