//! Addresses and ports as they are in packets.

use core::cmp::Ordering;
use core::fmt;

use crate::plain::layout;

/// IANA protocol number of ICMP.
pub const PROTO_ICMP: u8 = 1;
/// IANA protocol number of TCP.
pub const PROTO_TCP: u8 = 6;
/// IANA protocol number of UDP.
pub const PROTO_UDP: u8 = 17;
/// IANA protocol number of SCTP.
pub const PROTO_SCTP: u8 = 132;
/// IANA protocol number of ICMPv6.
pub const PROTO_ICMPV6: u8 = 58;

/// An IPv4 address in network order. Its alignment lets programs copy it as one word.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ip4(pub [u8; 4]);

impl Ip4 {
    /// From the word that the kernel passes (`user_ip4`), whose bytes are in network order.
    #[inline(always)]
    pub const fn from_ne(word: u32) -> Self {
        Self(word.to_ne_bytes())
    }

    /// The word for the kernel.
    #[inline(always)]
    pub const fn to_ne(self) -> u32 {
        u32::from_ne_bytes(self.0)
    }
}

impl From<core::net::Ipv4Addr> for Ip4 {
    fn from(address: core::net::Ipv4Addr) -> Self {
        Self(address.octets())
    }
}

impl From<Ip4> for core::net::Ipv4Addr {
    fn from(address: Ip4) -> Self {
        Self::from(address.0)
    }
}

impl fmt::Display for Ip4 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        core::net::Ipv4Addr::from(*self).fmt(f)
    }
}

/// A 16 bit number in network order: a port, a checksum, a length.
// A `u16`, not two bytes: the CPU stalls on a word read of bytes written one by one.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Be16(u16);

impl Ord for Be16 {
    fn cmp(&self, other: &Self) -> Ordering {
        self.get().cmp(&other.get())
    }
}

impl PartialOrd for Be16 {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Be16 {
    /// From a number in host order.
    #[inline(always)]
    pub const fn new(value: u16) -> Self {
        Self(value.to_be())
    }

    /// The number in host order.
    #[inline(always)]
    pub const fn get(self) -> u16 {
        u16::from_be(self.0)
    }

    /// From bytes of a packet.
    #[inline(always)]
    pub const fn from_bytes(bytes: [u8; 2]) -> Self {
        Self(u16::from_ne_bytes(bytes))
    }

    /// The bytes as they go into a packet.
    #[inline(always)]
    pub const fn bytes(self) -> [u8; 2] {
        self.0.to_ne_bytes()
    }

    /// From a kernel word that holds the port in network order in its low 16 bits
    /// (`bpf_sock_addr.user_port`).
    #[inline(always)]
    pub const fn from_ne(word: u32) -> Self {
        Self(word as u16)
    }

    /// The word for the kernel.
    #[inline(always)]
    pub const fn to_ne(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for Be16 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

layout! {
    Ip4 = 4,
    Be16 = 2,
}
