//! The clients and backends of the matrix. A backend replies with its name, the client's address as
//! it sees it, and the request.
//!
//! An answer is `silence`, an error, or `BACKEND sees SOURCE`. The source is `client`,
//! `client:other` for another port, or a node, whose port is not compared. An address at the client
//! is only mentioned if it is not the expected one.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use skep_abi::PROTO_SCTP;
use skep_netns::Cluster;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Notify;
use tokio::task::{unconstrained, yield_now};
use tokio::time::timeout;

use super::stage::{Host, TARGET_PORT, frontend};
use super::table::{CLIENTS, Cell, Table, cells, exists};
use crate::fragments::raw_here;
use crate::sctp::{INIT, INIT_ACK, encode};

pub(super) const SILENCE: &str = "silence";
/// Datagrams are sent again when no cell has answered for this long.
const TICK: Duration = Duration::from_millis(500);
/// Ticks without any answer after which one that is due counts as missing.
const PATIENCE_TICKS: u32 = 120;
/// Each cell has a source port of its own, above those of NAT and the node ports.
const FIRST_PORT: u16 = 33_000;
/// The fixed fields of an INIT or INIT ACK chunk.
const SCTP_FIELDS: [u8; 16] = [1; 16];

struct Probe {
    cell: Cell,
    own: SocketAddr,
    to: SocketAddr,
    socket: Option<Socket>,
}

enum Socket {
    Unconnected(TcpSocket),
    Stream(BufReader<TcpStream>),
    Datagrams(Datagrams),
}

/// A UDP socket, or a raw socket that carries each message in an SCTP chunk.
struct Datagrams {
    socket: UdpSocket,
    port: u16,
    is_sctp: bool,
}

/// Probes all cells of a routing mode at once, changes the backends, and probes them again with the
/// same sockets. A failed TCP connection is replaced by one from another port.
///
/// Each round waits for all cells that are due to answer, however slow they are. The others are
/// silent if no cell has answered for `quiet_ticks`.
pub(super) fn observe(
    cluster: &Cluster,
    routing: &str,
    change: impl FnOnce(),
    is_due: impl Fn(&Cell) -> bool,
    quiet_ticks: u32,
) -> Table {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _context = runtime.enter();
    for name in ["local", "remote", "node1", "node2"] {
        let host = Host::named(cluster, name);
        host.enter(|| {
            let _context = runtime.enter();
            host.addresses
                .into_iter()
                .for_each(|address| serve(name, SocketAddr::new(address, TARGET_PORT)));
        });
    }
    let probe = |(cell, port): (Cell, u16)| {
        let to = frontend(cluster, &cell);
        let own = Host::named(cluster, cell[2]).addresses[usize::from(to.is_ipv6())];
        Probe {
            cell,
            own: SocketAddr::new(own, port),
            to,
            socket: None,
        }
    };
    let before = cells(&format!("* before * * * * * * {routing}"));
    let mut probes: Vec<Probe> = before.into_iter().zip(FIRST_PORT..).map(probe).collect();
    let round = |probes: &mut [Probe]| {
        for client in CLIENTS {
            Host::named(cluster, client).enter(|| {
                let _context = runtime.enter();
                probes
                    .iter_mut()
                    .filter(|probe| probe.cell[2] == *client)
                    .for_each(Probe::open);
            });
        }
        runtime.block_on(unconstrained(ask_all(
            cluster,
            probes,
            &is_due,
            quiet_ticks,
        )))
    };
    let mut table = round(&mut probes);
    let ports = probes.len() as u16;
    for probe in &mut probes {
        probe.cell[1] = "after";
        if probe.socket.is_none() {
            probe.own.set_port(probe.own.port() + ports);
        }
    }
    probes.retain(|probe| exists(&probe.cell));
    change();
    table.extend(round(&mut probes));
    table
}

