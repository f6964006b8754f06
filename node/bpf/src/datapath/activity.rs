//! Measures the use of the pods of Services that scale to zero (ADR 411).
//!
//! Nothing here is pinned. A measurement ends with its daemon, and the next one begins anew.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_sock_diag::constants::{TCP_ESTABLISHED, TCP_LISTEN};
use netlink_packet_sock_diag::inet::{ExtensionFlags, StateFlags};
use skep_abi::{
    ACTIVITY, Activity, Be16, IGNORED_RANGES_MAX, IGNORED_SOURCES_MAX, Ignored, Ip, PROBES,
    PROTO_SCTP, PROTO_TCP, PROTO_UDP,
};
use skep_logic::{ignores_port, ignores_source, is_probe, probe_slot};
use skep_netmodel::Protocol;

use crate::datapath::Datapath;
use crate::datapath::takeover::addresses;
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::packet_socket::tap;
use crate::kernel::sock_diag::{Query, Socket};
use crate::kernel::stack::in_netns;
use crate::kernel::{probe, sys};

/// The programs for the host network, with `BPF_CGROUP_INET_INGRESS` and `BPF_CGROUP_INET_EGRESS`.
const AT_CGROUP: [(&str, u32); 2] = [("host_activity_in", 0), ("host_activity_out", 1)];
/// Offsets in `struct tcp_info`. The milliseconds since the last data start with the connection.
const TCPI_LAST_DATA_SENT: usize = 44;
const TCPI_LAST_DATA_RECV: usize = 52;
const TCPI_DATA_SEGS_IN: usize = 152;
const TCPI_DATA_SEGS_OUT: usize = 156;

/// Measures the use of one local address, until it is dropped.
#[derive(Debug)]
pub struct ActivityMeter {
    address: IpAddr,
    /// The network namespaces that have the address, with their cookies; none for the host's.
    namespaces: Vec<(PathBuf, u64)>,
    /// Packet sockets in those namespaces, or links at the node's cgroup.
    _hooks: Vec<OwnedFd>,
    counted: Counted,
    /// The ports that count only if they are served: those that the pod's own connections get.
    unserved: RangeInclusive<u16>,
    /// The pod's TCP ports in that range that had a listener at the last scan.
    listeners: BTreeSet<u16>,
    /// What the kernel has, and since when.
    written: Option<(Box<Ignored>, u64)>,
}

/// The traffic of an address that is use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    /// The ports to which Services lead. In a pod's own network, those outside its ephemeral range
    /// count too, and so do its TCP listeners.
    pub served: Vec<RangeInclusive<u16>>,
    /// Ports that never count.
    pub ignored_ports: Vec<RangeInclusive<u16>>,
    /// Peers that never count. If they are too many, the last ones do.
    pub ignored_sources: Vec<IpNet>,
}

/// The last data of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastUse {
    /// The time since then, or since the measurement began.
    pub idle: Duration,
    /// The other end, and for how long no other has been seen. `None` if there was no data.
    pub client: Option<(IpAddr, Duration)>,
    /// The local port.
    pub port: u16,
    /// Its protocol.
    pub protocol: Protocol,
}

/// A TCP connection to an address that is established, or whose client waits for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenConnection {
    /// The other end.
    pub client: SocketAddr,
    /// The local port.
    pub port: u16,
    /// The time since the client last sent data, or since it connected.
    pub idle: Duration,
}

impl Datapath {
    /// Begins to measure an address of a pod in these network namespaces, or of the host if there
    /// are none. [`ActivityMeter::count`] must follow.
    ///
    /// # Errors
    /// A namespace is gone, or a program cannot be attached.
    pub fn meter_activity(
        &self,
        address: IpAddr,
        namespaces: &[PathBuf],
    ) -> Result<ActivityMeter, Error> {
        let programs = Arc::clone(&self.state().programs);
        let mut hooks = Vec::new();
        let mut entered = Vec::new();
        let mut unserved = 1..=u16::MAX;
        for path in namespaces {
            let open = || {
                // gVisor takes the address away from the interface.
                let own = addresses()?.into_iter().find(|it| it.ip == address);
                let ifindex = own.map_or(0, |it| it.ifindex);
                let socket = tap(ifindex, programs.get("pod_activity").as_fd());
                let socket = socket.context(|| format!("open a packet socket for {address}"))?;
                Ok::<_, Error>((socket, probe::netns_cookie()?, probe::ephemeral_ports()?))
            };
            let (socket, cookie, [first, last]) =
                in_netns(path, open).ok_or_else(|| gone(address))??;
            hooks.push(socket);
            entered.push((path.clone(), cookie));
            // A pod that claims another's address must not widen the range.
            unserved = (first as u16).max(*unserved.start())..=(last as u16).min(*unserved.end());
        }

        if namespaces.is_empty() {
            let path = &self.attach_points.cgroup;
            let cgroup = File::open(path).context(|| format!("open {}", path.display()))?;
            for (name, attach_type) in AT_CGROUP {
                let target = cgroup.as_raw_fd() as u32;
                let link = sys::link_create(programs.get(name).as_fd(), target, attach_type, 0);
                hooks.push(link.context(|| format!("attach {name}"))?);
            }
        }
        Ok(ActivityMeter {
            address,
            namespaces: entered,
            _hooks: hooks,
            counted: Counted::default(),
            unserved,
            listeners: BTreeSet::new(),
            written: None,
        })
    }
}

