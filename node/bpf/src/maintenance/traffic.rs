//! Reads how many bytes connections have carried, and removes idle entries of `TRAFFIC` (ADR 344).

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use netlink_packet_sock_diag::inet::{ExtensionFlags, StateFlags};
use skep_abi::{
    Be16, ConfigFlags, CtEntryFlags, CtKind, ENDPOINTS, FOREIGN_PODS, IPCACHE, Ip, NAME_ENDPOINT,
    NAME_NODE, NAME_SERVICE, NAMES, NameKey, POD_NETNS, PROTO_TCP, PrefixKey, RemoteFlags,
    SOCK_ORIGIN, SockOrigin, SvcKey, TRAFFIC, TrafficBytes, TrafficKey, Tuple,
};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::stats::port_name;
use crate::kernel::netfilter::{Conntrack, Flow};
use crate::kernel::probe::{ephemeral_ports, netns_cookie};
use crate::kernel::sock_diag::{Query, Socket};
use crate::kernel::stack::in_netns;
use crate::kernel::table::Table;

/// How long an unchanged entry stays in `TRAFFIC`, and how long the bytes of a connection that has
/// disappeared may take to arrive there.
const GRACE: Duration = Duration::from_secs(30);
const TCP_LISTEN: u8 = 10;
// Offsets in `struct tcp_info`.
const TCPI_RTT: usize = 68;
const TCPI_BYTES_ACKED: usize = 120;
const TCPI_BYTES_RECEIVED: usize = 128;

/// Turns the kernel's counters into increments. A datapath must have only one.
#[derive(Debug, Default)]
pub struct TrafficMeter {
    accounts: HashMap<TrafficKey, Account>,
    /// The local ports of accepted sockets, by network namespace. They may outlive their listener.
    server_ports: HashMap<u64, HashSet<u16>>,
    /// The client sockets of the last reading whose key was looked up, by their ends.
    looked_up: HashMap<[SocketAddr; 2], MeteredConnection>,
    has_baseline: bool,
}

/// The result of [`TrafficMeter::read`].
#[derive(Debug, Default)]
pub struct TrafficReading {
    /// Bytes since the last reading; empty for the first one.
    pub added: Vec<(TrafficKey, TrafficBytes)>,
    /// The open connections.
    pub open: Vec<MeteredConnection>,
}

/// An open connection.
#[derive(Clone, Copy, Debug)]
pub struct MeteredConnection {
    /// The key under which it is counted.
    pub key: TrafficKey,
    /// IANA protocol number.
    pub proto: u8,
    /// The client, and the server after translation.
    pub ends: [SocketAddr; 2],
    /// Payload since it was opened.
    pub bytes: TrafficBytes,
    /// Smoothed RTT, if a TCP socket of this node is one of its ends.
    pub rtt_us: Option<u32>,
}

/// The bytes of one [`TrafficKey`]. Each array has the bytes sent and received.
#[derive(Debug, Default)]
struct Account {
    /// The entry of `TRAFFIC`, and when it last changed.
    ended: Option<([u64; 2], Instant)>,
    /// The sum of that entry and of the connections that have not ended.
    level: [u64; 2],
    /// The part of `level` that was reported. It is higher while the bytes of a closed
    /// connection are on their way to `TRAFFIC`.
    reported: [u64; 2],
    /// Since when `level` has been below `reported`.
    behind_since: Option<Instant>,
}

/// TCP sockets by their local and remote ends, and whether each is a client.
type Sockets = HashMap<[SocketAddr; 2], (MeteredConnection, bool)>;

impl TrafficMeter {
    /// Reads the counters of the calling thread's network namespace, and of those at `pods`.
    ///
    /// # Errors
    /// A map or the sockets cannot be read. The next reading then includes these bytes.
    pub fn read(
        &mut self,
        kernel: &Inspector,
        pods: &[PathBuf],
        now: Instant,
    ) -> Result<TrafficReading, Error> {
        let table = &kernel.maps[TRAFFIC];
        self.remove_idle(table, now)?;

        // A connection that ends after this is missing from one reading, but never there twice.
        let mut ended: HashMap<_, _> = table
            .dump()?
            .into_iter()
            .map(|(key, it)| (key, [it.sent, it.received]))
            .collect();
        let is_crowded = ended.len() > table.capacity()? as usize / 4;
        for key in ended.keys() {
            self.accounts.entry(*key).or_default();
        }

        for (key, account) in &mut self.accounts {
            let current = ended.remove(key);
            account.ended = current.map(|it| {
                account
                    .ended
                    .filter(|(old, _)| *old == it)
                    .unwrap_or((it, now))
            });
            account.level = current.unwrap_or_default();
        }

        let mut sockets = self.observe_sockets(kernel, pods)?;
        let mut open = self.observe_tracked(kernel, &mut sockets)?;
        let clients = sockets.into_values().filter(|(_, is_client)| *is_client);
        open.extend(self.add_sockets(kernel, clients.map(|(socket, _)| socket).collect())?);

        let mut added = Vec::from_iter(
            self.accounts
                .iter_mut()
                .map(|(key, account)| (*key, account.settle(now))),
        );
        // Programs limit only the rate of new entries, so a client that keeps its entries busy
        // would fill the map over time.
        if is_crowded && let Err(error) = self.drain(table, &mut added) {
            tracing::warn!(%error, "failed to empty the traffic map; new pairs may not be counted");
        }

        // The first reading has the bytes from before this daemon started.
        let has_baseline = std::mem::replace(&mut self.has_baseline, true);
        added.retain(|(_, bytes)| has_baseline && *bytes != TrafficBytes::default());
        self.accounts
            .retain(|_, account| account.ended.is_some() || account.reported != [0; 2]);
        Ok(TrafficReading { added, open })
    }

