//! The rows of `skep net encryption`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use skep_bpf::RemoteRow;
use skep_cni::WireGuardStatus;
use skep_netmodel::WIREGUARD_DEVICES;

use crate::v1::EncryptionPeer;

/// The WireGuard peers, and the nodes that have no peer in use, sorted by node.
pub(crate) fn peers(
    own: &str,
    status: &WireGuardStatus,
    remotes: &[RemoteRow],
    is_required: bool,
) -> Vec<EncryptionPeer> {
    let nodes = remotes
        .iter()
        .filter(|remote| remote.is_node && remote.name != own);
    let names: HashMap<IpAddr, &String> = nodes
        .map(|remote| (remote.prefix.addr(), &remote.name))
        .collect();
    let state = if is_required {
        "blocked"
    } else {
        "unencrypted"
    };

    let row = |node: &String| EncryptionPeer {
        node: node.clone(),
        state: state.to_owned(),
        ..EncryptionPeer::default()
    };

    let mut without_peer: BTreeMap<&String, EncryptionPeer> =
        names.values().map(|&node| (node, row(node))).collect();
    let mut rows = Vec::new();
    for (device, peers) in status.peers.iter().enumerate() {
        for (key, peer) in peers {
            let node = peer
                .spec
                .addresses
                .iter()
                .find_map(|address| names.get(address).copied());
            // A node can have a peer on each device. Only the one that its routes point to carries
            // traffic.
            let is_used = peer
                .spec
                .addresses
                .iter()
                .any(|address| status.routes.get(address) == Some(&device));
            if let Some(node) = node.filter(|_| is_used) {
                without_peer.remove(node);
            }
            let state = match (is_used, peer.handshake) {
                (true, Some(_)) => "encrypted",
                (true, None) => "connecting",
                (false, _) => "standby",
            };
            rows.push(EncryptionPeer {
                node: node.cloned().unwrap_or_default(),
                state: state.to_owned(),
                endpoint: peer.spec.endpoint.to_string(),
                key: key.clone(),
                device: WIREGUARD_DEVICES[device].to_owned(),
                handshake_age_s: peer
                    .handshake
                    .map(|time| time.elapsed().unwrap_or_default().as_secs()),
                rx_bytes: peer.rx_bytes,
                tx_bytes: peer.tx_bytes,
            });
        }
    }

    rows.extend(without_peer.into_values());
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    rows
}
