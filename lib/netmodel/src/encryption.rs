//! Plans a node's WireGuard peers, and the device through which the tunnel reaches each (ADR 324).
//!
//! A node has two slots for keys, and uses both only during a rotation. A device has one private
//! key, and an address belongs to one of its peers. So there is a device for each combination of an
//! own slot and a peer's slot, and the old and the new keys work at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::Serialize;

use crate::{NodeSpec, RemoteKind, RemoteSpec, UnknownMode};

/// The annotations with a node's [`PublicKey`] in each slot.
pub const WIREGUARD_KEYS: [&str; 2] = [
    "network.skep.io/wireguard-key-0",
    "network.skep.io/wireguard-key-1",
];
/// The annotation that asks a node to rotate its key. The node removes it.
pub const WIREGUARD_ROTATE: &str = "network.skep.io/wireguard-rotate";
/// The annotation with the cluster's pod ranges, separated by commas. Only the network stream sets
/// it.
pub const WIREGUARD_POD_RANGES: &str = "network.skep.io/wireguard-pod-ranges";
/// The names of the devices. The index is twice the own slot, plus the peers' slot.
pub const WIREGUARD_DEVICES: [&str; 4] = ["skep-wg0", "skep-wg1", "skep-wg2", "skep-wg3"];
const FIRST_PORT: u16 = 51_871;

/// How the traffic between nodes is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// Not at all.
    #[default]
    None,
    /// With WireGuard, once a handshake with the other node has succeeded.
    Permissive,
    /// With WireGuard. Nothing is sent or accepted otherwise.
    Required,
}

/// A node's public key. Its text is `KEY,CREATED`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PublicKey {
    /// 32 bytes in Base64.
    pub key: String,
    /// Seconds since the Unix epoch. Of a node's two keys, the later is preferred.
    pub created_s: i64,
}

/// A node's keys, by slot.
pub type Keys = [Option<PublicKey>; 2];

/// A peer of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireGuardPeer {
    /// Where it listens.
    pub endpoint: SocketAddr,
    /// The addresses of its node, sorted.
    pub addresses: Vec<IpAddr>,
    /// Whether the kernel keeps trying a handshake, although no traffic needs one.
    pub is_probed: bool,
}

/// The peers of each device by their keys, and the device for each tunnel endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireGuardSpec {
    /// By the index of [`WIREGUARD_DEVICES`].
    pub peers: [BTreeMap<String, WireGuardPeer>; 4],
    /// Indexes of devices.
    pub routes: BTreeMap<IpAddr, usize>,
}

/// The UDP port of each device.
pub fn wireguard_ports() -> impl Iterator<Item = u16> {
    (FIRST_PORT..).take(WIREGUARD_DEVICES.len())
}

impl WireGuardSpec {
    /// Whether the best path to some node awaits its handshake.
    pub fn is_pending(&self) -> bool {
        self.peers
            .iter()
            .flat_map(BTreeMap::values)
            .any(|peer| peer.is_probed)
    }
}

/// The peers and routes for a node with the keys `own`. `remotes` are planned for a tunnel to all
/// other nodes. `has_handshake` takes a device and a key, and `is_committed` says whether a tunnel
/// endpoint must use WireGuard even without a handshake.
pub fn plan_wireguard<'a>(
    own: &Keys,
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
    remotes: &[RemoteSpec],
    has_handshake: impl Fn(usize, &str) -> bool,
    is_committed: impl Fn(IpAddr) -> bool,
) -> WireGuardSpec {
    let mut claimed = BTreeMap::<&str, Vec<&RemoteSpec>>::new();
    for remote in remotes
        .iter()
        .filter(|remote| remote.kind == RemoteKind::Node && remote.tunnel)
    {
        claimed.entry(&remote.name).or_default().push(remote);
    }

    let mut spec = WireGuardSpec::default();
    let mut taken: BTreeSet<&str> = own.iter().flatten().map(|own| own.key.as_str()).collect();

    let nodes = Vec::from_iter(nodes);
    let mut claims = BTreeMap::<IpAddr, usize>::new();
    let with_keys = nodes
        .iter()
        .filter(|node| node.keys.iter().any(Option::is_some));
    with_keys
        .flat_map(|node| BTreeSet::from_iter(&node.addresses))
        .for_each(|it| *claims.entry(*it).or_default() += 1);

    // Whoever got an address that two nodes claim could read the other's traffic.
    for node in nodes
        .into_iter()
        .filter(|node| node.addresses.iter().all(|it| claims.get(it) == Some(&1)))
    {
        let remotes = claimed.remove(node.name.as_str()).unwrap_or_default();
        let addresses: Vec<IpAddr> = remotes.iter().map(|remote| remote.prefix.addr()).collect();
        let Some(tunnel_endpoint) = remotes
            .first()
            .and_then(|it| it.node)
            .filter(|tunnel_endpoint| addresses.contains(tunnel_endpoint))
        else {
            continue;
        };

        // A key identifies a peer, so a node that copies another's key does not get it.
        let keys: Vec<_> = newest_first(&node.keys)
            .filter(|(_, key)| taken.insert(key))
            .collect();
        let paths: Vec<(usize, usize, &str)> = newest_first(own)
            .flat_map(|(own, _)| keys.iter().map(move |&(other, key)| (own, other, key)))
            .collect();

        let working = paths
            .iter()
            .find(|(own, other, key)| has_handshake(device(*own, *other), key));
        // Without any handshake, the other node is most likely to know the oldest keys.
        let chosen = working.or_else(|| paths.last().filter(|_| is_committed(tunnel_endpoint)));
        spec.routes
            .extend(chosen.map(|(own, other, _)| (tunnel_endpoint, device(*own, *other))));

        for path @ &(own, other, key) in &paths {
            // The peer's device for this path has the two slots swapped.
            let endpoint = SocketAddr::new(tunnel_endpoint, FIRST_PORT + device(other, own) as u16);
            // Only the newest pair of keys is probed, until its handshake succeeds.
            let is_probed = Some(path) == paths.first() && Some(path) != working;
            let peer = WireGuardPeer {
                endpoint,
                addresses: addresses.clone(),
                is_probed,
            };
            spec.peers[device(own, other)].insert(key.to_owned(), peer);
        }
    }
    spec
}

