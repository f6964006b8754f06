//! The flags of a node's network (ADR 370).
//!
//! Each field is the only declaration of its option: the flag, the key in the config file, the
//! default and the help text. The loops read these structs as they were parsed, in every mode.

use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::{Arg, Command};
use ipnet::IpNet;
use skep_bpf::SNAT_ADDRS_MAX;
use skep_bpf::{Bypass, MapSizes, TUNNEL_PORT, Timeouts, XDP_DRIVERS, Xdp};
use skep_cni::{Install, MTU_MIN_V6, SNAT_ADDRESSES_DEFAULT};
use skep_dns::{Name, Stub};
use skep_flags::{duration, ports};
use skep_netmodel::{Algorithm, Encryption, RoutingMode, ServiceTranslation};
use skep_observe::FlowExport;

use crate::mode::Mode;
use crate::socket::socket_path;

/// Datapath, routing and flow export options.
#[derive(Clone, Debug, clap::Args)]
pub struct NetworkSettings {
    /// Routing mode for pods on other nodes: native (direct routes) or vxlan (tunnel).
    #[arg(long, default_value_t = RoutingMode::Native)]
    pub routing: RoutingMode,
    /// The UDP port of the VXLAN tunnel. It must be the same on all nodes.
    #[arg(long, default_value_t = TUNNEL_PORT, value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..))]
    pub tunnel_port: u16,
    /// The MTU of the network between the nodes. Pods get it less the headers of the tunnel and of
    /// encryption [default: that of the first --interface].
    #[arg(long, value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(i64::from(MTU_MIN_V6)..=65_535))]
    pub mtu: Option<u32>,
    /// Send all tunnel packets through the VXLAN device, so that the host's firewall sees each one.
    #[arg(long)]
    pub no_tunnel_bypass: bool,
    /// Encryption of pods' traffic between nodes: none, wireguard, or wireguard-permissive, which
    /// also talks to nodes without it, to turn it on in a running cluster.
    #[arg(long, default_value_t = Encryption::None, value_name = "MODE")]
    pub encryption: Encryption,
    /// TCP ports that no NodeNetworkPolicy closes, besides 22 and the cluster's own.
    #[arg(long, value_delimiter = ',', value_name = "PORT,…")]
    pub failsafe_ports: Vec<u16>,
    /// Append flow events to this file as JSON lines. It is rotated at 100 MiB.
    #[arg(long, value_name = "FILE")]
    pub flow_export_file: Option<PathBuf>,
    /// Send flow events to this collector, as OTLP logs over gRPC without TLS.
    #[arg(long, value_name = "HOST:PORT", value_parser = FlowExport::parse_collector)]
    pub flow_export_otlp: Option<tonic::transport::Endpoint>,
    /// Export only some flows, e.g. verdict=dropped,refused&port=443. The keys are verdict, pod,
    /// service and port.
    #[arg(long, value_name = "FILTER", value_parser = FlowExport::parse_filter)]
    pub flow_export_filter: Option<skep_observe::v1::WatchFlowsRequest>,
    /// XDP mode for forwarding external traffic to backends on other nodes: native (in the driver),
    /// off (at tc), or auto (native at --xdp-drivers, while a Service has such backends and there
    /// is no tunnel).
    #[arg(long, default_value_t = Xdp::Auto, value_name = "MODE")]
    pub xdp: Xdp,
    /// The drivers at which --xdp auto attaches, as ethtool -i names them.
    #[arg(long, value_delimiter = ',', default_values = XDP_DRIVERS, value_name = "DRIVER,…")]
    pub xdp_drivers: Vec<String>,
    /// Where pods' connections to Services are translated, unless a pod's annotations decide:
    /// socket (in system calls) or packet (outside the pod, as service meshes need).
    #[arg(long, default_value_t = ServiceTranslation::Socket, value_name = "MODE")]
    pub service_translation: ServiceTranslation,
    /// Serve cluster IPs to other hosts that route them to this node, as kube-proxy does [default:
    /// true with --only, otherwise false].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub routed_cluster_ips: Option<bool>,
    /// Size of the connection table [default: 245760, a quarter of that below 2 GiB of memory,
    /// twice from 48 GiB, four times from 96 GiB].
    #[arg(long, value_name = "CONNECTIONS", value_parser = clap::value_parser!(u32).range(64..=1 << 24))]
    pub conntrack_max: Option<u32>,
    /// Idle timeouts of tracked connections [default: tcp-syn-sent=2m, tcp-syn-recv=1m,
    /// tcp-established=120h, tcp-unacknowledged=5m, tcp-fin-wait=2m, tcp-close-wait=5m,
    /// tcp-last-ack=30s, tcp-time-wait=2m, tcp-close=10s, udp=30s, udp-stream=2m, icmp=30s,
    /// generic=10m].
    #[arg(long, value_name = "STATE=DURATION,...", value_parser = conntrack_timeouts)]
    pub conntrack_timeouts: Option<Timeouts>,
    /// Unfinished TCP handshakes from outside per second, above which a Service port answers with
    /// SYN cookies. As many new UDP flows without room are reported as a flood. 0 turns both off
    /// [default: 4096].
    #[arg(long, value_name = "RATE")]
    pub flood_threshold: Option<u32>,
    /// Do not count the bytes of connections for `skep net traffic`, metrics and the dashboard.
    #[arg(long)]
    pub no_traffic_accounting: bool,
    /// Do not ping other nodes to measure loss, latency and the path MTU.
    #[arg(long)]
    pub no_path_probes: bool,
    /// Sizes of eBPF maps, e.g. AFFINITY=100000. Existing maps keep theirs until a reboot.
    #[arg(long, value_name = "MAP=ENTRIES,...")]
    pub bpf_map_sizes: Option<MapSizes>,
    /// Source ports for connections that are masqueraded, or translated to a Service's backend
    /// [default: 1024-65535].
    #[arg(long, value_name = "FIRST-LAST", value_parser = ports::<1024>)]
    pub snat_port_range: Option<RangeInclusive<u16>>,
    /// Addresses at the end of each pod CIDR that no pod gets. The node forwards connections from
    /// them when its own address has no more ports towards a backend. 0, or a power of two up to
    /// 64.
    #[arg(long, default_value_t = SNAT_ADDRESSES_DEFAULT, value_name = "N", value_parser = snat_addresses)]
    pub snat_addresses: u8,
    /// Give new pods netkit interfaces instead of veths, if the kernel has them.
    #[arg(long)]
    pub netkit: bool,
    /// A prefix outside the cluster that can route to pod addresses. Packets to it are not
    /// masqueraded. May be repeated.
    #[arg(long, value_name = "CIDR")]
    pub masquerade_except: Vec<IpNet>,
}

