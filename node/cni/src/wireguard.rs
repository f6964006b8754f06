//! The WireGuard devices, and the routing table that sends the tunnel's packets through them (ADR
//! 324). They outlive the daemon, and only the kernel has the private keys.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use nl_wireguard::{
    WireguardHandle, WireguardIpAddress, WireguardParsed, WireguardParsedDeviceFlags,
    WireguardParsedPeerFlags, WireguardPeerParsed,
};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};
use rtnetlink::{LinkWireguard, RuleMessageBuilder};
use skep_netmodel::{WIREGUARD_DEVICES, WireGuardPeer, WireGuardSpec, wireguard_ports};
use tokio::task::JoinHandle;

use crate::interface::{Interfaces, host_prefix_len, into_io, route_to};
use crate::mtu::Mtu;
use crate::netns::Netns;
use crate::route::prefix;

/// The bytes that WireGuard adds to a packet with an outer IPv4 header: IPv4, UDP, its own header
/// and the authentication tag.
pub const WIREGUARD_OVERHEAD_V4: u32 = 20 + 8 + 16 + 16;
/// The same for an outer IPv6 header.
pub const WIREGUARD_OVERHEAD_V6: u32 = 40 + 8 + 16 + 16;

/// The id of the routing table, and the priority of its rule.
const TABLE: u8 = 213;
/// systemd-networkd removes the rules and routes of all other protocols.
const PROTOCOL: RouteProtocol = RouteProtocol::Kernel;
/// The persistent keepalive of a probed peer. Setting it starts a handshake at once.
const PROBE_INTERVAL_S: u16 = 5;

/// A node's WireGuard devices. Methods must not change them concurrently.
#[derive(Debug)]
pub struct WireGuard {
    interfaces: Interfaces,
    handle: WireguardHandle,
    connection: JoinHandle<()>,
    /// Interface indexes, in the order of [`WIREGUARD_DEVICES`].
    devices: Vec<u32>,
}

/// The state in the kernel.
#[derive(Clone, Debug, Default)]
pub struct WireGuardStatus {
    /// The public key in each slot, in Base64. `None` unless both of its devices have it.
    pub keys: [Option<String>; 2],
    /// The peers of each device, by their keys.
    pub peers: [BTreeMap<String, PeerStatus>; 4],
    /// The device for each tunnel endpoint.
    pub routes: BTreeMap<IpAddr, usize>,
}

/// A peer in the kernel.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Its settings. The endpoint follows the peer's packets.
    pub spec: WireGuardPeer,
    /// The time of the last handshake, if there was one.
    pub handshake: Option<SystemTime>,
    /// Bytes received.
    pub rx_bytes: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
}

