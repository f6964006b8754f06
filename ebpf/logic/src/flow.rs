//! The flow that a packet belongs to.

use skep_abi::{
    Be16, CtKey, FRAGMENT_POLICY, FragmentKey, Ip, Ip4, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
};

use crate::packet::{Chain, Frame, Malformed, Packet, Part, TCP_ACK, TCP_SYN, follow};

/// FIN in TCP's flags.
pub const TCP_FIN: u8 = 0x01;
/// RST in TCP's flags.
pub const TCP_RST: u8 = 0x04;

const FRAGMENT_OFFSET: u16 = 0x1fff;

const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_UNREACHABLE: u8 = 3;
const ICMP_ECHO: u8 = 8;
const ICMP_TIME_EXCEEDED: u8 = 11;
const ICMP_PARAMETER: u8 = 12;
/// Lower types of ICMPv6 are errors (RFC 4443, 2.1).
const ICMPV6_ECHO: u8 = 128;
const ICMPV6_ECHO_REPLY: u8 = 129;

/// The flow of a packet, in the packet's direction. The addresses are first and aligned, so that
/// they are copied and compared as words.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Identification of a fragmented datagram.
    pub id: u32,
    /// Source port, or an echo's id.
    pub src_port: Be16,
    /// Destination port, or an echo's id.
    pub dst_port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// TCP's flags; 0 for others.
    pub tcp_flags: u8,
    /// Whether the packet is an ICMP error about another flow.
    pub reports: bool,
    /// Fragmentation state.
    pub part: Part,
    /// Whether the node's own policies decide, instead of the pods'. Each has its own entries. It
    /// is not read from the packet.
    pub is_node: bool,
}

impl Flow {
    /// From a packet.
    ///
    /// # Errors
    /// The transport header is cut short.
    #[inline(always)]
    pub fn of<P: Packet + ?Sized>(packet: &P, frame: &Frame) -> Result<Self, Malformed> {
        let mut flow = Self::default();
        flow.read(packet, frame)?;
        Ok(flow)
    }

    /// As [`Flow::of`], in place.
    ///
    /// # Errors
    /// As for [`Flow::of`].
    #[inline(always)]
    pub fn read<P: Packet + ?Sized>(&mut self, packet: &P, frame: &Frame) -> Result<(), Malformed> {
        let ip = &frame.ip;
        // One by one: the compiler copies the second of a pair word by word.
        self.src = ip.src;
        self.dst = ip.dst;
        (self.id, self.proto, self.part) = (ip.id, ip.proto, ip.part);
        (self.src_port, self.dst_port, self.tcp_flags, self.reports) = (Be16::new(0), Be16::new(0), 0, false);
        if self.part == Part::Later { Ok(()) } else { self.read_transport(packet, ip.l4) }
    }

    #[inline(always)]
    fn read_transport<P: Packet + ?Sized>(&mut self, packet: &P, l4: usize) -> Result<(), Malformed> {
        if self.proto == PROTO_TCP {
            let header = packet.peek::<14>(l4).ok_or(Malformed)?;
            self.src_port = Be16::from_bytes([header[0], header[1]]);
            self.dst_port = Be16::from_bytes([header[2], header[3]]);
            self.tcp_flags = header[13];
        } else if has_ports(self.proto) {
            let [a, b, c, d] = packet.peek::<4>(l4).ok_or(Malformed)?;
            self.src_port = Be16::from_bytes([a, b]);
            self.dst_port = Be16::from_bytes([c, d]);
        } else if self.proto == PROTO_ICMP {
            let [kind, _, _, _, a, b, _, _] = packet.load::<8>(l4).ok_or(Malformed)?;
            if matches!(kind, ICMP_ECHO | ICMP_ECHO_REPLY) {
                self.src_port = Be16::from_bytes([a, b]);
                self.dst_port = self.src_port;
            }
            self.reports = matches!(kind, ICMP_UNREACHABLE | ICMP_TIME_EXCEEDED | ICMP_PARAMETER);
        } else if self.proto == PROTO_ICMPV6 {
            let [kind, _, _, _, a, b, _, _] = packet.load::<8>(l4).ok_or(Malformed)?;
            if matches!(kind, ICMPV6_ECHO | ICMPV6_ECHO_REPLY) {
                self.src_port = Be16::from_bytes([a, b]);
                self.dst_port = self.src_port;
            }
            self.reports = kind < ICMPV6_ECHO;
        }
        Ok(())
    }

    /// The flow that an ICMP error is about, in the direction of the packet in it; `None` if that
    /// cannot be read.
    #[inline(always)]
    pub fn reported<P: Packet + ?Sized>(packet: &P, l4: usize, v4: bool) -> Option<Self> {
        let mut flow = Self::default();
        flow.read_reported(packet, l4, v4).then_some(flow)
    }