/// The index of the device for a slot of this node and a slot of its peer.
const fn device(own: usize, other: usize) -> usize {
    2 * own + other
}

/// Slots and keys.
fn newest_first(keys: &Keys) -> impl Iterator<Item = (usize, &str)> {
    let created = |slot: usize| keys[slot].as_ref().map(|key| key.created_s);
    let order = if created(1) > created(0) {
        [1, 0]
    } else {
        [0, 1]
    };
    order
        .into_iter()
        .filter_map(|slot| Some((slot, keys[slot].as_ref()?.key.as_str())))
}

impl PublicKey {
    /// `None` unless the key is in canonical Base64, so that equal keys have equal texts.
    pub fn parse(text: &str) -> Option<Self> {
        let (key, created) = text.split_once(',')?;
        let [digits @ .., last, b'='] = <&[u8; 44]>::try_from(key.as_bytes()).ok()? else {
            return None;
        };
        // The last digit has two unused bits, which must be zero.
        let is_valid = digits
            .iter()
            .all(|digit| digit.is_ascii_alphanumeric() || b"+/".contains(digit))
            && b"AEIMQUYcgkosw048".contains(last);
        Some(Self {
            key: is_valid.then(|| key.to_owned())?,
            created_s: created.parse().ok()?,
        })
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{}", self.key, self.created_s)
    }
}

impl fmt::Display for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Permissive => "wireguard-permissive",
            Self::Required => "wireguard",
        })
    }
}

impl FromStr for Encryption {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        let found = [Self::None, Self::Permissive, Self::Required]
            .into_iter()
            .find(|mode| mode.to_string() == text);
        found.ok_or_else(|| UnknownMode::Encryption(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RoutingMode, plan_routing};

    fn node(host: u8, keys: [(&str, i64); 2]) -> NodeSpec {
        let keys = keys.map(|(key, created_s)| {
            (!key.is_empty()).then(|| PublicKey {
                key: key.to_owned(),
                created_s,
            })
        });
        NodeSpec {
            name: format!("n{host}"),
            addresses: vec![[192, 0, 2, host].into()],
            keys,
            ..NodeSpec::default()
        }
    }

    /// The plan of the first node.
    fn plan(nodes: &[NodeSpec], handshakes: &[usize], is_committed: bool) -> WireGuardSpec {
        let remotes = plan_routing(nodes, &nodes[0].name, RoutingMode::Vxlan, &[]).remotes;
        plan_wireguard(
            &nodes[0].keys,
            nodes,
            &remotes,
            |device, _| handshakes.contains(&device),
            |_| is_committed,
        )
    }

    #[test]
    fn traffic_moves_to_a_new_key_only_after_its_handshake() {
        let nodes = [
            node(1, [("old", 1), ("new", 2)]),
            node(2, [("b", 1), ("", 0)]),
        ];
        let mirrored = [nodes[1].clone(), nodes[0].clone()];
        let used = |spec: WireGuardSpec| (spec.routes.values().next().copied(), spec.is_pending());
        assert_eq!(used(plan(&nodes, &[], true)), (Some(0), true));
        assert_eq!(used(plan(&nodes, &[0], true)), (Some(0), true));
        assert_eq!(used(plan(&nodes, &[0, 2], true)), (Some(2), false));
        assert_eq!(used(plan(&mirrored, &[0, 1], true)), (Some(1), false));
        assert_eq!(used(plan(&nodes, &[], false)), (None, true));
        // Each tunnel_endpoint sends to the port of the other's device.
        assert_eq!(
            plan(&nodes, &[], true).peers[2]["b"].endpoint,
            "192.0.2.2:51872".parse().unwrap()
        );
        assert_eq!(
            plan(&mirrored, &[], true).peers[1]["new"].endpoint,
            "192.0.2.1:51873".parse().unwrap()
        );
    }

    #[test]
    fn no_key_or_address_has_two_peers() {
        let keys = |key| [(key, 1), ("", 0)];
        let same_address = NodeSpec {
            name: "n9".to_owned(),
            ..node(6, keys("d"))
        };
        let nodes = [
            node(1, keys("a")),
            node(2, keys("b")),
            node(3, keys("b")),
            node(4, keys("a")),
            node(5, keys("")),
            node(6, keys("c")),
            same_address,
        ];
        let spec = plan(&nodes, &[0], true);
        assert_eq!(spec.routes, [([192, 0, 2, 2].into(), 0)].into());
        assert_eq!(
            spec.peers
                .iter()
                .flat_map(BTreeMap::keys)
                .collect::<Vec<_>>(),
            ["b"]
        );
        assert!(!spec.is_pending());
    }

    #[test]
    fn only_canonical_keys_are_valid() {
        let text = |tunnel_endpoint: &str| format!("{}{tunnel_endpoint}", "a+/0".repeat(10));
        assert_eq!(
            PublicKey::parse(&text("abc=,7")).unwrap().to_string(),
            text("abc=,7")
        );
        for tunnel_endpoint in ["abd=,7", "abc=", "abc=,x", "abcc,7", "a-c=,7", "ac=,7"] {
            assert_eq!(
                PublicKey::parse(&text(tunnel_endpoint)),
                None,
                "{tunnel_endpoint}"
            );
        }
    }
}