    /// Deletes the entries of the last reading, and adds the bytes that they have gained since.
    fn drain(
        &mut self,
        table: &Table<TrafficKey, TrafficBytes>,
        added: &mut [(TrafficKey, TrafficBytes)],
    ) -> Result<(), Error> {
        for (key, bytes) in added {
            let (Some(account), Some(entry)) = (self.accounts.get_mut(key), table.get(key)?) else {
                continue;
            };
            table.delete(key)?;

            let removed = [entry.sent, entry.received];
            let [sent, received] = minus(removed, account.reported);
            bytes.sent += sent;
            bytes.received += received;
            account.ended = None;
            account.reported = minus(account.reported, removed);
        }
        Ok(())
    }

    fn remove_idle(
        &mut self,
        table: &Table<TrafficKey, TrafficBytes>,
        now: Instant,
    ) -> Result<(), Error> {
        for (key, account) in &mut self.accounts {
            // The entry is read again, because a program may have added to it since the last
            // reading.
            if let Some(([sent, received], changed)) = account.ended
                && now.duration_since(changed) >= GRACE
                && table.get(key)? == Some(TrafficBytes { sent, received })
            {
                table.delete(key)?;
                account.ended = None;
                account.reported = minus(account.reported, [sent, received]);
            }
        }
        Ok(())
    }

    /// Adds the sockets of clients, and returns them with their final keys.
    fn add_sockets(
        &mut self,
        kernel: &Inspector,
        mut sockets: Vec<MeteredConnection>,
    ) -> Result<Vec<MeteredConnection>, Error> {
        let is_foreign = kernel.config()?.flags.contains(ConfigFlags::FOREIGN);
        let mut conntrack = is_foreign.then(|| Conntrack::open().ok()).flatten();
        let mut looked_up = HashMap::new();
        for socket in sockets.iter_mut().filter(|it| it.key.service == 0) {
            let ends = socket.ends;
            if let Some(conntrack) = &mut conntrack {
                find_translation(kernel, conntrack, socket);
            }
            // All servers outside the cluster are counted under one key.
            if socket.key.service == 0 && !kernel.is_in_cluster(socket.key.server)? {
                socket.key.server = Ip::NONE;
            }
            looked_up.insert(ends, *socket);
        }

        // A key changes when the node learns of a Service or a pod, or forgets one. The socket's
        // earlier bytes must not count again.
        for (ends, earlier) in std::mem::replace(&mut self.looked_up, looked_up) {
            let current = self.looked_up.get(&ends).map(|it| it.key);
            if let Some(key) = current.filter(|key| *key != earlier.key) {
                let bytes = [earlier.bytes.sent, earlier.bytes.received];
                let from = self.accounts.entry(earlier.key).or_default();
                from.reported = minus(from.reported, bytes);
                let to = &mut self.accounts.entry(key).or_default().reported;
                *to = [to[0] + bytes[0], to[1] + bytes[1]];
            }
        }

        sockets.iter().for_each(|socket| self.add(socket));
        Ok(sockets)
    }

    fn add(&mut self, connection: &MeteredConnection) {
        let [sent, received] = &mut self.accounts.entry(connection.key).or_default().level;
        *sent = sent.saturating_add(connection.bytes.sent);
        *received = received.saturating_add(connection.bytes.received);
    }