    /// As [`Flow::reported`], in place: `false` if it cannot be read.
    #[inline(always)]
    pub fn read_reported<P: Packet + ?Sized>(&mut self, packet: &P, l4: usize, v4: bool) -> bool {
        let place = if v4 { self.read_reported_v4(packet, l4 + 8) } else { self.read_reported_v6(packet, l4 + 8) };
        let Some(place) = place else { return false };
        (self.id, self.tcp_flags, self.reports, self.part) = (0, 0, false, Part::Whole);
        (self.src_port, self.dst_port) = (Be16::new(0), Be16::new(0));
        let Some([a, b, c, d]) = packet.load::<4>(place) else { return false };
        if has_ports(self.proto) {
            self.src_port = Be16::from_bytes([a, b]);
            self.dst_port = Be16::from_bytes([c, d]);
        } else if self.proto == if v4 { PROTO_ICMP } else { PROTO_ICMPV6 } {
            let Some(id) = packet.load::<2>(place + 4) else { return false };
            self.src_port = Be16::from_bytes(id);
            self.dst_port = self.src_port;
        }
        true
    }

    /// Reads addresses and protocol. Returns the offset of the transport header.
    #[inline(always)]
    fn read_reported_v6<P: Packet + ?Sized>(&mut self, packet: &P, at: usize) -> Option<usize> {
        let [proto] = packet.load::<1>(at + 6)?;
        let mut chain = Chain { proto, at: at + 40, part: Part::Whole, id: 0 };
        follow(packet, &mut chain).ok()?;
        let is_read = packet.read(at + 8, &mut self.src.0) && packet.read(at + 24, &mut self.dst.0);
        // A later fragment has no ports. IPv6 packets with mapped IPv4 addresses are not valid.
        if !is_read || chain.part == Part::Later || self.src.is_v4() || self.dst.is_v4() {
            return None;
        }
        self.proto = chain.proto;
        Some(chain.at)
    }

    #[inline(always)]
    fn read_reported_v4<P: Packet + ?Sized>(&mut self, packet: &P, at: usize) -> Option<usize> {
        let raw = packet.load::<20>(at)?;
        let words = (raw[0] & 0x0f) as usize;
        let later = u16::from_be_bytes([raw[6], raw[7]]) & FRAGMENT_OFFSET != 0;
        if raw[0] >> 4 != 4 || words < 5 || later {
            return None;
        }
        self.src = Ip4([raw[12], raw[13], raw[14], raw[15]]).into();
        self.dst = Ip4([raw[16], raw[17], raw[18], raw[19]]).into();
        self.proto = raw[9];
        Some(at + words * 4)
    }

    /// The key, and whether the packet's source is first in it.
    #[inline(always)]
    pub fn key(&self) -> (CtKey, bool) {
        // SAFETY: the flow is aligned to 8 bytes, and these are its first two fields.
        let [src, dst]: [[u64; 2]; 2] = unsafe { *core::ptr::from_ref(self).cast() };
        // By halves of an address, in two comparisons instead of four.
        let order = |ip: [u64; 2]| (ip[0].rotate_left(32), ip[1].rotate_left(32));
        let from_low = order(src) < order(dst);
        let (low, high, low_port, high_port) = if from_low {
            (self.src, self.dst, self.src_port, self.dst_port)
        } else {
            (self.dst, self.src, self.dst_port, self.src_port)
        };
        let (proto, is_node) = (self.proto, self.is_node.into());
        (CtKey { low, high, low_port, high_port, proto, is_node, pad: [0; 2] }, from_low)
    }

    /// The key of its fragments.
    #[inline(always)]
    pub fn fragment_key(&self) -> FragmentKey {
        FragmentKey { src: self.src, dst: self.dst, id: self.id, proto: self.proto, by: FRAGMENT_POLICY, pad: [0; 2] }
    }

    /// Whether the packet opens a TCP connection.
    #[inline(always)]
    pub fn is_syn(&self) -> bool {
        self.proto == PROTO_TCP && self.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN
    }

    /// Whether the packet leaves the state of its flow unchanged.
    #[inline(always)]
    pub fn is_steady(&self) -> bool {
        !self.reports && self.part == Part::Whole && self.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0
    }

    /// Whether this is a TCP packet that does not open a connection.
    #[inline(always)]
    pub fn is_midstream(&self) -> bool {
        self.proto == PROTO_TCP && !self.is_syn()
    }
}

#[inline(always)]
fn has_ports(proto: u8) -> bool {
    proto == PROTO_TCP || proto == PROTO_UDP || proto == PROTO_SCTP
}

#[cfg(test)]
#[path = "flow/tests.rs"]
#[allow(clippy::unwrap_used)]
mod tests;