/// DNS options.
#[derive(Clone, Debug, clap::Args)]
pub struct DnsSettings {
    /// The cluster DNS address [default: the tenth address of the first --service-cidr].
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS,…")]
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's domain.
    #[arg(long, default_value = "cluster.local", value_name = "DOMAIN")]
    pub cluster_domain: String,
    /// Serve DNS on this node. If false, another DNS server must listen on the cluster DNS address,
    /// e.g. CoreDNS behind the kube-dns Service.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    pub serve_dns: bool,
    /// Resolver config with the upstream DNS servers [default: /etc/resolv.conf, or the upstream
    /// servers of systemd-resolved].
    #[arg(long, value_name = "FILE")]
    pub resolv_conf: Option<PathBuf>,
    /// An external domain with its own DNS servers. May be repeated.
    #[arg(long = "stub-domain", value_name = "DOMAIN=ADDRESS[:PORT],…")]
    pub stub_domains: Vec<StubDomain>,
    /// Minimum time for which a policy with domain names allows a resolved address, from 1s to 24h.
    /// Raise it for clients that cache addresses beyond their TTL.
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = ttl_s)]
    pub fqdn_min_ttl: u32,
}

/// Options of the modes that run under another kubelet. The command must have the flag `--only`.
#[derive(Clone, Debug, clap::Args)]
pub struct StandaloneSettings {
    /// The cgroup v2 directory whose sockets are load-balanced [default: the root cgroup].
    #[arg(long, requires = "only", value_name = "DIR")]
    pub cgroup_root: Option<PathBuf>,
    /// The directory in which the container runtime keeps the pods' network namespaces.
    #[arg(
        long,
        requires = "only",
        default_value = "/run/netns",
        value_name = "DIR"
    )]
    pub netns_dir: PathBuf,
    /// The container runtime's directory of CNI plugins. The flag is shared with whole nodes.
    #[arg(skip)]
    pub cni_bin_dir: PathBuf,
    /// Its directory of network configurations, likewise.
    #[arg(skip)]
    pub cni_conf_dir: PathBuf,
    /// With --only chained, the runtime's directory with the plugins' results for running pods.
    #[arg(
        long,
        requires = "only",
        default_value = "/var/lib/cni",
        value_name = "DIR"
    )]
    pub cni_cache_dir: PathBuf,
    /// With --only chained, the pods' packets that skip the host's stack and netfilter: none,
    /// established (flows that the host has just forwarded), or all (also all between pods).
    #[arg(long, requires = "only", default_value_t = Bypass::Off, value_name = "PACKETS")]
    pub bypass: Bypass,
    /// With --only network or chained, the ranges that contain all pods' addresses.
    #[arg(long, requires = "only", value_delimiter = ',', value_name = "CIDR,…")]
    pub cluster_cidr: Vec<IpNet>,
    /// The address for /healthz and /livez.
    #[arg(
        long,
        requires = "only",
        default_value = "[::]:10256",
        value_name = "ADDRESS:PORT"
    )]
    pub healthz_bind_address: SocketAddr,
    /// The address for the kubelet's probes, /livez and /readyz.
    #[arg(long, requires = "only", value_name = "ADDRESS:PORT")]
    pub probe_address: Option<SocketAddr>,
    /// Take turns with kube-proxy, and report the state in the Node's condition SkepNetwork
    /// [default: serve at once, and report nothing].
    #[arg(long, requires = "only", value_enum, value_name = "WHEN")]
    pub takeover: Option<TakeoverTrigger>,
    /// Try paths to Services before and after a takeover, and go back if one has stopped working.
    #[arg(long, requires = "only", default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    pub probe_paths: bool,
    /// How long a node that returns to kube-proxy waits for the connections that Skep translates.
    #[arg(long, requires = "only", default_value = "3m", value_name = "DURATION", value_parser = duration)]
    pub drain_timeout: Duration,
    /// How long a node's daemon may be away before kube-proxy returns, from 10s to 24h.
    #[arg(long, requires = "only", default_value = "1m", value_name = "DURATION", value_parser = claim_timeout)]
    pub claim_timeout: Duration,
    /// With --only service-proxy, the algorithm of Services that name none [default: the
    /// counterpart of kube-proxy's IPVS scheduler, or random].
    #[arg(long, requires = "only", value_name = "ALGORITHM", value_parser = algorithm)]
    pub lb_algorithm: Option<Algorithm>,
    /// The API server that the daemon uses, as `HOST:PORT`.
    #[arg(skip)]
    pub api_server: Option<String>,
    /// The API server's --service-node-port-range [default: 30000-32767].
    #[arg(long, requires = "only", value_name = "FIRST-LAST", value_parser = ports::<1>)]
    pub node_port_range: Option<RangeInclusive<u16>>,
    /// With --only service-proxy, the node's addresses that serve node ports: those in these
    /// ranges, or primary for those of its Node [default: as kube-proxy did, or else those of the
    /// Node and of --interface].
    #[arg(long, requires = "only", value_name = "CIDR,…")]
    pub node_port_addresses: Option<NodePortAddresses>,
    /// With --only service-proxy, the chains of netfilter that the packets of Services may skip.
    /// A final * matches any rest. Other chains that drop or divert packets prevent a takeover.
    #[arg(
        long,
        requires = "only",
        value_delimiter = ',',
        value_name = "TABLE/CHAIN,…"
    )]
    pub ignore_chains: Vec<String>,
}

