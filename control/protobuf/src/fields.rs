//! Reads the fields of a message.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::error::Malformed;

/// The value of a field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Payload<'a> {
    Varint(u64),
    Double(f64),
    Bytes(&'a [u8]),
    /// A wire type that no known field has.
    Other,
}

impl<'a> Payload<'a> {
    pub(crate) fn varint(self) -> Result<u64, Malformed> {
        match self {
            Self::Varint(value) => Ok(value),
            Self::Double(_) | Self::Bytes(_) | Self::Other => Err(Malformed::WireType),
        }
    }

    pub(crate) fn bytes(self) -> Result<&'a [u8], Malformed> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Varint(_) | Self::Double(_) | Self::Other => Err(Malformed::WireType),
        }
    }

    pub(crate) fn text(self) -> Result<&'a str, Malformed> {
        std::str::from_utf8(self.bytes()?).map_err(|_| Malformed::Utf8)
    }
}

/// Iterates over field numbers and values, in the order of the message. Ends after the first error.
pub(crate) struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(crate) fn of(message: &'a [u8]) -> Self {
        Self { rest: message }
    }

    fn read(&mut self) -> Result<(u32, Payload<'a>), Malformed> {
        let (number, wire_type) = decode_key(&mut self.rest)?;
        let payload = match wire_type {
            WireType::Varint => Payload::Varint(decode_varint(&mut self.rest)?),
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut self.rest)?)
                    .map_err(|_| Malformed::Truncated)?;
                let (bytes, rest) = self
                    .rest
                    .split_at_checked(len)
                    .ok_or(Malformed::Truncated)?;
                self.rest = rest;
                Payload::Bytes(bytes)
            }
            WireType::SixtyFourBit => {
                let (bytes, rest) = self.rest.split_first_chunk().ok_or(Malformed::Truncated)?;
                self.rest = rest;
                Payload::Double(f64::from_le_bytes(*bytes))
            }
            WireType::ThirtyTwoBit | WireType::StartGroup | WireType::EndGroup => {
                skip_field(wire_type, number, &mut self.rest, DecodeContext::default())?;
                Payload::Other
            }
        };
        Ok((number, payload))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Payload<'a>), Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.rest = &[];
        }
        Some(field)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(message: &[u8]) -> Result<Vec<(u32, Payload<'_>)>, Malformed> {
        Fields::of(message).collect()
    }

    #[test]
    fn all_wire_types_are_read_or_skipped() {
        // 1: varint 150. 2: "hi". 3: 64 bits. 4: 32 bits. 5: a group with a varint. 1: varint 1.
        let message =
            b"\x08\x96\x01\x12\x02hi\x19\0\0\0\0\0\0\0\0\x25\0\0\0\0\x2b\x08\x01\x2c\x08\x01";
        let fields = read(message).unwrap();
        let hi = Payload::Bytes(b"hi");
        let other = |number| (number, Payload::Other);
        let double = (3, Payload::Double(0.0));
        assert_eq!(
            fields,
            [
                (1, Payload::Varint(150)),
                (2, hi),
                double,
                other(4),
                other(5),
                (1, Payload::Varint(1))
            ]
        );
    }

    #[test]
    fn truncated_fields_are_errors() {
        for message in [b"\x08", b"\x2b", b"\x07"] {
            assert!(
                matches!(read(message), Err(Malformed::Wire(_))),
                "{message:?}"
            );
        }
        for message in [
            &b"\x12\x05hi"[..],
            b"\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
            b"\x19\0",
        ] {
            assert!(
                matches!(read(message), Err(Malformed::Truncated)),
                "{message:?}"
            );
        }
        let error = read(&b"\x2b".repeat(100_000)).unwrap_err().to_string();
        assert!(error.contains("recursion limit"), "{error}");
    }
}
