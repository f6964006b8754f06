//! The options of a node's network: its mode, the node's identity, and the flags.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use skep_bpf::{Bypass, Chaining, Sizes, Xdp};
use skep_cni::{OVERHEAD_V4, OVERHEAD_V6, OVERLAY, WIREGUARD_OVERHEAD_V4, WIREGUARD_OVERHEAD_V6};
use skep_netmodel::{Encryption, RoutingMode};

use crate::mode::Mode;
use crate::settings::{
    DnsSettings, Handover, NetworkSettings, ParseError, StandaloneSettings, parse_domain,
};

/// The longest name of a Node object.
const NODE_NAME_LEN_MAX: usize = 253;
/// The longest name that the kernel accepts for an interface.
const INTERFACE_NAME_LEN_MAX: usize = 15;

/// The options of a node's network, in any mode. They do not change while it runs.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Which parts and loops run.
    pub mode: Mode,
    /// The name of the Node object.
    pub name: String,
    /// The directory for `run/`, `cni/`, `dns/` and `bgp/`.
    pub state_dir: PathBuf,
    /// The labels with which the Node registers.
    pub labels: BTreeMap<String, String>,
    /// The node's own addresses, the primary one first.
    pub node_ips: Vec<IpAddr>,
    /// The external interfaces. The first one leads to the other nodes. Missing interfaces are
    /// added when they appear.
    pub interfaces: Vec<String>,
    /// The ranges of this node's pod addresses. Empty if another CNI plugin assigns them.
    pub pod_cidrs: Vec<IpNet>,
    /// The ranges of Services' cluster IPs.
    pub service_cidrs: Vec<IpNet>,
    /// Whether the network stops with the daemon. Otherwise the next daemon adopts it.
    pub teardown: bool,
    /// The datapath, routing and flow export flags.
    pub settings: NetworkSettings,
    /// The DNS flags.
    pub dns: DnsSettings,
    /// The flags of `skep node --only`.
    pub standalone: StandaloneSettings,
}

/// An invalid option. Each message starts with the option's name.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    /// The node's name is not a DNS subdomain.
    #[error(
        "name: {0:?} is not a DNS subdomain: up to {NODE_NAME_LEN_MAX} of a-z, 0-9, '-' and '.', \
         with a letter or digit first and last"
    )]
    NodeName(String),
    /// The state directory is a relative path.
    #[error("state_dir: {0:?} is not an absolute path")]
    RelativeStateDir(PathBuf),
    /// The node has no address.
    #[error("node_ips: at least one address is required")]
    NoAddress,
    /// The node has two addresses of one family.
    #[error("node_ips: at most one of each address family is allowed")]
    DuplicateFamily,
    /// The name cannot be that of an external interface.
    #[error("interfaces: {0:?} is not a valid external interface name")]
    InterfaceName(String),
    /// There is a tunnel, but no interface to carry it.
    #[error("interfaces: a tunnel requires an egress interface")]
    TunnelWithoutInterface,
    /// XDP forwarding would bypass WireGuard.
    #[error("xdp: native would forward packets without encryption: use auto or off")]
    XdpWithEncryption,
    /// Only chained pods have a bypass.
    #[error("bypass: {0} requires --only chained")]
    Bypass(Bypass),
    /// The cluster's domain is not a DNS name.
    #[error("cluster_domain: {0}")]
    ClusterDomain(ParseError),
}

impl Options {
    /// Checks that the options fit together.
    ///
    /// # Errors
    /// The first invalid option.
    pub fn validate(&self) -> Result<(), OptionsError> {
        validate_node_name(&self.name)?;
        if !self.state_dir.is_absolute() {
            return Err(OptionsError::RelativeStateDir(self.state_dir.clone()));
        }
        match self.node_ips[..] {
            [] => return Err(OptionsError::NoAddress),
            [_] => {}
            [first, second] if first.is_ipv4() != second.is_ipv4() => {}
            _ => return Err(OptionsError::DuplicateFamily),
        }
        for name in &self.interfaces {
            validate_interface_name(name)?;
        }

        if self.standalone.bypass != Bypass::Off && self.mode != Mode::Chained {
            return Err(OptionsError::Bypass(self.standalone.bypass));
        }

        // A service proxy ignores the flags below, so they cannot keep it from starting.
        if !self.mode.has_pod_network() {
            return Ok(());
        }
        if self.has_tunnel() && self.interfaces.is_empty() {
            return Err(OptionsError::TunnelWithoutInterface);
        }
        if self.is_encrypted() && self.settings.xdp == Xdp::Native {
            return Err(OptionsError::XdpWithEncryption);
        }
        parse_domain(&self.dns.cluster_domain).map_err(OptionsError::ClusterDomain)?;
        Ok(())
    }

    /// Whether the node has a tunnel device. Encryption needs one too, because WireGuard carries
    /// the tunnel's packets (ADR 324).
    #[must_use]
    pub fn has_tunnel(&self) -> bool {
        let is_wanted = self.settings.routing == RoutingMode::Vxlan || self.is_encrypted();
        self.mode.has_pod_network() && is_wanted
    }