impl WireGuard {
    /// Creates the devices in the node's network namespace, or adopts them. Their packets leave
    /// through `interface`.
    ///
    /// # Errors
    /// The kernel has no WireGuard, or a UDP port is in use.
    pub async fn open(netns: Option<&Path>, interface: &str, mtu: Mtu) -> io::Result<Self> {
        let node = netns.map_or_else(Netns::current, Netns::open)?;
        let interfaces = Interfaces::connect(&node).await?;
        let missing = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("interface {interface} not found"),
            )
        };
        let uplink = interfaces.get(interface).await?.ok_or_else(missing)?;
        let mtu = mtu.behind(uplink.mtu);

        let (connection, handle, _messages) = node.run(nl_wireguard::new_connection).await?;
        let mut wireguard = Self {
            interfaces,
            handle,
            connection: tokio::spawn(connection),
            devices: Vec::new(),
        };
        for (device, (name, port)) in WIREGUARD_DEVICES
            .into_iter()
            .zip(wireguard_ports())
            .enumerate()
        {
            // An existing device is adopted with its keys and peers.
            if wireguard.interfaces.get(name).await?.is_none() {
                let added = wireguard
                    .interfaces
                    .handle
                    .link()
                    .add(LinkWireguard::new(name).build())
                    .execute()
                    .await;
                added.map_err(into_io).map_err(explain_missing_module)?;
            }

            let index = wireguard.interfaces.require(name).await?.index;
            wireguard.devices.push(index);
            wireguard
                .configure(device, |config| config.listen_port = Some(port))
                .await?;
            wireguard.interfaces.set_mtu(index, mtu).await?;
            node.run(|| crate::sysctl::prepare_overlay(name)).await?;

            // The kernel binds the port only when the device comes up.
            let up = wireguard.interfaces.set_up(index).await;
            up.map_err(|error| {
                io::Error::new(error.kind(), format!("listen on UDP port {port}: {error}"))
            })?;
        }
        Ok(wireguard)
    }

    /// Reads keys, peers and routes.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn status(&self) -> io::Result<WireGuardStatus> {
        let mut status = WireGuardStatus::default();
        let mut keys = Vec::new();
        for (name, peers) in WIREGUARD_DEVICES.into_iter().zip(&mut status.peers) {
            let device = self
                .handle
                .clone()
                .get_by_name(name)
                .await
                .map_err(io::Error::other)?;
            peers.extend(device.peers.into_iter().flatten().filter_map(decode_peer));
            keys.push(device.public_key);
        }

        // Each key slot has two devices, which are adjacent in the list.
        status.keys = [0, 2].map(|first| {
            keys[first]
                .clone()
                .filter(|_| keys[first] == keys[first + 1])
        });

        for route in own_routes(&self.interfaces).await? {
            let is_device = |index: &u32| route.attributes.contains(&RouteAttribute::Oif(*index));
            let device = self.devices.iter().position(is_device);
            let endpoint = prefix(&route).map(|prefix| prefix.addr());
            status.routes.extend(endpoint.zip(device));
        }
        Ok(status)
    }

    /// Puts a new random key into a slot, or with `false` erases its key. Both remove its peers.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn set_key(&self, slot: usize, has_key: bool) -> io::Result<()> {
        // The kernel clamps the key, and takes zeros for none.
        let key = BASE64_STANDARD.encode(if has_key {
            rand::random::<[u8; 32]>()
        } else {
            [0; 32]
        });
        for device in [2 * slot, 2 * slot + 1] {
            let set = self.configure(device, |config| {
                config.private_key = Some(key.clone());
                config.flags = Some(vec![WireguardParsedDeviceFlags::ReplacePeers]);
            });
            set.await?;
        }
        Ok(())
    }

    /// Adds peers, then changes routes, and removes peers last. Returns the routes that the kernel
    /// has refused.
    ///
    /// # Errors
    /// Another netlink request fails.
    pub async fn apply(
        &self,
        spec: &WireGuardSpec,
        status: &WireGuardStatus,
    ) -> io::Result<Vec<(IpAddr, io::Error)>> {
        for (device, (wanted, current)) in spec.peers.iter().zip(&status.peers).enumerate() {
            let is_configured = |key: &String, peer: &WireGuardPeer| {
                current.get(key).is_some_and(|it| {
                    it.spec.addresses == peer.addresses && it.spec.is_probed == peer.is_probed
                })
            };
            let changed = wanted
                .iter()
                .filter(|(key, peer)| !is_configured(key, peer));
            let encode = |(key, peer): (&String, _)| encode_peer(key, peer, current.get(key));
            self.set_peers(device, changed.map(encode).collect())
                .await?;
        }

        let mut refused = Vec::new();
        for (&endpoint, &device) in &spec.routes {
            if status.routes.get(&endpoint) == Some(&device) {
                continue;
            }
            let route = route(endpoint, host_prefix_len(endpoint))
                .output_interface(self.devices[device])
                .scope(RouteScope::Link);
            if let Err(error) = self.interfaces.replace_route(route.build()).await {
                refused.push((endpoint, error));
            }
        }

        for &endpoint in status.routes.keys() {
            if !spec.routes.contains_key(&endpoint) {
                // In a deletion, this scope matches a route of any scope.
                let route = route(endpoint, host_prefix_len(endpoint)).scope(RouteScope::Nowhere);
                self.interfaces.remove_route(route.build()).await?;
            }
        }

        for (device, (wanted, current)) in spec.peers.iter().zip(&status.peers).enumerate() {
            let gone = current.keys().filter(|key| !wanted.contains_key(*key));
            self.set_peers(
                device,
                gone.map(|key| WireguardPeerParsed::remove(key)).collect(),
            )
            .await?;
        }
        Ok(refused)
    }

    /// Routes the node's packets to a UDP port by the routing table, in the family of `own`. With
    /// `is_required`, those without a route there are dropped. Rules for other ports are removed.
    ///
    /// # Errors
    /// A netlink request fails.
    pub async fn ensure_rule(&self, own: IpAddr, port: u16, is_required: bool) -> io::Result<()> {
        let any: IpAddr = if own.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let unreachable = route(any, 0).kind(RouteType::Unreachable).build();
        let family = unreachable.header.address_family;
        if is_required {
            let routes = own_routes(&self.interfaces).await?;
            let exists = routes.iter().any(|route| {
                route.header.kind == RouteType::Unreachable && route.header.address_family == family
            });
            // Rewriting the route would look like a change of the node's routes.
            if !exists {
                self.interfaces.replace_route(unreachable).await?;
            }
        } else {
            self.interfaces.remove_route(unreachable).await?;
        }

        let ports = RuleAttribute::DestinationPortRange(RulePortRange::new(port, port));
        let mut rule = RuleMessageBuilder::<IpAddr>::new()
            .table_id(TABLE.into())
            .priority(TABLE.into())
            .action(RuleAction::ToTable)
            .build();
        rule.header.family = family;
        rule.attributes.extend([
            RuleAttribute::Protocol(PROTOCOL),
            // IPv6 forwards a neighbor's packet even if it has the node's source address.
            RuleAttribute::IifName("lo".to_owned()),
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            ports.clone(),
        ]);

        // The new rule is added before the old ones go, so that no packet leaves unencrypted in
        // between.
        let request = self.interfaces.handle.rule().add(rule);
        match request.execute().await.map_err(into_io) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => remove_rules(&self.interfaces, Some(&ports)).await,
        }
    }

    async fn set_peers(&self, device: usize, peers: Vec<WireguardPeerParsed>) -> io::Result<()> {
        if peers.is_empty() {
            Ok(())
        } else {
            self.configure(device, |config| config.peers = Some(peers))
                .await
        }
    }

    async fn configure(
        &self,
        device: usize,
        change: impl FnOnce(&mut WireguardParsed),
    ) -> io::Result<()> {
        let mut config = WireguardParsed::default();
        config.iface_index = Some(self.devices[device]);
        change(&mut config);
        self.handle
            .clone()
            .set(config)
            .await
            .map_err(io::Error::other)
    }
}

