//! Services in netfilter, as kube-proxy writes them (`pkg/proxy`).

mod iptables;
mod ipvs;
mod nftables;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_guard::Netns;

use crate::catalog::Service;
use crate::family::{Family, FamilyExt as _, family_of};
use crate::tool::Batch;
pub(crate) use ipvs::ensure_ipvs;

/// The netfilter backend that holds the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Engine {
    /// iptables with its own tables in the kernel.
    IptablesLegacy,
    /// iptables that writes nftables' rules.
    IptablesNft,
    Nftables,
    Ipvs,
}

/// Puts SYNPROXY before the nftables rules of a Service's external address.
pub(crate) fn synproxy(address: IpAddr) -> Vec<Batch> {
    // Otherwise conntrack would pick up the client's ACK as a connection.
    let loose = "/proc/sys/net/netfilter/nf_conntrack_tcp_loose";
    vec![
        Batch::new(&["tee", loose], "0".to_owned()),
        Batch::new(&["nft", "-f", "-"], nftables::synproxy(address)),
    ]
}

/// Masquerades pods' IPv4 packets to other networks, as most CNI plugins do. This turns conntrack
/// on.
pub(crate) fn masquerade_pods() -> Batch {
    let pods = Family::Ipv4.cluster_cidr();
    let table = format!(
        "table ip cni {{
  chain postrouting {{
    type nat hook postrouting priority srcnat + 1;
    ip saddr {pods} ip daddr != {pods} masquerade fully-random
  }}
}}
"
    );
    Batch::new(&["nft", "-f", "-"], table)
}

impl Engine {
    /// Fails if the lab has no rules of a family for this engine.
    pub(crate) fn ensure_family(self, family: Family) -> Result<()> {
        ensure!(
            self != Engine::Ipvs || family == Family::Ipv4,
            "the lab runs this subject with IPv4 only"
        );
        Ok(())
    }

    /// Removes all rules of the family of `node_ip`, and writes those that every node has.
    pub(crate) fn reset(self, node: &Netns, node_ip: IpAddr, timeout: Duration) -> Result<()> {
        let family = family_of(node_ip);
        let iptables = |program| {
            let flush = Batch::new(&[program], "*nat\nCOMMIT\n*filter\nCOMMIT\n".to_owned());
            vec![
                flush,
                Batch::new(&[program, "--noflush"], iptables::base(family)),
            ]
        };
        let batches = match self {
            Engine::IptablesLegacy => {
                iptables(family.pick("iptables-legacy-restore", "ip6tables-legacy-restore"))
            }
            Engine::IptablesNft => {
                iptables(family.pick("iptables-nft-restore", "ip6tables-nft-restore"))
            }
            Engine::Nftables => vec![Batch::new(&["nft", "-f", "-"], nftables::base(node_ip))],
            Engine::Ipvs => {
                ensure_ipvs()?;
                ipvs::base()
            }
        };
        Batch::run_all(&batches, node, timeout).map(drop)
    }

    /// The rules of all Services, of which those that are `changed` have no chains yet, or others.
    pub(crate) fn rules(
        self,
        node_ip: IpAddr,
        services: &[Service],
        changed: impl Fn(&Service) -> bool,
    ) -> Vec<Batch> {
        let family = family_of(node_ip);
        let iptables = |program| {
            vec![Batch::new(
                &[program, "--noflush"],
                iptables::services(family, services, &changed),
            )]
        };
        match self {
            Engine::IptablesLegacy => {
                iptables(family.pick("iptables-legacy-restore", "ip6tables-legacy-restore"))
            }
            Engine::IptablesNft => {
                iptables(family.pick("iptables-nft-restore", "ip6tables-nft-restore"))
            }
            Engine::Nftables => vec![Batch::new(
                &["nft", "-f", "-"],
                nftables::services(family, services, changed),
            )],
            Engine::Ipvs => {
                ipvs::services(node_ip, services.iter().filter(|service| changed(service)))
            }
        }
    }
}