/// The addresses that serve node ports, as kube-proxy's `nodePortAddresses`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodePortAddresses {
    /// The addresses of the Node.
    Primary,
    /// The addresses in these ranges, and all of a family that has none.
    In(Vec<IpNet>),
}

/// The values of `--takeover`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum TakeoverTrigger {
    /// While the Node has the label network.skep.io/service-proxy=skep.
    Label,
    /// As label, while kube-proxy keeps running with its rules and health ports.
    Alongside,
    /// As soon as the tables are complete.
    Always,
}

/// When a service proxy serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serve {
    /// Never: the proxy only observes.
    Never,
    /// While its Node has [`SWITCH_LABEL`](crate::SWITCH_LABEL).
    ByLabel,
    /// As soon as its tables are complete.
    Always,
}

/// How a service proxy takes turns with kube-proxy.
#[derive(Clone, Copy, Debug)]
pub struct Handover {
    /// When Skep serves.
    pub serve: Serve,
    /// Whether kube-proxy stays on the nodes that Skep serves.
    pub keeps_kube_proxy: bool,
    /// Whether a node goes back if a path has stopped working in its takeover.
    pub probes_paths: bool,
    /// How long open connections may delay the return to kube-proxy.
    pub drain_timeout: Duration,
    /// How long the daemon may fail to renew its claim on the node.
    pub claim_timeout: Duration,
    /// The address of kube-proxy's `/healthz`.
    pub healthz: SocketAddr,
}

