//! Settings of a node's datapath.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use skep_abi::{
    AFFINITY, BACKENDS, CONNECTIONS, CONNTRACK, CT_BUCKETS, CT_TICK_BITS, CtBucket, CtState,
    CtTimeouts, DOMAINS, FLOODS, FRAGMENTS, FRAGMENTS_QUEUED_MAX, IPCACHE, LRU_SLOTS, MAPS,
    Map as _, MapKind, MapSpec, NAMES, ROUND_ROBIN, SESSIONS, SVC, SVC_STATS, UDP_ORIGIN,
};

use crate::kernel::pin::is_fixed;
use crate::loader::chaining::Chaining;
use crate::loader::xdp_mode::{XDP_DRIVERS, Xdp};

/// The default of [`Options::flood_threshold`]: the largest backlog that Linux gives a listener
/// by default, beyond which a backend would send cookies itself.
pub const FLOOD_THRESHOLD: u32 = 4_096;

/// The maps to which programs add an entry for each Service. They are as large as `NAMES`, so that
/// every Service finds room (ADR 407).
pub(crate) const BY_SERVICE: [MapSpec; 3] = [SVC_STATS::SPEC, ROUND_ROBIN::SPEC, FLOODS::SPEC];

/// Settings of a node's datapath.
#[derive(Clone, Debug)]
pub struct Options {
    /// Directory for pins: [`crate::pin_dir`], or another directory in a bpffs.
    pub pin_dir: PathBuf,
    /// The node's directory in cgroup2. Its daemon and its pods are below it.
    pub cgroup: PathBuf,
    /// A cgroup2 directory with all pods, and without the host's other containers. Below it, only
    /// sockets in the network namespaces of the host and of endpoints are translated.
    pub pods_cgroup: PathBuf,
    /// The tunnel device, in the calling thread's network namespace; `None` with native routing.
    pub overlay: Option<String>,
    /// Whether some nodes are reached without the tunnel, although there is one.
    pub has_mixed_routing: bool,
    /// The UDP port of the tunnel device.
    pub tunnel_port: u16,
    /// Whether the tunnel's packets are dropped outside WireGuard.
    pub requires_encryption: bool,
    /// Whether pod traffic that leaves the cluster is masqueraded (SNAT).
    pub masquerade: bool,
    /// SNAT source ports for clients whose own port is not privileged.
    pub nat_ports: RangeInclusive<u16>,
    /// The node's addresses in its Node object, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// Whether another CNI manages the pod network. Only Services are then handled.
    pub foreign_pods: bool,
    /// With `foreign_pods`: whether those pods get policies all the same.
    pub chaining: Option<Chaining>,
    /// The chains of netfilter that the packets of Services may skip, as for
    /// [`skipped_chains`](crate::skipped_chains).
    pub ignored_chains: Vec<String>,
    /// Whether a new datapath starts in [`crate::Phase::Observing`], and an adopted one keeps its
    /// phase.
    pub starts_detached: bool,
    /// Whether cluster IPs are served to other hosts.
    pub routed_cluster_ips: bool,
    /// Whether the bytes of connections are counted.
    pub traffic_accounting: bool,
    /// Whether pods' packets may bypass the tunnel's device.
    pub tunnel_bypass: bool,
    /// Unfinished handshakes from outside in a second, or UDP flows without room, above which a
    /// service port is flooded; 0 is never.
    pub flood_threshold: u32,
    /// XDP forwarding mode.
    pub xdp: Xdp,
    /// The drivers at which [`Xdp::Auto`] attaches, as `ethtool -i` names them.
    pub xdp_drivers: Vec<String>,
    /// Node ports.
    pub node_ports: RangeInclusive<u16>,
    /// Sizes of new maps. Adopted maps keep theirs, and most of them grow when they are full.
    pub sizes: Sizes,
    /// Idle timeouts of tracked connections.
    pub timeouts: Timeouts,
    /// Whether to attach with clsact although the kernel has tcx.
    pub prefers_clsact: bool,
}

/// Each timeout's name in netfilter, its states, and its default in seconds. `tcp-close-wait` is
/// longer than netfilter's minute, which breaks clients that wait for an answer after their FIN.
const TIMEOUTS: [(&str, &[CtState], u64); 13] = [
    ("tcp-syn-sent", &[CtState::SYN_SENT], 120),
    ("tcp-syn-recv", &[CtState::SYN_RECV], 60),
    (
        "tcp-established",
        &[CtState::ESTABLISHED, CtState::ONE_WAY],
        432_000,
    ),
    ("tcp-unacknowledged", &[CtState::UNACKNOWLEDGED], 300),
    ("tcp-fin-wait", &[CtState::FIN_WAIT], 120),
    ("tcp-close-wait", &[CtState::CLOSE_WAIT], 300),
    ("tcp-last-ack", &[CtState::LAST_ACK], 30),
    ("tcp-time-wait", &[CtState::TIME_WAIT], 120),
    ("tcp-close", &[CtState::CLOSE], 10),
    (
        "udp",
        &[CtState::UNREPLIED, CtState::REPLIED, CtState::ASSURED],
        30,
    ),
    ("udp-stream", &[CtState::STREAM], 120),
    ("icmp", &[CtState::ICMP], 30),
    ("generic", &[CtState::GENERIC], 600),
];

