//! The outer headers of the tunnel (RFC 7348), as Linux's VXLAN device writes them.

use skep_abi::{Be16, Ip, PROTO_TCP, PROTO_UDP, TUNNEL_MAC};

use crate::checksum::Sum;
use crate::packet::{ETH_LEN, IpHeader, Packet, Part, V4_LEN, V6_LEN};

/// The TTL or hop limit of outer headers.
pub const TUNNEL_HOPS: u8 = 64;

/// Bytes between the outer and the inner IP header: UDP, VXLAN and Ethernet.
const SHIM_LEN: usize = 8 + 8 + ETH_LEN;
/// The first word of a VXLAN header that has an identifier.
const HAS_VNI: u32 = 0x0800_0000_u32.to_be();
/// [`TUNNEL_MAC`] twice.
const MACS: [u32; 3] = {
    let [a, b, c, d, e, f] = TUNNEL_MAC;
    [
        u32::from_ne_bytes([a, b, c, d]),
        u32::from_ne_bytes([e, f, a, b]),
        u32::from_ne_bytes([c, d, e, f]),
    ]
};

// ECN codepoints (RFC 3168, 5).
const ECT_0: u32 = 2;
const CE: u32 = 3;

/// The bytes from the outer IP header to the inner one, as words. [`tunnel_len`] of them are used.
pub type OuterHeaders = [u32; tunnel_len(false).div_ceil(4)];

/// The source port of a flow's outer packets, by which routers and NICs spread flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePort {
    /// The port.
    pub port: Be16,
    /// A flow hash from which the VXLAN device derives that port.
    pub hash: u32,
}

/// The ends of a tunnel packet.
#[derive(Clone, Copy, Debug)]
pub struct Tunnel<'a> {
    /// The sending node.
    pub src: &'a Ip,
    /// The receiving node, of the same family.
    pub dst: &'a Ip,
    /// See [`SourcePort`].
    pub src_port: Be16,
    /// The tunnel's port.
    pub dst_port: Be16,
    /// The VXLAN network identifier.
    pub vni: u32,
}

impl SourcePort {
    /// The port for a packet's flow hash, among the host's ephemeral ports.
    ///
    /// Linux scales the hash to the range (`udp_flow_src_port`), and only newer versions include
    /// its last port. All agree on the lowest hash that leads to a port, so that one is returned.
    #[inline(always)]
    pub fn of(hash: u32, [first, last]: [u32; 2]) -> Self {
        // Mixing twice restores the value.
        let mix = |hash: u32| hash ^ hash << 16;
        let len = u64::from(last.wrapping_sub(first) as u16).max(1);
        let offset = (u64::from(mix(hash)) * len) >> 32;
        Self {
            port: Be16::new(first.wrapping_add(offset as u32) as u16),
            hash: mix(((offset << 32) / len) as u32 + 1),
        }
    }
}

