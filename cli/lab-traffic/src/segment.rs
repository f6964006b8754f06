//! TCP segments in Ethernet frames (RFC 791, RFC 8200, RFC 9293).

use std::net::{IpAddr, SocketAddr};

use thiserror::Error;

/// An Ethernet address.
pub type Mac = [u8; 6];

pub(crate) const SYN: u8 = 0x02;
pub(crate) const RST: u8 = 0x04;
pub(crate) const PSH: u8 = 0x08;
pub(crate) const ACK: u8 = 0x10;

const ETH_LEN: usize = 14;
const IPV4_LEN: usize = 20;
const IPV6_LEN: usize = 40;
const TCP_LEN: usize = 20;
/// The offsets of the checksums in their headers.
const IPV4_CHECKSUM: usize = 10;
const TCP_CHECKSUM: usize = 16;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const PROTO_TCP: u8 = 6;
const DONT_FRAGMENT: u8 = 0x40;
const HOPS: u8 = 60;
const WINDOW: u16 = 64_240;

const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
/// The kind and length of the timestamps option (RFC 7323).
const OPTION_TIMESTAMPS: [u8; 2] = [8, 10];
/// An MSS of 1,440 bytes, a window scale of 7 and SACK, padded to whole words.
const SYN_OPTIONS: [u8; 12] = [2, 4, 0x05, 0xa0, 1, 3, 3, 7, 1, 1, 4, 2];

/// What no balancer may send, not even when it is overloaded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Fault {
    /// A header does not fit into the frame or the packet.
    #[error("a frame is truncated or malformed")]
    Malformed,
    /// The checksum of the IPv4 header is wrong.
    #[error("a packet to {0} has a wrong IPv4 checksum")]
    IpChecksum(IpAddr),
    /// The TCP checksum is wrong.
    #[error("a segment from {0} to {1} has a wrong TCP checksum")]
    TcpChecksum(SocketAddr, SocketAddr),
    /// The frame's destination is not the next hop of its packet.
    #[error("a segment from {0} to {1} was sent to the wrong MAC address")]
    NextHop(SocketAddr, SocketAddr),
    /// The addresses are not translated as the Service requires.
    #[error("a segment from {0} to {1} is not translated for a client or a backend")]
    Translation(SocketAddr, SocketAddr),
}

/// The fields of a segment that differ between those of the lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment<'a> {
    pub(crate) src: SocketAddr,
    pub(crate) dst: SocketAddr,
    pub(crate) seq: u32,
    pub(crate) ack: u32,
    pub(crate) flags: u8,
    /// `TSval` and `TSecr`.
    pub(crate) timestamps: Option<[u32; 2]>,
    pub(crate) payload: &'a [u8],
}

impl<'a> Segment<'a> {
    /// Replaces the content of `frame` by this segment, from one MAC address to another.
    pub(crate) fn encode(&self, [from, to]: [Mac; 2], frame: &mut Vec<u8>) {
        let syn_options: &[u8] = if self.flags & SYN == 0 {
            &[]
        } else {
            &SYN_OPTIONS
        };
        let header_len = TCP_LEN + syn_options.len() + self.timestamps.map_or(0, |_| 12);
        let tcp_len = header_len + self.payload.len();

        frame.clear();
        frame.extend(to);
        frame.extend(from);
        encode_ip(self.src.ip(), self.dst.ip(), tcp_len as u16, frame);

        let tcp = frame.len();
        frame.extend(self.src.port().to_be_bytes());
        frame.extend(self.dst.port().to_be_bytes());
        frame.extend(self.seq.to_be_bytes());
        frame.extend(self.ack.to_be_bytes());
        frame.extend([(header_len as u8 / 4) << 4, self.flags]);
        frame.extend(WINDOW.to_be_bytes());
        // The checksum and the urgent pointer.
        frame.extend([0; 4]);
        frame.extend(syn_options);
        if let Some([value, echo]) = self.timestamps {
            frame.extend([OPTION_NOP; 2]);
            frame.extend(OPTION_TIMESTAMPS);
            frame.extend(value.to_be_bytes());
            frame.extend(echo.to_be_bytes());
        }
        frame.extend(self.payload);

        let pseudo = pseudo_sum(self.src.ip(), self.dst.ip(), tcp_len);
        let checksum = !fold(pseudo + sum(&frame[tcp..]));
        frame[tcp + TCP_CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());
    }