    /// The bytes that the tunnel and encryption add to a pod's packet.
    #[must_use]
    pub fn overhead(&self) -> u32 {
        if !self.has_tunnel() {
            return 0;
        }
        let tunnel = if self.is_over_ipv6() {
            OVERHEAD_V6
        } else {
            OVERHEAD_V4
        };
        tunnel.saturating_add(self.wireguard_overhead())
    }

    pub(crate) fn wireguard_overhead(&self) -> u32 {
        match self.settings.encryption {
            Encryption::None => 0,
            _ if self.is_over_ipv6() => WIREGUARD_OVERHEAD_V6,
            _ => WIREGUARD_OVERHEAD_V4,
        }
    }

    /// The MTU of an interface to whose packets tunnels add `overhead` bytes.
    pub(crate) const fn mtu(&self, overhead: u32) -> skep_cni::Mtu {
        skep_cni::Mtu {
            underlay: self.settings.mtu,
            overhead,
        }
    }

    /// Whether WireGuard is on, in the strict or the permissive mode.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.settings.encryption != Encryption::None
    }

    pub(crate) fn requires_encryption(&self) -> bool {
        self.settings.encryption == Encryption::Required
    }

    /// Whether every node is reached through the tunnel. Otherwise only WireGuard peers are.
    pub(crate) fn routes_all_through_tunnel(&self) -> bool {
        self.settings.routing == RoutingMode::Vxlan || self.requires_encryption()
    }

    /// Outer headers have the family of the node's first address.
    fn is_over_ipv6(&self) -> bool {
        self.node_ips.first().is_some_and(IpAddr::is_ipv6)
    }

    /// The addresses of the node's DNS server. Empty if it runs none.
    pub(crate) fn dns_addresses(&self) -> &[IpAddr] {
        // Under another kubelet, the cluster's own DNS server stays in effect.
        if self.mode == Mode::Node && self.dns.serve_dns {
            &self.dns.cluster_dns
        } else {
            &[]
        }
    }

    /// How the node takes turns with kube-proxy, if it does.
    pub(crate) fn handover(&self) -> Option<Handover> {
        self.standalone.handover(self.mode)
    }

    /// The node's directory in bpffs.
    pub(crate) fn pin_dir(&self) -> PathBuf {
        skep_bpf::pin_dir(&self.name)
    }

    /// The loader's options. `sizes` is the estimate for this cluster, which flags override.
    pub(crate) fn datapath(
        &self,
        cgroup: &Path,
        pods_cgroup: &Path,
        sizes: Sizes,
    ) -> skep_bpf::Options {
        let settings = &self.settings;
        let mut options = skep_bpf::Options::new(self.pin_dir(), cgroup);
        pods_cgroup.clone_into(&mut options.pods_cgroup);
        options.addresses.clone_from(&self.node_ips);
        options.starts_detached = self.handover().is_some();

        options.routed_cluster_ips = settings
            .routed_cluster_ips
            .unwrap_or(self.mode.replaces_kube_proxy());
        options.xdp = settings.xdp;
        options.xdp_drivers.clone_from(&settings.xdp_drivers);
        options.tunnel_bypass = !settings.no_tunnel_bypass;
        options.traffic_accounting = !settings.no_traffic_accounting;
        options.flood_threshold = settings
            .flood_threshold
            .unwrap_or(skep_bpf::FLOOD_THRESHOLD);
        options.timeouts = settings.conntrack_timeouts.unwrap_or_default();
        options.sizes = sizes;
        options.sizes.by_name = settings.bpf_map_sizes.unwrap_or_default();
        if let Some(connections) = settings.conntrack_max {
            options.sizes.connections = connections;
        }
        if let Some(ports) = &settings.snat_port_range {
            options.nat_ports = ports.clone();
        }
        if let Some(ports) = &self.standalone.node_port_range {
            options.node_ports = ports.clone();
        }

        if self.mode.has_pod_network() {
            options.masquerade = true;
            options.overlay = self.has_tunnel().then(|| OVERLAY.to_owned());
            options.tunnel_port = settings.tunnel_port;
            options.has_mixed_routing = self.has_tunnel() && !self.routes_all_through_tunnel();
            options.requires_encryption = self.requires_encryption();
        } else {
            options.foreign_pods = true;
            options.chaining = (self.mode == Mode::Chained).then(|| Chaining {
                bypass: self.standalone.bypass,
                cluster_cidrs: self.standalone.cluster_cidr.clone(),
            });
            options
                .ignored_chains
                .clone_from(&self.standalone.ignore_chains);
        }
        options
    }

    /// The options of the pods' addresses and interfaces.
    pub(crate) fn pod_network(&self) -> skep_cni::Options {
        skep_cni::Options {
            pod_cidrs: self.pod_cidrs.clone(),
            snat_addresses: self.settings.snat_addresses,
            node_ips: self.node_ips.clone(),
            interface: self.interfaces.first().cloned(),
            lease_file: self.state_dir.join("cni/leases.json"),
            mtu: self.mtu(self.overhead()),
            netkit: self.settings.netkit,
            netns: None,
        }
    }
}

