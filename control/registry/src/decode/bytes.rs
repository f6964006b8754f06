//! Byte fields in the forms that Go's `encoding/json` accepts for `[]byte`.

use std::any::type_name;
use std::fmt;

use base64::engine::general_purpose::{PAD, STANDARD};
use base64::engine::{Engine as _, GeneralPurpose};
use k8s_openapi::ByteString;
use serde::de::{Error, SeqAccess, Visitor};

/// Go does not require the unused bits of the last character to be zero.
const GO: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true),
);

/// Whether a type is that of byte fields. It asks a deserializer for a plain string, so only its
/// name identifies it.
pub(super) fn is_bytes<T>() -> bool {
    type_name::<T>() == type_name::<ByteString>()
}

/// Hands canonical base64 to a visitor. Accepts base64 with line breaks, and arrays of numbers.
pub(super) struct Canonical<V>(pub V);

/// Whether a text has none of the forms that only Go accepts. It may still be invalid.
fn is_strict(text: &str) -> bool {
    let last = text.as_bytes().last_chunk::<4>();
    !text.contains('\n')
        && !text.contains('\r')
        && last.is_none_or(|last| STANDARD.decode(last).is_ok())
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Canonical<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[]uint8")
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<V::Value, E> {
        if text.is_empty() {
            self.0.visit_borrowed_str(text)
        } else {
            self.visit_str(text)
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<V::Value, E> {
        if is_strict(text) {
            return self.0.visit_str(text);
        }
        let bytes = GO.decode(text.replace(['\r', '\n'], ""));
        let bytes =
            bytes.map_err(|error| E::custom(format_args!("illegal base64 data: {error}")))?;
        self.0.visit_str(&STANDARD.encode(bytes))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<V::Value, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = items.next_element::<u8>()? {
            bytes.push(byte);
        }
        self.0.visit_str(&STANDARD.encode(bytes))
    }
}
