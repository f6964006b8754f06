//! Decodes messages to JSON objects, as the table describes them.

use serde_json::{Map, Value};

use crate::error::{FieldError, Malformed};
use crate::fields::{Fields, Payload};
use crate::scalar;
use crate::table::{Field, Message, Shape, Table, Type, Union};

/// How deeply the messages of a protobuf body can be nested. Built-in kinds need about ten levels.
/// A deeper body is refused.
#[doc(alias = "limit")]
const DEPTH_MAX: usize = 64;

type Object = Map<String, Value>;

/// Merges the fields of a message into an object. Protobuf merges messages that occur twice.
pub(crate) fn merge(
    table: &Table,
    message: Message,
    bytes: &[u8],
    depth: usize,
    into: &mut Object,
) -> Result<(), FieldError> {
    if depth > DEPTH_MAX {
        return Err(Malformed::Depth.into());
    }
    for read in Fields::of(bytes) {
        let (number, payload) = read?;
        let Some(field) = table.field(message, number) else {
            continue;
        };
        let done = match (field.shape, field.of) {
            (Shape::Inline, Type::Message(inner)) => payload
                .bytes()
                .map_err(Into::into)
                .and_then(|bytes| merge(table, inner, bytes, depth + 1, into)),
            (Shape::One | Shape::Inline, _) => one(table, field, payload, depth, into),
            (Shape::List, _) => list(table, field, payload, depth, into),
            (Shape::Items, _) => items(table, field, payload, depth)
                .map(|list| drop(into.insert(field.name.clone(), list))),
            (Shape::Map | Shape::Lists, _) => entry(table, field, payload, depth, into),
        };
        done.map_err(|error| {
            if field.shape == Shape::Inline {
                error
            } else {
                error.below(&field.name)
            }
        })?;
    }
    Ok(())
}

fn one(
    table: &Table,
    field: &Field,
    payload: Payload<'_>,
    depth: usize,
    into: &mut Object,
) -> Result<(), FieldError> {
    if let (Type::Message(inner), None) = (field.of, table.union(field.of)) {
        let bytes = payload.bytes()?;
        if !into.contains_key(&field.name) {
            into.insert(field.name.clone(), Value::Object(Map::new()));
        }
        return match into.get_mut(&field.name) {
            Some(Value::Object(inside)) => merge(table, inner, bytes, depth + 1, inside),
            _ => Ok(()),
        };
    }
    let value = value(table, field.of, payload, depth)?;
    if value.is_null() || (field.omit_zero && is_zero(&value)) {
        into.shift_remove(&field.name);
    } else {
        into.insert(field.name.clone(), value);
    }
    Ok(())
}

fn list(
    table: &Table,
    field: &Field,
    payload: Payload<'_>,
    depth: usize,
    into: &mut Object,
) -> Result<(), FieldError> {
    let Value::Array(items) = into
        .entry(field.name.as_str())
        .or_insert_with(|| Value::Array(Vec::new()))
    else {
        return Ok(());
    };
    match (field.of, payload) {
        // Packed repeated numbers.
        (Type::Int | Type::Bool, Payload::Bytes(mut packed)) => {
            while !packed.is_empty() {
                let number =
                    prost::encoding::decode_varint(&mut packed).map_err(Malformed::from)?;
                items.push(value(table, field.of, Payload::Varint(number), depth)?);
            }
        }
        _ => items
            .push(value(table, field.of, payload, depth).map_err(|error| error.at(items.len()))?),
    }
    Ok(())
}

/// Decodes a map entry: a message with a key and a value. A missing one has the type's zero value.
fn entry(
    table: &Table,
    field: &Field,
    payload: Payload<'_>,
    depth: usize,
    into: &mut Object,
) -> Result<(), FieldError> {
    let zero = if matches!(field.of, Type::Int | Type::Bool) {
        Payload::Varint(0)
    } else {
        Payload::Bytes(&[])
    };
    let mut key = "";
    let mut content = zero;
    for read in Fields::of(payload.bytes()?) {
        match read? {
            (1, payload) => key = payload.text()?,
            (2, payload) => content = payload,
            _ => {}
        }
    }
    let value = match field.shape {
        Shape::Lists => items(table, field, content, depth),
        _ => value(table, field.of, content, depth),
    };
    let value = value.map_err(|error| error.below(key))?;
    if let Value::Object(entries) = into
        .entry(field.name.as_str())
        .or_insert_with(|| Value::Object(Map::new()))
    {
        entries.insert(key.to_owned(), value);
    }
    Ok(())
}

/// Decodes a message whose only field is a list.
fn items(
    table: &Table,
    field: &Field,
    payload: Payload<'_>,
    depth: usize,
) -> Result<Value, FieldError> {
    let mut items = Vec::new();
    for read in Fields::of(payload.bytes()?) {
        if let (1, payload) = read? {
            items.push(
                value(table, field.of, payload, depth).map_err(|error| error.at(items.len()))?,
            );
        }
    }
    Ok(items.into())
}

