//! The rows of a node's networking: prefixes, routes, neighbors, BGP, encryption and settings.

use std::net::IpAddr;

use skep_inspect::v1;

use crate::output::cell::or_dash;
use crate::output::merge::Row;
use crate::output::text::{Text, table};

/// A field of the datapath's configuration.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Setting {
    name: String,
    value: String,
}

impl Row for Setting {}
impl Row for v1::BgpSession {}
impl Row for v1::Config {}
impl Row for v1::EncryptionPeer {}
impl Row for v1::Neighbour {}
impl Row for v1::Remote {}
impl Row for v1::Route {}

/// Selects by longest prefix match for `ADDRESS`, and by exact match for `PREFIX` and `NODE`.
pub(crate) fn find_remotes(rows: Vec<v1::Remote>, target: &str) -> Vec<v1::Remote> {
    if let Ok(address) = target.parse::<IpAddr>() {
        let prefix = |row: &v1::Remote| {
            row.prefix
                .parse::<ipnet::IpNet>()
                .ok()
                .filter(|prefix| prefix.contains(&address))
        };
        let longest = rows
            .into_iter()
            .filter_map(|row| Some((prefix(&row)?.prefix_len(), row)));
        return longest
            .max_by_key(|(len, _)| *len)
            .map(|(_, row)| row)
            .into_iter()
            .collect();
    }

    rows.into_iter()
        .filter(|row| row.prefix == target || row.node == target)
        .collect()
}

pub(crate) fn remotes(rows: &[v1::Remote]) -> Text {
    let row = |one: &v1::Remote| {
        let via = if one.tunnel { "tunnel" } else { "-" };
        vec![
            one.prefix.clone(),
            one.kind.clone(),
            or_dash(&one.node),
            or_dash(&one.address),
            via.to_owned(),
        ]
    };
    table(
        &["PREFIX", "KIND", "NODE", "ADDRESS", "VIA"],
        rows.iter().map(row),
    )
}

pub(crate) fn routes(rows: &[v1::Route]) -> Text {
    let row = |one: &v1::Route| {
        vec![
            one.prefix.clone(),
            one.hop.clone(),
            or_dash(&one.address),
            or_dash(&one.node),
        ]
    };
    table(&["PREFIX", "HOP", "ADDRESS", "NODE"], rows.iter().map(row))
}

pub(crate) fn neighbors(rows: &[v1::Neighbour]) -> Text {
    let row = |one: &v1::Neighbour| {
        vec![
            one.address.clone(),
            or_dash(&one.interface),
            or_dash(&one.mac),
            one.state.clone(),
            or_dash(&one.node),
        ]
    };
    table(
        &["ADDRESS", "INTERFACE", "MAC", "STATE", "NODE"],
        rows.iter().map(row),
    )
}

pub(crate) fn sessions(rows: &[v1::BgpSession]) -> Text {
    let row = |one: &v1::BgpSession| {
        let numbers = [
            one.asn.to_string(),
            one.state.clone(),
            format!("{}s", one.for_s),
            one.announced.len().to_string(),
        ];
        let error = if one.error.is_empty() {
            &one.bfd_error
        } else {
            &one.error
        };
        let texts = [&one.bfd_state, error, &one.announced.join(",")].map(|text| or_dash(text));
        [
            &[one.peer.clone(), one.address.clone()][..],
            &numbers,
            &texts,
        ]
        .concat()
    };

    table(
        &[
            "PEER",
            "ADDRESS",
            "AS",
            "STATE",
            "FOR",
            "ROUTES",
            "BFD",
            "ERROR",
            "+ANNOUNCED",
        ],
        rows.iter().map(row),
    )
}

pub(crate) fn encryption(rows: &[v1::EncryptionPeer]) -> Text {
    let row = |one: &v1::EncryptionPeer| {
        let handshake = one
            .handshake_age_s
            .map_or_else(|| "never".to_owned(), |age| format!("{age}s ago"));
        let rx = one.rx_bytes.to_string();
        let tx = one.tx_bytes.to_string();
        vec![
            or_dash(&one.node),
            one.state.clone(),
            or_dash(&one.endpoint),
            handshake,
            rx,
            tx,
            or_dash(&one.device),
            or_dash(&one.key),
        ]
    };

    table(
        &[
            "NODE",
            "STATE",
            "ENDPOINT",
            "HANDSHAKE",
            "RX-BYTES",
            "TX-BYTES",
            "+DEVICE",
            "+KEY",
        ],
        rows.iter().map(row),
    )
}

pub(crate) fn config(rows: &[Setting]) -> Text {
    table(
        &["SETTING", "VALUE"],
        rows.iter()
            .map(|one| vec![one.name.clone(), one.value.clone()]),
    )
}

pub(crate) fn settings(config: &v1::Config) -> Vec<Setting> {
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let overlay = if config.overlay == 0 {
        "-".to_owned()
    } else {
        format!("ifindex {}, VNI {}", config.overlay, config.vni)
    };

    let rows = [
        ("node ports", config.node_ports.clone()),
        ("source ports of translated flows", config.nat_ports.clone()),
        ("masquerade", yes(config.masquerade)),
        ("pod network of another CNI", yes(config.foreign_pods)),
        ("node's IPv4 address", or_dash(&config.node_ipv4)),
        ("node's IPv6 address", or_dash(&config.node_ipv6)),
        ("tunnel", overlay),
        ("debug output", yes(config.debug)),
        ("map ABI version", config.abi.to_string()),
    ];
    rows.into_iter()
        .map(|(name, value)| Setting {
            name: name.to_owned(),
            value,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_finds_the_longest_prefix() {
        let row = |prefix: &str, node: &str| v1::Remote {
            prefix: prefix.to_owned(),
            node: node.to_owned(),
            ..v1::Remote::default()
        };
        let rows = vec![
            row("10.42.0.0/16", ""),
            row("10.42.1.0/24", "a"),
            row("192.168.0.1/32", "a"),
            row("fd00::/64", "b"),
        ];
        let found = |target: &str| -> Vec<String> {
            find_remotes(rows.clone(), target)
                .into_iter()
                .map(|row| row.prefix)
                .collect()
        };
        assert_eq!(found("10.42.1.9"), ["10.42.1.0/24"]);
        assert_eq!(found("10.42.9.9"), ["10.42.0.0/16"]);
        assert_eq!(found("fd00::9"), ["fd00::/64"]);
        assert_eq!(found("a").len(), 2);
        assert_eq!(found("10.42.1.0/24").len(), 1);
        assert!(found("192.0.2.1").is_empty());
    }

    #[test]
    fn an_unresolved_neighbor_has_no_mac() {
        let neighbor = v1::Neighbour {
            address: "192.0.2.7".to_owned(),
            interface: "eth0".to_owned(),
            state: "FAILED".to_owned(),
            node: "b".to_owned(),
            ..v1::Neighbour::default()
        };
        assert_eq!(
            neighbors(&[neighbor]).render(false),
            "\
ADDRESS    INTERFACE  MAC  STATE   NODE
192.0.2.7  eth0       -    FAILED  b"
        );
    }

    #[test]
    fn settings_are_shown_by_name() {
        let settings = v1::Config {
            node_ports: "30000-32767".to_owned(),
            masquerade: true,
            ..v1::Config::default()
        };
        let text = config(&super::settings(&settings)).render(false);
        assert!(
            text.contains("node ports                        30000-32767"),
            "{text}"
        );
        assert!(
            text.contains("masquerade                        yes"),
            "{text}"
        );
    }
}