    fn observe_sockets(&mut self, kernel: &Inspector, pods: &[PathBuf]) -> Result<Sockets, Error> {
        let mut sockets = Sockets::new();
        let mut ports = HashMap::new();
        let mut observe = || {
            let netns = netns_cookie()?;
            ports.insert(
                netns,
                observe_netns(kernel, netns, self.server_ports.get(&netns), &mut sockets)?,
            );
            Ok::<_, Error>(())
        };

        for pod in pods {
            in_netns(pod, &mut observe).transpose()?;
        }
        observe()?;
        self.server_ports = ports;
        Ok(sockets)
    }

    /// Adds the tracked connections, returns the open ones, and removes their sockets.
    fn observe_tracked(
        &mut self,
        kernel: &Inspector,
        sockets: &mut Sockets,
    ) -> Result<Vec<MeteredConnection>, Error> {
        let mut open = Vec::new();
        let ends = |it: &Tuple| {
            [(it.src, it.src_port), (it.dst, it.dst_port)]
                .map(|(ip, port)| SocketAddr::new(ip.into(), port.get()))
        };

        kernel.visit_connections(|row, entry, _| {
            let proto = entry.to.proto;
            let original = ends(&row.original);
            let [client, server] = ends(&entry.to);

            // A connection that is tracked and has a local socket must be counted only once.
            let has_socket = proto == PROTO_TCP && entry.kind == CtKind::SERVICE;
            let socket = has_socket.then(|| {
                sockets
                    .remove(&original)
                    .or_else(|| sockets.remove(&[server, client]))
            });
            if entry.flags.contains(CtEntryFlags::METERED) {
                let connection = MeteredConnection {
                    key: TrafficKey::of_connection(row),
                    proto,
                    ends: [original[0], server],
                    bytes: row.bytes,
                    rtt_us: socket.flatten().and_then(|(socket, _)| socket.rtt_us),
                };
                self.add(&connection);
                open.extend((!skep_logic::is_closed(row.status.state)).then_some(connection));
            }
        })?;
        Ok(open)
    }
}

impl Account {
    /// Returns the bytes that were not reported yet.
    fn settle(&mut self, now: Instant) -> TrafficBytes {
        let [sent, received] = minus(self.level, self.reported);
        let is_behind = minus(self.reported, self.level) != [0; 2];
        self.behind_since = self
            .behind_since
            .or(Some(now))
            .filter(|since| is_behind && now.duration_since(*since) < GRACE);
        // Bytes that never arrive must not hide later ones.
        self.reported = match self.behind_since {
            Some(_) => [self.reported[0] + sent, self.reported[1] + received],
            None => self.level,
        };
        TrafficBytes { sent, received }
    }
}

impl Inspector {
    /// Local pods as `namespace/name`, by each [`TrafficKey::client`] that they can have.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn local_clients(&self) -> Result<Vec<(Ip, String)>, Error> {
        let addresses = self.maps[ENDPOINTS]
            .dump()?
            .into_iter()
            .map(|(address, pod)| (address, pod.id));
        let netns = self.maps[POD_NETNS]
            .dump()?
            .into_iter()
            .map(|(cookie, pod)| (Ip::of_cookie(cookie), pod.endpoint));
        addresses
            .chain(netns)
            .map(|(client, id)| Ok((client, self.name_by_id(NAME_ENDPOINT, id)?)))
            .collect()
    }

    /// The name of the node that has an address, and whether it is the address of a pod.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn node_at(&self, address: IpAddr) -> Result<Option<(String, bool)>, Error> {
        let remote = self.maps[IPCACHE].get(&PrefixKey {
            bits: 128,
            addr: address.into(),
        })?;
        let remote = remote.filter(|remote| {
            remote
                .flags
                .intersects(RemoteFlags::PODS | RemoteFlags::NODE)
        });

        remote
            .map(|it| {
                Ok((
                    self.name_by_id(NAME_NODE, it.id)?,
                    it.flags.contains(RemoteFlags::PODS),
                ))
            })
            .transpose()
    }

    /// `namespace/name:port`; empty if no service has the id.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn service_port_name(&self, id: u32) -> Result<String, Error> {
        Ok(port_name(&self.name_by_id(NAME_SERVICE, id)?).to_owned())
    }

    /// Whether an address is known to be a pod's or a node's.
    fn is_in_cluster(&self, address: Ip) -> Result<bool, Error> {
        let flags = self.maps.remote_flags(address)?;
        Ok(flags.intersects(RemoteFlags::PODS | RemoteFlags::NODE)
            || self.maps[FOREIGN_PODS].get(&address)?.is_some())
    }

    fn name_by_id(&self, kind: u32, id: u32) -> Result<String, Error> {
        Ok(self.maps[NAMES]
            .get(&NameKey { kind, id })?
            .map(|name| name.as_str().to_owned())
            .unwrap_or_default())
    }
}

