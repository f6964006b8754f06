//! ICMP echo requests of an exact size that must not be fragmented (RFC 792, RFC 4443).

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use nix::sys::socket::sockopt::{RcvBufForce, ReceiveTimestampns};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt};
use nix::sys::time::TimeSpec;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

const ICMP_HEADER_LEN: usize = 8;
/// Has room for the answers of a round with jumbo frames.
const BUFFER_BYTES: usize = 1 << 20;
/// The packets that a round reads. A peer can send any number.
const READS_MAX: usize = 1_024;

/// A payload begins with a random number, which only the peer gets to know.
type Token = [u8; 8];

/// The requests of one round at a time.
#[derive(Default)]
pub(super) struct Echo {
    /// For IPv4 and IPv6, with the identifier of their requests. Each is opened on first use.
    sockets: [Option<(Socket, u16)>; 2],
    /// The address, size and time of each request of the round.
    sent: HashMap<Token, (IpAddr, u32, SystemTime)>,
}

impl Echo {
    /// Ignores later answers to the requests so far.
    pub(super) fn begin_round(&mut self) {
        self.sent.clear();
    }

    /// Sends an IP packet of `size` bytes. Fails only if there is no socket.
    pub(super) fn send(&mut self, to: IpAddr, size: u32) -> io::Result<()> {
        let (socket, id) = match &mut self.sockets[usize::from(to.is_ipv6())] {
            Some(opened) => opened,
            closed => closed.insert(open(to)?),
        };
        let token: Token = rand::random();
        let ip_header_len = if to.is_ipv4() { 20 } else { 40 };
        let mut payload = token.to_vec();
        payload.resize(
            (size as usize).saturating_sub(ip_header_len + ICMP_HEADER_LEN),
            0,
        );

        let echo = IcmpEchoHeader { id: *id, seq: 0 };
        let header = if to.is_ipv4() {
            let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &payload);
            header.to_bytes().to_vec()
        } else {
            // The kernel computes this checksum.
            let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
            header.to_bytes().to_vec()
        };
        let packet = [header, payload].concat();

        self.sent.insert(token, (to, size, SystemTime::now()));
        // A packet without a route, or too large for the interface, is lost like any other.
        drop(socket.send_to(&packet, &SocketAddr::new(to, 0).into()));
        Ok(())
    }

    /// The round-trip time for each address and size that has an answer.
    pub(super) fn answers(&self) -> HashMap<(IpAddr, u32), Duration> {
        let mut answers = HashMap::new();
        for (socket, _) in self.sockets.iter().flatten() {
            let packets = std::iter::from_fn(|| receive(socket).ok()).take(READS_MAX);
            for (token, arrived) in packets.flatten() {
                if let Some(&(to, size, sent)) = self.sent.get(&token) {
                    let rtt = arrived.duration_since(sent).unwrap_or_default();
                    answers.entry((to, size)).or_insert(rtt);
                }
            }
        }
        answers
    }
}

/// The MTU of the kernel's route to an address. An ICMP error lowers it.
pub(super) fn known_mtu(to: IpAddr) -> io::Result<u32> {
    let to = SocketAddr::new(to, 1);
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
    socket.connect(&to.into())?;
    Ok(match to {
        SocketAddr::V4(_) => sockopt::ip_mtu(&socket)?,
        SocketAddr::V6(_) => sockopt::ipv6_mtu(&socket)?,
    })
}

/// A ping socket would need a sysctl, so this is a raw one.
fn open(like: IpAddr) -> io::Result<(Socket, u16)> {
    let id = rand::random();
    let socket;
    // `PROBE` sets the DF bit, whatever path MTU the kernel has learned.
    if like.is_ipv4() {
        socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    } else {
        socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
        setsockopt(&socket, nix::sys::socket::sockopt::Ipv6DontFrag, &true)?;
    }
    socket.attach_filter(&only_replies(like, id))?;
    socket.set_nonblocking(true)?;
    setsockopt(&socket, RcvBufForce, &BUFFER_BYTES)?;
    setsockopt(&socket, ReceiveTimestampns, &true)?;
    Ok((socket, id))
}

/// A classic BPF filter. A flood of other ICMP would fill the buffer, and look like loss.
fn only_replies(like: IpAddr, id: u16) -> [SockFilter; 7] {
    const LOAD_X: u16 = 0x01;
    const LOAD_X_HEADER_LEN: u16 = 0xb1;
    const LOAD_BYTE_AFTER_X: u16 = 0x50;
    const LOAD_HALF_AFTER_X: u16 = 0x48;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    // Only a raw socket for IPv4 gets the IP header.
    let (skip_header, reply) = match like {
        IpAddr::V4(_) => (LOAD_X_HEADER_LEN, etherparse::icmpv4::TYPE_ECHO_REPLY),
        IpAddr::V6(_) => (LOAD_X, etherparse::icmpv6::TYPE_ECHO_REPLY),
    };
    [
        SockFilter::new(skip_header, 0, 0, 0),
        SockFilter::new(LOAD_BYTE_AFTER_X, 0, 0, 0),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, reply.into()),
        SockFilter::new(LOAD_HALF_AFTER_X, 0, 0, 4),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, id.into()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

/// The token of the next packet and the time of its arrival, unless it is malformed.
fn receive(socket: &Socket) -> io::Result<Option<(Token, SystemTime)>> {
    let mut head = [0; 96];
    let mut slices = [IoSliceMut::new(&mut head)];
    let mut control = nix::cmsg_space!(TimeSpec);
    let fd = socket.as_raw_fd();
    let message =
        recvmsg::<SockaddrStorage>(fd, &mut slices, Some(&mut control), MsgFlags::empty())?;
    let is_ipv4 = message
        .address
        .is_some_and(|it| it.as_sockaddr_in().is_some());
    let arrived = message.cmsgs()?.find_map(|it| match it {
        ControlMessageOwned::ScmTimestampns(time) => UNIX_EPOCH.checked_add(time.into()),
        _ => None,
    });

    let ip_header_len = if is_ipv4 { (head[0] & 0xf) * 4 } else { 0 };
    let token = head[usize::from(ip_header_len) + ICMP_HEADER_LEN..].first_chunk();
    Ok(token.copied().zip(arrived))
}
