//! Rules of kube-proxy's nftables mode, as input of `nft -f`.
//!
//! Sets, maps and chains are those that kube-proxy 1.36.2 writes for Services without session
//! affinity and with the traffic policy `Cluster`.

use std::fmt::Write as _;
use std::net::IpAddr;

use crate::catalog::{MASQUERADE_MARK, PORT, Service};
use crate::family::{Family, FamilyExt as _, family_of};

/// An element of a map is written in a command for at most this many, because `nft` takes more time
/// for longer ones.
const BATCH: usize = 1_000;

/// The table, with the sets and chains that every node has. Replaces an earlier one.
pub(super) fn base(node: IpAddr) -> String {
    let family = family_of(node);
    let mark = MASQUERADE_MARK;
    let (ip, addr) = family.pick(("ip", "ipv4_addr"), ("ip6", "ipv6_addr"));
    let pods = family.cluster_cidr();
    let services = family.service_cidr();
    format!(
        "add table {ip} kube-proxy
delete table {ip} kube-proxy
table {ip} kube-proxy {{
  set hairpin-connections {{ type {addr} . {addr} . inet_proto . inet_service; }}
  set cluster-ips {{ type {addr}; }}
  set nodeport-ips {{ type {addr}; elements = {{ {node} }}; }}
  map no-endpoint-services {{ type {addr} . inet_proto . inet_service : verdict; }}
  map no-endpoint-nodeports {{ type inet_proto . inet_service : verdict; }}
  map firewall-ips {{ type {addr} . inet_proto . inet_service : verdict; }}
  map service-ips {{ type {addr} . inet_proto . inet_service : verdict; }}
  map service-nodeports {{ type inet_proto . inet_service : verdict; }}

  chain reject-chain {{ reject; }}
  chain nodeport-endpoints-check {{ {ip} daddr @nodeport-ips meta l4proto . th dport vmap @no-endpoint-nodeports; }}
  chain service-endpoints-check {{ {ip} daddr . meta l4proto . th dport vmap @no-endpoint-services; }}
  chain firewall-check {{ {ip} daddr . meta l4proto . th dport vmap @firewall-ips; }}
  chain cluster-ips-check {{
    {ip} daddr @cluster-ips reject
    {ip} daddr {services} drop
  }}
  chain services {{
    {ip} daddr @cluster-ips {ip} saddr != {pods} meta mark set meta mark or {mark}
    {ip} daddr . meta l4proto . th dport vmap @service-ips
    {ip} daddr @nodeport-ips meta l4proto . th dport vmap @service-nodeports
  }}
  chain masquerading {{
    meta mark and {mark} != 0 meta mark set meta mark xor {mark} masquerade fully-random
    ct status dnat {ip} saddr . {ip} daddr . meta l4proto . th dport @hairpin-connections masquerade fully-random
  }}

  chain filter-prerouting-pre-dnat {{ type filter hook prerouting priority dstnat - 10; ct state new jump firewall-check; }}
  chain filter-output-pre-dnat {{ type filter hook output priority -110; ct state new jump firewall-check; }}
  chain filter-input {{
    type filter hook input priority filter;
    ct state new jump nodeport-endpoints-check
    ct state new jump service-endpoints-check
  }}
  chain filter-forward {{
    type filter hook forward priority filter;
    ct state new jump service-endpoints-check
    ct state new jump cluster-ips-check
  }}
  chain filter-output {{
    type filter hook output priority filter;
    ct state new jump service-endpoints-check
    ct state new jump cluster-ips-check
  }}
  chain nat-prerouting {{ type nat hook prerouting priority dstnat; jump services; }}
  chain nat-output {{ type nat hook output priority -100; jump services; }}
  chain nat-postrouting {{ type nat hook postrouting priority srcnat; jump masquerading; }}
}}
"
    )
}

/// A table that answers the SYNs to a Service's address with cookies, as nft(8) describes it.
pub(super) fn synproxy(address: IpAddr) -> String {
    let ip = family_of(address).pick("ip", "ip6");
    let to_service = format!("{ip} daddr {address} tcp dport {PORT}");
    format!(
        "table {ip} cookies {{
  chain prerouting {{
    type filter hook prerouting priority raw;
    {to_service} tcp flags & (syn | ack) == syn notrack
  }}
  chain forward {{
    type filter hook forward priority filter - 1;
    {to_service} ct state invalid,untracked synproxy mss 1440 wscale 7 timestamp sack-perm
    ct state invalid drop
  }}
}}
"
    )
}

/// The chains of the Services that are `written`, and their elements in the maps. Only
/// these are written, as kube-proxy does it. A chain that exists is replaced.
pub(super) fn services(
    family: Family,
    services: &[Service],
    written: impl Fn(&Service) -> bool,
) -> String {
    let ip = family.pick("ip", "ip6");
    let mut chains = String::new();
    let mut rules = String::new();
    let mut ips = Vec::new();
    let mut addresses = Vec::new();
    let mut ports = Vec::new();
    for service in services.iter().filter(|service| written(service)) {
        let protocol = service.protocol.lower();
        let cluster_ip = service.cluster_ip;
        let name = format!(
            "{:08X}-default/{}/{protocol}/http",
            service.number(),
            service.name
        );
        let mut add = |chain: &str, rule: &str| {
            let _ = writeln!(
                chains,
                "add chain {ip} kube-proxy {chain}\nflush chain {ip} kube-proxy {chain}"
            );
            let _ = writeln!(rules, "add rule {ip} kube-proxy {chain} {rule}");
        };
        let endpoints = service.endpoints.iter().enumerate();
        let choices: Vec<String> = endpoints
            .map(|(at, one)| format!("{at} : {} . {}", one.ip(), one.port()))
            .collect();
        let choice = format!(
            "numgen random mod {} map {{ {} }}",
            choices.len(),
            choices.join(", ")
        );
        add(
            &format!("service-{name}"),
            &format!("meta l4proto {protocol} dnat {ip} to {choice}"),
        );
        addresses.push(cluster_ip.to_string());
        ips.push(format!(
            "{cluster_ip} . {protocol} . {PORT} : goto service-{name}"
        ));
        if let Some(port) = service.node_port {
            let mark = format!("meta mark set meta mark or {MASQUERADE_MARK}");
            add(&format!("external-{name}"), &mark);
            let _ = writeln!(
                rules,
                "add rule {ip} kube-proxy external-{name} goto service-{name}"
            );
            ports.push(format!("{protocol} . {port} : goto external-{name}"));
        }
        if let Some(address) = service.external_ip {
            ips.push(format!(
                "{address} . {protocol} . {PORT} : goto external-{name}"
            ));
        }
    }
    chains.push_str(&rules);
    for (map, elements) in [
        ("cluster-ips", addresses),
        ("service-ips", ips),
        ("service-nodeports", ports),
    ] {
        for batch in elements.chunks(BATCH) {
            let _ = writeln!(
                chains,
                "add element {ip} kube-proxy {map} {{ {} }}",
                batch.join(", ")
            );
        }
    }
    chains
}