impl Inspector {
    /// Removes the rows of the addresses that are no longer measured.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn retain_activity(&self, is_measured: impl Fn(IpAddr) -> bool) -> Result<(), Error> {
        self.maps[ACTIVITY].retain(|address| is_measured((*address).into()))
    }
}

impl ActivityMeter {
    /// Whether the address is one of the host.
    pub fn is_in_host(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// Sets what is use. If that changes which packets count, the measurement begins anew.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn count(&mut self, kernel: &Inspector, counted: Counted) -> Result<(), Error> {
        self.counted = counted;
        self.write(kernel).map(drop)
    }

    /// Reads the last use.
    ///
    /// # Errors
    /// The map cannot be read, or has lost the row.
    pub fn last_use(&self, kernel: &Inspector) -> Result<LastUse, Error> {
        let row = kernel.maps[ACTIVITY].get(&self.address.into())?;
        let (row, (_, since_ns)) = row
            .zip(self.written.as_ref())
            .ok_or_else(|| gone(self.address))?;
        let age = |time_ns: u64| Duration::from_nanos(now_ns().saturating_sub(time_ns));
        Ok(LastUse {
            idle: age(row.last_ns.max(*since_ns)),
            client: (row.last_ns != 0).then(|| (row.client.into(), age(row.client_since_ns))),
            port: row.port.get(),
            protocol: match row.proto {
                PROTO_UDP => Protocol::Udp,
                PROTO_SCTP => Protocol::Sctp,
                _ => Protocol::Tcp,
            },
        })
    }

    /// Lists the connections that are use, except the kubelet's. The measurement begins anew if the
    /// pod listens at a port that did not count.
    ///
    /// # Errors
    /// The sockets cannot be listed, or the address has passed to another pod. The meter is then of
    /// no use.
    pub fn scan(&mut self, kernel: &Inspector) -> Result<Vec<OpenConnection>, Error> {
        let mut sockets = Sockets::default();
        if self.is_in_host() {
            sockets.list(self.address)?;
        }
        for (path, cookie) in &self.namespaces {
            let list = || match probe::netns_cookie()? {
                own if own == *cookie => sockets.list(self.address),
                _ => Err(gone(self.address)),
            };
            in_netns(path, list).ok_or_else(|| gone(self.address))??;
        }

        // The host's other listeners are not the pod's.
        if !self.is_in_host() {
            self.listeners = sockets.listeners;
        }
        let ignored = self.write(kernel)?;

        let mut open = Vec::new();
        for connection in sockets.open {
            let client = Ip::from(connection.client.ip());
            if ignores_port(&ignored, connection.port) || ignores_source(&ignored, &client) {
                continue;
            }
            let client_port = Be16::new(connection.client.port());
            let (row, tag) = probe_slot(&client, client_port, &self.address.into());
            let row = kernel.maps[PROBES].get(&row)?.unwrap_or_default();
            if !is_probe(&row, tag, ticks(now_ns())) {
                open.push(connection);
            }
        }
        Ok(open)
    }

    /// Gives the kernel the ignored traffic, unless it has that.
    fn write(&mut self, kernel: &Inspector) -> Result<Ignored, Error> {
        let ignored = plan_ignored(&self.counted, &self.unserved, &self.listeners);
        if self
            .written
            .as_ref()
            .is_none_or(|(old, _)| **old != ignored)
        {
            let row = Activity {
                ignored,
                ..Activity::default()
            };
            kernel.maps[ACTIVITY].put(&self.address.into(), &row)?;
            self.written = Some((Box::new(ignored), now_ns()));
        }
        Ok(ignored)
    }
}

/// The TCP sockets at an address.
#[derive(Default)]
struct Sockets {
    listeners: BTreeSet<u16>,
    open: Vec<OpenConnection>,
}

