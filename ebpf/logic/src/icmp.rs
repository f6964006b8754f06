//! ICMP of both families (RFC 792, RFC 4443): echoes, whose identifier is used as a port, and
//! errors, which contain a packet of the flow that they are about.

use skep_abi::{Be16, Ip, Ip4, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};

use crate::Malformed;
use crate::packet::{Chain, IpHeader, Packet, Part, follow, opens_flow};

/// Bytes of the ICMP header of an error.
const HEADER_LEN: usize = 8;

/// Ports of a packet, for translation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ends {
    /// Source port; identifier of an echo request.
    pub src: Be16,
    /// Destination port; identifier of an echo reply.
    pub dst: Be16,
    /// Whether the packet may open a flow.
    pub opens: bool,
    /// TCP's flags, or their equivalent for SCTP; 0 for others.
    pub tcp_flags: u8,
}

/// The packet in an ICMP error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Embedded {
    /// The source.
    pub src: Ip,
    /// The destination.
    pub dst: Ip,
    /// The transport protocol.
    pub proto: u8,
    /// The ports. The identifier of an echo belongs to the end that sent the request.
    pub ends: Ends,
    /// Offset of its IP header in the frame.
    pub at: usize,
    /// Offset of its transport header.
    pub l4: usize,
}

#[inline(always)]
const fn is_icmp(ip: &IpHeader) -> bool {
    if ip.v4 { ip.proto == PROTO_ICMP } else { ip.proto == PROTO_ICMPV6 }
}

/// Types of ICMP messages, for translation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Request,
    Reply,
    Error,
    Other,
}

#[inline(always)]
const fn kind(v4: bool, icmp_type: u8) -> Kind {
    match (v4, icmp_type) {
        (true, 8) | (false, 128) => Kind::Request,
        (true, 0) | (false, 129) => Kind::Reply,
        (true, 3 | 11 | 12) | (false, 1..=4) => Kind::Error,
        _ => Kind::Other,
    }
}

/// Ports of a TCP, UDP or SCTP packet or an echo, or of its first fragment; otherwise `None`.
///
/// # Errors
/// The transport header is cut short.
#[inline(always)]
pub fn ends<P: Packet + ?Sized>(packet: &P, ip: &IpHeader) -> Result<Option<Ends>, Malformed> {
    if ip.part == Part::Later {
        return Ok(None);
    }
    if !is_icmp(ip) {
        let ports = ip.ports(packet)?;
        return Ok(ports.map(|ports| Ends {
            src: ports.src,
            dst: ports.dst,
            opens: opens_flow(ip, &ports),
            tcp_flags: ports.tcp_flags,
        }));
    }
    let [icmp_type, _, _, _, a, b] = packet.load::<6>(ip.l4).ok_or(Malformed)?;
    let (id, none) = (Be16::from_bytes([a, b]), Be16::new(0));
    Ok(match kind(ip.v4, icmp_type) {
        Kind::Request => Some(Ends { src: id, dst: none, opens: true, tcp_flags: 0 }),
        Kind::Reply => Some(Ends { src: none, dst: id, opens: false, tcp_flags: 0 }),
        Kind::Error | Kind::Other => None,
    })
}

/// The packet embedded in an ICMP error; `None` if this is not an error, or has no ports.
///
/// # Errors
/// The packet in the error is cut short.
#[inline(always)]
pub fn embedded<P: Packet + ?Sized>(packet: &P, ip: &IpHeader) -> Result<Option<Embedded>, Malformed> {
    let mut inner = Embedded::default();
    Ok(read_embedded(packet, ip, &mut inner)?.then_some(inner))
}

/// As [`embedded`], in place: `false` for `None`. Not inlined, to save stack. The signature avoids
/// `Option`, whose BTF the kernel rejects.
///
/// # Errors
/// As for [`embedded`].
#[inline(never)]
pub fn read_embedded<P: Packet + ?Sized>(packet: &P, ip: &IpHeader, inner: &mut Embedded) -> Result<bool, Malformed> {
    if ip.part != Part::Whole || !is_icmp(ip) {
        return Ok(false);
    }
    let [icmp_type] = packet.load::<1>(ip.l4).ok_or(Malformed)?;
    if kind(ip.v4, icmp_type) != Kind::Error {
        return Ok(false);
    }
    inner.at = ip.l4 + HEADER_LEN;
    if ip.v4 {
        let [version] = packet.load::<1>(inner.at).ok_or(Malformed)?;
        let [high, low, _, proto] = packet.load::<4>(inner.at + 6).ok_or(Malformed)?;
        let words = (version & 0x0f) as usize;
        // A later fragment has no ports.
        if version >> 4 != 4 || words < 5 || u16::from_be_bytes([high, low]) & 0x1fff != 0 {
            return Ok(false);
        }
        inner.src = Ip::from_v4(Ip4(packet.load(inner.at + 12).ok_or(Malformed)?));
        inner.dst = Ip::from_v4(Ip4(packet.load(inner.at + 16).ok_or(Malformed)?));
        (inner.proto, inner.l4) = (proto, inner.at + words * 4);
    } else {
        let [version] = packet.load::<1>(inner.at).ok_or(Malformed)?;
        let [proto] = packet.load::<1>(inner.at + 6).ok_or(Malformed)?;
        if version >> 4 != 6 {
            return Ok(false);
        }
        if !packet.read(inner.at + 8, &mut inner.src.0) || !packet.read(inner.at + 24, &mut inner.dst.0) {
            return Err(Malformed);
        }
        let mut chain = Chain { proto, at: inner.at + 40, part: Part::Whole, id: 0 };
        follow(packet, &mut chain)?;
        // The same for IPv6, where mapped IPv4 addresses are not valid either.
        if chain.part == Part::Later || inner.src.is_v4() || inner.dst.is_v4() {
            return Ok(false);
        }
        (inner.proto, inner.l4) = (chain.proto, chain.at);
    }
    let none = Be16::new(0);
    (inner.ends.src, inner.ends.dst) = match (ip.v4, inner.proto) {
        (_, PROTO_TCP | PROTO_UDP | PROTO_SCTP) => {
            let [a, b, c, d] = packet.load::<4>(inner.l4).ok_or(Malformed)?;
            (Be16::from_bytes([a, b]), Be16::from_bytes([c, d]))
        }
        (true, PROTO_ICMP) | (false, PROTO_ICMPV6) => {
            let [icmp_type, _, _, _, a, b] = packet.load::<6>(inner.l4).ok_or(Malformed)?;
            let id = Be16::from_bytes([a, b]);
            match kind(ip.v4, icmp_type) {
                Kind::Request => (id, none),
                Kind::Reply => (none, id),
                Kind::Error | Kind::Other => return Ok(false),
            }
        }
        _ => return Ok(false),
    };
    Ok(true)
}

#[cfg(test)]
#[path = "icmp/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
