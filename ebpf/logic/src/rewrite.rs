//! Writes addresses, ports and the TTL into a packet, and updates its checksums. The parsed headers
//! are updated too, so that no packet is parsed twice.

use skep_abi::{Ip, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP, Tuple};

use crate::checksum::Sum;
use crate::flow::{Flow, ICMP_LEN, Transport};
use crate::packet::{ETH_LEN, IpHeader, Malformed, Packet, Part};
use crate::sctp::update_crc32c;

/// A packet that can be changed. All methods fail if it is too short.
#[allow(clippy::missing_errors_doc)]
pub trait PacketMut: Packet {
    /// Writes words at an offset. `changes_sum` is set if no checksum field makes up for them, so
    /// that a sum which the NIC has computed (`CHECKSUM_COMPLETE`) must be corrected.
    fn write<const N: usize>(
        &mut self,
        offset: usize,
        words: &[u32; N],
        changes_sum: bool,
    ) -> Result<(), Malformed>;

    /// Updates the transport checksum at an offset by a difference of the pseudo header, or of
    /// other bytes. For UDP, zero means that there is no checksum.
    #[inline(always)]
    fn update_checksum(
        &mut self,
        offset: usize,
        by: u16,
        _is_pseudo: bool,
        is_udp: bool,
    ) -> Result<(), Malformed> {
        let [word] = self.words(offset - 2).ok_or(Malformed)?;
        let old = (word >> 16) as u16;
        let updated = Sum::default().add(by.into()).update(old);
        let new = match (old, updated) {
            (0, _) if is_udp => 0,
            // RFC 768: a computed zero is sent as all ones.
            (_, 0) if is_udp => u16::MAX,
            (_, new) => new,
        };
        self.write(offset - 2, &[u32::from(new) << 16 | word & 0xffff], false)
    }
}

/// Sets the TTL or hop limit.
///
/// # Errors
/// The packet cannot be written.
#[inline(always)]
pub fn set_hops<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &mut IpHeader,
    hops: u8,
) -> Result<(), Malformed> {
    let old = ip.hop_word;
    if ip.v4 {
        ip.hop_word = with_checksum(
            old & !0xff | u32::from(hops),
            Sum::default().replace(old & 0xff, hops.into()),
        );
        packet.write(ETH_LEN + 8, &[ip.hop_word], false)
    } else {
        // IPv6 has no header checksum that would make up for the change.
        ip.hop_word = old & 0x00ff_ffff | u32::from(hops) << 24;
        packet.write(ETH_LEN + 4, &[ip.hop_word], true)
    }
}

/// Whether [`rewrite`] handles a packet: it has a TCP or UDP header.
#[inline(always)]
pub fn is_common(ip: &IpHeader) -> bool {
    ip.part != Part::Later && matches!(ip.proto, PROTO_TCP | PROTO_UDP)
}

/// Gives a TCP or UDP packet the tuple `to`.
///
/// # Errors
/// The packet is cut short.
#[inline(always)]
pub fn rewrite<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &mut IpHeader,
    flow: &mut Flow,
    to: &Tuple,
) -> Result<(), Malformed> {
    let by = set_addresses(packet, ip, &to.src, &to.dst)?;
    packet.update_checksum(checksum_at(ip), by, true, ip.proto == PROTO_UDP)?;

    // Ports are not in the pseudo header, so they are a separate update.
    if flow.tuple.ports() != to.ports() {
        let by = Sum::default()
            .replace(flow.tuple.ports(), to.ports())
            .fold();
        packet.update_checksum(checksum_at(ip), by, false, ip.proto == PROTO_UDP)?;
        packet.write(ip.l4, &[to.ports()], false)?;
    }
    flow.tuple.set(to);
    Ok(())
}

/// As [`rewrite`], for all other packets. `multiply` is [`crate::crc32c_multiply`].
///
/// # Errors
/// The packet is cut short, or is the first fragment of an SCTP packet whose ports change.
#[inline(always)]
pub fn rewrite_uncommon<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &mut IpHeader,
    flow: &mut Flow,
    to: &Tuple,
    multiply: impl Fn(u32, u32) -> u32,
) -> Result<(), Malformed> {
    // An error keeps the address of its router, unless that side of the connection is hidden.
    let src = if flow.tuple.src == to.src {
        ip.src
    } else {
        to.src
    };
    let by = set_addresses(packet, ip, &src, &to.dst)?;
    // Unlike that of ICMP, the checksum of ICMPv6 covers the addresses.
    if ip.part != Part::Later && ip.proto == PROTO_ICMPV6 {
        packet.update_checksum(ip.l4 + 2, by, true, false)?;
    }

    match ip.proto {
        // A later fragment has no transport header.
        _ if ip.part == Part::Later => {}
        _ if flow.transport == Transport::Error => rewrite_quote(packet, ip, flow, to)?,
        _ if flow.tuple.ports() == to.ports() => {}
        PROTO_SCTP => set_sctp_ports(packet, ip, to.ports(), multiply)?,
        _ => set_icmp_ports(packet, ip, ip.l4, to)?,
    }
    flow.tuple.set(to);
    Ok(())
}