async fn ask_all(
    cluster: &Cluster,
    probes: &mut [Probe],
    is_due: impl Fn(&Cell) -> bool,
    quiet_ticks: u32,
) -> Table {
    let mut table: Table = probes
        .iter()
        .map(|probe| (probe.cell, SILENCE.to_owned()))
        .collect();
    let mut due = table.keys().filter(|cell| is_due(cell)).count();
    let resend = Notify::new();
    let mut asked = FuturesUnordered::new();
    let mut waiting = probes
        .iter_mut()
        .map(async |probe| (probe.cell, probe.ask(cluster, &resend).await));
    // Counts ticks and not time, so that a stalled process loses only one.
    let mut idle_ticks = 0;
    while idle_ticks
        < if due == 0 {
            quiet_ticks
        } else {
            PATIENCE_TICKS
        }
    {
        // Starts one cell at a time, so that no queue overflows.
        let next = match waiting.next() {
            Some(probe) => {
                asked.push(probe);
                yield_now().await;
                asked.next().now_or_never().flatten()
            }
            None => timeout(TICK, asked.next())
                .await
                .ok()
                .flatten()
                .or_else(|| {
                    idle_ticks += 1;
                    resend.notify_waiters();
                    None
                }),
        };
        if let Some((cell, answer)) = next {
            table.insert(cell, answer.unwrap_or_else(|error| error));
            (due, idle_ticks) = (due - usize::from(is_due(&cell)), 0);
        }
    }
    table
}

impl Probe {
    fn open(&mut self) {
        let any: IpAddr = if self.to.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let any = SocketAddr::new(any, self.own.port());
        self.socket.get_or_insert_with(|| match self.cell[5] {
            "tcp" => Socket::Unconnected(tcp(any)),
            protocol => Socket::Datagrams(Datagrams::bind(any, protocol == "sctp")),
        });
    }

    async fn ask(&mut self, cluster: &Cluster, resend: &Notify) -> Result<String, String> {
        let [_, time, _, _, _, protocol, _, size, _] = self.cell;
        let request = format!("{time:-<0$}\n", if size == "large" { 4_000 } else { 7 });
        let (reply, mut ends) = match &self.socket {
            Some(Socket::Datagrams(socket)) => {
                socket
                    .ask(self.to, protocol == "connected", &request, resend)
                    .await?
            }
            _ => self
                .ask_stream(&request)
                .await
                .map_err(|error| errno(&error))?,
        };
        let [backend, seen, echo] = reply.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            return Err("EOF".to_owned());
        };
        assert!(echo == request, "{:?}: the data differs", self.cell);
        let seen: SocketAddr = seen.parse().unwrap();
        let source = match cluster
            .nodes
            .iter()
            .find(|node| node.spec.addresses.contains(&seen.ip()))
        {
            Some(node) => node.spec.name.clone(),
            None if seen == self.own => "client".to_owned(),
            None if seen.ip() == self.own.ip() => "client:other".to_owned(),
            None => seen.ip().to_string(),
        };
        ends.retain(|(call, end)| {
            *end != if *call == "getsockname" {
                self.own
            } else {
                self.to
            }
        });
        let ends: Vec<_> = ends
            .iter()
            .map(|(call, end)| format!(", {call} {}", end.ip()))
            .collect();
        Ok(format!("{backend} sees {source}{}", ends.concat()))
    }

    async fn ask_stream(&mut self, request: &str) -> io::Result<(String, Ends)> {
        let mut stream = match self.socket.take() {
            Some(Socket::Unconnected(socket)) => {
                BufReader::with_capacity(256, socket.connect(self.to).await?)
            }
            Some(Socket::Stream(stream)) => stream,
            _ => unreachable!("a TCP socket is open"),
        };
        let mut reply = String::new();
        stream.write_all(request.as_bytes()).await?;
        stream.read_line(&mut reply).await?;
        let ends = vec![
            ("getsockname", stream.get_ref().local_addr()?),
            ("getpeername", stream.get_ref().peer_addr()?),
        ];
        self.socket = Some(Socket::Stream(stream));
        Ok((reply, ends))
    }
}