impl Sockets {
    /// Adds those of the calling thread's network namespace.
    fn list(&mut self, address: IpAddr) -> Result<(), Error> {
        let states = StateFlags::LISTEN | StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT;
        let query = Query {
            extensions: ExtensionFlags::INFO,
            ..Query::new(PROTO_TCP, states)
        };
        let add = |socket: Socket| {
            let local = socket.local();
            if socket.0.header.state == TCP_LISTEN {
                if !local.ip().is_loopback() {
                    self.listeners.insert(local.port());
                }
            } else if local.ip() == address && is_open(&socket) {
                self.open.push(OpenConnection {
                    client: socket.peer(),
                    port: local.port(),
                    idle: Duration::from_millis(tcp_info(&socket, TCPI_LAST_DATA_RECV).into()),
                });
            }
        };
        query
            .visit(add)
            .context(|| format!("list the sockets of {address}"))
    }
}

/// A client may close its side after a request, and wait for the answer. Other connections that it
/// has closed are only left over.
fn is_open(socket: &Socket) -> bool {
    let field = |offset| tcp_info(socket, offset);
    let is_unanswered =
        field(TCPI_DATA_SEGS_OUT) == 0 || field(TCPI_LAST_DATA_SENT) > field(TCPI_LAST_DATA_RECV);
    socket.0.header.state == TCP_ESTABLISHED || (field(TCPI_DATA_SEGS_IN) > 0 && is_unanswered)
}

fn tcp_info(socket: &Socket, offset: usize) -> u32 {
    socket.tcp_info(offset).map_or(0, u32::from_ne_bytes)
}

/// Whatever does not fit is left out, and so counts as use.
fn plan_ignored(
    counted: &Counted,
    unserved: &RangeInclusive<u16>,
    listeners: &BTreeSet<u16>,
) -> Ignored {
    let mut served = counted.served.clone();
    served.extend(listeners.iter().map(|port| *port..=*port));
    served.sort_unstable_by_key(|range| *range.start());

    let mut ranges = counted.ignored_ports.clone();
    let mut next = Some(*unserved.start());
    for range in &served {
        let Some(first) = next else { break };
        ranges.push(first..=range.start().saturating_sub(1).min(*unserved.end()));
        next = range.end().checked_add(1).map(|after| after.max(first));
    }
    ranges.extend(next.map(|first| first..=*unserved.end()));
    ranges.retain(|range| !range.is_empty());

    let mut ignored = Ignored {
        ports_len: ranges.len().min(IGNORED_RANGES_MAX) as u32,
        sources_len: counted.ignored_sources.len().min(IGNORED_SOURCES_MAX) as u32,
        ..Ignored::default()
    };
    for (into, range) in ignored.ports.iter_mut().zip(ranges) {
        *into = [*range.start(), *range.end()];
    }
    for (into, cidr) in ignored.sources.iter_mut().zip(&counted.ignored_sources) {
        // An IPv4 address is mapped, so its mask covers the bits of the mapping too.
        let host_bits = cidr.max_prefix_len() - cidr.prefix_len();
        let mask = u128::MAX.unbounded_shl(host_bits.into());
        *into = [cidr.network().into(), Ip(mask.to_be_bytes())];
    }
    ignored
}

fn gone(address: IpAddr) -> Error {
    Error::Sys {
        what: format!("find the pod with the address {address}"),
        source: io::ErrorKind::NotFound.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn served_ports_are_cut_out_of_the_ephemeral_range() {
        let counted = Counted {
            served: vec![80..=80, 40_000..=40_999, 40_500..=40_600, 60_000..=65_535],
            ignored_ports: vec![9_090..=9_090, 9_100..=9_110],
            ..Counted::default()
        };
        let ignored = plan_ignored(&counted, &(32_768..=60_999), &[50_051].into());
        assert_eq!(
            ignored.ports[..ignored.ports_len as usize],
            [
                [9_090, 9_090],
                [9_100, 9_110],
                [32_768, 39_999],
                [41_000, 50_050],
                [50_052, 59_999]
            ]
        );
    }

    #[test]
    fn a_prefix_ignores_only_its_own_family() {
        let counted = Counted {
            ignored_sources: vec!["0.0.0.0/0".parse().unwrap(), "fd00::/64".parse().unwrap()],
            ..Counted::default()
        };
        let ignored = plan_ignored(&counted, &(1..=1), &BTreeSet::new());
        let is_ignored =
            |text: &str| ignores_source(&ignored, &text.parse::<IpAddr>().unwrap().into());
        assert!(is_ignored("192.0.2.1") && is_ignored("fd00::1"));
        assert!(!is_ignored("fd00:0:0:1::1") && !is_ignored("::1"));
    }
}
