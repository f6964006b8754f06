//! The checksum of SCTP (RFC 9260, appendix A).

/// The CRC32c polynomial. As in all values here, the highest bit is the coefficient of x⁰.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// x⁸, which shifts a remainder by one byte.
const ONE_BYTE: u32 = 1 << 23;

/// The checksum field of an SCTP packet of `len` bytes after its ports have changed from `old` to
/// `new`. A CRC is linear, so it changes by the difference times x^(8 · len), whatever the payload.
/// `multiply` is [`crc32c_multiply`]; programs pass a function that the verifier checks only once.
#[inline(always)]
pub(crate) fn update_crc32c(
    field: [u8; 4],
    old: [u8; 4],
    new: [u8; 4],
    len: u16,
    multiply: impl Fn(u32, u32) -> u32,
) -> [u8; 4] {
    let mut difference = u32::from_le_bytes(old) ^ u32::from_le_bytes(new);
    let mut shift = ONE_BYTE;
    let mut rest = len;

    // Square and multiply. The verifier needs a constant bound on the loop.
    for _ in 0..u16::BITS {
        if rest == 0 {
            break;
        }
        if rest & 1 != 0 {
            difference = multiply(difference, shift);
        }
        shift = multiply(shift, shift);
        rest >>= 1;
    }
    (u32::from_le_bytes(field) ^ difference).to_le_bytes()
}

/// The product of two polynomials, modulo that of CRC32c.
#[inline(always)]
pub fn crc32c_multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    for _ in 0..u32::BITS {
        // Multiplying by a bit avoids a branch, which the verifier would follow.
        product ^= b.wrapping_mul(a >> 31);
        a <<= 1;
        b = b >> 1 ^ POLYNOMIAL.wrapping_mul(b & 1);
    }
    product
}

#[cfg(test)]
mod tests {
    extern crate std;

    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    fn crc32c(bytes: &[u8]) -> [u8; 4] {
        let step = |crc: u32, _| {
            if crc & 1 == 0 {
                crc >> 1
            } else {
                crc >> 1 ^ POLYNOMIAL
            }
        };
        (!bytes
            .iter()
            .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), step)))
        .to_le_bytes()
    }

    /// RFC 3720, B.4.
    #[test]
    fn the_reference_matches_the_published_example() {
        assert_eq!(crc32c(&[0; 32]), [0xaa, 0x36, 0x91, 0x8a]);
    }

    proptest! {
        #[test]
        fn difference_equals_recomputation(old: [u8; 4], new: [u8; 4], bits in 4..=16u32, len: u16) {
            let len = (len >> (16 - bits)).max(12);
            let rest: Vec<u8> = (4..len).map(|i| (i / 3) as u8).collect();
            let [before, after] = [old, new].map(|ports| crc32c(&[&ports[..], &rest].concat()));
            prop_assert_eq!(update_crc32c(before, old, new, len, crc32c_multiply), after);
        }
    }
}
