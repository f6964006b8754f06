//! Builds values within the limits.

use std::cell::Cell;
use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::{EXPANDED_BYTES_MAX, Excess, OBJECT_DEPTH_MAX, RESERVED_KEY};

/// Parses untrusted JSON. Of duplicate keys, the last one counts.
///
/// # Errors
/// The text is not JSON, or exceeds a limit.
pub fn parse(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).map(|Bounded(value)| value)
}

/// A value in any format, such as YAML. Deserialization stops at the first limit that is exceeded.
#[derive(Debug)]
pub struct Bounded(pub Value);

impl<'de> Deserialize<'de> for Bounded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Builder {
            above: 0,
            bytes: &Cell::new(0),
        }
        .deserialize(deserializer)
        .map(Self)
    }
}

#[derive(Clone, Copy)]
struct Builder<'a> {
    /// The number of objects and arrays around the value.
    above: usize,
    /// The total size built so far.
    bytes: &'a Cell<usize>,
}

impl Builder<'_> {
    fn add<E: Error>(self, bytes: usize) -> Result<(), E> {
        self.bytes.set(self.bytes.get() + bytes);
        if self.bytes.get() > EXPANDED_BYTES_MAX {
            Err(E::custom(Excess::Size))
        } else {
            Ok(())
        }
    }

    fn scalar<E: Error>(self, value: impl Into<Value>) -> Result<Value, E> {
        self.add(1).map(|()| value.into())
    }

    fn below<E: Error>(self) -> Result<Self, E> {
        if self.above == OBJECT_DEPTH_MAX {
            return Err(E::custom(Excess::Depth));
        }
        self.add(2).map(|()| Self {
            above: self.above + 1,
            ..self
        })
    }
}

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.scalar(())
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        self.scalar(())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.deserialize(deserializer)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Value, E> {
        self.add(text.len() + 2).map(|()| text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let below = self.below()?;
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(below)? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let below = self.below()?;
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            if key == RESERVED_KEY {
                return Err(A::Error::custom(Excess::Key));
            }
            self.add(key.len() + 3)?;
            fields.insert(key, map.next_value_seed(below)?);
        }
        Ok(Value::Object(fields))
    }
}
