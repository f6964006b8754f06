//! kube-proxy's IPVS mode: virtual servers, their addresses on the node, and the sets and rules
//! that masquerade. kube-proxy has the addresses on a dummy interface; here they are on the
//! loopback.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, ensure};

use crate::catalog::{MASQUERADE_MARK, PORT, Service};
use crate::family::{Family, FamilyExt as _};
use crate::tool::Batch;

const SETS: [(&str, &str); 4] = [
    ("KUBE-CLUSTER-IP", "hash:ip,port maxelem 131072"),
    ("KUBE-EXTERNAL-IP", "hash:ip,port"),
    ("KUBE-NODE-PORT-TCP", "bitmap:port range 0-65535"),
    ("KUBE-NODE-PORT-UDP", "bitmap:port range 0-65535"),
];

/// Fails if the kernel has no IPVS.
pub(crate) fn ensure_ipvs() -> Result<()> {
    ensure!(
        Path::new("/proc/net/ip_vs").exists(),
        "the kernel has no IPVS, or `modprobe ip_vs` has not loaded it"
    );
    Ok(())
}

/// The base rules of every node, without any Service.
pub(super) fn base() -> Vec<Batch> {
    let mark = MASQUERADE_MARK;
    let pods = Family::Ipv4.cluster_cidr();
    let sets = SETS
        .map(|(name, kind)| format!("create {name} {kind}\nflush {name}\n"))
        .concat();
    let rules = format!(
        "*nat
:KUBE-SERVICES - [0:0]
:KUBE-NODE-PORT - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-MARK-MASQ - [0:0]
-A PREROUTING -j KUBE-SERVICES
-A OUTPUT -j KUBE-SERVICES
-A POSTROUTING -j KUBE-POSTROUTING
-A KUBE-SERVICES -s 127.0.0.0/8 -j RETURN
-A KUBE-SERVICES ! -s {pods} -m set --match-set KUBE-CLUSTER-IP dst,dst -j KUBE-MARK-MASQ
-A KUBE-SERVICES -m set --match-set KUBE-EXTERNAL-IP dst,dst -j KUBE-MARK-MASQ
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODE-PORT
-A KUBE-SERVICES -m set --match-set KUBE-CLUSTER-IP dst,dst -j ACCEPT
-A KUBE-NODE-PORT -p tcp -m set --match-set KUBE-NODE-PORT-TCP dst -j KUBE-MARK-MASQ
-A KUBE-NODE-PORT -p udp -m set --match-set KUBE-NODE-PORT-UDP dst -j KUBE-MARK-MASQ
-A KUBE-POSTROUTING -m mark ! --mark {mark}/{mark} -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark {mark}
-A KUBE-POSTROUTING -j MASQUERADE --random-fully
-A KUBE-MARK-MASQ -j MARK --or-mark {mark}
COMMIT
"
    );
    vec![
        Batch::new(&["ipvsadm", "--clear"], String::new()),
        Batch::new(
            &["ip", "address", "flush", "dev", "lo", "scope", "global"],
            String::new(),
        ),
        Batch::new(&["tee", "/proc/sys/net/ipv4/vs/conntrack"], "1".to_owned()),
        Batch::new(&["ipset", "restore", "-exist"], sets),
        Batch::new(&["iptables-restore"], rules),
    ]
}

/// Adds Services, or replaces an endpoint of those that have a replaced one.
pub(super) fn services<'a>(
    node: IpAddr,
    services: impl Iterator<Item = &'a Service>,
) -> Vec<Batch> {
    let mut servers = String::new();
    let mut addresses = String::new();
    let mut sets = String::new();
    for service in services {
        let protocol = service.protocol.lower();
        let ip = service.cluster_ip;
        let frontends = [
            Some(format!("{ip}:{PORT}")),
            service.node_port.map(|port| format!("{node}:{port}")),
            service.external_ip.map(|ip| format!("{ip}:{PORT}")),
        ];
        for frontend in frontends.into_iter().flatten() {
            let server = format!("--{protocol}-service {frontend}");
            let (first, added) = match service.replaced {
                Some(former) => (
                    format!("-d {server} -r {former}"),
                    service.endpoints.len() - 1,
                ),
                None => (format!("-A {server} -s rr"), 0),
            };
            let _ = writeln!(servers, "{first}");
            for endpoint in &service.endpoints[added..] {
                let _ = writeln!(servers, "-a {server} -r {endpoint} -m -w 1");
            }
        }
        if service.replaced.is_none() {
            let _ = writeln!(addresses, "address add {ip}/32 dev lo");
            let _ = writeln!(sets, "add KUBE-CLUSTER-IP {ip},{protocol}:{PORT}");
            if let Some(ip) = service.external_ip {
                let _ = writeln!(addresses, "address add {ip}/32 dev lo");
                let _ = writeln!(sets, "add KUBE-EXTERNAL-IP {ip},{protocol}:{PORT}");
            }
        }
        if let Some(port) = service.node_port {
            let _ = writeln!(
                sets,
                "add KUBE-NODE-PORT-{} {port}",
                protocol.to_uppercase()
            );
        }
    }
    let batches: [(&[&str], String); 3] = [
        (&["ipset", "restore", "-exist"], sets),
        (&["ip", "-batch", "-"], addresses),
        (&["ipvsadm", "--restore"], servers),
    ];
    batches
        .into_iter()
        .filter(|(_, input)| !input.is_empty())
        .map(|(words, input)| Batch::new(words, input))
        .collect()
}