/// An invalid timeout or map size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOption {
    /// No timeout has this name.
    #[error("unknown state {0:?}: expected one of {known}", known = timeout_names())]
    UnknownState(String),
    /// The timeout with this name is out of range.
    #[error("invalid timeout for {0}: expected 1s to 8760h")]
    Timeout(String),
    /// An item of a list of sizes has no `=`.
    #[error("expected MAP=ENTRIES, such as AFFINITY=100000")]
    SizeSyntax,
    /// No map with this name can be resized.
    #[error("cannot set the size of {0:?}: expected one of {known}", known = resizable_names())]
    NotResizable(String),
    /// The size of this map is out of range.
    #[error("invalid size of {0}: expected 1 to 16777216")]
    Size(String),
}

/// Idle timeouts of tracked connections, by state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts(pub(crate) CtTimeouts);

impl Timeouts {
    /// Changes one timeout, such as `udp-stream`.
    ///
    /// # Errors
    /// The name is unknown, or the timeout is not from a second to a year.
    pub fn with(mut self, name: &str, timeout: Duration) -> Result<Self, InvalidOption> {
        let Some((_, states, _)) = TIMEOUTS.iter().find(|(known, ..)| *known == name) else {
            return Err(InvalidOption::UnknownState(name.to_owned()));
        };
        if !(Duration::from_secs(1)..=Duration::from_hours(8_760)).contains(&timeout) {
            return Err(InvalidOption::Timeout(name.to_owned()));
        }
        for state in *states {
            self.0[usize::from(state.0)] = timeout.as_nanos().div_ceil(1 << CT_TICK_BITS) as u32;
        }
        Ok(self)
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        let set = |all: Self, (name, _, seconds)| all.with(name, Duration::from_secs(seconds));
        TIMEOUTS
            .into_iter()
            .try_fold(Self(CtTimeouts::default()), set)
            .expect("the defaults are valid")
    }
}

/// Sizes of the maps that grow with the cluster, in entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Services.
    pub services: u32,
    /// Backends of all services.
    pub backends: u32,
    /// Tracked connections. A table of another size is replaced, and keeps its connections.
    pub connections: u32,
    /// Prefixes of the cluster: each node's pods and addresses.
    pub prefixes: u32,
    /// Sizes that take precedence over the others.
    pub by_name: MapSizes,
}

/// Sizes of single maps, such as `AFFINITY=100000,RECENT=65536`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSizes([u32; MAPS.len()]);

impl Default for MapSizes {
    fn default() -> Self {
        Self([0; MAPS.len()])
    }
}

impl FromStr for MapSizes {
    type Err = InvalidOption;

    fn from_str(text: &str) -> Result<Self, InvalidOption> {
        let mut sizes = Self::default();
        for pair in text.split(',') {
            let (name, size) = pair
                .trim()
                .split_once('=')
                .ok_or(InvalidOption::SizeSyntax)?;
            let index = MAPS
                .iter()
                .position(|spec| spec.name == name && is_resizable(spec))
                .ok_or_else(|| InvalidOption::NotResizable(name.to_owned()))?;
            let size = size
                .parse()
                .ok()
                .filter(|size| (1..=1 << 24).contains(size));
            sizes.0[index] = size.ok_or_else(|| InvalidOption::Size(name.to_owned()))?;
        }
        Ok(sizes)
    }
}

fn timeout_names() -> String {
    TIMEOUTS.map(|(name, ..)| name).join(", ")
}

fn resizable_names() -> String {
    let resizable = MAPS.iter().filter(|spec| is_resizable(spec));
    let mut names: Vec<_> = resizable.map(|spec| spec.name).collect();
    names.sort_unstable();
    names.join(", ")
}

/// Whether users may set the size of a map.
fn is_resizable(spec: &MapSpec) -> bool {
    match spec.kind {
        // The lengths of the other arrays are compiled into the programs.
        MapKind::Array | MapKind::PerCpuArray | MapKind::RingBuf => spec.grows,
        // `DOMAINS` is sized for the limit on policies.
        _ => !is_fixed(spec) && *spec != *DOMAINS,
    }
}

impl Options {
    /// Defaults: no tunnel, no masquerading, node ports 30000 to 32767, default sizes.
    pub fn new(pin_dir: impl Into<PathBuf>, cgroup: impl Into<PathBuf>) -> Self {
        let cgroup = cgroup.into();
        Self {
            pin_dir: pin_dir.into(),
            pods_cgroup: cgroup.clone(),
            cgroup,
            overlay: None,
            has_mixed_routing: false,
            tunnel_port: skep_abi::TUNNEL_PORT,
            requires_encryption: false,
            masquerade: false,
            nat_ports: 1_024..=u16::MAX,
            addresses: Vec::new(),
            foreign_pods: false,
            chaining: None,
            ignored_chains: Vec::new(),
            starts_detached: false,
            routed_cluster_ips: false,
            traffic_accounting: true,
            tunnel_bypass: true,
            flood_threshold: FLOOD_THRESHOLD,
            xdp: Xdp::default(),
            xdp_drivers: XDP_DRIVERS.map(str::to_owned).into(),
            node_ports: 30_000..=32_767,
            sizes: Sizes::default(),
            timeouts: Timeouts::default(),
            prefers_clsact: false,
        }
    }
}

