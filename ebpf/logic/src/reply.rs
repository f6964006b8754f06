//! Rejections: the TCP RST or ICMP error that a host or a router sends.

use skep_abi::{PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};

use crate::flow::{ICMP_LEN, TCP_ACK, TCP_FIN, TCP_LEN, TCP_RST, TCP_SYN};
use crate::packet::{ETH_LEN, IpHeader, Malformed, Packet, Part, V4_LEN, V6_LEN};

/// Bytes of the rejected packet that an error quotes: the IP header and 8 more.
const V4_QUOTE: usize = V4_LEN + 8;
const V6_QUOTE: usize = V6_LEN + 8;
/// Maximum length of IPv4 options.
const OPTIONS_MAX: usize = 40;
/// Maximum length of IPv6 extension headers that are quoted. Packets with more get no error.
const EXTENSIONS_MAX: usize = 64;
const HOPS: u8 = 64;

/// Bytes of the shortest [`Reply`].
pub const REPLY_MIN: usize = ETH_LEN + V4_LEN + TCP_LEN;
/// Bytes of the longest one.
pub const REPLY_MAX: usize = ETH_LEN + V6_LEN + ICMP_LEN + V6_QUOTE + EXTENSIONS_MAX;

/// A reply to a packet. It is aligned, so that it is read as words.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The bytes, from the Ethernet header on.
    pub bytes: [u8; REPLY_MAX],
    /// Length in bytes; 0 if the packet gets no reply.
    pub len: u32,
}

/// Why a packet is rejected: one of the constants, or else the MTU that it exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cause(pub u16);

impl Cause {
    /// Nothing listens at the port. TCP gets a RST.
    pub const PORT: Self = Self(0);
    /// The TTL has expired.
    pub const EXPIRED: Self = Self(1);
    /// There is no route.
    pub const NO_ROUTE: Self = Self(2);
    /// The route is of the type `unreachable`.
    pub const UNREACHABLE: Self = Self(3);
    /// The route is of the type `prohibit`.
    pub const PROHIBITED: Self = Self(4);

    /// The ICMP header that Linux sends, without its checksum. The verifier would check the rest of
    /// the reply once for each branch, so types and codes are bytes of a word.
    #[inline(always)]
    fn header(self, v4: bool) -> [u8; ICMP_LEN] {
        const TOO_BIG: u16 = 5;
        let tables = if v4 {
            [[3, 11, 3, 3, 3, 3, 0, 0], [3, 0, 0, 1, 13, 4, 0, 0]]
        } else {
            [[1, 3, 1, 1, 1, 2, 0, 0], [4, 0, 0, 0, 1, 0, 0, 0]]
        };
        let [kind, code] =
            tables.map(|table| (u64::from_le_bytes(table) >> (8 * self.0.min(TOO_BIG))) as u8);
        let [high, low] = if self.0 < TOO_BIG { 0 } else { self.0 }.to_be_bytes();
        [kind, code, 0, 0, 0, 0, high, low]
    }
}

/// Makes the reply to a rejected packet, in place, because programs have little stack.
///
/// # Errors
/// The packet's transport header is cut short.
#[inline(always)]
pub fn refusal<P: Packet + ?Sized>(
    packet: &P,
    ip: &IpHeader,
    cause: Cause,
    reply: &mut Reply,
) -> Result<(), Malformed> {
    reply.len = 0;
    // Only the first fragment is answered, because later ones have no ports.
    if ip.part == Part::Later {
        return Ok(());
    }

    // The Ethernet header, with its addresses swapped.
    let frame = &mut reply.bytes;
    if !(packet.read(6, &mut frame[..6])
        && packet.read(0, &mut frame[6..12])
        && packet.read(12, &mut frame[12..14]))
    {
        return Err(Malformed);
    }

    match ip.proto {
        PROTO_TCP if cause == Cause::PORT => reset(packet, ip, reply),
        PROTO_TCP | PROTO_UDP | PROTO_SCTP if ip.v4 => error_v4(packet, ip, cause, reply),
        PROTO_TCP | PROTO_UDP | PROTO_SCTP => error_v6(packet, ip, cause, reply),
        // This includes ICMP, whose errors must never be answered (RFC 1122, 3.2.2).
        _ => Ok(()),
    }
}

