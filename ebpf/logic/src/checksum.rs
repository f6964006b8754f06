//! Internet checksums, updated by difference (RFC 1624, equation 3) and never computed over a
//! payload.

use skep_abi::{Be16, Ip};

/// A checksum field that is being updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum(u16);

impl Checksum {
    /// From the field in the packet.
    #[inline(always)]
    pub const fn new(field: Be16) -> Self {
        Self(field.get())
    }

    /// The field for the packet.
    #[inline(always)]
    pub const fn field(self) -> Be16 {
        Be16::new(self.0)
    }

    /// Updates the checksum for one changed 16-bit word.
    #[inline(always)]
    #[must_use]
    pub const fn replace(self, old: u16, new: u16) -> Self {
        let sum = !self.0 as u32 + !old as u32 + new as u32;
        Self(!fold(sum))
    }
}

/// A one's complement sum of words in memory order. The result does not depend on the byte order
/// (RFC 1071, 2).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sum(u64);

impl Sum {
    /// Adds two bytes.
    #[inline(always)]
    pub(crate) const fn with(self, half: [u8; 2]) -> Self {
        Self(self.0 + u16::from_ne_bytes(half) as u64)
    }

    /// Adds an address. The prefix of a mapped IPv4 address does not change the sum, because its
    /// bits are all zero or all one.
    #[inline(always)]
    pub(crate) fn with_address(self, address: &Ip) -> Self {
        Self(address.words().iter().fold(self.0, |sum, word| sum + u64::from(*word)))
    }

    /// Replaces one address by another.
    #[inline(always)]
    pub(crate) fn with_other(self, old: &Ip, new: &Ip) -> Self {
        let sum = old.words().iter().fold(self.with_address(new).0, |sum, word| sum + u64::from(!*word));
        Self(sum)
    }

    /// Whether a checksum field has this sum. Zero has two representations.
    #[inline(always)]
    pub(crate) const fn is(self, field: [u8; 2]) -> bool {
        let (sum, field) = (self.folded(), u16::from_ne_bytes(field));
        sum == field || (sum == 0 && field == u16::MAX) || (sum == u16::MAX && field == 0)
    }

    /// Updates a checksum by this difference.
    #[inline(always)]
    pub(crate) const fn update(self, checksum: [u8; 2]) -> [u8; 2] {
        let kept = !u16::from_ne_bytes(checksum);
        (!self.with(kept.to_ne_bytes()).folded()).to_ne_bytes()
    }

    #[inline(always)]
    const fn folded(self) -> u16 {
        let sum = (self.0 & 0xffff_ffff) + (self.0 >> 32);
        let sum = (sum & 0xffff) + (sum >> 16);
        fold(((sum & 0xffff) + (sum >> 16)) as u32)
    }
}

#[inline(always)]
const fn fold(sum: u32) -> u16 {
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}

/// Decrements the TTL of an IPv4 header and updates its checksum, as a router does. `None` if the
/// packet must not be forwarded (RFC 1812, 5.3.1).
#[inline(always)]
pub const fn decrement_ttl(ttl: u8, proto: u8, checksum: Be16) -> Option<(u8, Be16)> {
    if ttl <= 1 {
        return None;
    }
    let old = u16::from_be_bytes([ttl, proto]);
    let new = u16::from_be_bytes([ttl - 1, proto]);
    Some((ttl - 1, Checksum::new(checksum).replace(old, new).field()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    extern crate std;

    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    /// The checksum of RFC 1071 over all bytes; 0 if they contain a correct one.
    pub(crate) fn full(parts: &[&[u8]]) -> u16 {
        let bytes: Vec<u8> = parts.concat();
        let words = bytes.chunks(2).map(|word| u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]));
        let mut sum: u32 = words.map(u32::from).sum();
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        !(sum as u16)
    }

    proptest! {
        #[test]
        fn difference_equals_recomputation(mut bytes in prop::collection::vec(any::<u8>(), 20), at in 0usize..10, new: u16) {
            // A header of zeros does not occur. It is the only case in which the two
            // representations of zero differ.
            bytes[0] = 0x45;
            let at = if at == 0 { 1 } else { at } * 2;
            let old = u16::from_be_bytes([bytes[at], bytes[at + 1]]);
            let before = full(&[&bytes]);
            bytes[at..at + 2].copy_from_slice(&new.to_be_bytes());
            let updated = Checksum::new(Be16::new(before)).replace(old, new).field().get();
            prop_assert_eq!(updated, full(&[&bytes]));
        }
    }

    #[test]
    fn ttl_ends_at_one() {
        assert_eq!(decrement_ttl(1, 6, Be16::new(0)), None);
        assert_eq!(decrement_ttl(0, 6, Be16::new(0)), None);
        assert_eq!(decrement_ttl(64, 6, Be16::new(0x1234)).unwrap(), (63, Be16::new(0x1334)));
    }
}
