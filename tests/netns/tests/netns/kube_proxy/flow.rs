//! Plays the steps of a history, and describes what the applications see.
//!
//! One thread holds both ends of every flow, and stays on one CPU during a step. All packets then
//! pass that CPU's backlog queue, so silence is an empty queue and needs no timeout.
//!
//! An answer starts with the flow's state: `new` for a TCP handshake, `empty` if the Service has no
//! backends, `expired` for a server's datagram after the timeout, `displaced` for such a one if a
//! Service's flow may have taken the port, `readdressed` for one after the node has lost the flow's
//! address, `inherited` if an earlier pod has had the UDP flow, or else `live`. It omits what a
//! proxy may choose: the backend among those of a node, and the number of a changed port. For TCP,
//! it ends with a semicolon and the state of the connection's entry.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use skep_netns::{on_one_cpu, write_sysctl};
use socket2::{Domain, Socket, Type};

use super::entry;
use super::history::{History, words};
use super::probe::{SILENCE, errno};
use super::site::{SHORT_TIMEOUT, Site};
use super::stage::{Host, place};
use super::transfer::{Fault, await_reset, fill, transfer};

const SERVERS: [&str; 10] = [
    "pod", "mesh", "local", "local2", "remote", "remote2", "outside", "subnet", "storage",
    "distant",
];
/// A flow that is idle for less has not expired. Skep does not renew a UDP flow in its first two
/// seconds, and its clock is coarse.
const CERTAIN: Duration = SHORT_TIMEOUT.saturating_sub(Duration::from_millis(2_500));
/// More than the interfaces that a packet and all packets caused by it pass in sequence.
const HOPS_MAX: usize = 128;

/// A flow's client, port, protocol, target, and kind of address.
type Key<'a> = [&'a str; 5];
/// An error ends a TCP connection.
type Answer = Result<String, String>;