/// Whether the checksum of a TCP or UDP packet covers only its pseudo header, because the sender
/// left the rest to a device. Only the kernel's helpers can update such a checksum.
#[inline(always)]
pub fn has_partial_checksum<P: Packet + ?Sized>(packet: &P, ip: &IpHeader) -> bool {
    let rest = (u32::from(ip.proto) << 16 | u32::from(ip.payload_len)).to_be();
    let pseudo = Sum::default()
        .add_address(&ip.src)
        .add_address(&ip.dst)
        .add(rest)
        .fold();
    packet.words(checksum_at(ip) - 2).is_none_or(|[word]| {
        let field = (word >> 16) as u16;
        // Zero has two representations, of which a sum has only the second.
        field == pseudo || (field == 0 && pseudo == u16::MAX)
    })
}

#[inline(always)]
const fn checksum_at(ip: &IpHeader) -> usize {
    ip.l4 + if ip.proto == PROTO_TCP { 16 } else { 6 }
}

/// Updates the checksum in the third word of an IPv4 header.
#[inline(always)]
const fn with_checksum(word: u32, by: Sum) -> u32 {
    (by.update((word >> 16) as u16) as u32) << 16 | word & 0xffff
}

/// The difference between two pairs of addresses.
#[inline(always)]
fn difference(v4: bool, old: [&Ip; 2], new: [&Ip; 2]) -> Sum {
    if v4 {
        let [a, b] = old.map(|ip| ip.v4().to_ne());
        let [c, d] = new.map(|ip| ip.v4().to_ne());
        return Sum::default().replace(a, c).replace(b, d);
    }

    let removed = !Sum::default()
        .add_address(old[0])
        .add_address(old[1])
        .fold();
    Sum::default()
        .add(removed.into())
        .add_address(new[0])
        .add_address(new[1])
}

/// Returns the difference for the transport checksum.
#[inline(always)]
fn set_addresses<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &mut IpHeader,
    src: &Ip,
    dst: &Ip,
) -> Result<u16, Malformed> {
    let by = difference(ip.v4, [&ip.src, &ip.dst], [src, dst]);
    ip.src = *src;
    ip.dst = *dst;
    if ip.v4 {
        ip.hop_word = with_checksum(ip.hop_word, by);
        packet.write(
            ETH_LEN + 8,
            &[ip.hop_word, src.v4().to_ne(), dst.v4().to_ne()],
            false,
        )?;
    } else {
        packet.write(ETH_LEN + 8, &src.words(), true)?;
        packet.write(ETH_LEN + 24, &dst.words(), true)?;
    }
    Ok(by.fold())
}

/// Gives the packet in an ICMP error the reverse of `to`. Its transport checksum stays, because
/// nobody verifies it and errors may cut it off.
#[inline(always)]
fn rewrite_quote<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &IpHeader,
    flow: &Flow,
    to: &Tuple,
) -> Result<(), Malformed> {
    let by = difference(
        ip.v4,
        [&flow.tuple.src, &flow.tuple.dst],
        [&to.src, &to.dst],
    );
    let at = ip.l4 + ICMP_LEN + 8;
    if ip.v4 {
        // The quoted header's own checksum makes up for its addresses, so that of ICMP stays.
        let word = u32::from_ne_bytes(packet.load(at).ok_or(Malformed)?);
        packet.write(
            at,
            &[
                with_checksum(word, by),
                to.dst.v4().to_ne(),
                to.src.v4().to_ne(),
            ],
            false,
        )?;
    } else {
        packet.update_checksum(ip.l4 + 2, by.fold(), false, false)?;
        packet.write(at, &to.dst.words(), false)?;
        packet.write(at + 16, &to.src.words(), false)?;
    }
    if flow.tuple.ports() == to.ports() {
        Ok(())
    } else {
        set_icmp_ports(packet, ip, flow.quoted.l4, to)
    }
}

/// Sets the identifier of an echo, or the quoted ports, whose header is at `l4`.
#[inline(always)]
fn set_icmp_ports<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &IpHeader,
    l4: usize,
    to: &Tuple,
) -> Result<(), Malformed> {
    let is_echo = matches!(to.proto, PROTO_ICMP | PROTO_ICMPV6);
    let at = if is_echo { l4 + 4 } else { l4 };
    let old = u32::from_ne_bytes(packet.load(at).ok_or(Malformed)?);
    let new = if is_echo {
        // One of the two ports is the identifier, and the other is 0.
        old & !0xffff | to.src_port.to_ne() | to.dst_port.to_ne()
    } else {
        to.ports().rotate_left(16)
    };

    packet.update_checksum(
        ip.l4 + 2,
        Sum::default().replace(old, new).fold(),
        false,
        false,
    )?;
    packet.write(at, &[new], false)
}

#[inline(always)]
fn set_sctp_ports<P: PacketMut + ?Sized>(
    packet: &mut P,
    ip: &IpHeader,
    ports: u32,
    multiply: impl Fn(u32, u32) -> u32,
) -> Result<(), Malformed> {
    // The checksum depends on the packet's length, which a first fragment does not have.
    let [old, tag, mut crc] = packet
        .words(ip.l4)
        .filter(|_| ip.part == Part::Whole)
        .ok_or(Malformed)?;
    // Linux leaves the field at zero if a device or GSO computes the checksum later.
    if crc != 0 {
        let [field, old, new] = [crc, old, ports].map(u32::to_ne_bytes);
        crc = u32::from_ne_bytes(update_crc32c(field, old, new, ip.payload_len, multiply));
    }
    packet.write(ip.l4, &[ports, tag, crc], true)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