    /// The segment of a frame; `None` for another protocol. With `is_partial`, the sender has left
    /// the TCP checksum to its device, so the field must have the sum of the pseudo header.
    pub(crate) fn decode(frame: &'a [u8], is_partial: bool) -> Result<Option<Self>, Fault> {
        let Some((src, dst, tcp)) = decode_ip(frame)? else {
            return Ok(None);
        };
        let [offset, flags] = field(tcp, 12)?;
        let header_len = usize::from(offset >> 4) * 4;
        let options = tcp.get(TCP_LEN..header_len).ok_or(Fault::Malformed)?;
        let segment = Self {
            src: SocketAddr::new(src, u16::from_be_bytes(field(tcp, 0)?)),
            dst: SocketAddr::new(dst, u16::from_be_bytes(field(tcp, 2)?)),
            seq: u32::from_be_bytes(field(tcp, 4)?),
            ack: u32::from_be_bytes(field(tcp, 8)?),
            flags,
            timestamps: decode_timestamps(options)?,
            payload: &tcp[header_len..],
        };

        let rest = if is_partial {
            u64::from(!u16::from_be_bytes(field(tcp, TCP_CHECKSUM)?))
        } else {
            sum(tcp)
        };
        if fold(pseudo_sum(src, dst, tcp.len()) + rest) != u16::MAX {
            return Err(Fault::TcpChecksum(segment.src, segment.dst));
        }
        Ok(Some(segment))
    }
}

/// Appends the Ethernet type and the IP header.
fn encode_ip(src: IpAddr, dst: IpAddr, tcp_len: u16, frame: &mut Vec<u8>) {
    if let (IpAddr::V4(src), IpAddr::V4(dst)) = (src, dst) {
        frame.extend(ETHERTYPE_IPV4);
        frame.extend([0x45, 0]);
        frame.extend((IPV4_LEN as u16 + tcp_len).to_be_bytes());
        frame.extend([0, 0, DONT_FRAGMENT, 0, HOPS, PROTO_TCP, 0, 0]);
        frame.extend(src.octets());
        frame.extend(dst.octets());
        let checksum = !fold(sum(&frame[ETH_LEN..]));
        frame[ETH_LEN + IPV4_CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());
    } else {
        frame.extend(ETHERTYPE_IPV6);
        frame.extend([0x60, 0, 0, 0]);
        frame.extend(tcp_len.to_be_bytes());
        frame.extend([PROTO_TCP, HOPS]);
        frame.extend(padded(src));
        frame.extend(padded(dst));
    }
}

/// The source, the destination and the payload of a TCP packet.
fn decode_ip(frame: &[u8]) -> Result<Option<(IpAddr, IpAddr, &[u8])>, Fault> {
    let ethertype = field(frame, ETH_LEN - 2)?;
    let ip = &frame[ETH_LEN..];
    let number = |at| field(ip, at).map(|bytes| usize::from(u16::from_be_bytes(bytes)));
    let (src, dst, payload) = match ethertype {
        ETHERTYPE_IPV4 if field(ip, 9)? == [PROTO_TCP] => {
            let dst = IpAddr::from(field::<4>(ip, 16)?);
            if fold(sum(&ip[..IPV4_LEN])) != u16::MAX {
                return Err(Fault::IpChecksum(dst));
            }
            (field::<4>(ip, 12)?.into(), dst, IPV4_LEN..number(2)?)
        }
        ETHERTYPE_IPV6 if field(ip, 6)? == [PROTO_TCP] => (
            field::<16>(ip, 8)?.into(),
            field::<16>(ip, 24)?.into(),
            IPV6_LEN..IPV6_LEN + number(4)?,
        ),
        _ => return Ok(None),
    };
    Ok(Some((src, dst, ip.get(payload).ok_or(Fault::Malformed)?)))
}

