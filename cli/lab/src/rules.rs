//! Services in netfilter, as kube-proxy writes them (`pkg/proxy`).

mod iptables;
mod ipvs;
mod nftables;

use std::time::Duration;

use anyhow::Result;
use skep_guard::Netns;

use crate::catalog::Service;
use crate::tool::Batch;
pub(crate) use ipvs::ensure_ipvs;

/// The pods' addresses. Others get the node's address on their way to a Service.
const CLUSTER_CIDR: &str = "10.42.0.0/16";
/// The mark of packets that get the node's address.
const MASQUERADE_MARK: &str = "0x4000";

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

impl Engine {
    /// Removes all rules and writes those that every node has.
    pub(crate) fn reset(self, node: &Netns, timeout: Duration) -> Result<()> {
        let iptables = |program| {
            let flush = Batch::new(&[program], "*nat\nCOMMIT\n*filter\nCOMMIT\n".to_owned());
            vec![flush, Batch::new(&[program, "--noflush"], iptables::base())]
        };
        let batches = match self {
            Engine::IptablesLegacy => iptables("iptables-legacy-restore"),
            Engine::IptablesNft => iptables("iptables-nft-restore"),
            Engine::Nftables => vec![Batch::new(&["nft", "-f", "-"], nftables::base())],
            Engine::Ipvs => {
                ensure_ipvs()?;
                ipvs::base()
            }
        };
        Batch::run_all(&batches, node, timeout).map(drop)
    }

    /// The rules of all Services, of which those that are `changed` have no chains yet, or others.
    pub(crate) fn rules(self, services: &[Service], changed: impl Fn(&Service) -> bool) -> Vec<Batch> {
        let iptables = |program| vec![Batch::new(&[program, "--noflush"], iptables::services(services, &changed))];
        match self {
            Engine::IptablesLegacy => iptables("iptables-legacy-restore"),
            Engine::IptablesNft => iptables("iptables-nft-restore"),
            Engine::Nftables => vec![Batch::new(&["nft", "-f", "-"], nftables::services(services, changed))],
            Engine::Ipvs => ipvs::services(services.iter().filter(|service| changed(service))),
        }
    }
}
