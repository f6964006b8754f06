//! Encodes objects to JSON text in storage order, without an intermediate tree.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::ser::{Error as _, Impossible, Serialize, SerializeStruct, Serializer};
use serde_json::Error;

/// Most objects are smaller.
const LEN: usize = 1_024;

/// Encodes an object with `apiVersion`, `kind` and `metadata` first.
pub(crate) fn encode<T: Serialize>(object: &T) -> Vec<u8> {
    // The types of k8s-openapi are structs with string keys. Only a time out of range could fail.
    object.serialize(Struct::Object).unwrap_or_default()
}

/// Encodes an object's metadata, with an empty `resourceVersion` first.
#[must_use]
pub fn encode_metadata(meta: &ObjectMeta) -> Vec<u8> {
    meta.serialize(Struct::Metadata).unwrap_or_default()
}

/// A serializer for structs that puts some fields before the others.
#[derive(Clone, Copy)]
enum Struct {
    Object,
    Metadata,
}

/// Encoded fields, each after a comma.
struct Fields {
    of: Struct,
    first: Vec<u8>,
    rest: Vec<u8>,
}

impl SerializeStruct for Fields {
    type Ok = Vec<u8>;
    type Error = Error;

    fn serialize_field<T: ?Sized + Serialize>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        let out = match (self.of, name) {
            (Struct::Metadata, "resourceVersion") => return Ok(()),
            (Struct::Metadata, _) | (Struct::Object, "apiVersion" | "kind" | "metadata") => {
                &mut self.first
            }
            _ => {
                self.rest.reserve(LEN.saturating_sub(self.rest.len()));
                &mut self.rest
            }
        };
        out.extend_from_slice(b",\"");
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":");
        if matches!((self.of, name), (Struct::Object, "metadata")) {
            out.extend_from_slice(&value.serialize(Struct::Metadata)?);
            return Ok(());
        }
        serde_json::to_writer(out, value)
    }

    fn end(mut self) -> Result<Vec<u8>, Error> {
        self.first.extend_from_slice(&self.rest);
        self.first.push(b'}');
        // This replaces the first comma. Objects and metadata always have a field.
        if let Some(comma) = self.first.first_mut() {
            *comma = b'{';
        }
        Ok(self.first)
    }
}

macro_rules! refuse {
    ($($method:ident($($argument:ty),*) -> $output:ident;)+) => {
        $(fn $method(self, $(_: $argument),*) -> Result<Self::$output, Error> {
            Err(Error::custom("expected a struct"))
        })+
    };
}

impl Serializer for Struct {
    type Ok = Vec<u8>;
    type Error = Error;
    type SerializeSeq = Impossible<Vec<u8>, Error>;
    type SerializeTuple = Impossible<Vec<u8>, Error>;
    type SerializeTupleStruct = Impossible<Vec<u8>, Error>;
    type SerializeTupleVariant = Impossible<Vec<u8>, Error>;
    type SerializeMap = Impossible<Vec<u8>, Error>;
    type SerializeStruct = Fields;
    type SerializeStructVariant = Impossible<Vec<u8>, Error>;

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Fields, Error> {
        let mut first = Vec::with_capacity(LEN);
        if matches!(self, Self::Metadata) {
            first.extend_from_slice(b",\"resourceVersion\":\"\"");
        }
        Ok(Fields {
            of: self,
            first,
            rest: Vec::new(),
        })
    }

    refuse! {
        serialize_bool(bool) -> Ok;
        serialize_i8(i8) -> Ok;
        serialize_i16(i16) -> Ok;
        serialize_i32(i32) -> Ok;
        serialize_i64(i64) -> Ok;
        serialize_u8(u8) -> Ok;
        serialize_u16(u16) -> Ok;
        serialize_u32(u32) -> Ok;
        serialize_u64(u64) -> Ok;
        serialize_f32(f32) -> Ok;
        serialize_f64(f64) -> Ok;
        serialize_char(char) -> Ok;
        serialize_str(&str) -> Ok;
        serialize_bytes(&[u8]) -> Ok;
        serialize_none() -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(&'static str) -> Ok;
        serialize_unit_variant(&'static str, u32, &'static str) -> Ok;
        serialize_seq(Option<usize>) -> SerializeSeq;
        serialize_tuple(usize) -> SerializeTuple;
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
        serialize_map(Option<usize>) -> SerializeMap;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
    }

    fn serialize_some<T: ?Sized + Serialize>(self, value: &T) -> Result<Vec<u8>, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Vec<u8>, Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: ?Sized + Serialize>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Result<Vec<u8>, Error> {
        Err(Error::custom("expected a struct"))
    }
}