fn decode_timestamps(mut options: &[u8]) -> Result<Option<[u32; 2]>, Fault> {
    loop {
        let len = match *options {
            [] | [OPTION_END, ..] => return Ok(None),
            [OPTION_NOP, ..] => 1,
            [kind, len, ..] if [kind, len] == OPTION_TIMESTAMPS => {
                let fields = [field(options, 2)?, field(options, 6)?];
                return Ok(Some(fields.map(u32::from_be_bytes)));
            }
            [_, len @ 2..=u8::MAX, ..] => usize::from(len),
            _ => return Err(Fault::Malformed),
        };
        options = options.get(len..).ok_or(Fault::Malformed)?;
    }
}

/// `N` bytes at an offset.
fn field<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], Fault> {
    let rest = bytes.get(at..).unwrap_or_default();
    rest.first_chunk().copied().ok_or(Fault::Malformed)
}

/// The bytes of an address. Those of IPv4 have zeros before them, which do not change a sum.
fn padded(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_compatible().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn pseudo_sum(src: IpAddr, dst: IpAddr, tcp_len: usize) -> u64 {
    sum(&padded(src)) + sum(&padded(dst)) + u64::from(PROTO_TCP) + tcp_len as u64
}

/// The sum of 16-bit words in network byte order, with its carries (RFC 1071).
fn sum(bytes: &[u8]) -> u64 {
    let (words, odd) = bytes.as_chunks();
    let words = words
        .iter()
        .map(|word| u64::from(u16::from_be_bytes(*word)));
    words.sum::<u64>() + odd.first().map_or(0, |byte| u64::from(*byte) << 8)
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use etherparse::{PacketBuilder, TcpOptionElement};

    use super::*;

    const MACS: [Mac; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

    /// A segment of each family, and its frame.
    fn examples() -> [(Segment<'static>, Vec<u8>); 2] {
        let ends = [
            ["198.18.0.1:40000", "203.0.113.1:80"],
            ["[2001:db8::1]:40000", "[fd00::1]:80"],
        ];
        ends.map(|[src, dst]| {
            let segment = Segment {
                src: src.parse().unwrap(),
                dst: dst.parse().unwrap(),
                seq: 0xfedc_ba98,
                ack: 7,
                flags: SYN | ACK,
                timestamps: Some([11, 12]),
                payload: b"odd",
            };
            let mut frame = Vec::new();
            segment.encode(MACS, &mut frame);
            (segment, frame)
        })
    }

    #[test]
    fn frames_are_those_of_another_implementation() {
        use TcpOptionElement as Element;

        for (segment, frame) in examples() {
            let ethernet = PacketBuilder::ethernet2(MACS[0], MACS[1]);
            let ip = match (segment.src.ip(), segment.dst.ip()) {
                (IpAddr::V4(src), IpAddr::V4(dst)) => {
                    ethernet.ipv4(src.octets(), dst.octets(), HOPS)
                }
                (src, dst) => ethernet.ipv6(padded(src), padded(dst), HOPS),
            };
            let options = [
                Element::MaximumSegmentSize(1_440),
                Element::Noop,
                Element::WindowScale(7),
                Element::Noop,
                Element::Noop,
                Element::SelectiveAcknowledgementPermitted,
                Element::Noop,
                Element::Noop,
                Element::Timestamp(11, 12),
            ];
            let tcp = ip.tcp(40_000, 80, segment.seq, WINDOW).syn().ack(7);
            let tcp = tcp.options(&options).unwrap();
            let mut expected = Vec::new();
            tcp.write(&mut expected, b"odd").unwrap();

            assert_eq!(frame, expected);
            assert_eq!(Segment::decode(&frame, false), Ok(Some(segment)));
        }
    }

    #[test]
    fn damaged_frames_are_faults() {
        for (_, frame) in examples() {
            for len in 0..frame.len() {
                assert!(Segment::decode(&frame[..len], false).is_err(), "{len}");
            }
            // From here on, a checksum covers each byte in both families.
            for at in 24..frame.len() {
                let mut damaged = frame.clone();
                damaged[at] ^= 4;
                assert!(Segment::decode(&damaged, false).is_err(), "{at}");
            }
            // A whole checksum is not a partial one.
            assert!(Segment::decode(&frame, true).is_err());
        }
    }
}