fn value(table: &Table, of: Type, payload: Payload<'_>, depth: usize) -> Result<Value, FieldError> {
    let value = match of {
        Type::String => scalar::string(payload),
        Type::Int => scalar::int(payload),
        Type::Bool => scalar::bool(payload),
        Type::Double => scalar::double(payload),
        Type::Bytes => scalar::bytes(payload),
        Type::Time => scalar::time(payload, false),
        Type::MicroTime => scalar::time(payload, true),
        Type::Quantity => scalar::quantity(payload),
        Type::IntOrString => scalar::int_or_string(payload),
        Type::Json => scalar::json(payload),
        Type::Message(message) => {
            let mut object = Map::new();
            merge(table, message, payload.bytes()?, depth + 1, &mut object)?;
            Ok(match table.union(of) {
                // Go sets `allows` as well as the message.
                Some(Union { message, other }) => {
                    let set = object
                        .shift_remove(&message.name)
                        .or_else(|| object.shift_remove(&other.name));
                    set.unwrap_or_default()
                }
                None => Value::Object(object),
            })
        }
    };
    Ok(value?)
}

pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(_) | Value::Object(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TABLE: &str = "v1.A\tkind\n\tname\t1\tone\tstring\tomitzero\n\tready\t2\tone\tbool\n\tcount\t3\tlist\tint\n\
                         \tlimits\t4\tmap\tquantity\n\tinner\t5\tone\tv1.A\n\t-\t6\tinline\tv1.B\n\titems\t7\tlist\tv1.A\n\
                         v1.B\n\tdata\t1\tmap\tbytes\n\tat\t2\tone\ttime\n\textra\t3\tlists\tstring\n";

    fn decode(bytes: &[u8]) -> Result<Value, FieldError> {
        let table = Table::parse(TABLE).unwrap();
        let mut object = Map::new();
        merge(
            &table,
            table.kind("v1", "A").unwrap(),
            bytes,
            0,
            &mut object,
        )?;
        Ok(object.into())
    }

    #[test]
    fn zeros_are_omitted_as_in_go() {
        assert_eq!(decode(b"\x0a\0\x10\0").unwrap(), json!({"ready": false}));
        assert_eq!(
            decode(b"\x0a\x01x\x0a\0").unwrap(),
            json!({}),
            "the last one counts"
        );
    }

    #[test]
    fn packed_and_unpacked_lists_are_decoded() {
        assert_eq!(
            decode(b"\x18\x01\x1a\x02\x02\x03\x18\x04").unwrap(),
            json!({"count": [1, 2, 3, 4]})
        );
    }

    #[test]
    fn maps_keep_zeros_and_missing_values_are_zero() {
        let value = decode(b"\x22\x08\x0a\x01a\x12\x03\x0a\x011\x22\x03\x0a\x01b\x22\0").unwrap();
        assert_eq!(value, json!({"limits": {"a": "1", "b": "0", "": "0"}}));
        assert_eq!(
            decode(b"\x32\x0a\x0a\x08\x0a\x01a\x12\x03\0\x01\xff").unwrap(),
            json!({"data": {"a": "AAH/"}})
        );
    }

    #[test]
    fn lists_can_be_wrapped_in_messages() {
        let value =
            decode(b"\x32\x0d\x1a\x0b\x0a\x01a\x12\x06\x0a\x01x\x0a\x01y\x32\x05\x1a\x03\x0a\x01b")
                .unwrap();
        assert_eq!(value, json!({"extra": {"a": ["x", "y"], "b": []}}));
    }

    #[test]
    fn repeated_messages_are_merged() {
        let value = decode(b"\x2a\x03\x0a\x01a\x2a\x02\x10\x01\x2a\0").unwrap();
        assert_eq!(value, json!({"inner": {"name": "a", "ready": true}}));
        assert_eq!(decode(b"\x32\x02\x12\0").unwrap(), json!({}), "no time");
    }

    #[test]
    fn errors_have_paths() {
        let error = decode(b"\x2a\x07\x3a\0\x3a\x03\x0a\x01\xff").unwrap_err();
        assert_eq!(error.path, ".inner.items[1].name");
        assert!(matches!(error.cause, Malformed::Utf8));
        assert!(matches!(
            decode(b"\x08\x01").unwrap_err().cause,
            Malformed::WireType
        ));
    }

    #[test]
    fn nesting_is_limited() {
        let nest = |times: usize| {
            (0..times).fold(Vec::new(), |inside, _| {
                let mut outer = vec![0x2a];
                prost::encoding::encode_varint(inside.len() as u64, &mut outer);
                outer.extend(inside);
                outer
            })
        };
        decode(&nest(DEPTH_MAX)).unwrap();
        assert!(matches!(
            decode(&nest(10_000)).unwrap_err().cause,
            Malformed::Depth
        ));
    }
}
