//! TCP segments that the daemon sends for an end of a connection.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use etherparse::{IpHeaders, Ipv4Header, Ipv6Header, PacketBuilder};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, sendto, setsockopt,
    socket, sockopt,
};
use skep_abi::{MARK_RESET, Mac, Tuple};

const HOPS: u8 = 64;

/// Sends RSTs by the routes of the calling thread's network namespace. This node's policies let
/// them pass.
#[derive(Default)]
pub(crate) struct ResetSender {
    /// For IPv4 and IPv6. Each is opened when it is needed, because a host may lack IPv6.
    sockets: [Option<OwnedFd>; 2],
}

impl ResetSender {
    /// Sends a RST with each of two sequence numbers, or one if they are equal.
    pub(crate) fn send(&mut self, tuple: &Tuple, [first, second]: [u32; 2]) -> io::Result<()> {
        let (slot, family) = if tuple.dst.is_v4() {
            (&mut self.sockets[0], AddressFamily::Inet)
        } else {
            (&mut self.sockets[1], AddressFamily::Inet6)
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let raw = match slot {
            Some(raw) => raw,
            None => {
                let raw = socket(family, SockType::Raw, flags, SockProtocol::Raw)?;
                setsockopt(&raw, sockopt::Mark, &MARK_RESET)?;
                slot.insert(raw)
            }
        };

        let to = SockaddrStorage::from(SocketAddr::new(tuple.dst.into(), 0));
        for seq in [first]
            .into_iter()
            .chain((second != first).then_some(second))
        {
            let mut packet = Vec::new();
            PacketBuilder::ip(ip_header(tuple))
                .tcp(tuple.src_port.get(), tuple.dst_port.get(), seq, 0)
                .rst()
                .write(&mut packet, &[])
                .expect("a vector takes all bytes");
            // A RST may be lost anyway. Its receiver then learns of the end when it next sends.
            let _ = sendto(raw.as_raw_fd(), &packet, &to, MsgFlags::empty());
        }
        Ok(())
    }
}

/// A frame from one MAC address to another, with a segment that has one byte (RFC 9293, 3.8.4).
pub(crate) fn probe_frame(
    [from, to]: [Mac; 2],
    tuple: &Tuple,
    [seq, ack]: [u32; 2],
    window: u16,
) -> Vec<u8> {
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(from, to)
        .ip(ip_header(tuple))
        .tcp(tuple.src_port.get(), tuple.dst_port.get(), seq, window)
        .ack(ack)
        .write(&mut frame, &[0])
        .expect("a vector takes all bytes");
    frame
}

/// The builder fills in the protocol, the length and the checksum.
fn ip_header(tuple: &Tuple) -> IpHeaders {
    let v6 = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    match (tuple.src.into(), tuple.dst.into()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            let header = Ipv4Header {
                source: src.octets(),
                destination: dst.octets(),
                time_to_live: HOPS,
                ..Ipv4Header::default()
            };
            IpHeaders::Ipv4(header, etherparse::Ipv4Extensions::default())
        }
        (src, dst) => {
            let header = Ipv6Header {
                source: v6(src),
                destination: v6(dst),
                hop_limit: HOPS,
                ..Ipv6Header::default()
            };
            IpHeaders::Ipv6(header, etherparse::Ipv6Extensions::default())
        }
    }
}
