//! Encodes JSON objects as messages, as the table describes them, without an intermediate tree.

use std::borrow::Cow;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;

use crate::table::{self, Message, Named, Shape, Table, Type, Union};

impl table::Field {
    fn to<'a>(&self, table: &'a Table, out: &'a mut Vec<u8>) -> Field<'a> {
        Field {
            table,
            number: self.number,
            shape: self.shape,
            of: self.of,
            out,
        }
    }
}

/// Appends the fields of a message. Fields that the table does not have are left out, such as
/// `apiVersion` and `kind`.
pub(crate) fn fields(
    table: &Table,
    message: Message,
    json: &[u8],
    out: &mut Vec<u8>,
) -> serde_json::Result<()> {
    Fields {
        table,
        message,
        out,
    }
    .deserialize(&mut serde_json::Deserializer::from_slice(json))
}

/// Appends a length-delimited field, whose content `write` appends.
pub(crate) fn delimited<T>(
    number: u32,
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> T,
) -> T {
    encode_key(number, WireType::LengthDelimited, out);
    // Most fields are short: one byte is enough for their length. Longer ones are moved.
    let start = out.len() + 1;
    out.push(0);
    let result = write(out);
    let len = out.len() - start;
    let more = encoded_len_varint(len as u64) - 1;
    if more > 0 {
        out.resize(out.len() + more, 0);
        out.copy_within(start..start + len, start + more);
    }
    encode_varint(
        len as u64,
        &mut out.get_mut(start - 1..).unwrap_or_default(),
    );
    result
}

pub(crate) fn text(number: u32, text: &str, out: &mut Vec<u8>) {
    delimited(number, out, |out| out.extend_from_slice(text.as_bytes()));
}

pub(crate) fn int(number: u32, value: i64, out: &mut Vec<u8>) {
    encode_key(number, WireType::Varint, out);
    encode_varint(value.cast_unsigned(), out);
}

/// The fields of a JSON object.
struct Fields<'a> {
    table: &'a Table,
    message: Message,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Fields<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let named = self.table.named(self.message);
        let mut next = 0;
        while let Some(found) = map.next_key_seed(Name { named, next })? {
            let Some((at, Named { within, field })) =
                found.and_then(|at| Some((at, named.get(at)?)))
            else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            next = at + 1;
            inside(within, self.out, |out| {
                map.next_value_seed(field.to(self.table, out))
            })?;
        }
        Ok(())
    }
}

/// Appends a nested field. Each field of an inlined message repeats that message: decoders merge
/// them.
fn inside<T>(within: &[u32], out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    match within {
        [] => write(out),
        [outer, inner @ ..] => delimited(*outer, out, |out| inside(inner, out, write)),
    }
}

/// Finds a field by name. The search starts after the previous field, since objects are encoded in
/// name order.
struct Name<'a> {
    named: &'a [Named],
    next: usize,
}

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<usize>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Option<usize>, E> {
        let len = self.named.len();
        Ok((self.next..len).chain(0..self.next.min(len)).find(|at| {
            self.named
                .get(*at)
                .is_some_and(|named| named.field.name == name)
        }))
    }
}

/// The error for a field whose value has the wrong type.
const EXPECTED: &str = "the type of the field";

/// Appends a field with its value.
struct Field<'a> {
    table: &'a Table,
    number: u32,
    shape: Shape,
    of: Type,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.of == Type::Json && self.shape == Shape::One {
            let json = <&RawValue>::deserialize(deserializer)?.get();
            if json != "null" {
                delimited(self.number, self.out, |out| text(1, json, out));
            }
            return Ok(());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EXPECTED)
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        let Self {
            table,
            number,
            of,
            out,
            ..
        } = self;
        match (of, table.union(of)) {
            (Type::Bool, _) => int(number, value.into(), out),
            (_, Some(Union { other, .. })) if other.of == Type::Bool => {
                delimited(number, out, |out| int(other.number, value.into(), out));
            }
            _ => return Err(E::invalid_type(Unexpected::Bool(value), &EXPECTED)),
        }
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        match self.of {
            Type::Int => int(self.number, value, self.out),
            Type::IntOrString => delimited(self.number, self.out, |out| {
                int(1, 0, out);
                int(2, value, out);
            }),
            #[allow(clippy::cast_precision_loss, reason = "JSON has one type for both")]
            Type::Double => return self.visit_f64(value as f64),
            _ => return Err(E::invalid_type(Unexpected::Signed(value), &EXPECTED)),
        }
        Ok(())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => Err(E::invalid_value(
                Unexpected::Unsigned(value),
                &"at most 63 bits",
            )),
        }
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        if self.of != Type::Double {
            return Err(E::invalid_type(Unexpected::Float(value), &EXPECTED));
        }
        prost::encoding::double::encode(self.number, &value, self.out);
        Ok(())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        let wrong = || E::invalid_value(Unexpected::Str(value), &"a time or base64");
        match self.of {
            Type::String => text(self.number, value, self.out),
            Type::Quantity => delimited(self.number, self.out, |out| text(1, value, out)),
            Type::IntOrString => delimited(self.number, self.out, |out| {
                int(1, 1, out);
                text(3, value, out);
            }),
            Type::Bytes => {
                delimited(self.number, self.out, |out| STANDARD.decode_vec(value, out))
                    .map_err(|_| wrong())?;
            }
            Type::Time | Type::MicroTime => {
                let time: Timestamp = value.parse().map_err(|_| wrong())?;
                delimited(self.number, self.out, |out| {
                    int(1, time.as_second(), out);
                    int(2, time.subsec_nanosecond().into(), out);
                });
            }
            _ => return Err(E::invalid_type(Unexpected::Str(value), &EXPECTED)),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Self {
            table,
            number,
            shape,
            of,
            out,
        } = self;
        match (shape, table.union(of)) {
            (Shape::List, _) => {
                while items
                    .next_element_seed(Field {
                        table,
                        number,
                        shape: Shape::One,
                        of,
                        out,
                    })?
                    .is_some()
                {}
                Ok(())
            }
            (Shape::Items, _) => delimited(number, out, |out| {
                Field {
                    table,
                    number: 1,
                    shape: Shape::List,
                    of,
                    out,
                }
                .visit_seq(items)
            }),
            (_, Some(Union { other, .. })) => {
                delimited(number, out, |out| other.to(table, out).visit_seq(items))
            }
            _ => Err(A::Error::invalid_type(Unexpected::Seq, &EXPECTED)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self {
            table,
            number,
            shape,
            of,
            out,
        } = self;
        let shape = match (shape, of, table.union(of)) {
            (Shape::Map, ..) => Shape::One,
            (Shape::Lists, ..) => Shape::Items,
            (_, _, Some(Union { message, other })) => {
                return delimited(number, out, |out| {
                    if other.of == Type::Bool {
                        // Go sets it as well.
                        int(other.number, 1, out);
                    }
                    message.to(table, out).visit_map(map)
                });
            }
            (_, Type::Message(message), _) => {
                return delimited(number, out, |out| {
                    Fields {
                        table,
                        message,
                        out,
                    }
                    .visit_map(map)
                });
            }
            _ => return Err(A::Error::invalid_type(Unexpected::Map, &EXPECTED)),
        };
        while let Some(key) = map.next_key::<Cow<'_, str>>()? {
            delimited(number, out, |out| {
                text(1, &key, out);
                map.next_value_seed(Field {
                    table,
                    number: 2,
                    shape,
                    of,
                    out,
                })
            })?;
        }
        Ok(())
    }
}