/// A domain outside the cluster with its DNS servers: `corp.example=192.0.2.1,192.0.2.2:5353`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StubDomain(pub(crate) Stub);

/// A flag's value that cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The text does not have the form that is described.
    #[error("expected {0}")]
    Expected(&'static str),
    /// The text is not a DNS name.
    #[error("{0:?} is not a domain")]
    Domain(String),
    /// A server of a stub domain is not an address.
    #[error("DNS servers of {domain}")]
    StubServers {
        /// The stub domain.
        domain: String,
        /// What is wrong with the address.
        source: AddrParseError,
    },
    /// A duration is malformed.
    #[error(transparent)]
    Duration(#[from] skep_flags::Error),
    /// The datapath refuses a conntrack timeout.
    #[error(transparent)]
    Timeout(Box<dyn std::error::Error + Send + Sync>),
}

impl NetworkSettings {
    pub(crate) fn flow_export(&self) -> FlowExport {
        FlowExport {
            file: self.flow_export_file.clone(),
            otlp: self.flow_export_otlp.clone(),
            filter: self.flow_export_filter.clone().unwrap_or_default(),
        }
    }
}

impl DnsSettings {
    /// The file that lists the DNS servers for names outside the cluster.
    #[must_use]
    pub fn resolv_conf(&self) -> &Path {
        let default = Path::new("/etc/resolv.conf");
        self.resolv_conf.as_deref().unwrap_or(default)
    }
}

impl StandaloneSettings {
    /// How a service proxy takes turns with kube-proxy. Without a handover, Skep serves at once and
    /// does not report its state on the Node.
    #[must_use]
    pub fn handover(&self, mode: Mode) -> Option<Handover> {
        let serve = match (mode, self.takeover) {
            (Mode::Observe, _) => Serve::Never,
            (Mode::Node | Mode::Network, _) | (_, None) => return None,
            (_, Some(TakeoverTrigger::Label | TakeoverTrigger::Alongside)) => Serve::ByLabel,
            (_, Some(TakeoverTrigger::Always)) => Serve::Always,
        };
        Some(Handover {
            serve,
            keeps_kube_proxy: matches!(self.takeover, Some(TakeoverTrigger::Alongside)),
            probes_paths: self.probe_paths,
            drain_timeout: self.drain_timeout,
            claim_timeout: self.claim_timeout,
            healthz: self.healthz_bind_address,
        })
    }

    /// The files of the CNI plugin.
    pub(crate) fn cni(&self, state_dir: &Path) -> Install {
        Install {
            bin_dir: self.cni_bin_dir.clone(),
            conf_dir: self.cni_conf_dir.clone(),
            socket: socket_path(state_dir),
        }
    }

    /// The cgroup2 directory below which sockets are translated.
    ///
    /// # Errors
    /// The flag is not set, and the host has no cgroup2 hierarchy.
    pub(crate) fn cgroup(&self) -> anyhow::Result<PathBuf> {
        let Some(root) = &self.cgroup_root else {
            return Ok(skep_cri::Cgroups::detect()?.unified().dir("/"));
        };

        // On a host with cgroup v1, the v2 hierarchy is a subdirectory.
        let unified = root.join("unified");
        let is_hybrid = !root.join("cgroup.controllers").exists() && unified.exists();
        Ok(if is_hybrid { unified } else { root.clone() })
    }
}

impl Default for NetworkSettings {
    fn default() -> Self {
        flag_defaults()
    }
}

impl Default for DnsSettings {
    fn default() -> Self {
        flag_defaults()
    }
}

impl Default for StandaloneSettings {
    fn default() -> Self {
        flag_defaults()
    }
}

/// Parses an empty command line, so that no default is written down twice.
fn flag_defaults<T: clap::Args>() -> T {
    let command = Command::new("skep").arg(Arg::new("only").long("only"));
    T::augment_args(command)
        .try_get_matches_from(["skep"])
        .and_then(|matches| T::from_arg_matches(&matches))
        .expect("no network flag is required")
}

impl NodePortAddresses {
    pub(crate) fn contains(&self, address: IpAddr, node_ips: &[IpAddr]) -> bool {
        let Self::In(ranges) = self else {
            return node_ips.contains(&address);
        };
        let is_other_family = |range: &IpNet| range.addr().is_ipv4() != address.is_ipv4();
        ranges.iter().all(is_other_family) || ranges.iter().any(|it| it.contains(&address))
    }
}

impl FromStr for NodePortAddresses {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text == "primary" {
            return Ok(Self::Primary);
        }
        let ranges = text.split_terminator(',').map(str::parse);
        let ranges = ranges.collect::<Result<_, _>>();
        ranges
            .map(Self::In)
            .map_err(|_| ParseError::Expected("primary or CIDR,…"))
    }
}

