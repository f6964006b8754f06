//! Checksums of etcd and its database.

const CASTAGNOLI: u32 = 0x82f6_3b78;

#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
const TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = (crc >> 1) ^ (if crc & 1 == 1 { CASTAGNOLI } else { 0 });
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// CRC-32C (RFC 3720, appendix B.4).
#[derive(Debug)]
pub(crate) struct Crc32c(u32);

impl Default for Crc32c {
    fn default() -> Self {
        Self(u32::MAX)
    }
}

impl Crc32c {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        let entry = |index: u8| TABLE.get(usize::from(index)).copied().unwrap_or_default();
        self.0 = bytes.iter().fold(self.0, |crc, byte| {
            (crc >> 8) ^ entry(crc.to_le_bytes()[0] ^ byte)
        });
    }

    pub(crate) fn finish(self) -> u32 {
        !self.0
    }
}

/// FNV-1a with 64 bits.
pub(super) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_values() {
        let mut crc = Crc32c::default();
        crc.update(b"1234");
        crc.update(b"56789");
        assert_eq!(crc.finish(), 0xe306_9283);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
