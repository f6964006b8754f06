//! An address of either family.

use core::fmt;
use core::hash::{Hash, Hasher};
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Ip4;
use crate::plain::layout;

/// The third word of an IPv4-mapped address, after two of zeros.
const MAPPED: u32 = u32::from_ne_bytes([0, 0, 0xff, 0xff]);

/// An address of either family in network order. IPv4 addresses are mapped, `::ffff:a.b.c.d` (RFC
/// 4291, 2.5.5.2).
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, Default, Eq, PartialOrd, Ord)]
pub struct Ip(pub [u8; 16]);

// Compares words: in eBPF, the derived implementation compares byte by byte.
impl PartialEq for Ip {
    #[inline(always)]
    fn eq(&self, other: &Self) -> bool {
        let [a, b, c, d] = self.words();
        let [e, f, g, h] = other.words();
        (a ^ e) | (b ^ f) | (c ^ g) | (d ^ h) == 0
    }
}

impl Hash for Ip {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.words().hash(state);
    }
}

impl Ip {
    /// No address. In a node port key, it matches every IPv6 address of the node.
    pub const NONE: Self = Self([0; 16]);
    /// In a node port key, matches every IPv4 address of the node.
    pub const ANY_V4: Self = Self::from_v4(Ip4([0; 4]));
    /// Length of the prefix of mapped IPv4 addresses.
    pub const MAPPED_BITS: u32 = 96;

    /// From an IPv4 address.
    #[inline(always)]
    pub const fn from_v4(address: Ip4) -> Self {
        Self::from_words([0, 0, MAPPED, address.to_ne()])
    }

    /// The last four bytes, which are the address if it is IPv4.
    #[inline(always)]
    pub const fn v4(&self) -> Ip4 {
        Ip4([self.0[12], self.0[13], self.0[14], self.0[15]])
    }

    /// Encodes the netns cookie of an in-cluster client. The result is a multicast address, so it
    /// cannot collide with an external client.
    #[inline(always)]
    pub const fn of_cookie(cookie: u64) -> Self {
        let [a, b, c, d, e, f, g, h] = cookie.to_ne_bytes();
        Self([0xff, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f, g, h])
    }

    /// The unspecified address of the same family, which is the key of node ports.
    #[inline(always)]
    pub fn any(&self) -> Self {
        if self.is_v4() {
            Self::ANY_V4
        } else {
            Self::NONE
        }
    }

    /// Whether it is in 127.0.0.0/8, or is `::1`.
    #[inline(always)]
    pub fn is_loopback(&self) -> bool {
        if self.is_v4() {
            self.0[12] == 127
        } else {
            *self == Self::from_words([0, 0, 0, 1_u32.to_be()])
        }
    }

    /// From the words that the kernel passes (`user_ip6`), whose bytes are in network order.
    #[inline(always)]
    pub const fn from_words(words: [u32; 4]) -> Self {
        // SAFETY: both types have 16 bytes, and any bytes are valid. Writing byte by byte would
        // stall the CPU's later word reads.
        unsafe { core::mem::transmute(words) }
    }

    /// Whether it is an IPv4 address.
    #[inline(always)]
    pub fn is_v4(&self) -> bool {
        let words = self.words();
        words[0] == 0 && words[1] == 0 && words[2] == MAPPED
    }

    /// The IPv4 address, if it is one.
    #[inline(always)]
    pub fn mapped(&self) -> Option<Ip4> {
        if self.is_v4() { Some(self.v4()) } else { None }
    }

    /// Whether the address is [`Ip::NONE`].
    #[inline(always)]
    pub fn is_none(&self) -> bool {
        *self == Self::NONE
    }

    /// The words that the kernel's helpers take, whose bytes are in network order.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 4] {
        // SAFETY: an address has 16 bytes and the alignment of a word. From single bytes, the
        // compiler would build words byte by byte.
        unsafe { *core::ptr::from_ref(self).cast() }
    }

    /// A word that is the same for all addresses of one subscriber: an IPv4 address, or a hash of
    /// an IPv6 /64.
    #[inline(always)]
    pub fn subscriber(&self) -> u32 {
        let words = self.words();
        if self.is_v4() {
            words[3]
        } else {
            words[0].wrapping_mul(0x9e37_79b1) ^ words[1]
        }
    }

    /// Whether the address is in fe80::/10.
    #[inline(always)]
    pub const fn is_link_local_v6(&self) -> bool {
        self.0[0] == 0xfe && self.0[1] & 0xc0 == 0x80
    }

    /// Whether the address is multicast or IPv4 broadcast.
    #[inline(always)]
    pub fn is_multicast(&self) -> bool {
        if self.is_v4() {
            self.0[12] >= 0xe0
        } else {
            self.0[0] == 0xff
        }
    }
}

impl From<Ip4> for Ip {
    #[inline(always)]
    fn from(address: Ip4) -> Self {
        Self::from_v4(address)
    }
}

impl From<Ipv4Addr> for Ip {
    fn from(address: Ipv4Addr) -> Self {
        Self::from_v4(address.into())
    }
}

impl From<Ipv6Addr> for Ip {
    fn from(address: Ipv6Addr) -> Self {
        Self(address.octets())
    }
}

impl From<IpAddr> for Ip {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => address.into(),
            IpAddr::V6(address) => address.into(),
        }
    }
}

impl From<Ip> for IpAddr {
    fn from(address: Ip) -> Self {
        if address.is_v4() {
            Self::V4(address.v4().into())
        } else {
            Self::V6(address.0.into())
        }
    }
}

impl fmt::Display for Ip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        IpAddr::from(*self).fmt(f)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn both_families_come_back_as_they_went_in() {
        for text in [
            "10.42.0.7",
            "0.0.0.0",
            "255.255.255.255",
            "fd00:42::7",
            "::",
            "::1",
        ] {
            let address: IpAddr = text.parse().unwrap();
            assert_eq!(IpAddr::from(Ip::from(address)), address);
        }
        assert!(Ip::NONE.is_none() && !Ip::from(Ipv4Addr::UNSPECIFIED).is_none());
        assert_eq!(
            Ip::from_words(Ip::from(Ipv4Addr::LOCALHOST).words()),
            Ip::from(Ipv4Addr::LOCALHOST)
        );
    }

    #[test]
    fn wildcards_and_loopback_are_of_a_family() {
        let ip = |text: &str| Ip::from(text.parse::<IpAddr>().unwrap());
        assert_eq!(
            (ip("192.0.2.1").any(), ip("2001:db8::1").any()),
            (ip("0.0.0.0"), ip("::"))
        );
        assert!(ip("127.9.9.9").is_loopback() && ip("::1").is_loopback());
        assert!(
            !ip("128.0.0.1").is_loopback() && !ip("::2").is_loopback() && !ip("::").is_loopback()
        );
    }

    #[test]
    fn what_is_not_for_one_host() {
        let many = |text: &str| Ip::from(text.parse::<IpAddr>().unwrap()).is_multicast();
        assert!(many("224.0.0.1") && many("255.255.255.255") && many("ff02::1"));
        assert!(
            !many("10.0.0.1") && !many("223.255.255.255") && !many("fe80::1") && !many("fd00::1")
        );
    }
}

layout! {
    Ip = 16,
}
