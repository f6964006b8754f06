//! What would change if a service proxy took its node over from kube-proxy.

use serde::{Deserialize, Serialize};
use skep_netmodel::Bypass;

use crate::v1;

/// The answer for the noun `preflight`. Findings are pairs of a reason and a message.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Preflight {
    /// The kernel's release. It has accepted all programs.
    pub kernel: String,
    /// Addresses and ports of Services in the tables.
    pub frontends: usize,
    /// Time from the arrival of a changed EndpointSlice to its write in the kernel.
    pub programming: v1::Timing,
    /// `None` if it does not answer.
    pub kube_proxy: Option<KubeProxy>,
    /// The chains that may drop or divert forwarded packets, whether they are ignored or not.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chains: Vec<String>,
    /// Why the node must not take over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<(String, String)>,
    /// What would behave differently.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<(String, String)>,
}

/// The settings of the node's kube-proxy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeProxy {
    /// `iptables`, `nftables` or `ipvs`.
    pub mode: String,
    /// The shortest time between two syncs, such as `1s`.
    pub min_sync_period: String,
    /// The mean duration of its syncs, in the slower address family.
    pub sync_mean_ms: Option<f64>,
    /// Whether it hides the address of every client.
    pub masquerade_all: bool,
    /// Whether only some addresses serve node ports.
    pub restricts_node_ports: bool,
    /// The ranges of the addresses that serve node ports, or `primary`. Empty for all addresses.
    #[serde(skip)]
    pub node_port_addresses: Vec<String>,
}

impl Preflight {
    /// Says what a bypass would skip on this node, in place of what was said of another.
    pub fn warn_of_bypass(&mut self, bypass: Bypass) {
        const REASON: &str = "Bypass";
        self.warnings.retain(|(reason, _)| reason != REASON);
        let filters = match &self.chains[..] {
            [] => "no chain drops or diverts forwarded packets now".to_owned(),
            chains => format!("these chains drop or divert packets: {}", chains.join(", ")),
        };
        let effect = match bypass {
            Bypass::Off => return,
            Bypass::Established => {
                "netfilter sees the start and the end of a pod's flow, and one packet per second; \
                 its counters, marks and rate limits miss the rest"
            }
            Bypass::All => {
                "netfilter sees no packet between pods: no filter, NAT, mark or IPsec policy \
                 of the host applies to them"
            }
        };
        let message = format!(
            "with bypass={bypass}, {effect}; {filters}; pods with host ports or bandwidth \
             limits are exempt; Skep sets nf_conntrack_tcp_be_liberal"
        );
        self.warnings.push((REASON.to_owned(), message));
    }
}
