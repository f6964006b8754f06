//! Rules of kube-proxy's iptables mode, as input of `iptables-restore`.
//!
//! Chains and matches are those that kube-proxy 1.36.2 writes for Services without session affinity
//! and with the traffic policy `Cluster`, on a kernel without nfacct. Names of chains have its
//! length, but contain a number instead of a hash.

use std::fmt::Write as _;

use crate::catalog::{MASQUERADE_MARK, PORT, Service};
use crate::family::{Family, FamilyExt as _};

/// The chains that every node has, and how packets get there. Written once.
pub(super) fn base(family: Family) -> String {
    let mark = MASQUERADE_MARK;
    let localnet = family.pick(
        "-A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m comment --comment \"block incoming \
         localnet connections\" -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP\n",
        "",
    );
    format!(
        "*filter
:KUBE-NODEPORTS - [0:0]
:KUBE-SERVICES - [0:0]
:KUBE-EXTERNAL-SERVICES - [0:0]
:KUBE-FIREWALL - [0:0]
:KUBE-FORWARD - [0:0]
:KUBE-PROXY-FIREWALL - [0:0]
-A INPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A INPUT -m comment --comment \"kubernetes health check service ports\" -j KUBE-NODEPORTS
-A INPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\" -j KUBE-EXTERNAL-SERVICES
-A INPUT -j KUBE-FIREWALL
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A FORWARD -m comment --comment \"kubernetes forwarding rules\" -j KUBE-FORWARD
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A FORWARD -m conntrack --ctstate NEW -m comment --comment \"kubernetes externally-visible service portals\" -j KUBE-EXTERNAL-SERVICES
-A OUTPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes load balancer firewall\" -j KUBE-PROXY-FIREWALL
-A OUTPUT -m conntrack --ctstate NEW -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A OUTPUT -j KUBE-FIREWALL
{localnet}-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m comment --comment \"kubernetes forwarding rules\" -m mark --mark {mark}/{mark} -j ACCEPT
-A KUBE-FORWARD -m comment --comment \"kubernetes forwarding conntrack rule\" -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:KUBE-SERVICES - [0:0]
:KUBE-NODEPORTS - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-MARK-MASQ - [0:0]
-A PREROUTING -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A OUTPUT -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A POSTROUTING -m comment --comment \"kubernetes postrouting rules\" -j KUBE-POSTROUTING
-A KUBE-POSTROUTING -m mark ! --mark {mark}/{mark} -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark {mark}
-A KUBE-POSTROUTING -m comment --comment \"kubernetes service traffic requiring SNAT\" -j MASQUERADE --random-fully
-A KUBE-MARK-MASQ -j MARK --or-mark {mark}
COMMIT
"
    )
}

/// The table that leads to all Services, and the chains of those that are `detailed`. Other
/// chains stay as they are. kube-proxy writes only changed ones, too, but always the whole table.
pub(super) fn services(
    family: Family,
    services: &[Service],
    detailed: impl Fn(&Service) -> bool,
) -> String {
    let mut chains = String::new();
    let mut table = String::new();
    let mut rules = String::new();
    let _ = writeln!(
        chains,
        "*nat\n:KUBE-SERVICES - [0:0]\n:KUBE-NODEPORTS - [0:0]"
    );
    for service in services {
        let number = service.number();
        let name = &service.name;
        let protocol = service.protocol.lower();
        let ip = service.cluster_ip;
        let _ = writeln!(
            table,
            "-A KUBE-SERVICES -m comment --comment \"default/{name}:http cluster IP\" -m {protocol} -p {protocol} -d {ip} --dport {PORT} -j KUBE-SVC-{number:016X}"
        );
        if let Some(port) = service.node_port {
            let _ = writeln!(
                table,
                "-A KUBE-NODEPORTS -m comment --comment default/{name}:http -m {protocol} -p {protocol} --dport {port} -j KUBE-EXT-{number:016X}"
            );
        }
        if let Some(address) = service.external_ip {
            let _ = writeln!(
                table,
                "-A KUBE-SERVICES -m comment --comment \"default/{name}:http external IP\" -m {protocol} -p {protocol} -d {address} --dport {PORT} -j KUBE-EXT-{number:016X}"
            );
        }
        if detailed(service) {
            detail(service, family.cluster_cidr(), &mut chains, &mut rules);
        }
    }
    table.push_str(
        "-A KUBE-SERVICES -m comment --comment \"kubernetes service nodeports; NOTE: this must be \
         the last rule in this chain\" -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS\n",
    );
    chains + &table + &rules + "COMMIT\n"
}

/// The chains of one Service and of its endpoints.
fn detail(service: &Service, pods: &str, chains: &mut String, rules: &mut String) {
    let number = service.number();
    let name = &service.name;
    let protocol = service.protocol.lower();
    let ip = service.cluster_ip;
    let _ = writeln!(chains, ":KUBE-SVC-{number:016X} - [0:0]");
    if service.node_port.is_some() {
        let _ = writeln!(chains, ":KUBE-EXT-{number:016X} - [0:0]");
        let _ = writeln!(
            rules,
            "-A KUBE-EXT-{number:016X} -m comment --comment \"masquerade traffic for \
             default/{name}:http external destinations\" -j KUBE-MARK-MASQ
-A KUBE-EXT-{number:016X} -j KUBE-SVC-{number:016X}"
        );
    }
    let _ = writeln!(
        rules,
        "-A KUBE-SVC-{number:016X} -m comment --comment \"default/{name}:http cluster IP\" -m {protocol} -p {protocol} -d {ip} --dport {PORT} ! -s {pods} -j KUBE-MARK-MASQ"
    );
    let all = service.endpoints.len();
    for (at, endpoint) in service.endpoints.iter().enumerate() {
        let chain = format!("KUBE-SEP-{number:08X}{at:08X}");
        let share = match all - at {
            1 => String::new(),
            left => format!(
                "-m statistic --mode random --probability {:0.10} ",
                1.0 / left as f64
            ),
        };
        let comment = format!("-m comment --comment default/{name}:http");
        let _ = writeln!(chains, ":{chain} - [0:0]");
        let _ = writeln!(
            rules,
            "-A KUBE-SVC-{number:016X} -m comment --comment \"default/{name}:http -> {endpoint}\" \
             {share}-j {chain}
-A {chain} {comment} -s {} -j KUBE-MARK-MASQ
-A {chain} {comment} -m {protocol} -p {protocol} -j DNAT --to-destination {endpoint}",
            endpoint.ip()
        );
    }
}