/// RFC 9293, 3.10.7.1: the reply to a segment without a connection. For a fragmented segment, it
/// acknowledges the first fragment, which the sender accepts.
#[inline(never)]
fn reset<P: Packet + ?Sized>(
    packet: &P,
    ip: &IpHeader,
    reply: &mut Reply,
) -> Result<(), Malformed> {
    let header = packet.load::<14>(ip.l4).ok_or(Malformed)?;
    let flags = header[13];
    // Answering a RST could start an endless exchange.
    if flags & TCP_RST != 0 {
        return Ok(());
    }

    let mut seq = [header[8], header[9], header[10], header[11]];
    let mut ack = [0; 4];
    let mut reply_flags = TCP_RST;
    // Without an ACK to take its sequence number from, the RST must acknowledge the segment.
    if flags & TCP_ACK == 0 {
        let len = u32::from(ip.payload_len);
        let headers = u32::from(header[12] >> 4) * 4;
        // SYN and FIN each take a sequence number.
        let control_len = u32::from(flags & TCP_SYN != 0) + u32::from(flags & TCP_FIN != 0);
        let first_seq = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        ack = first_seq
            .wrapping_add(len.wrapping_sub(headers))
            .wrapping_add(control_len)
            .to_be_bytes();
        seq = [0; 4];
        reply_flags = TCP_RST | TCP_ACK;
    }

    let ports = [header[2], header[3], header[0], header[1]];
    if ip.v4 {
        header_v4(ip, PROTO_TCP, TCP_LEN, reply);
        segment::<{ ETH_LEN + V4_LEN }>(ip, [ports, seq, ack], reply_flags, reply);
        reply.len = REPLY_MIN as u32;
    } else {
        header_v6(ip, PROTO_TCP, TCP_LEN, reply);
        segment::<{ ETH_LEN + V6_LEN }>(ip, [ports, seq, ack], reply_flags, reply);
        reply.len = (ETH_LEN + V6_LEN + TCP_LEN) as u32;
    }
    Ok(())
}

/// A TCP header with ports, sequence number, acknowledgment and flags.
#[inline(always)]
fn segment<const AT: usize>(ip: &IpHeader, words: [[u8; 4]; 3], flags: u8, reply: &mut Reply) {
    for (number, word) in words.iter().enumerate() {
        put(&mut reply.bytes, AT + 4 * number, word);
    }
    put(
        &mut reply.bytes,
        AT + 12,
        &[(TCP_LEN as u8 / 4) << 4, flags, 0, 0, 0, 0, 0, 0],
    );
    let covered = pseudo(ip, PROTO_TCP, TCP_LEN) + sum::<TCP_LEN, _>(&reply.bytes, AT);
    put(&mut reply.bytes, AT + 16, &checksum(covered));
}

/// RFC 792.
#[inline(never)]
fn error_v4<P: Packet + ?Sized>(
    packet: &P,
    ip: &IpHeader,
    cause: Cause,
    reply: &mut Reply,
) -> Result<(), Malformed> {
    const ICMP: usize = ETH_LEN + V4_LEN;
    let options = ip.l4 - ETH_LEN - V4_LEN;
    put(&mut reply.bytes, ICMP, &cause.header(true));
    let quoted = V4_QUOTE + options;
    let covered =
        quote::<_, { V4_QUOTE + OPTIONS_MAX }>(packet, &mut reply.bytes, ICMP + ICMP_LEN, quoted)?
            + sum::<ICMP_LEN, _>(&reply.bytes, ICMP);
    put(&mut reply.bytes, ICMP + 2, &checksum(covered));

    let len = ICMP_LEN + quoted;
    header_v4(ip, PROTO_ICMP, len, reply);
    reply.len = (ICMP + len) as u32;
    Ok(())
}

/// RFC 4443.
#[inline(never)]
fn error_v6<P: Packet + ?Sized>(
    packet: &P,
    ip: &IpHeader,
    cause: Cause,
    reply: &mut Reply,
) -> Result<(), Malformed> {
    const ICMP: usize = ETH_LEN + V6_LEN;
    let extensions = ip.l4 - ETH_LEN - V6_LEN;
    if extensions > EXTENSIONS_MAX {
        return Ok(());
    }

    put(&mut reply.bytes, ICMP, &cause.header(false));
    let quoted = V6_QUOTE + extensions;
    let len = ICMP_LEN + quoted;
    let covered = quote::<_, { V6_QUOTE + EXTENSIONS_MAX }>(
        packet,
        &mut reply.bytes,
        ICMP + ICMP_LEN,
        quoted,
    )? + sum::<ICMP_LEN, _>(&reply.bytes, ICMP)
        + pseudo(ip, PROTO_ICMPV6, len);
    put(&mut reply.bytes, ICMP + 2, &checksum(covered));
    header_v6(ip, PROTO_ICMPV6, len, reply);
    reply.len = (ICMP + len) as u32;
    Ok(())
}