impl Default for Sizes {
    fn default() -> Self {
        let connections =
            connections_for(nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total()));
        Self {
            services: SVC.entries,
            backends: BACKENDS.entries,
            connections,
            prefixes: IPCACHE.entries,
            by_name: MapSizes::default(),
        }
    }
}

/// The service ports that a new datapath has room for at most, and eight times as many backends.
/// For more, its maps grow when they are full.
#[doc(alias = "limit")]
const EXPECTED_PORTS_MAX: usize = 1 << 19;

impl Sizes {
    /// The default sizes, or larger ones with room for 1.5 times these service ports and backends.
    pub fn for_services(ports: usize, backends: usize) -> Self {
        // A port usually has a frontend, and a wildcard entry for its address.
        let services = SVC.entries.max(ports.min(EXPECTED_PORTS_MAX) as u32 * 3);
        let backends = BACKENDS
            .entries
            .max(backends.min(8 * EXPECTED_PORTS_MAX) as u32 * 3 / 2);
        Self {
            services,
            backends,
            ..Self::default()
        }
    }

    /// The size that the user has set for a map.
    pub(crate) fn explicit(&self, spec: &MapSpec) -> Option<u32> {
        let mut sizes = MAPS.iter().zip(self.by_name.0);
        sizes.find_map(|(map, size)| (map == spec && size > 0).then_some(size))
    }

    /// Size for a new map.
    pub(crate) fn of(&self, spec: &MapSpec) -> u32 {
        if let Some(size) = self.explicit(spec) {
            return size;
        }

        match spec.name {
            name if name == SVC.name => self.services,
            name if name == NAMES.name => spec.entries.max(self.services / 2),
            name if name == BACKENDS.name => self.backends,
            name if name == CONNTRACK.name => self.connections,
            name if name == CT_BUCKETS.name => CtBucket::count_for(self.connections),
            // A node with a larger connection table also has more clients.
            name if [AFFINITY.name, SESSIONS.name, UDP_ORIGIN.name].contains(&name) => {
                spec.entries * self.connections.div_ceil(CONNTRACK.entries)
            }
            name if name == LRU_SLOTS.name => {
                [*AFFINITY, *SESSIONS, *UDP_ORIGIN, *FRAGMENTS, *CONNECTIONS]
                    .iter()
                    .map(|map| self.of(map))
                    .fold(FRAGMENTS_QUEUED_MAX, u32::saturating_add)
            }
            _ if BY_SERVICE.contains(spec) => self.of(&NAMES),
            name if name == IPCACHE.name => self.prefixes,
            _ => spec.entries,
        }
    }
}

/// The default size of the connection table. It takes about 200 bytes for each row.
fn connections_for(memory_bytes: u64) -> u32 {
    match memory_bytes >> 30 {
        0..2 => CONNTRACK.entries / 4,
        2..48 => CONNTRACK.entries,
        48..96 => CONNTRACK.entries * 2,
        _ => CONNTRACK.entries * 4,
    }
}

#[cfg(test)]
mod tests {
    use skep_abi::MAGLEV;

    use super::*;

    #[test]
    fn maps_start_larger_only_for_many_services() {
        assert_eq!(Sizes::for_services(5_000, 20_000), Sizes::default());
        let sizes = |ports, backends| {
            [*SVC, *NAMES, *BACKENDS].map(|spec| Sizes::for_services(ports, backends).of(&spec))
        };
        assert_eq!(sizes(100_000, 400_000), [300_000, 150_000, 600_000]);
        assert_eq!(sizes(usize::MAX, usize::MAX), [3 << 19, 3 << 18, 3 << 21]);
    }

    #[test]
    fn sizes_by_name_are_checked_and_take_precedence() {
        let sizes = Sizes {
            by_name: "SVC=7, MAGLEV=9".parse().unwrap(),
            ..Sizes::default()
        };
        assert_eq!(
            [*SVC, *MAGLEV, *BACKENDS].map(|spec| sizes.of(&spec)),
            [7, 9, BACKENDS.entries]
        );
        for (bad, expected) in [
            ("SVC", "expected MAP=ENTRIES"),
            ("SVC=0", "invalid size of SVC"),
            ("SVC=16777217", "invalid size of SVC"),
            ("OTHER=1", "cannot set the size"),
            ("CT_BUCKETS=1", "cannot set the size"),
            ("ATTEMPTS=1", "cannot set the size"),
            ("SOCK_ORIGIN=1", "cannot set the size"),
        ] {
            let error = bad.parse::<MapSizes>().map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
