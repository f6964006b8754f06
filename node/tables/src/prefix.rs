//! CIDRs in the keys of tries, where IPv4 addresses are mapped into IPv6.

use ipnet::IpNet;
use skep_abi::Ip;

/// The number of bits of an [`Ip`] that a CIDR fixes.
pub(crate) fn prefix_bits(cidr: &IpNet) -> u32 {
    mapped_bits(cidr.addr().into()) + u32::from(cidr.prefix_len())
}

/// The CIDR that fixes the first `bits` of an address.
pub(crate) fn prefix_text(addr: Ip, bits: u32) -> String {
    format!("{addr}/{}", bits.saturating_sub(mapped_bits(addr)))
}

fn mapped_bits(addr: Ip) -> u32 {
    if addr.is_v4() { Ip::MAPPED_BITS } else { 0 }
}
