//! The options of a node's network.

use std::collections::BTreeMap;
use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, Result, anyhow, ensure};
use ipnet::IpNet;
use skep_bpf::{MapSizes, Timeouts, Xdp};
use skep_cni::{OVERHEAD_V4, OVERHEAD_V6, WIREGUARD_OVERHEAD_V4, WIREGUARD_OVERHEAD_V6};
use skep_dns::{Name, Stub};
use skep_netmodel::{Encryption, RoutingMode, ServiceTranslation};
use skep_observe::FlowExport;

use crate::interfaces;

/// The options of a node's network. They do not change while it runs.
#[derive(Debug, Clone)]
pub struct Options {
    /// The name of the Node object.
    pub name: String,
    /// The directory for `run/`, `cni/` and `bgp/`.
    pub state_dir: PathBuf,
    /// The labels with which the Node registers.
    pub labels: BTreeMap<String, String>,
    /// The node's own addresses, the primary one first.
    pub node_ips: Vec<IpAddr>,
    /// The external interfaces. The first one leads to the other nodes.
    pub interfaces: Vec<String>,
    /// The ranges of this node's pod addresses.
    pub pod_cidrs: Vec<IpNet>,
    /// The ranges of Services' cluster IPs.
    pub service_cidrs: Vec<IpNet>,
    /// The addresses at which the node answers DNS queries. If empty, it runs no DNS server.
    pub dns_addresses: Vec<IpAddr>,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The file with the DNS servers for names outside the cluster.
    pub resolv_conf: PathBuf,
    /// Domains outside the cluster that have DNS servers of their own.
    pub stub_domains: Vec<StubDomain>,
    /// Minimum time for which a policy with domain names allows a resolved address.
    pub fqdn_ttl_min_s: u32,
    /// How packets reach the pods of other nodes.
    pub routing: RoutingMode,
    /// The UDP port of the tunnel.
    pub tunnel_port: u16,
    /// How they are encrypted.
    pub encryption: Encryption,
    /// TCP ports that no NodeNetworkPolicy closes, besides the defaults.
    pub failsafe_ports: Vec<u16>,
    /// Where flows are exported.
    pub flow_export: FlowExport,
    /// How packets from outside reach backends on other hosts.
    pub xdp: Xdp,
    /// Size of the connection table; `None` to choose it by the machine's memory.
    pub conntrack_max: Option<u32>,
    /// Whether the bytes of connections are counted.
    pub traffic_accounting: bool,
    /// Idle timeouts of tracked connections.
    pub conntrack_timeouts: Timeouts,
    /// Sizes of new maps.
    pub map_sizes: MapSizes,
    /// SNAT source ports; `None` for the default.
    pub snat_ports: Option<RangeInclusive<u16>>,
    /// The API server's range of node ports; `None` for the default.
    pub node_ports: Option<RangeInclusive<u16>>,
    /// Where connections to Services are translated, for pods that do not choose.
    pub service_translation: ServiceTranslation,
    /// Whether pods get netkit interfaces, if the kernel has them.
    pub netkit: bool,
    /// Whether packets from pods leave the cluster with the node's address as their source.
    pub masquerade: bool,
    /// Prefixes to which packets are not masqueraded.
    pub masquerade_except: Vec<IpNet>,
    /// Whether announced addresses are withdrawn when the loops stop.
    pub teardown: bool,
}

impl Options {
    /// Checks the names of the interfaces and the cluster's domain.
    ///
    /// # Errors
    /// The first invalid option, by name.
    pub fn validate(&self) -> Result<()> {
        interfaces::validate(&self.interfaces)?;
        ensure!(
            !self.has_tunnel() || !self.interfaces.is_empty(),
            "interfaces: a tunnel requires an egress interface"
        );
        ensure!(
            self.encryption == Encryption::None || self.xdp != Xdp::Native,
            "xdp: native would forward packets without encryption: use auto or off"
        );
        parse_domain(&self.cluster_domain)
            .map(drop)
            .map_err(|error| anyhow!("cluster_domain: {error}"))
    }

    /// Whether the node has a tunnel device. WireGuard carries the tunnel's packets.
    #[must_use]
    pub fn has_tunnel(&self) -> bool {
        self.routing == RoutingMode::Vxlan || self.encryption != Encryption::None
    }

    /// The bytes that the tunnel and encryption add to a pod's packet.
    #[must_use]
    pub fn overhead(&self) -> u32 {
        let tunnel = if self.is_over_ipv6() {
            OVERHEAD_V6
        } else {
            OVERHEAD_V4
        };
        if self.has_tunnel() {
            tunnel.saturating_add(self.wireguard_overhead())
        } else {
            0
        }
    }

    pub(crate) fn wireguard_overhead(&self) -> u32 {
        match self.encryption {
            Encryption::None => 0,
            _ if self.is_over_ipv6() => WIREGUARD_OVERHEAD_V6,
            _ => WIREGUARD_OVERHEAD_V4,
        }
    }

    /// Otherwise only nodes with which WireGuard works are reached through the tunnel.
    pub(crate) fn routes_all_through_tunnel(&self) -> bool {
        self.routing == RoutingMode::Vxlan || self.encryption == Encryption::Required
    }

    /// Outer headers have the family of the node's first address.
    fn is_over_ipv6(&self) -> bool {
        self.node_ips.first().is_some_and(IpAddr::is_ipv6)
    }

    /// The node's directory in bpffs.
    pub(crate) fn pin_dir(&self) -> PathBuf {
        skep_bpf::pin_dir(&self.name)
    }
}

/// A domain outside the cluster with its DNS servers: `corp.example=192.0.2.1,192.0.2.2:5353`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StubDomain(pub(crate) Stub);

impl FromStr for StubDomain {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (domain, servers) = text.split_once('=').context("expected DOMAIN=ADDRESS,…")?;
        let address = |text: &str| {
            text.parse()
                .or_else(|_| Ok((text.parse::<IpAddr>()?, skep_dns::PORT).into()))
        };
        let servers: Result<Vec<SocketAddr>, AddrParseError> =
            servers.split(',').map(address).collect();
        let servers = servers.with_context(|| format!("DNS servers of {domain}"))?;
        Ok(Self(Stub {
            domain: parse_domain(domain)?,
            servers,
        }))
    }
}

pub(crate) fn parse_domain(text: &str) -> Result<Name> {
    let name = Name::from_ascii(text)
        .ok()
        .filter(|name| name.iter().len() > 0);
    let mut name = name.with_context(|| format!("{text:?} is not a domain"))?;
    name.set_fqdn(true);
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stub_domains_have_servers() {
        let StubDomain(stub) = "corp.example=192.0.2.1:8600,2001:db8::1".parse().unwrap();
        assert_eq!(stub.domain.to_string(), "corp.example.");
        assert_eq!(
            stub.servers,
            ["192.0.2.1:8600", "[2001:db8::1]:53"].map(|text| text.parse().unwrap())
        );
        for (bad, expected) in [
            ("corp.example", "expected DOMAIN=ADDRESS"),
            ("corp.example=", "DNS servers of"),
            ("=192.0.2.1", "is not a domain"),
            ("a..b=192.0.2.1", "is not a domain"),
            ("corp.example=ns1", "DNS servers of"),
        ] {
            let error = bad.parse::<StubDomain>().map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
