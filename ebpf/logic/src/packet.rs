//! Ethernet and IP headers.

use skep_abi::{Ip, Ip4};

/// Bytes of an Ethernet header.
pub const ETH_LEN: usize = 14;
/// Bytes of an IPv4 header without options.
pub const V4_LEN: usize = 20;
/// Bytes of an IPv6 header without extensions.
pub const V6_LEN: usize = 40;

/// Maximum number of extension headers. Hosts send one or two.
const EXTENSIONS_MAX: usize = 4;
/// The part of a transport header that ICMP errors quote, with the ports.
const TRANSPORT_LEN_MIN: usize = 8;

// Extension headers (RFC 8200, 4).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const DESTINATION_OPTIONS: u8 = 60;

// The flags and the fragment offset of IPv4 (RFC 791, 3.1).
const V4_DONT_FRAGMENT: u32 = 0x4000;
const V4_MORE_FRAGMENTS: u32 = 0x2000;
const V4_OFFSET: u32 = 0x1fff;

// The same in the fragment header of IPv6 (RFC 8200, 4.5).
const V6_MORE_FRAGMENTS: u16 = 0x0001;
const V6_OFFSET: u16 = 0xfff8;

/// Bytes of a packet, from its Ethernet header on.
pub trait Packet {
    /// Reads the bytes at an offset; `false` if the packet is too short.
    fn read(&self, offset: usize, into: &mut [u8]) -> bool;

    /// `N` bytes at an offset; `None` if the packet is too short.
    #[inline(always)]
    fn load<const N: usize>(&self, offset: usize) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.read(offset, &mut bytes).then_some(bytes)
    }

    /// `N` words at an offset, with their bytes in the packet's order. Programs read these without
    /// a call.
    #[inline(always)]
    fn words<const N: usize>(&self, offset: usize) -> Option<[u32; N]> {
        let mut bytes = [[0; 4]; N];
        self.read(offset, bytes.as_flattened_mut())
            .then(|| bytes.map(u32::from_ne_bytes))
    }
}

impl Packet for [u8] {
    fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        self.get(offset..offset + into.len())
            .map(|bytes| into.copy_from_slice(bytes))
            .is_some()
    }
}

/// A header that is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// An IP header of either family.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IpHeader {
    /// Source.
    pub src: Ip,
    /// Destination.
    pub dst: Ip,
    /// Offset of the transport header in the frame.
    pub l4: usize,
    /// The word of the header that has the TTL and the checksum, or the hop limit.
    pub(crate) hop_word: u32,
    /// [`skep_abi::FragmentKey::id`]; only set for fragments.
    pub id: u32,
    /// The first word of the header, which has the type of service or the flow information.
    pub(crate) first_word: u32,
    /// Bytes from the transport header on, as the header claims. Meaningless with BIG TCP.
    pub payload_len: u16,
    /// Whether it is IPv4.
    pub v4: bool,
    /// IANA protocol number of the transport header.
    pub proto: u8,
    /// Fragmentation state.
    pub part: Part,
    /// Whether routers must not fragment the packet; always true for IPv6.
    pub dont_fragment: bool,
}

/// Fragmentation state of a packet.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    /// Not fragmented.
    #[default]
    Whole,
    /// The first fragment.
    First,
    /// A later fragment, which has no ports.
    Later,
}

impl IpHeader {
    /// Reads the header of a frame; `None` if it is not IP.
    ///
    /// # Errors
    /// The header is cut short or not valid, or it has too many extension headers.
    pub fn parse(frame: &[u8]) -> Result<Option<Self>, Malformed> {
        let mut ip = Self::default();
        Ok(ip.read(frame)?.then_some(ip))
    }

    /// As [`IpHeader::parse`], in place: `false` if it is not IP.
    ///
    /// # Errors
    /// As for [`IpHeader::parse`].
    #[inline(always)]
    pub fn read<P: Packet + ?Sized>(&mut self, packet: &P) -> Result<bool, Malformed> {
        // The ethertype ends this word. Programs read words without a call.
        let word = packet.words(ETH_LEN - 4);
        match word.map(|[word]| u32::from_be(word) as u16) {
            Some(0x0800) => self.read_v4(packet, ETH_LEN).map(|()| true),
            Some(0x86dd) => self.read_v6(packet, ETH_LEN).map(|()| true),
            _ => Ok(false),
        }
    }

    /// Time to live, or hop limit.
    #[inline(always)]
    pub const fn hops(&self) -> u8 {
        let [ttl, _, _, hop_limit] = self.hop_word.to_ne_bytes();
        if self.v4 { ttl } else { hop_limit }
    }

    /// The type of service, or the traffic class and flow label, as `bpf_fib_lookup` takes them.
    #[inline(always)]
    pub const fn flow_info(&self) -> u32 {
        if self.v4 {
            // Without the ECN bits, on which routes do not depend.
            self.first_word >> 8 & 0xfc
        } else {
            // Without the version.
            self.first_word & !0xf0
        }
    }

