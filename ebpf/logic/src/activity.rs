//! Tells the packets that are a use of a pod (ADR 411).

use skep_abi::{Be16, Ignored, Ip, Map as _, PROBES, PROTO_SCTP, PROTO_TCP, PROTO_UDP, Probe};

use crate::packet::{IpHeader, Packet, Part};

/// A probe is recognized for 2⁷ ticks, or 34 s. Its port may then have another owner.
const PROBE_TICKS: u32 = 1 << 7;

/// The source and the destination port of a packet, if it has data for an application.
#[inline(always)]
pub fn data_ports<P: Packet + ?Sized>(packet: &P, ip: &IpHeader) -> Option<[Be16; 2]> {
    // The chunks of SCTP that may be followed by data: DATA, SACK, COOKIE ECHO and I-DATA.
    let is_data_chunk = |chunk| matches!(chunk, 0 | 3 | 10 | 64);
    let thirteenth = || packet.load(ip.l4 + 12).map(|[byte]| byte);

    let has_data = match ip.proto {
        _ if ip.part == Part::Later => false,
        // With BIG TCP, the length in the IP header is zero.
        PROTO_TCP => ip.payload_len != u16::from(thirteenth()? >> 4) * 4,
        PROTO_UDP => true,
        PROTO_SCTP => is_data_chunk(thirteenth()?),
        _ => false,
    };
    if !has_data {
        return None;
    }
    let [ports] = packet.words(ip.l4)?;
    Some([Be16::from_ne(ports), Be16::from_ne(ports >> 16)])
}

/// Whether the traffic at a local port is ignored.
#[inline(always)]
pub fn ignores_port(ignored: &Ignored, port: u16) -> bool {
    let mut ranges = ignored.ports.iter().take(ignored.ports_len as usize);
    ranges.any(|&[first, last]| first <= port && port <= last)
}

/// Whether the traffic with a peer is ignored.
#[inline(always)]
pub fn ignores_source(ignored: &Ignored, peer: &Ip) -> bool {
    let [a, b, c, d] = peer.words();
    let mut prefixes = ignored.sources.iter().take(ignored.sources_len as usize);
    prefixes.any(|[network, mask]| {
        let network = network.words();
        let mask = mask.words();
        // Without a branch for each word, the verifier has one path.
        let differences = (a & mask[0] ^ network[0])
            | (b & mask[1] ^ network[1])
            | (c & mask[2] ^ network[2])
            | (d & mask[3] ^ network[3]);
        differences == 0
    })
}

/// The row of a connection in `PROBES`, and its [`Probe::tag`].
#[inline(always)]
pub const fn probe_slot(client: &Ip, client_port: Be16, server: &Ip) -> (u32, u32) {
    let port = client_port.get() as u32;
    let addresses = client.words()[3] ^ server.words()[3].rotate_left(16);
    let tag = addresses.wrapping_mul(0x9e37_79b9) ^ port;
    ((port >> 1) % PROBES::SPEC.entries, tag)
}

/// Whether a row of `PROBES` has the connection with this tag.
#[inline(always)]
pub const fn is_probe(row: &Probe, tag: u32, now: u32) -> bool {
    row.tag == tag && now.wrapping_sub(row.tick) < PROBE_TICKS
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// An IPv4 frame from port 1 to port 2, whose transport header has this byte at offset 12.
    fn has_data(proto: u8, thirteenth: u8, payload_len: u8) -> bool {
        let mut frame = [0; 80];
        frame[12..18].copy_from_slice(&[0x08, 0x00, 0x45, 0, 0, 20 + payload_len]);
        frame[23] = proto;
        frame[34..38].copy_from_slice(&[0, 1, 0, 2]);
        frame[46] = thirteenth;
        let ip = IpHeader::parse(&frame).unwrap().unwrap();
        let ports = data_ports(&frame[..], &ip);
        ports
            .inspect(|it| assert_eq!(it.map(Be16::get), [1, 2]))
            .is_some()
    }

    #[test]
    fn padding_options_and_heartbeats_are_no_data() {
        assert!(!has_data(PROTO_TCP, 5 << 4, 20));
        assert!(!has_data(PROTO_TCP, 8 << 4, 32));
        assert!(has_data(PROTO_TCP, 8 << 4, 33));
        assert!(has_data(PROTO_UDP, 0, 8));
        assert!(has_data(PROTO_SCTP, 0, 32));
        assert!(!has_data(PROTO_SCTP, 4, 32));
        assert!(!has_data(skep_abi::PROTO_ICMP, 0, 32));
    }

    #[test]
    fn a_probe_is_forgotten_and_covers_no_other_client() {
        let [node, other, pod] = [1, 2, 3].map(|last| Ip::from_words([0, 0, 0, last]));
        let port = Be16::new(40_000);
        let (_, tag) = probe_slot(&node, port, &pod);
        let row = Probe { tag, tick: 9 };

        assert!(is_probe(&row, tag, 9));
        assert!(!is_probe(&row, tag, 9 + PROBE_TICKS));
        assert!(!is_probe(&row, probe_slot(&other, port, &pod).1, 9));
    }
}