struct Player<'a> {
    clients: BTreeMap<Key<'a>, Socket>,
    flows: BTreeMap<Key<'a>, Flow>,
    /// The TCP and UDP socket of each server.
    servers: BTreeMap<&'static str, [Socket; 2]>,
    /// When each flow's timeout last started at the earliest, unless it has certainly expired.
    renewed: BTreeMap<Key<'a>, Instant>,
    /// The source ports so far, each with its users. Only a single user must keep its port.
    ports: BTreeMap<&'a str, BTreeSet<&'a str>>,
    /// The clients and source ports of the UDP flows to Services so far.
    to_services: BTreeSet<[&'a str; 2]>,
    /// The TCP flows that their clients have not closed, and whether their backends or routes have
    /// changed. netfilter may give their old translation to the next connection.
    unclosed: BTreeMap<Key<'a>, bool>,
    /// The addresses to which each socket has sent.
    peers: BTreeSet<(Key<'a>, SocketAddr)>,
    /// The UDP flows that are `readdressed` or `inherited`.
    marks: BTreeMap<Key<'a>, &'static str>,
    loopback: UdpSocket,
    /// The payload of the current step.
    message: Vec<u8>,
    site: Site<'a>,
}

/// The server's end of a flow.
struct Flow {
    server: &'static str,
    socket: Socket,
    peer: SocketAddr,
}

/// Plays a history on a new cluster. A step with nothing to compare has an empty answer.
pub(super) fn play(history: &History, kube_proxy: Option<&str>) -> Vec<String> {
    let site = Site::new(&history.settings, kube_proxy);
    let loopback = site
        .cluster
        .switch
        .enter(|| UdpSocket::bind("127.0.0.1:0"))
        .unwrap()
        .unwrap();
    loopback.connect(loopback.local_addr().unwrap()).unwrap();
    loopback
        .set_read_timeout(Some(Duration::from_mins(1)))
        .unwrap();
    let servers = SERVERS
        .into_iter()
        .map(|name| (name, serve(&site, name)))
        .collect();
    let (clients, flows, renewed, ports, unclosed, peers, marks, message) = Default::default();
    let mut player = Player {
        clients,
        flows,
        servers,
        renewed,
        ports,
        to_services: BTreeSet::new(),
        unclosed,
        peers,
        marks,
        loopback,
        message,
        site,
    };
    history
        .steps
        .iter()
        .enumerate()
        .map(|(number, step)| player.step(number, step))
        .collect()
}

impl<'a> Player<'a> {
    fn step(&mut self, number: usize, step: &'a str) -> String {
        for (key, is_outdated) in &mut self.unclosed {
            *is_outdated |= match words(step) {
                ["ip", _] => is_rerouted(*key),
                [verb, service] => verb == "backends" && service == key[3],
            };
        }
        for key in self
            .renewed
            .keys()
            .filter(|key| key[2] != "tcp" && is_rerouted(**key))
        {
            let has_subnet_address =
                |flow: &Flow| flow.peer.ip() == self.site.address("node1-subnet");
            match words(step) {
                ["replace", pod, _] if pod == key[0] => self.marks.insert(*key, "inherited"),
                ["ip", "address", "del"] if self.flows.get(key).is_some_and(has_subnet_address) => {
                    self.marks.insert(*key, "readdressed")
                }
                ["ip", "address", "del"] if key[4] == "node1-subnet" => {
                    self.marks.insert(*key, "unaddressed")
                }
                _ => None,
            };
        }
        match words::<7>(step) {
            ["ip", ..] => self.site.configure(&step[3..]),
            ["restart", node, ..] => self.site.restart(node),
            ["replace", pod, ..] => self.replace(pod),
            ["backends", service, backends, ..] => {
                self.site.set_backends(service, backends);
                self.flows.retain(|key, flow| {
                    key[2] == "tcp" || self.site.listed(key[3]).contains(&flow.server)
                });
            }
            ["idle", seconds, ..] => {
                let duration = Duration::from_secs(seconds.parse().unwrap());
                std::thread::sleep(duration);
                self.renewed
                    .retain(|_, _| !self.site.has_short_timeouts || duration <= SHORT_TIMEOUT);
            }
            [verb, client, port, protocol, target, kind, option] => {
                self.message = format!("{number:-<0$}", if option == "large" { 1_350 } else { 8 })
                    .into_bytes();
                return on_one_cpu(|| {
                    self.act(verb, [client, port, protocol, target, kind], option)
                });
            }
        }
        String::new()
    }

    fn replace(&mut self, pod: &str) {
        let is_served = |key| {
            self.flows
                .get(key)
                .is_some_and(|flow: &Flow| flow.server == pod)
        };
        let keys = self.clients.keys().chain(self.flows.keys());
        let ended: Vec<_> = keys
            .filter(|key| key[0] == pod || is_served(*key))
            .copied()
            .collect();
        on_one_cpu(|| ended.into_iter().for_each(|key| self.end(key)));
        let (name, _) = self.servers.remove_entry(pod).unwrap();
        let (node, at) = place(pod).unwrap();
        self.site.replace_pod(node, at.unwrap());
        self.servers.insert(name, serve(&self.site, name));
    }

    fn act(&mut self, verb: &str, key: Key<'a>, option: &str) -> String {
        let is_tcp = key[2] == "tcp";
        let is_open = self.flows.contains_key(&key);
        let began = Instant::now();
        let has_expired = !is_tcp && !self.renewed.contains_key(&key);
        let state = match verb {
            // The loss of a mere ACK would show at a random later step.
            _ if verb != "send" && is_rerouted(key) && self.unclosed.get(&key) == Some(&true) => {
                return String::new();
            }
            // A route with another MTU or none would stall the data for a random time.
            _ if verb.ends_with("load") && (!is_tcp || is_rerouted(key)) => return String::new(),
            _ if is_tcp && is_open => "live",
            "send" if self.site.listed(key[3]).is_empty() => "empty",
            "send" if is_tcp => "new",
            "send" => "live",
            _ if !is_open => return String::new(),
            "push" if has_expired => "expired",
            _ => "live",
        };
        // A late datagram's own flow takes the port, and netfilter reuses that of a Service's flow.
        let user = if state == "expired" || key[4] != "direct" {
            key[3]
        } else {
            key[0]
        };
        self.ports.entry(key[1]).or_default().insert(user);
        if !is_tcp && matches!(key[3], "near" | "far" | "twin") {
            self.to_services.insert([key[0], key[1]]);
        }
        if has_expired && verb == "send" {
            self.flows.remove(&key);
        }
        let has_netfilter = self.site.kube_proxy.is_some() || self.site.layout.is_some();
        let answer = match verb {
            // netfilter drops the first packet that leaves by another interface.
            "send" if !is_tcp && is_rerouted(key) && has_netfilter => {
                self.send(key, option).or_else(|error| {
                    if error == SILENCE {
                        self.send(key, option)
                    } else {
                        Err(error)
                    }
                })
            }
            "send" => self.send(key, option),
            "push" => self.reply(key),
            _ if verb.ends_with("load") => self.load(verb, key, option),
            _ => self.close(verb, key),
        };
        if is_tcp && answer.is_err() {
            self.end(key);
        } else if state == "expired" {
            self.flows.remove(&key);
        }
        let is_outdated = is_tcp && *self.unclosed.entry(key).or_default();
        if matches!(verb, "close" | "client-reset")
            && answer
                .as_ref()
                .is_err_and(|end| end.ends_with("EOF") || end == "ECONNRESET")
        {
            self.unclosed.remove(&key);
        }
        let renewed = self.renewed.entry(key).or_insert(began);
        let is_late = self.site.has_short_timeouts && renewed.elapsed() > CERTAIN;
        if (is_late || is_outdated) && !(is_tcp && is_open) {
            return String::new();
        }
        match &answer {
            Ok(_) => *renewed = began,
            // IPv4 reports a missing route once a second, and a namespace cannot change that.
            Err(error) if error.contains("UNREACH") && !option.starts_with("ttl") => {
                std::thread::sleep(Duration::from_secs(1));
            }
            Err(_) => {}
        }
        let state = match state {
            "live" => self.marks.get(&key).copied().unwrap_or(state),
            "expired" if self.shares_port_with_service(key) => "displaced",
            _ => state,
        };

        // The entry of a connection that has failed to open, or has lost its route, depends on
        // which packets got as far as the table.
        let has_entry = is_tcp && !is_outdated && (is_open || answer.is_ok());
        let entry = has_entry
            .then(|| entry::state(&self.site, key))
            .flatten()
            .map_or_else(String::new, |entry| format!("; {entry}"));
        format!("{state} {}{entry}", answer.unwrap_or_else(|error| error))
    }

    /// Whether a pod's direct flow to a backend has the port of one of its own flows to a Service.
    /// The Service's backend must not matter, because each proxy makes its own choice.
    fn shares_port_with_service(&self, key: Key<'a>) -> bool {
        let ["pod" | "mesh", _, _, "local" | "remote", "direct"] = key else {
            return false;
        };
        self.to_services.contains(&[key[0], key[1]])
    }

    /// Sends bulk data. Then an end may abort the connection, while more data is on its way.
    fn load(&mut self, verb: &str, key: Key<'a>, option: &str) -> Answer {
        let (abort, direction) = verb.split_once("-aborts-").unwrap_or(("", verb));
        let client = &self.clients[&key];
        let server = &self.flows[&key].socket;
        let [writer, reader] = if direction == "upload" {
            [client, server]
        } else {
            [server, client]
        };

        let fault = Fault::start(&self.site.cluster.switch, option);
        transfer(writer, reader, option == "slow")?;
        let answer = if abort.is_empty() {
            reader.set_tcp_quickack(true).unwrap();
            Ok("transferred".to_owned())
        } else {
            fill(writer)?;
            let other = if abort == "client" {
                self.clients.remove(&key);
                &self.flows[&key].socket
            } else {
                self.flows.remove(&key);
                &self.clients[&key]
            };
            Err(await_reset(other))
        };
        drop(fault);
        self.settle();
        answer
    }

    /// Sends a request and its reply. Opens the flow if necessary.
    fn send(&mut self, key: Key<'a>, option: &str) -> Answer {
        let [name, port, protocol, target, kind] = key;
        let to = self.site.destination(target, kind);
        let site = &self.site;
        self.peers.insert((socket_key(key), to));
        self.clients.entry(socket_key(key)).or_insert_with(|| {
            let any: IpAddr = if to.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let own = SocketAddr::new(
                place(name).map_or(site.address(name), |_| any),
                port.parse().unwrap(),
            );
            Host::named(&site.cluster, name).enter(|| bind(own, protocol == "tcp"))
        });
        let client = &self.clients[&socket_key(key)];
        prepare(client, to, option).unwrap();
        if protocol != "udp" && client.peer_addr().is_err() {
            self.complete(client, client.connect(&to.into()))?;
            client.peer_addr().map_err(|_| SILENCE)?;
        }
        let sent = if protocol == "udp" {
            client.send_to(&self.message, &to.into())
        } else {
            client.send(&self.message)
        };
        self.complete(client, sent)?;
        prepare(client, to, "").unwrap();
        let mut seen = "delivered".to_owned();
        if protocol != "tcp" || !self.flows.contains_key(&key) {
            let flow = self.accept(protocol == "tcp").ok_or(SILENCE)?;
            seen = self.describe(key, &flow);
            self.flows.insert(key, flow);
        }
        if protocol == "tcp" {
            self.read(&self.flows[&key].socket)?;
        }
        let join = |reply| format!("{seen}, {reply}");
        self.reply(key).map(join).map_err(join)
    }

    /// Finds the server that has got the connection or the datagram.
    fn accept(&self, is_tcp: bool) -> Option<Flow> {
        self.servers
            .iter()
            .find_map(|(server, [listener, datagrams])| {
                if !is_tcp {
                    return Some(Flow {
                        server,
                        peer: self.receive(datagrams)?,
                        socket: datagrams.try_clone().unwrap(),
                    });
                }
                let (socket, peer) = listener.accept().ok()?;
                socket.set_nonblocking(true).unwrap();
                Some(Flow {
                    server,
                    socket,
                    peer: peer.as_socket()?,
                })
            })
    }

    fn describe(&self, key: Key<'a>, flow: &Flow) -> String {
        let [client, port, _, target, _] = key;
        let is_outside = place(flow.server).is_none();
        let address = flow.peer.ip();
        let names = [
            "node1",
            "node2",
            "node1-alias",
            "node1-subnet",
            "node1-storage",
            "node1-tunnel",
            "node2-tunnel",
            client,
        ];
        let source = match names
            .into_iter()
            .find(|name| self.site.address(name) == address)
        {
            Some(name) if name == client => "client",
            // A pod's interface has no address, so netfilter takes any of the node's.
            Some(name) if !is_outside => name.split('-').next().unwrap(),
            Some(name) => name,
            None => &address.to_string(),
        };
        let before = self.flows.get(&key).unwrap_or(flow);
        let remarks = [
            (
                !self.site.listed(target).contains(&flow.server),
                ", not listed",
            ),
            (before.server != flow.server, ", backend changed"),
            (before.peer != flow.peer, ", source changed"),
            (is_outside && flow.peer.port() < 1_024, ", privileged"),
            (
                is_outside && self.ports[port].len() == 1 && port.parse() != Ok(flow.peer.port()),
                ", port not kept",
            ),
        ];
        let remarks: String = remarks
            .into_iter()
            .filter_map(|(applies, remark)| applies.then_some(remark))
            .collect();
        format!(
            "{} sees {source}{remarks}",
            flow.server.trim_end_matches('2')
        )
    }

    fn reply(&self, key: Key<'a>) -> Answer {
        let client = &self.clients[&socket_key(key)];
        let Flow { socket, peer, .. } = &self.flows[&key];
        self.complete(socket, socket.send_to(&self.message, &(*peer).into()))?;
        if key[2] == "tcp" {
            return self.read(client);
        }
        let mut siblings = self
            .clients
            .iter()
            .filter(|(other, _)| other[..3] == key[..3]);
        let answer = match self.receive(client) {
            Some(from) if from == self.site.destination(key[3], key[4]) => "received",
            Some(from) if self.peers.contains(&(socket_key(key), from)) => {
                "received from another peer"
            }
            Some(_) => "received from elsewhere",
            None if siblings.any(|(_, other)| self.receive(other).is_some()) => {
                "received by another socket"
            }
            None => return Err(SILENCE.to_owned()),
        };
        Ok(answer.to_owned())
    }

    /// Closes one direction or the whole flow, and returns what the other end reads.
    fn close(&mut self, verb: &str, key: Key<'a>) -> Answer {
        let client = &self.clients[&socket_key(key)];
        let server = &self.flows[&key].socket;
        let fin = |own: &Socket, other| {
            self.complete(own, own.shutdown(Shutdown::Write))
                .and_then(|()| self.read(other))
        };
        match verb {
            _ if key[2] != "tcp" => {
                self.end(key);
                Err("closed".to_owned())
            }
            "client-fin" => fin(client, server),
            "server-fin" => fin(server, client),
            "close" => Err(format!(
                "{}, {}",
                fin(client, server)?,
                fin(server, client)?
            )),
            "client-reset" => {
                self.clients.remove(&key);
                Err(self.read(server)?)
            }
            "server-reset" => {
                self.flows.remove(&key);
                Err(self.read(client)?)
            }
            _ => panic!("unknown step {verb}"),
        }
    }

    /// Closes a flow's sockets, so that TCP retransmits nothing during later steps.
    fn end(&mut self, key: Key<'a>) {
        self.clients.remove(&socket_key(key));
        self.settle();
        self.flows
            .retain(|other, _| socket_key(*other) != socket_key(key));
        while self.accept(true).is_some() {}
        self.settle();
    }

    fn read(&self, mut stream: &Socket) -> Answer {
        self.settle();
        let mut buffer = [0; 2_048];
        let read = stream.read(&mut buffer);
        // Sends a delayed ACK now.
        stream.set_tcp_quickack(true).unwrap();
        self.settle();
        match read {
            Ok(0) => Ok("EOF".to_owned()),
            Ok(len) if buffer[..len] == self.message => Ok("received".to_owned()),
            Ok(_) => Err("wrong data".to_owned()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(SILENCE.to_owned()),
            Err(error) => Err(errno(&error)),
        }
    }

    /// The sender of this step's datagram, if the socket has it.
    fn receive(&self, socket: &Socket) -> Option<SocketAddr> {
        let socket = UdpSocket::from(socket.try_clone().unwrap());
        let mut buffer = [0; 2_048];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).ok()?;
            if buffer[..len] == self.message {
                return Some(from);
            }
        }
    }

    /// Waits for the packets of a system call, and returns its error or that from the network.
    fn complete<T>(&self, socket: &Socket, result: io::Result<T>) -> Result<(), String> {
        self.settle();
        let immediate = result
            .err()
            .filter(|error| error.raw_os_error() != Some(libc::EINPROGRESS));
        immediate
            .or(socket.take_error().unwrap())
            .map_or(Ok(()), |error| Err(errno(&error)))
    }

    /// Waits until no packet is on its way. Each datagram queues behind all others of this CPU.
    fn settle(&self) {
        for _ in 0..HOPS_MAX {
            self.loopback.send(&[0]).unwrap();
            while let Err(error) = self.loopback.recv(&mut [0]) {
                assert_eq!(error.kind(), io::ErrorKind::Interrupted);
            }
        }
    }
}