    /// Bytes of the options or extension headers.
    #[inline(always)]
    pub const fn options_len(&self) -> usize {
        self.l4 - ETH_LEN - if self.v4 { V4_LEN } else { V6_LEN }
    }

    /// Reads an IPv4 header at an offset.
    ///
    /// # Errors
    /// As for [`IpHeader::parse`].
    #[inline(always)]
    pub fn read_v4<P: Packet + ?Sized>(&mut self, packet: &P, at: usize) -> Result<(), Malformed> {
        let [first, fragment, hop_word, src, dst] = packet.words(at).ok_or(Malformed)?;
        self.first_word = first;
        let first = u32::from_be(first);
        let fragment = u32::from_be(fragment);
        // Version 4, and a header of 5 to 15 words.
        if !(0x45..=0x4f).contains(&(first >> 24)) {
            return Err(Malformed);
        }

        let len = (first >> 24 & 0x0f) * 4;
        self.src = Ip::from_v4(Ip4::from_ne(src));
        self.dst = Ip::from_v4(Ip4::from_ne(dst));
        self.v4 = true;
        self.hop_word = hop_word;
        self.proto = hop_word.to_ne_bytes()[1];
        self.l4 = at + len as usize;
        self.payload_len = first.wrapping_sub(len) as u16;
        self.dont_fragment = fragment & V4_DONT_FRAGMENT != 0;

        self.part = Part::Whole;
        if fragment & (V4_MORE_FRAGMENTS | V4_OFFSET) != 0 {
            self.part = if fragment & V4_OFFSET == 0 {
                Part::First
            } else {
                Part::Later
            };
            // An IPv4 identification is unique only within its protocol.
            self.id = u32::from(self.proto) << 16 | fragment >> 16;
        }
        Ok(())
    }

    /// Reads an IPv6 header at an offset.
    ///
    /// # Errors
    /// As for [`IpHeader::parse`].
    #[inline(always)]
    pub fn read_v6<P: Packet + ?Sized>(&mut self, packet: &P, at: usize) -> Result<(), Malformed> {
        self.src = Ip::from_words(packet.words(at + 8).ok_or(Malformed)?);
        self.dst = Ip::from_words(packet.words(at + 24).ok_or(Malformed)?);
        let [first, hop_word] = packet.words(at).ok_or(Malformed)?;
        // A mapped IPv4 address would be taken for the pod that has it (RFC 4942, 2.2).
        if u32::from_be(first) >> 28 != 6 || self.src.is_v4() || self.dst.is_v4() {
            return Err(Malformed);
        }

        self.v4 = false;
        self.hop_word = hop_word;
        self.proto = hop_word.to_ne_bytes()[2];
        self.l4 = at + V6_LEN;
        self.payload_len = (u32::from_be(hop_word) >> 16) as u16;
        self.dont_fragment = true;
        self.part = Part::Whole;
        self.first_word = first;

        if is_extension(self.proto) {
            self.skip_extensions(packet)
        } else {
            Ok(())
        }
    }

    /// Goes to the transport header, or to the payload of a later fragment.
    #[inline(never)]
    fn skip_extensions<P: Packet + ?Sized>(&mut self, packet: &P) -> Result<(), Malformed> {
        let end = self.l4 + usize::from(self.payload_len);
        for _ in 0..EXTENSIONS_MAX {
            let [next, len, high, low] = packet.load(self.l4).ok_or(Malformed)?;
            if self.proto == FRAGMENT {
                // A packet is fragmented at most once.
                if self.part != Part::Whole {
                    return Err(Malformed);
                }
                let word = u16::from_be_bytes([high, low]);
                // With neither, it is an atomic fragment, which is a whole packet (RFC 6946).
                if word & (V6_MORE_FRAGMENTS | V6_OFFSET) != 0 {
                    self.part = if word & V6_OFFSET == 0 {
                        Part::First
                    } else {
                        Part::Later
                    };
                }
                self.id = u32::from_be_bytes(packet.load(self.l4 + 4).ok_or(Malformed)?);
            }

            self.l4 += match self.proto {
                FRAGMENT => 8,
                // Its length is in units of 4 bytes (RFC 4302, 2.2).
                AUTHENTICATION => (len as usize + 2) * 4,
                _ => (len as usize + 1) * 8,
            };
            self.proto = next;
            self.payload_len = end.wrapping_sub(self.l4) as u16;
            if self.part == Part::Later || !is_extension(next) {
                // A first fragment has all headers (RFC 7112), within its own length.
                let is_cut = self.part == Part::First && self.l4 + TRANSPORT_LEN_MIN > end;
                return if is_cut { Err(Malformed) } else { Ok(()) };
            }
        }
        Err(Malformed)
    }
}

#[inline(always)]
const fn is_extension(proto: u8) -> bool {
    matches!(
        proto,
        HOP_BY_HOP | ROUTING | FRAGMENT | AUTHENTICATION | DESTINATION_OPTIONS
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests;
