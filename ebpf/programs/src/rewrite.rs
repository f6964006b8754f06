//! Address and port rewriting with checksum updates, including the partial checksums of a veth.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR},
    helpers::bpf_csum_diff,
};
use skep_abi::{Be16, Ip, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP, PROTO_TCP, PROTO_UDP};
use skep_logic::{ETH_LEN, Embedded, IpHeader, Malformed, Packet as _, Part, crc32c_multiply, update_crc32c};

use crate::Skb;
use crate::checked::{BoolCode, arguments};

const V4_CHECKSUM: usize = 10;
const V4_SRC: usize = 12;
const V4_DST: usize = 16;
const V6_SRC: usize = 8;
const V6_DST: usize = 24;
const ICMP_CHECKSUM: usize = 2;
const SCTP_CHECKSUM: usize = 8;

/// `BPF_F_IPV6`. Without it, newer kernels count an IPv6 address twice if the device has computed
/// the checksum.
const F_IPV6: u64 = 1 << 7;

/// One end of a tuple.
#[derive(Clone, Copy)]
pub enum Field {
    /// Source address and port.
    Source,
    /// Destination address and port.
    Destination,
}

/// Offset of a port, and of the checksum that covers it.
struct PortField {
    port: usize,
    checksum: usize,
    /// Whether the checksum covers the IP addresses too.
    pseudo: bool,
}

#[inline(always)]
fn port_field(proto: u8, field: Field, l4: usize) -> PortField {
    let port = match field {
        Field::Source => l4,
        Field::Destination => l4 + 2,
    };
    match proto {
        PROTO_TCP => PortField { port, checksum: l4 + 16, pseudo: true },
        PROTO_UDP => PortField { port, checksum: l4 + 6, pseudo: true },
        PROTO_SCTP => PortField { port, checksum: l4 + SCTP_CHECKSUM, pseudo: false },
        proto => PortField { port: l4 + 4, checksum: l4 + ICMP_CHECKSUM, pseudo: proto != PROTO_ICMP },
    }
}

#[inline(always)]
const fn address(v4: bool, field: Field, ip: usize) -> usize {
    ip + match (v4, field) {
        (true, Field::Source) => V4_SRC,
        (true, Field::Destination) => V4_DST,
        (false, Field::Source) => V6_SRC,
        (false, Field::Destination) => V6_DST,
    }
}

/// Updates the checksum of an SCTP packet for a new port at offset `at`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_in_crc(skb: *mut __sk_buff, ip: *const IpHeader, at: u32, new: u32) -> BoolCode {
    arguments!(ip or BoolCode::Malformed);
    BoolCode::encode(Skb::of(skb).port_in_crc(ip, at as usize, Be16::from_ne(new)).map(|()| true))
}

/// [`crc32c_multiply`] as a global function.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn multiply_in_crc(a: u32, b: u32) -> u32 {
    crc32c_multiply(a, b)
}

impl Skb {
    /// Replaces source or destination; `old` is the current one. The port of an ICMP echo is its
    /// identifier.
    #[inline(always)]
    pub fn rewrite(&self, ip: &IpHeader, field: Field, old: &(Ip, Be16), new: &(Ip, Be16)) -> Result<(), Malformed> {
        let at = port_field(ip.proto, field, ip.l4);
        // In UDP, zero means that there is no checksum, and must stay.
        let keep_zero = if ip.proto == PROTO_UDP { u64::from(BPF_F_MARK_MANGLED_0) } else { 0 };
        if old.0 != new.0 {
            if at.pseudo {
                self.address_in_checksum(at.checksum, &old.0, &new.0, u64::from(BPF_F_PSEUDO_HDR) | keep_zero)?;
            }
            self.set_address(address(ip.v4, field, ETH_LEN), ETH_LEN, &old.0, &new.0)?;
        }
        if ip.proto != PROTO_SCTP {
            self.port_in_checksum(at.checksum, old.1, new.1, keep_zero)?;
        } else if old.1 != new.1 {
            port_in_crc(self.raw(), ip, at.port as u32, new.1.to_ne()).decode()?;
        }
        self.0.store(at.port, &new.1.bytes(), 0).map_err(|_| Malformed)
    }

    /// Replaces one address of a packet without a transport header.
    #[inline(always)]
    pub fn rewrite_address(&self, ip: &IpHeader, field: Field, new: &Ip) -> Result<(), Malformed> {
        let old = match field {
            Field::Source => &ip.src,
            Field::Destination => &ip.dst,
        };
        self.set_address(address(ip.v4, field, ETH_LEN), ETH_LEN, old, new)
    }