impl FromStr for StubDomain {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (domain, servers) = text
            .split_once('=')
            .ok_or(ParseError::Expected("DOMAIN=ADDRESS,…"))?;
        let servers: Result<Vec<_>, _> = servers.split(',').map(dns_server).collect();
        let servers = servers.map_err(|source| ParseError::StubServers {
            domain: domain.to_owned(),
            source,
        })?;
        Ok(Self(Stub {
            domain: parse_domain(domain)?,
            servers,
        }))
    }
}

/// Parses `ADDRESS[:PORT]`.
fn dns_server(text: &str) -> Result<SocketAddr, AddrParseError> {
    text.parse()
        .or_else(|_| Ok(SocketAddr::new(text.parse()?, skep_dns::PORT)))
}

/// Parses a domain other than the root, as a fully qualified name.
pub(crate) fn parse_domain(text: &str) -> Result<Name, ParseError> {
    let mut name = Name::from_ascii(text)
        .ok()
        .filter(|name| name.iter().len() > 0)
        .ok_or_else(|| ParseError::Domain(text.to_owned()))?;
    name.set_fqdn(true);
    Ok(name)
}

fn conntrack_timeouts(text: &str) -> Result<Timeouts, ParseError> {
    let mut timeouts = Timeouts::default();
    for pair in text.split(',') {
        let (state, timeout) = pair
            .trim()
            .split_once('=')
            .ok_or(ParseError::Expected("STATE=DURATION, such as udp=10s"))?;
        timeouts = timeouts
            .with(state, duration(timeout)?)
            .map_err(|error| ParseError::Timeout(error.into()))?;
    }
    Ok(timeouts)
}

fn algorithm(text: &str) -> Result<Algorithm, ParseError> {
    Algorithm::named(text).ok_or(ParseError::Expected(
        "random, round-robin, least-connections, source-hash or maglev",
    ))
}

fn claim_timeout(text: &str) -> Result<Duration, ParseError> {
    Some(duration(text)?)
        .filter(|timeout| (10..=86_400).contains(&timeout.as_secs()))
        .ok_or(ParseError::Expected("10s to 24h"))
}

fn snat_addresses(text: &str) -> Result<u8, ParseError> {
    let is_valid = |count: &u8| count.count_ones() <= 1 && u32::from(*count) <= SNAT_ADDRS_MAX;
    let count = text.parse().ok().filter(is_valid);
    count.ok_or(ParseError::Expected("0, 1, 2, 4, 8, 16, 32 or 64"))
}

fn ttl_s(text: &str) -> Result<u32, ParseError> {
    let seconds = u32::try_from(duration(text)?.as_secs()).ok();
    seconds
        .filter(|seconds| (1..=86_400).contains(seconds))
        .ok_or(ParseError::Expected("1s to 24h"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_ttl_is_from_a_second_to_a_day() {
        let parsed = ["1s", "24h", "999ms", "24h1s", "60"].map(|text| ttl_s(text).ok());
        assert_eq!(parsed, [Some(1), Some(86_400), None, None, None]);
    }

    #[test]
    fn snat_ports_are_unprivileged() {
        let command = <NetworkSettings as clap::Args>::augment_args(Command::new("skep"));
        let is_valid = |range| {
            let words = ["skep", "--snat-port-range", range];
            command.clone().try_get_matches_from(words).is_ok()
        };
        assert_eq!(["1024-65535", "1023-2000"].map(is_valid), [true, false]);
    }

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
