//! The sockets of a single-hop BFD session (RFC 5881).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, SockFilter, Socket, Type};
use tokio::net::UdpSocket;

use super::packet::Packet;

const PORT: u16 = 3784;
const SOURCE_PORT_MIN: u16 = 49_152;
/// Only a packet from the same link can arrive with this TTL (RFC 5082).
const TTL: u32 = 255;
/// The traffic class of network control, CS6.
const TRAFFIC_CLASS: u32 = 0xc0;

pub(super) struct Sockets {
    peer: IpAddr,
    sender: UdpSocket,
    receiver: UdpSocket,
}

impl Sockets {
    pub(super) fn open(peer: IpAddr) -> io::Result<Self> {
        Ok(Self {
            peer,
            receiver: receiver(peer)?,
            sender: sender(peer)?,
        })
    }

    /// Follows a change of the node's address, to which the receiver is bound.
    pub(super) fn rebind(&mut self) -> io::Result<()> {
        self.receiver = receiver(self.peer)?;
        Ok(())
    }

    pub(super) fn send(&self, packet: &Packet) -> io::Result<()> {
        socket2::SockRef::from(&self.sender)
            .send_to(&packet.encode(), &SocketAddr::new(self.peer, PORT).into())?;
        Ok(())
    }

    /// Waits for a datagram. `None` if it is not a valid packet of the peer. Cancel-safe.
    pub(super) async fn receive(&self) -> Option<Packet> {
        let mut bytes = [0; u8::MAX as usize];
        let (len, from) = self.receiver.recv_from(&mut bytes).await.ok()?;
        // Others can send to the socket between `bind` and `connect`.
        Packet::decode(bytes.get(..len)?).filter(|_| from.ip() == self.peer)
    }
}

/// The kernel drops packets from other addresses or with another TTL, so a flood of them cannot
/// fill the socket's queue.
fn receiver(peer: IpAddr) -> io::Result<UdpSocket> {
    let socket = new(peer)?;
    // A classic BPF filter that loads the TTL or hop limit, and accepts only 255.
    let ttl_offset = libc::SKF_NET_OFF + if peer.is_ipv4() { 8 } else { 7 };
    socket.attach_filter(&[
        SockFilter::new(
            (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16,
            0,
            0,
            ttl_offset.cast_unsigned(),
        ),
        SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, 1, TTL),
        SockFilter::new(libc::BPF_RET as u16, 0, 0, u32::MAX),
        SockFilter::new(libc::BPF_RET as u16, 0, 0, 0),
    ])?;
    // All sessions share the port.
    socket.set_reuse_address(true)?;
    socket.bind(&wildcard(peer, PORT).into())?;
    // Port 0 matches any source port. BIRD's are outside the range of the RFC.
    socket.connect(&SocketAddr::new(peer, 0).into())?;
    UdpSocket::from_std(socket.into())
}

fn sender(peer: IpAddr) -> io::Result<UdpSocket> {
    let socket = new(peer)?;
    if peer.is_ipv4() {
        socket
            .set_ttl_v4(TTL)
            .and_then(|()| socket.set_tos_v4(TRAFFIC_CLASS))?;
    } else {
        socket
            .set_unicast_hops_v6(TTL)
            .and_then(|()| socket.set_tclass_v6(TRAFFIC_CLASS))?;
    }

    // RFC 5881, 4 requires a source port of 49152 or more, which the ephemeral range does not
    // ensure.
    let port = (SOURCE_PORT_MIN..=u16::MAX)
        .find(|port| socket.bind(&wildcard(peer, *port).into()).is_ok());
    port.ok_or_else(|| io::Error::other("no free source port"))?;
    UdpSocket::from_std(socket.into())
}

fn new(peer: IpAddr) -> io::Result<Socket> {
    let domain = if peer.is_ipv4() {
        Domain::IPV4
    } else {
        Domain::IPV6
    };
    Socket::new(domain, Type::DGRAM.nonblocking(), None)
}

/// The unspecified address of the peer's family.
fn wildcard(peer: IpAddr, port: u16) -> SocketAddr {
    match peer {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, port).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, port).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A packet in state Down, told apart by its multiplier.
    fn down(multiplier: u8) -> Vec<u8> {
        [&[0x20, 0x40, multiplier, 24, 0, 0, 0, 1][..], &[0; 16]].concat()
    }

    #[tokio::test]
    async fn only_packets_of_the_peer_with_the_full_ttl_are_queued() {
        let [peer, other] = [2, 3].map(|host| IpAddr::from([127, 37, 84, host]));
        let sockets = Sockets::open(peer).unwrap();
        let _second_session = Sockets::open(other).unwrap();
        for (number, from, ttl) in [(1, peer, 254), (2, other, 255), (3, peer, 255)] {
            let socket = std::net::UdpSocket::bind((from, 0)).unwrap();
            socket.set_ttl(ttl).unwrap();
            socket
                .send_to(&down(number), sockets.receiver.local_addr().unwrap())
                .unwrap();
        }
        let first = tokio::time::timeout(Duration::from_secs(60), sockets.receive())
            .await
            .unwrap();
        assert_eq!(first.unwrap().multiplier, 3);
    }
}