/// Checks that a node's name is safe as a part of a path.
///
/// # Errors
/// The name is not a DNS subdomain.
pub fn validate_node_name(name: &str) -> Result<(), OptionsError> {
    let is_allowed = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.')
    };
    let is_valid = (1..=NODE_NAME_LEN_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with(['-', '.'])
        && !name.ends_with(['-', '.']);
    if !is_valid {
        return Err(OptionsError::NodeName(name.to_owned()));
    }
    Ok(())
}

/// Follows the kernel's `dev_valid_name`, and also refuses the loopback interface.
fn validate_interface_name(name: &str) -> Result<(), OptionsError> {
    let is_valid = (1..=INTERFACE_NAME_LEN_MAX).contains(&name.len())
        && !matches!(name, "." | ".." | "lo")
        && !name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace());
    if !is_valid {
        return Err(OptionsError::InterfaceName(name.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid(mode: Mode) -> Options {
        Options {
            mode,
            name: "ip-192-0-2-1.example".to_owned(),
            state_dir: PathBuf::from("/var/lib/skep/x"),
            node_ips: vec!["192.0.2.1".parse().unwrap()],
            interfaces: vec!["eth0".to_owned()],
            ..Options::default()
        }
    }

    #[test]
    fn each_bad_option_is_named_in_every_mode() {
        type Change = fn(&mut Options);
        let cases: [(Change, &str); 8] = [
            (|it| it.name = "../x".to_owned(), "name"),
            (|it| it.name = "..".to_owned(), "name"),
            (|it| it.name.clear(), "name"),
            (|it| it.standalone.bypass = Bypass::All, "bypass"),
            (|it| it.state_dir = "x".into(), "state_dir"),
            (|it| it.node_ips.clear(), "node_ips"),
            (|it| it.node_ips.push([192, 0, 2, 2].into()), "node_ips"),
            (|it| it.interfaces.push(String::new()), "interfaces"),
        ];
        for mode in [Mode::Node, Mode::Network, Mode::ServiceProxy, Mode::Observe] {
            valid(mode).validate().unwrap();
            assert!(valid(mode).pin_dir().ends_with("ip-192-0-2-1_example"));
            for (change, field) in cases {
                let mut options = valid(mode);
                change(&mut options);
                let error = options.validate().unwrap_err().to_string();
                assert!(error.starts_with(&format!("{field}: ")), "{error}");
            }
        }
    }

    #[test]
    fn invalid_interface_names_are_refused() {
        for good in ["eth1", "bond0.100", "enp0s31f6"] {
            assert!(validate_interface_name(good).is_ok(), "{good}");
        }
        for bad in ["", "lo", "..", "a/b", "eth0 eth1", "sixteen-letters-"] {
            assert!(validate_interface_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_service_proxy_ignores_the_flags_of_the_pod_network() {
        let datapath = |mode| {
            let mut options = valid(mode);
            options.settings.encryption = Encryption::Required;
            options.settings.conntrack_max = Some(64);
            options.datapath(Path::new("/"), Path::new("/"), Sizes::default())
        };

        let own = datapath(Mode::Network);
        assert!(own.overlay.is_some() && own.requires_encryption && own.masquerade);
        assert!(!own.foreign_pods && !own.starts_detached);

        let proxy = datapath(Mode::ServiceProxy);
        assert!(proxy.overlay.is_none() && !proxy.requires_encryption && !proxy.masquerade);
        assert!(proxy.foreign_pods && !proxy.starts_detached);
        assert_eq!([own.sizes.connections, proxy.sizes.connections], [64, 64]);
        assert!(datapath(Mode::Observe).starts_detached);
    }

    #[test]
    fn cluster_ips_are_routed_by_default_where_kube_proxy_is_replaced() {
        let is_routed = |mode, flag| {
            let mut options = valid(mode);
            options.settings.routed_cluster_ips = flag;
            let datapath = options.datapath(Path::new("/"), Path::new("/"), Sizes::default());
            datapath.routed_cluster_ips
        };
        for mode in [Mode::Node, Mode::Network, Mode::ServiceProxy, Mode::Observe] {
            assert_eq!(
                [None, Some(false), Some(true)].map(|flag| is_routed(mode, flag)),
                [mode != Mode::Node, false, true]
            );
        }
    }

    #[test]
    fn only_a_whole_node_serves_dns() {
        let serves = |mode| {
            let mut options = valid(mode);
            options.dns.cluster_dns.push([10, 96, 0, 10].into());
            !options.dns_addresses().is_empty()
        };
        let modes = [Mode::Node, Mode::Network, Mode::ServiceProxy];
        assert_eq!(modes.map(serves), [true, false, false]);
    }
}