/// Whether `ip` steps can change a flow's route.
fn is_rerouted(key: Key<'_>) -> bool {
    key.contains(&"distant") || key.contains(&"subnet")
}

/// An unconnected socket carries the flows to all targets.
fn socket_key(key: Key<'_>) -> Key<'_> {
    if key[2] == "udp" {
        [key[0], key[1], key[2], "", ""]
    } else {
        key
    }
}

fn serve(site: &Site<'_>, name: &str) -> [Socket; 2] {
    let host = Host::named(&site.cluster, name);
    let own = site.destination(name, "direct");
    // Whether a socket in TIME-WAIT accepts a SYN depends on random sequence numbers.
    write_sysctl(host.netns, "net/ipv4/tcp_max_tw_buckets", "0").unwrap();
    let sockets = host.enter(|| [true, false].map(|is_tcp| bind(own, is_tcp)));
    sockets[0].listen(16).unwrap();
    sockets
}

/// A socket that sends at once, and resets its connection on drop.
fn bind(own: SocketAddr, is_tcp: bool) -> Socket {
    let kind = if is_tcp { Type::STREAM } else { Type::DGRAM };
    let socket = Socket::new(Domain::for_address(own), kind.nonblocking(), None).unwrap();
    socket.set_reuse_address(true).unwrap();
    if is_tcp {
        socket.set_linger(Some(Duration::ZERO)).unwrap();
        socket.set_tcp_nodelay(true).unwrap();
        // BBR paces packets with a timer.
        socket.set_tcp_congestion(b"reno").unwrap();
    }
    socket.bind(&own.into()).unwrap();
    socket
}

/// Applies a step's option to a client, and makes it report all ICMP errors.
fn prepare(socket: &Socket, to: SocketAddr, option: &str) -> io::Result<()> {
    let ttl = option
        .strip_prefix("ttl")
        .map_or(64, |ttl| ttl.parse().unwrap());
    let tos = if option == "tos" { 0x10 } else { 0 };
    if to.is_ipv4() {
        setsockopt(socket, sockopt::Ipv4RecvErr, &true)?;
        socket.set_ttl_v4(ttl).and(socket.set_tos_v4(tos))
    } else {
        setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
        socket
            .set_unicast_hops_v6(ttl)
            .and(socket.set_tclass_v6(tos))
    }
}