/// The IP header of the reply, with source and destination exchanged.
#[inline(always)]
fn header_v4(ip: &IpHeader, proto: u8, payload: usize, reply: &mut Reply) {
    let [high, low] = ((V4_LEN + payload) as u16).to_be_bytes();
    put(
        &mut reply.bytes,
        ETH_LEN,
        &[0x45, 0, high, low, 0, 0, 0x40, 0, HOPS, proto, 0, 0],
    );
    put(&mut reply.bytes, ETH_LEN + 12, &ip.dst.v4().0);
    put(&mut reply.bytes, ETH_LEN + 16, &ip.src.v4().0);
    let covered = sum::<V4_LEN, _>(&reply.bytes, ETH_LEN);
    put(&mut reply.bytes, ETH_LEN + 10, &checksum(covered));
}

#[inline(always)]
fn header_v6(ip: &IpHeader, proto: u8, payload: usize, reply: &mut Reply) {
    let [high, low] = (payload as u16).to_be_bytes();
    put(
        &mut reply.bytes,
        ETH_LEN,
        &[0x60, 0, 0, 0, high, low, proto, HOPS],
    );
    put(&mut reply.bytes, ETH_LEN + 8, &ip.dst.0);
    put(&mut reply.bytes, ETH_LEN + 24, &ip.src.0);
}

/// Copies the first `len` bytes of the rejected packet, at most `MAX`, from its IP header on.
/// Returns their sum, word by word, to save stack.
#[inline(always)]
fn quote<P: Packet + ?Sized, const MAX: usize>(
    packet: &P,
    into: &mut [u8; REPLY_MAX],
    at: usize,
    len: usize,
) -> Result<u32, Malformed> {
    let place = into[at..].first_chunk_mut::<MAX>().ok_or(Malformed)?;
    let mut covered = 0;
    // IP headers are made of whole words.
    for (number, word) in place.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        if 4 * number >= len {
            break;
        }
        let bytes = packet.load::<4>(ETH_LEN + 4 * number).ok_or(Malformed)?;
        word.copy_from_slice(&bytes);
        covered += sum::<4, _>(&bytes, 0);
    }
    Ok(covered)
}

/// Writes bytes at an offset that is known at compile time.
#[inline(always)]
pub(crate) fn put<const N: usize, const M: usize>(into: &mut [u8; M], at: usize, bytes: &[u8; N]) {
    into[at..at + N].copy_from_slice(bytes);
}

/// Sum of `N` bytes as words, not folded. It does not overflow for the start of a packet. The byte
/// order does not matter as long as it is the same everywhere (RFC 1071, 2).
#[inline(always)]
pub(crate) fn sum<const N: usize, const M: usize>(bytes: &[u8; M], at: usize) -> u32 {
    let (words, _) = bytes[at..at + N].as_chunks();
    words
        .iter()
        .fold(0, |sum, word| sum + u32::from(u16::from_ne_bytes(*word)))
}

/// Sum of the pseudo header of TCP and ICMPv6. The prefix of a mapped IPv4 address adds nothing.
#[inline(always)]
fn pseudo(ip: &IpHeader, proto: u8, len: usize) -> u32 {
    let halves = |word: u32| (word & 0xffff) + (word >> 16);
    let addresses = [ip.src.words(), ip.dst.words()];
    let sum = addresses
        .iter()
        .flatten()
        .fold(0, |sum, word| sum + halves(*word));
    sum + u32::from(u16::from(proto).to_be()) + u32::from((len as u16).to_be())
}

#[inline(always)]
pub(crate) const fn checksum(sum: u32) -> [u8; 2] {
    let sum = (sum & 0xffff) + (sum >> 16);
    (!((sum & 0xffff) + (sum >> 16)) as u16).to_ne_bytes()
}

#[cfg(test)]
#[path = "reply/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