    /// Replaces source or destination of an ICMP error, and the other end of the packet in it,
    /// which went in the opposite direction. The transport checksum of that packet is not updated,
    /// because nobody verifies it and errors may cut it off.
    #[inline(always)]
    pub fn rewrite_error(
        &self,
        ip: &IpHeader,
        inner: &Embedded,
        field: Field,
        new: &(Ip, Be16),
    ) -> Result<(), Malformed> {
        let (turned, old, old_port, outer) = match field {
            Field::Destination => (Field::Source, &inner.src, inner.ends.src, &ip.dst),
            Field::Source => (Field::Destination, &inner.dst, inner.ends.dst, &ip.src),
        };
        let checksum = ip.l4 + ICMP_CHECKSUM;
        // The checksum of an IPv4 header compensates for its changed address. IPv6 headers have
        // none, so the address counts once there and once in the pseudo header.
        if !ip.v4 {
            self.address_in_checksum(checksum, old, &new.0, 0)?;
            self.address_in_checksum(checksum, outer, &new.0, u64::from(BPF_F_PSEUDO_HDR))?;
        }
        self.port_in_checksum(checksum, old_port, new.1, 0)?;
        self.set_address(address(ip.v4, turned, inner.at), inner.at, old, &new.0)?;
        let port = match inner.proto {
            PROTO_ICMP | PROTO_ICMPV6 => inner.l4 + 4,
            _ => port_field(inner.proto, turned, inner.l4).port,
        };
        self.0.store(port, &new.1.bytes(), 0).map_err(|_| Malformed)?;
        self.set_address(address(ip.v4, field, ETH_LEN), ETH_LEN, outer, &new.0)
    }

    /// Writes an address at offset `at`, and updates the checksum of its IP header at offset
    /// `header`.
    #[inline(never)]
    fn set_address(&self, at: usize, header: usize, old: &Ip, new: &Ip) -> Result<(), Malformed> {
        if !old.is_v4() {
            return self.0.store(at, &new.0, 0).map_err(|_| Malformed);
        }
        let (from, to) = (u64::from(old.v4().to_ne()), u64::from(new.v4().to_ne()));
        self.0.l3_csum_replace(header + V4_CHECKSUM, from, to, 4).map_err(|_| Malformed)?;
        self.0.store(at, &new.v4().0, 0).map_err(|_| Malformed)
    }

    #[inline(always)]
    fn port_in_checksum(&self, at: usize, old: Be16, new: Be16, flags: u64) -> Result<(), Malformed> {
        let (from, to) = (u64::from(old.to_ne()), u64::from(new.to_ne()));
        self.0.l4_csum_replace(at, from, to, flags | 2).map_err(|_| Malformed)
    }

    #[inline(always)]
    fn port_in_crc(&self, ip: &IpHeader, at: usize, new: Be16) -> Result<(), Malformed> {
        // The checksum depends on the packet's length, which a first fragment does not have.
        if ip.part != Part::Whole {
            return Err(Malformed);
        }
        let field = self.load::<4>(ip.l4 + SCTP_CHECKSUM).ok_or(Malformed)?;
        // Linux leaves the field at zero if a device or GSO computes the checksum later.
        if field == [0; 4] {
            return Ok(());
        }
        let (len_at, counted_from) = if ip.v4 { (ETH_LEN + 2, ETH_LEN) } else { (ETH_LEN + 4, ETH_LEN + 40) };
        let len = u16::from_be_bytes(self.load(len_at).ok_or(Malformed)?);
        let len = len.wrapping_sub(ip.l4.wrapping_sub(counted_from) as u16);
        let (old @ [a, b, c, d], [high, low]) = (self.load::<4>(ip.l4).ok_or(Malformed)?, new.bytes());
        let new = if at == ip.l4 { [high, low, c, d] } else { [a, b, high, low] };
        let field = update_crc32c(field, old, new, len, |a, b| multiply_in_crc(a, b));
        self.0.store(ip.l4 + SCTP_CHECKSUM, &field, 0).map_err(|_| Malformed)
    }

    #[inline(never)]
    fn address_in_checksum(&self, at: usize, old: &Ip, new: &Ip, flags: u64) -> Result<(), Malformed> {
        if old.is_v4() {
            let (from, to) = (u64::from(old.v4().to_ne()), u64::from(new.v4().to_ne()));
            return self.0.l4_csum_replace(at, from, to, flags | 4).map_err(|_| Malformed);
        }
        let (mut from, mut to) = (old.words(), new.words());
        // SAFETY: both arrays have the 16 bytes that the helper reads.
        let difference = unsafe { bpf_csum_diff(from.as_mut_ptr(), 16, to.as_mut_ptr(), 16, 0) };
        let to = u64::from(difference as u32);
        let known = self.0.l4_csum_replace(at, 0, to, flags | F_IPV6);
        known.or_else(|_| self.0.l4_csum_replace(at, 0, to, flags)).map_err(|_| Malformed)
    }
}
