//! Rewrites an object's JSON as Go would write it, without an intermediate tree (ADR 423).

use std::fmt;

use serde::Deserialize as _;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::table::{Field, Message, Named, Shape, Table, Type, Unset};

/// The zero value of Go's `time.Time`, as a `Time` and as a `MicroTime`.
const ZERO_TIMES: [&[u8]; 2] = [
    b"\"0001-01-01T00:00:00Z\"",
    b"\"0001-01-01T00:00:00.000000Z\"",
];

/// The JSON that kube-apiserver has for an object: with the nulls that Go writes, and without the
/// zeros that it leaves out. A status also gets the zeros that Go always writes.
///
/// `json` must be compact, with the fields of each struct sorted by name, as `k8s-openapi` writes
/// them. The object's own `metadata` may come earlier, and is copied. `None` if the kind is not
/// built in, or the text is not such an object.
#[must_use]
pub fn marshal(api_version: &str, kind: &str, json: &[u8]) -> Option<Vec<u8>> {
    let table = Table::builtin();
    let mut out = Vec::with_capacity(json.len() + json.len() / 8);
    let object = Writer {
        table,
        shape: Shape::One,
        of: Type::Message(table.kind(api_version, kind)?),
        part: Part::Root,
        out: &mut out,
    };

    // With text, the raw values need no check of their own for UTF-8.
    let mut text = serde_json::Deserializer::from_str(str::from_utf8(json).ok()?);
    object.deserialize(&mut text).ok()?;
    Some(out)
}

/// Where a value is in its object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Root,
    Status,
    /// No zeros are added here: an update without them would look like a change of the spec.
    Other,
}

/// Appends a value.
struct Writer<'a> {
    table: &'a Table,
    shape: Shape,
    of: Type,
    part: Part,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if matches!(self.of, Type::Message(_)) {
            return deserializer.deserialize_any(self);
        }

        let text = <&RawValue>::deserialize(deserializer)?.get();
        // Go writes a whole number without a fraction.
        let whole = text.strip_suffix(".0").filter(|_| self.of == Type::Double);
        self.out.extend_from_slice(whole.unwrap_or(text).as_bytes());
        Ok(())
    }
}

impl<'de> Visitor<'de> for Writer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the type of the field")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.out.extend_from_slice(b"null");
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.out.extend_from_slice(value.to_string().as_bytes());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        let of = match (self.shape, self.table.union(self.of)) {
            (Shape::One, Some(union)) => union.other.of,
            _ => self.of,
        };

        self.out.push(b'[');
        while (items.next_element_seed(self.below(Shape::One, of, self.part))?).is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let union = self.table.union(self.of);
        let of = union.map_or(self.of, |union| union.message.of);

        self.out.push(b'{');
        if let (Shape::One, Type::Message(message)) = (self.shape, of) {
            self.fields(message, map)?;
        } else {
            while let Some(key) = map.next_key::<&RawValue>()? {
                self.key(key);
                map.next_value_seed(self.below(Shape::One, self.of, self.part))?;
                self.out.push(b',');
            }
        }
        self.close(b'}');
        Ok(())
    }
}