impl Tunnel<'_> {
    /// Writes the headers for a packet that [`may_encapsulate`] accepts, over IPv4. They have no
    /// DF bit and no UDP checksum.
    #[inline(always)]
    pub fn write_v4(&self, inner: &IpHeader, id: u16, into: &mut OuterHeaders) {
        let len = (packet_len(inner) + tunnel_len(true)) as u32;
        let header = [
            (0x4500_0000 | outer_ecn(inner) << 16 | len).to_be(),
            (u32::from(id) << 16).to_be(),
            u32::from(TUNNEL_HOPS) | u32::from(PROTO_UDP) << 8,
            self.src.v4().to_ne(),
            self.dst.v4().to_ne(),
        ];
        into[..5].copy_from_slice(&header);
        into[2] |= u32::from(!sum(header).fold()) << 16;
        into[5..13].copy_from_slice(&self.shim(inner));
    }

    /// The same over IPv6, which requires a UDP checksum (RFC 8200, 8.1).
    #[inline(always)]
    pub fn write_v6(&self, inner: &IpHeader, into: &mut OuterHeaders) {
        let len = (packet_len(inner) + SHIM_LEN) as u32;
        into[0] = (0x6000_0000 | outer_ecn(inner) << 20).to_be();
        into[1] = (len << 16 | u32::from(PROTO_UDP) << 8 | u32::from(TUNNEL_HOPS)).to_be();
        into[2..6].copy_from_slice(&self.src.words());
        into[6..10].copy_from_slice(&self.dst.words());
        into[10..].copy_from_slice(&self.shim(inner));
        into[11] |= self.checksum(inner) << 16;
    }

    /// Whether a frame with these two IP headers has the headers that would be written for `inner`,
    /// apart from the fields that routers may change. Its checksums are then as correct as that of
    /// the inner packet, and its ECN field needs no change (RFC 6040, 4.2).
    #[inline(always)]
    pub fn has_written<P: Packet + ?Sized>(
        &self,
        frame: &P,
        outer: &IpHeader,
        inner: &IpHeader,
    ) -> bool {
        // This is read before `options_len` is compared. Afterwards, the compiler would know the
        // offset and drop its bound, which the verifier of Linux 6.1 cannot infer.
        let Some(mut found) = frame.words::<8>(outer.l4) else {
            return false;
        };
        let checksum = found[1] >> 16;
        found[1] &= 0xffff;
        // The rest of the word belongs to the inner IP header.
        found[7] &= 0xffff;

        let expected = self.shim(inner);
        let is_plain = (0..8).all(|index| found[index] == expected[index])
            && outer.part == Part::Whole
            && outer.options_len() == 0
            && usize::from(outer.payload_len) == packet_len(inner) + SHIM_LEN
            && ecn(outer) == outer_ecn(inner);
        if !is_plain {
            return false;
        }

        if outer.v4 {
            checksum == 0 && frame.words::<5>(ETH_LEN).map(|it| sum(it).fold()) == Some(u16::MAX)
        } else {
            checksum == self.checksum(inner)
        }
    }

    /// The UDP checksum over IPv6.
    #[inline(always)]
    fn checksum(&self, inner: &IpHeader) -> u32 {
        let len = (packet_len(inner) + SHIM_LEN) as u32;
        let total = sum(self.shim(inner))
            .add_address(self.src)
            .add_address(self.dst)
            .add((len + u32::from(PROTO_UDP)).to_be())
            .add(packet_sum(inner).into());
        // RFC 768: a computed zero is sent as all ones.
        match !total.fold() {
            0 => u16::MAX.into(),
            checksum => checksum.into(),
        }
    }

    /// The UDP header without a checksum, the VXLAN header and the inner Ethernet header.
    #[inline(always)]
    fn shim(&self, inner: &IpHeader) -> [u32; 8] {
        let len = (packet_len(inner) + SHIM_LEN) as u32;
        [
            self.src_port.to_ne() | self.dst_port.to_ne() << 16,
            (len << 16).to_be(),
            HAS_VNI,
            (self.vni << 8).to_be(),
            MACS[0],
            MACS[1],
            MACS[2],
            ethertype(inner.v4).to_ne(),
        ]
    }
}

/// The frame inside a tunnel packet without IP options.
#[derive(Clone, Copy, Debug)]
pub struct Inner<'a, P: ?Sized> {
    /// The tunnel packet.
    pub outer: &'a P,
    /// Whether its outer header is IPv4.
    pub over_v4: bool,
}

impl<P: Packet + ?Sized> Packet for Inner<'_, P> {
    #[inline(always)]
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        self.outer.read(offset + tunnel_len(self.over_v4), into)
    }

    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        self.outer.words(offset + tunnel_len(self.over_v4))
    }
}

/// Bytes that the tunnel adds over a family.
#[inline(always)]
pub const fn tunnel_len(over_v4: bool) -> usize {
    SHIM_LEN + if over_v4 { V4_LEN } else { V6_LEN }
}

