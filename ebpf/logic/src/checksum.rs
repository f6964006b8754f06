//! Internet checksums, updated by difference (RFC 1624, equation 3) and never computed over a
//! payload.

use skep_abi::Ip;

/// A one's complement sum of words in memory order. The result does not depend on the byte order
/// (RFC 1071, 2).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sum(u64);

impl Sum {
    #[inline(always)]
    pub(crate) const fn add(self, word: u32) -> Self {
        Self(self.0 + word as u64)
    }

    #[inline(always)]
    pub(crate) const fn replace(self, old: u32, new: u32) -> Self {
        self.add(!old).add(new)
    }

    /// Adds an address. The prefix of a mapped IPv4 address does not change the sum, because its
    /// bits are all zero or all one.
    #[inline(always)]
    pub(crate) fn add_address(self, address: &Ip) -> Self {
        address.words().into_iter().fold(self, Self::add)
    }

    /// Updates a checksum field by this difference.
    #[inline(always)]
    pub(crate) const fn update(self, checksum: u16) -> u16 {
        !self.add(!checksum as u32).fold()
    }

    #[inline(always)]
    pub(crate) const fn fold(self) -> u16 {
        // Adding the carries can produce another one.
        let sum = (self.0 & 0xffff) + (self.0 >> 16);
        let sum = (sum & 0xffff) + (sum >> 16);
        (sum + (sum >> 16)) as u16
    }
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
        let words = bytes
            .chunks(2)
            .map(|word| u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)]));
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
            let updated = Sum::default().replace(old.into(), new.into()).update(before);
            prop_assert_eq!(updated, full(&[&bytes]));
        }
    }
}