impl Writer<'_> {
    /// Appends the fields of a struct, each with a comma.
    fn fields<'de, A: MapAccess<'de>>(
        &mut self,
        message: Message,
        mut map: A,
    ) -> Result<(), A::Error> {
        let mut left = self.table.named(message);
        while let Some(key) = map.next_key::<&RawValue>()? {
            let name = key.get().trim_matches('"');
            let is_copied = self.part == Part::Root && name == "metadata";
            let position = left.iter().position(|named| named.field.name == name);
            let found = position.and_then(|at| left.split_at_checked(at));
            let Some((skipped, [Named { field, .. }, rest @ ..])) = found.filter(|_| !is_copied)
            else {
                // Such as `apiVersion` and `kind`, which the table does not have.
                self.key(key);
                map.next_value_seed(self.below(Shape::One, Type::Json, self.part))?;
                self.out.push(b',');
                continue;
            };
            self.fill(skipped);
            left = rest;

            let start = self.out.len();
            self.key(key);
            let value_start = self.out.len();
            map.next_value_seed(self.below(field.shape, field.of, self.part_of(field)))?;
            let value = self.out.get(value_start..).unwrap_or_default();
            let is_zero_time = matches!(field.of, Type::Time | Type::MicroTime)
                && ZERO_TIMES.contains(&value)
                && !self.table.requires_times(message);
            if is_zero_time {
                self.out.truncate(value_start);
                self.out.extend_from_slice(b"null,");
            } else if is_unset(field, value) {
                self.out.truncate(start);
                self.unset(field);
            } else {
                self.out.push(b',');
            }
        }
        self.fill(left);
        Ok(())
    }

    fn fill(&mut self, missing: &[Named]) {
        for named in missing {
            self.unset(&named.field);
        }
    }

    /// Appends a field that is not set, with a comma, unless Go leaves it out.
    fn unset(&mut self, field: &Field) {
        let part = self.part_of(field);
        let value = match (field.unset, field.of) {
            (Unset::Absent, _) => return,
            (Unset::Null, _) => "null",
            (Unset::Zero, _) if part != Part::Status => return,
            (Unset::Zero, Type::Message(_)) => "{",
            (Unset::Zero, Type::String) => "\"\"",
            (Unset::Zero, Type::Quantity) => "\"0\"",
            (Unset::Zero, Type::Bool) => "false",
            (Unset::Zero, _) => "0",
        };
        for text in ["\"", &field.name, "\":", value] {
            self.out.extend_from_slice(text.as_bytes());
        }

        // This ends: a Go struct cannot contain itself by value.
        if let (Unset::Zero, Type::Message(message)) = (field.unset, field.of) {
            let fields = self.table.named(message);
            self.below(Shape::One, field.of, part).fill(fields);
            self.close(b'}');
        }
        self.out.push(b',');
    }

    fn part_of(&self, field: &Field) -> Part {
        match self.part {
            Part::Root if field.name == "status" => Part::Status,
            Part::Root => Part::Other,
            part => part,
        }
    }

    fn below(&mut self, shape: Shape, of: Type, part: Part) -> Writer<'_> {
        Writer {
            table: self.table,
            shape,
            of,
            part,
            out: self.out,
        }
    }

    fn key(&mut self, key: &RawValue) {
        self.out.extend_from_slice(key.get().as_bytes());
        self.out.push(b':');
    }

    /// Ends a list or an object, in place of its last comma.
    fn close(&mut self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }
}

/// Whether a stored object cannot tell this value from none.
fn is_unset(field: &Field, value: &[u8]) -> bool {
    match (field.shape, value) {
        (Shape::List | Shape::Items, b"[]") | (Shape::Map | Shape::Lists, b"{}") => true,
        (_, b"0" | b"false" | b"\"\"") => field.omit_zero,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected texts have the members of kube-apiserver's responses.
    #[test]
    fn objects_have_the_nulls_and_zeros_of_go() {
        for (api_version, kind, given, expected) in [
            (
                "rbac.authorization.k8s.io/v1",
                "Role",
                r#"{"kind":"Role","metadata":{"resourceVersion":""}}"#,
                r#"{"kind":"Role","metadata":{"resourceVersion":""},"rules":null}"#,
            ),
            (
                "storage.k8s.io/v1",
                "CSINode",
                r#"{"spec":{"drivers":[]}}"#,
                r#"{"spec":{"drivers":null},"status":{}}"#,
            ),
            (
                "apps/v1",
                "Deployment",
                r#"{"status":{"readyReplicas":0,"replicas":1,"terminatingReplicas":0}}"#,
                r#"{"status":{"replicas":1,"terminatingReplicas":0}}"#,
            ),
            (
                "v1",
                "Pod",
                r#"{"status":{"conditions":[{"lastTransitionTime":"0001-01-01T00:00:00Z"}]}}"#,
                r#"{"status":{"conditions":[{"lastProbeTime":null,"lastTransitionTime":null,"status":"","type":""}]}}"#,
            ),
            ("v1", "Service", "{}", r#"{"status":{"loadBalancer":{}}}"#),
            (
                "apiextensions.k8s.io/v1",
                "CustomResourceDefinition",
                r#"{"spec":{"versions":[{"schema":{"openAPIV3Schema":{"additionalProperties":false,"default":1.0,"properties":{"\"":{"items":{"minimum":1.0}}}}}}]},"status":null}"#,
                r#"{"spec":{"versions":[{"schema":{"openAPIV3Schema":{"additionalProperties":false,"default":1.0,"properties":{"\"":{"items":{"minimum":1}}}}}}]},"status":null}"#,
            ),
        ] {
            for json in [given, expected] {
                let written = marshal(api_version, kind, json.as_bytes()).unwrap();
                assert_eq!(String::from_utf8(written).unwrap(), expected);
            }
        }
    }
}
