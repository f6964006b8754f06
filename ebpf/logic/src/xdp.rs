//! New headers for packets that the XDP program forwards. Checksums are updated by difference.

use skep_abi::{Mac, NatFlow, PROTO_TCP, PROTO_UDP};

use crate::checksum::Sum;
use crate::packet::{ETH_LEN, Frame, HOP_LEN, Part, Ports};

const V4_L4: usize = ETH_LEN + 20;
const V6_L4: usize = ETH_LEN + 40;

/// Bytes of an IPv4 packet up to its ports.
pub const XDP_V4_LEN: usize = V4_L4 + 4;
/// Bytes of an IPv6 packet up to its ports.
pub const XDP_V6_LEN: usize = V6_L4 + 4;

/// A packet that can be forwarded here: TCP or UDP, not fragmented, without IP options.
#[derive(Clone, Copy, Debug)]
pub struct XdpPacket<'f> {
    frame: &'f Frame,
    ports: Ports,
}

impl<'f> XdpPacket<'f> {
    /// `None` for any other packet.
    #[inline(always)]
    pub fn of(frame: &'f Frame, ports: Ports) -> Option<Self> {
        let ip = &frame.ip;
        let is_plain = ip.part == Part::Whole && ip.l4 == if ip.v4 { V4_L4 } else { V6_L4 };
        (is_plain && matches!(ip.proto, PROTO_TCP | PROTO_UDP)).then_some(Self { frame, ports })
    }

    /// Offset of its checksum.
    #[inline(always)]
    pub const fn checksum_at(&self) -> usize {
        self.frame.ip.l4 + if self.frame.ip.proto == PROTO_TCP { 16 } else { 6 }
    }

    /// Whether the checksum covers only the pseudo header (checksum offload, as on a veth). Such a
    /// checksum cannot be updated here.
    #[inline(always)]
    pub fn is_partial(&self, checksum: [u8; 2]) -> bool {
        let (raw, ip) = (&self.frame.raw, &self.frame.ip);
        let len = if ip.v4 {
            u16::from_be_bytes([raw[16], raw[17]]).wrapping_sub((V4_L4 - ETH_LEN) as u16)
        } else {
            u16::from_be_bytes([raw[18], raw[19]])
        };
        let addresses = Sum::default().with_address(&ip.src).with_address(&ip.dst);
        addresses.with([0, ip.proto]).with(len.to_be_bytes()).is(checksum)
    }

    /// The checksum after translation. UDP packets may have none, which is 0.
    #[inline(always)]
    pub fn checksum(&self, flow: &NatFlow, checksum: [u8; 2]) -> [u8; 2] {
        let (ip, ports) = (&self.frame.ip, &self.ports);
        if ip.proto == PROTO_UDP && checksum == [0; 2] {
            return checksum;
        }
        let [src, dst] = [ports.src, ports.dst].map(|port| (!u16::from_ne_bytes(port.bytes())).to_ne_bytes());
        let sum = self.addresses(flow).with(src).with(dst).with(flow.src_port.bytes()).with(flow.dst_port.bytes());
        match sum.update(checksum) {
            [0, 0] if ip.proto == PROTO_UDP => [0xff; 2],
            sum => sum,
        }
    }

    /// Writes the start of the packet after translation and one hop. `false` if its TTL has
    /// expired. Bytes of `head` behind the headers are not defined.
    #[inline(always)]
    pub fn write<const N: usize>(&self, flow: &NatFlow, dst: Mac, src: Mac, head: &mut [u8; N]) -> bool {
        const { assert!(N >= XDP_V6_LEN) };
        let Some(hop) = self.frame.hop(dst, src) else { return false };
        head[..HOP_LEN].copy_from_slice(&hop);
        let ports = if self.frame.ip.v4 {
            let checksum = self.addresses(flow).update([hop[24], hop[25]]);
            head[24..26].copy_from_slice(&checksum);
            head[26..30].copy_from_slice(&flow.src.v4().0);
            head[30..34].copy_from_slice(&flow.dst.v4().0);
            V4_L4
        } else {
            head[22..38].copy_from_slice(&flow.src.0);
            head[38..54].copy_from_slice(&flow.dst.0);
            V6_L4
        };
        head[ports..ports + 2].copy_from_slice(&flow.src_port.bytes());
        head[ports + 2..ports + 4].copy_from_slice(&flow.dst_port.bytes());
        true
    }

    /// The difference that the new addresses make to a checksum.
    #[inline(always)]
    fn addresses(&self, flow: &NatFlow) -> Sum {
        let ip = &self.frame.ip;
        Sum::default().with_other(&ip.src, &flow.src).with_other(&ip.dst, &flow.dst)
    }
}

#[cfg(test)]
#[path = "xdp/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