impl Drop for WireGuard {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// Removes the devices with their keys, the routing table and its rules from the caller's network
/// namespace. Without any device, it does nothing.
///
/// # Errors
/// A netlink request fails.
pub async fn remove_wireguard() -> io::Result<()> {
    let interfaces = Interfaces::connect(&Netns::current()?).await?;
    if interfaces.get(WIREGUARD_DEVICES[0]).await?.is_none() {
        return Ok(());
    }

    remove_rules(&interfaces, None).await?;
    for route in own_routes(&interfaces).await? {
        interfaces.remove_route(route).await?;
    }

    // The first device goes last, because the check above relies on it after an interruption.
    for name in WIREGUARD_DEVICES.into_iter().rev() {
        if let Some(device) = interfaces.get(name).await? {
            interfaces.delete(device.index).await?;
        }
    }
    Ok(())
}

/// Removes the routing table's rules, except those with the attribute `kept`.
async fn remove_rules(interfaces: &Interfaces, kept: Option<&RuleAttribute>) -> io::Result<()> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let rules = interfaces.rules(family).await?;
        let is_stale = |attributes: &[RuleAttribute]| {
            attributes.contains(&RuleAttribute::Protocol(PROTOCOL))
                && kept.is_none_or(|kept| !attributes.contains(kept))
        };
        for rule in rules
            .into_iter()
            .filter(|rule| rule.header.table == TABLE && is_stale(&rule.attributes))
        {
            // A host without IPv6 lists the rules of IPv4 again, and finds none to remove.
            match interfaces
                .handle
                .rule()
                .del(rule)
                .execute()
                .await
                .map_err(into_io)
            {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}

fn explain_missing_module(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ io::ErrorKind::Unsupported => io::Error::new(
            kind,
            "the kernel has no WireGuard: install its module (CONFIG_WIREGUARD), or use --encryption none",
        ),
        _ => error,
    }
}

fn route(to: IpAddr, len: u8) -> rtnetlink::RouteMessageBuilder<IpAddr> {
    route_to(to, len).table_id(TABLE.into()).protocol(PROTOCOL)
}

async fn own_routes(interfaces: &Interfaces) -> io::Result<Vec<RouteMessage>> {
    let is_own =
        |route: &RouteMessage| route.header.table == TABLE && route.header.protocol == PROTOCOL;
    Ok(interfaces
        .routes()
        .await?
        .into_iter()
        .filter(is_own)
        .collect())
}

fn encode_peer(
    key: &str,
    spec: &WireGuardPeer,
    current: Option<&PeerStatus>,
) -> WireguardPeerParsed {
    let allowed = |&ip_addr: &IpAddr| WireguardIpAddress {
        ip_addr,
        prefix_length: host_prefix_len(ip_addr),
        flags: None,
    };
    let mut peer = WireguardPeerParsed::default();
    peer.public_key = Some(key.to_owned());
    peer.persistent_keepalive = Some(if spec.is_probed { PROBE_INTERVAL_S } else { 0 });
    // While the kernel replaces the addresses, it drops the peer's packets.
    if current.is_none_or(|it| it.spec.addresses != spec.addresses) {
        peer.endpoint = Some(spec.endpoint);
        peer.allowed_ips = Some(spec.addresses.iter().map(allowed).collect());
        peer.flags = Some(vec![WireguardParsedPeerFlags::ReplaceAllowedIps]);
    }
    peer
}

fn decode_peer(peer: WireguardPeerParsed) -> Option<(String, PeerStatus)> {
    let mut addresses: Vec<IpAddr> = peer
        .allowed_ips
        .iter()
        .flatten()
        .map(|allowed| allowed.ip_addr)
        .collect();
    addresses.sort_unstable();
    let endpoint = peer.endpoint.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
    let spec = WireGuardPeer {
        endpoint,
        addresses,
        is_probed: peer.persistent_keepalive.is_some_and(|it| it != 0),
    };
    let handshake = peer
        .last_handshake
        .and_then(|since: Duration| SystemTime::UNIX_EPOCH.checked_add(since));
    let rx_bytes = peer.rx_bytes.unwrap_or(0);
    let tx_bytes = peer.tx_bytes.unwrap_or(0);
    Some((
        peer.public_key?,
        PeerStatus {
            spec,
            handshake,
            rx_bytes,
            tx_bytes,
        },
    ))
}