/// Finds the Service and the backend of a connection that kube-proxy translated before a program
/// saw its socket.
fn find_translation(kernel: &Inspector, conntrack: &mut Conntrack, socket: &mut MeteredConnection) {
    let [client, server] = socket.ends;
    let tuple = Tuple {
        src: client.ip().into(),
        dst: server.ip().into(),
        src_port: Be16::new(client.port()),
        dst_port: Be16::new(server.port()),
        proto: PROTO_TCP,
        ..Tuple::default()
    };
    let frontends = kernel.frontends_at(SvcKey {
        addr: tuple.dst,
        port: tuple.dst_port,
        proto: PROTO_TCP,
        scope: 0,
    });
    let Some(frontend) = frontends.last() else {
        return;
    };

    // Without DNAT, the socket has only called a node port's number at another host.
    if let Ok(Some(Flow { reply, .. })) = conntrack.get(&tuple)
        && (reply.src, reply.src_port) != (tuple.dst, tuple.dst_port)
    {
        socket.key.service = frontend.service;
        socket.key.server = reply.src;
        socket.ends[1] = SocketAddr::new(reply.src.into(), reply.src_port.get());
    }
}

/// Adds the sockets of the calling thread's network namespace, and returns its servers' ports.
///
/// The kernel does not tell which end has connected, and a mark in each socket would slow `connect`
/// down. A client that is taken for a server is still counted when it closes.
fn observe_netns(
    kernel: &Inspector,
    netns: u64,
    known: Option<&HashSet<u16>>,
    into: &mut Sockets,
) -> Result<HashSet<u16>, Error> {
    let storage = kernel.pins.require_map(&SOCK_ORIGIN)?;
    let [first, last] = ephemeral_ports()?;
    let states = StateFlags::all().difference(
        StateFlags::SYN_SENT | StateFlags::SYN_RECV | StateFlags::TIME_WAIT | StateFlags::CLOSE,
    );

    let query = Query {
        proto: PROTO_TCP,
        states,
        extensions: ExtensionFlags::INFO,
        storage: Some(storage.as_fd()),
    };
    let mut servers = HashSet::new();

    // The kernel lists the listeners of a family first.
    let listed = query.visit(|socket| {
        let port = socket.local().port();
        if socket.0.header.state == TCP_LISTEN || known.is_some_and(|known| known.contains(&port)) {
            servers.insert(port);
        }
        if let Some(found) = decode_socket(&socket, netns) {
            let is_client = found.key.service != 0
                || ((first..=last).contains(&port.into()) && !servers.contains(&port));
            into.insert([socket.local(), socket.peer()], (found, is_client));
        }
    });

    listed
        .map(|()| servers)
        .context(|| "list sockets".to_owned())
}

fn decode_socket(socket: &Socket, netns: u64) -> Option<MeteredConnection> {
    let peer = Some(socket.peer()).filter(|peer| peer.port() != 0 && !peer.ip().is_loopback())?;
    let counter = |at| socket.tcp_info(at).map(u64::from_ne_bytes);
    let origin = socket.storage::<SockOrigin>().filter(|it| it.service != 0);
    // If kube-proxy translates the connection, the socket's peer is the Service.
    let server = origin.map_or(peer, |it| {
        SocketAddr::new(it.backend.into(), it.backend_port.get())
    });
    Some(MeteredConnection {
        key: TrafficKey {
            client: Ip::of_cookie(netns),
            server: server.ip().into(),
            service: origin.map_or(0, |it| it.service),
        },
        proto: PROTO_TCP,
        ends: [socket.local(), server],
        bytes: TrafficBytes::of_socket(counter(TCPI_BYTES_ACKED)?, counter(TCPI_BYTES_RECEIVED)?),
        rtt_us: Some(u32::from_ne_bytes(socket.tcp_info(TCPI_RTT)?)).filter(|rtt_us| *rtt_us > 0),
    })
}

const fn minus(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [a[0].saturating_sub(b[0]), a[1].saturating_sub(b[1])]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn increments(levels: [(u64, u64); 4]) -> [u64; 4] {
        let mut account = Account::default();
        let start = Instant::now();
        levels.map(|(second, level)| {
            account.level = [level, 0];
            account
                .settle(start.checked_add(Duration::from_secs(second)).unwrap())
                .sent
        })
    }

    #[test]
    fn a_connection_that_one_reading_misses_is_counted_once() {
        assert_eq!(
            increments([(0, 100), (60, 0), (120, 130), (180, 130)]),
            [100, 0, 30, 0]
        );
    }

    #[test]
    fn bytes_that_never_arrive_hide_no_others_for_long() {
        assert_eq!(
            increments([(0, 100), (1, 0), (31, 0), (32, 7)]),
            [100, 0, 0, 7]
        );
    }
}