/// The addresses that a client's system calls return.
type Ends = Vec<(&'static str, SocketAddr)>;

impl Datagrams {
    fn bind(own: SocketAddr, is_sctp: bool) -> Self {
        let socket = if is_sctp {
            sctp(own)
        } else {
            std::net::UdpSocket::bind(own).unwrap()
        };
        setsockopt(&socket, RcvBufForce, &(64 << 20)).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self {
            socket: UdpSocket::from_std(socket).unwrap(),
            port: own.port(),
            is_sctp,
        }
    }

    /// Repeats a request until there is a reply or an error. Path MTU discovery is not an error.
    async fn ask(
        &self,
        to: SocketAddr,
        connects: bool,
        request: &str,
        resend: &Notify,
    ) -> Result<(String, Ends), String> {
        if connects && self.socket.peer_addr().is_err() {
            self.socket
                .connect(to)
                .await
                .map_err(|error| format!("connect {}", errno(&error)))?;
        }
        let is_final = |error: &io::Error| error.raw_os_error() != Some(libc::EMSGSIZE);
        // An error that is left from the round before.
        let _ = self.socket.take_error();
        loop {
            let sent = if connects {
                self.socket.send(request.as_bytes()).await
            } else {
                self.send(INIT, request, to).await
            };
            // A connected socket reports an ICMP error at whichever call comes next.
            if let Some(error) = sent.err().filter(is_final) {
                return Err(errno(&error));
            }
            let received = tokio::select! {
                biased;
                received = self.receive(INIT_ACK, |reply| reply.ends_with(request)) => received,
                () = resend.notified() => continue,
            };
            match received {
                Ok((reply, from)) => {
                    let mut ends = vec![("recvfrom", from)];
                    if connects {
                        ends.push(("getsockname", self.socket.local_addr().unwrap()));
                        ends.push(("getpeername", self.socket.peer_addr().unwrap()));
                    }
                    return Ok((reply, ends));
                }
                Err(error) if is_final(&error) => return Err(errno(&error)),
                Err(_) => resend.notified().await,
            }
        }
    }

    async fn send(&self, chunk: u8, message: &str, to: SocketAddr) -> io::Result<usize> {
        if !self.is_sctp {
            return self.socket.send_to(message.as_bytes(), to).await;
        }
        let mut value = [&SCTP_FIELDS, message.as_bytes()].concat();
        value.resize(value.len().next_multiple_of(4), 0);
        self.socket
            .send_to(&encode(self.port, to.port(), chunk, &value), (to.ip(), 0))
            .await
    }

    /// The next message that is wanted.
    async fn receive(
        &self,
        chunk: u8,
        is_wanted: impl Fn(&str) -> bool,
    ) -> io::Result<(String, SocketAddr)> {
        let mut buffer = vec![0; 4_200];
        loop {
            let (len, mut from) = self.socket.recv_from(&mut buffer).await?;
            let mut message = &buffer[..len];
            if self.is_sctp {
                // IPv4 sockets also return the IP header.
                let packet = &message[if from.is_ipv4() { 20 } else { 0 }..];
                if packet[12] != chunk {
                    continue;
                }
                from.set_port(u16::from_be_bytes([packet[0], packet[1]]));
                message = &packet[16 + SCTP_FIELDS.len()..];
                assert!(
                    packet == encode(from.port(), self.port, chunk, &packet[16..]),
                    "wrong checksum from {from}"
                );
            }
            let message = str::from_utf8(message).unwrap().trim_end_matches('\0');
            if is_wanted(message) {
                return Ok((message.to_owned(), from));
            }
        }
    }
}

/// Starts the servers of a backend.
fn serve(name: &'static str, own: SocketAddr) {
    for socket in [false, true].map(|is_sctp| Datagrams::bind(own, is_sctp)) {
        tokio::spawn(async move {
            loop {
                let (request, from) = socket.receive(INIT, |_| true).await.unwrap();
                let _ = socket
                    .send(INIT_ACK, &format!("{name} {from} {request}"), from)
                    .await;
            }
        });
    }
    let listener = tcp(own).listen(4_096).unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, from) = listener.accept().await.unwrap();
            let mut lines = BufReader::with_capacity(256, stream).lines();
            tokio::spawn(async move {
                while let Ok(Some(request)) = lines.next_line().await {
                    let _ = lines
                        .get_mut()
                        .write_all(format!("{name} {from} {request}\n").as_bytes())
                        .await;
                }
            });
        }
    });
}

fn tcp(own: SocketAddr) -> TcpSocket {
    let socket = if own.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }
    .unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(own).unwrap();
    socket
}

/// A raw socket with a filter for its destination port.
fn sctp(own: SocketAddr) -> std::net::UdpSocket {
    use libc::{BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let socket = raw_here(own.ip(), PROTO_SCTP);
    let mut filter = [
        (
            BPF_LD | BPF_H | BPF_ABS,
            0,
            if own.is_ipv4() { 22 } else { 2 },
        ),
        (BPF_JMP | BPF_JEQ, 1, own.port().into()),
        (BPF_RET, 0, u32::MAX),
        (BPF_RET, 0, 0),
    ]
    .map(|(code, jf, k)| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    });
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let value = (&raw const program).cast();
    let len = size_of_val(&program) as u32;
    // SAFETY: the program and its instructions outlive the call, which copies them.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            value,
            len,
        )
    };
    assert_eq!(set, 0);
    socket
}

pub(super) fn errno(error: &io::Error) -> String {
    match Errno::from_raw(error.raw_os_error().unwrap()) {
        // A round may take longer than TCP waits.
        Errno::ETIMEDOUT => SILENCE.to_owned(),
        errno => format!("{errno:?}"),
    }
}