/// The type of a frame with an IP packet.
#[inline(always)]
pub const fn ethertype(v4: bool) -> Be16 {
    Be16::new(if v4 { 0x0800 } else { 0x86dd })
}

/// Whether [`Tunnel`] can write the headers for a frame of `len` bytes. With `is_gso`, the kernel
/// will cut it into segments.
#[inline(always)]
pub fn may_encapsulate<P: Packet + ?Sized>(
    packet: &P,
    ip: &IpHeader,
    len: u32,
    is_gso: bool,
    over_v4: bool,
) -> bool {
    if !is_usual(ip, len) || packet_len(ip) + tunnel_len(false) > u16::MAX.into() {
        return false;
    }
    if over_v4 {
        return !is_gso || ip.proto == PROTO_TCP;
    }

    // The outer checksum is derived from the inner one, which must cover all of the packet. No
    // helper makes the kernel compute it for each segment.
    let has_checksum = || {
        let word = packet.words(ip.l4 + 4);
        word.is_some_and(|[word]| udp_len(word) == ip.payload_len && word >> 16 != 0)
    };
    // The read comes first, for the same reason as in `Tunnel::has_written`.
    !is_gso && (ip.proto == PROTO_TCP || has_checksum()) && ip.options_len() == 0
}

/// Whether an outer IP header is one that [`Tunnel`] writes. Netfilter may have changed it.
#[inline(always)]
pub fn is_plain_outer(ip: &IpHeader) -> bool {
    // The DSCP, and the flow label.
    let labels = if ip.v4 { 0x00fc_0000 } else { 0x0fcf_ffff };
    ip.part == Part::Whole
        && ip.options_len() == 0
        && ip.hops() == TUNNEL_HOPS
        && ip.dont_fragment != ip.v4
        && u32::from_be(ip.first_word) & labels == 0
}

/// Whether it is a whole TCP or UDP packet that ends with its frame of `len` bytes. One with
/// padding does not, nor one of BIG TCP, whose header has no length.
#[inline(always)]
fn is_usual(ip: &IpHeader, len: u32) -> bool {
    ip.part == Part::Whole
        && matches!(ip.proto, PROTO_TCP | PROTO_UDP)
        && ETH_LEN + packet_len(ip) == len as usize
}

#[inline(always)]
const fn packet_len(ip: &IpHeader) -> usize {
    ip.l4 - ETH_LEN + ip.payload_len as usize
}

/// The length in the second word of a UDP header.
#[inline(always)]
const fn udp_len(word: u32) -> u16 {
    u16::from_be(word as u16)
}

#[inline(always)]
const fn ecn(ip: &IpHeader) -> u32 {
    u32::from_be(ip.first_word) >> ecn_shift(ip) & CE
}

#[inline(always)]
const fn ecn_shift(ip: &IpHeader) -> u32 {
    if ip.v4 { 16 } else { 20 }
}

/// Linux does not copy a congestion mark (RFC 3168, 9.1.1).
#[inline(always)]
const fn outer_ecn(inner: &IpHeader) -> u32 {
    match ecn(inner) {
        CE => ECT_0,
        other => other,
    }
}

#[inline(always)]
fn sum<const N: usize>(words: [u32; N]) -> Sum {
    words.into_iter().fold(Sum::default(), Sum::add)
}

/// The sum of a packet without options, once its checksums are complete. A checksum cancels all
/// that it covers, so the payload is not read: Linux's local checksum offload.
#[inline(always)]
fn packet_sum(ip: &IpHeader) -> u16 {
    let pseudo = Sum::default().add((u32::from(ip.payload_len) + u32::from(ip.proto)).to_be());
    if ip.v4 {
        return !pseudo.add_address(&ip.src).add_address(&ip.dst).fold();
    }
    // The addresses of the header cancel those of the pseudo header.
    sum([ip.first_word, ip.hop_word, (!pseudo.fold()).into()]).fold()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
