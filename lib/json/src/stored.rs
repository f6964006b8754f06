//! Reads the metadata of an object as Skep's API server encodes it, without a pass over the rest.

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::value::RawValue;

/// Decodes the metadata of an object that begins with `apiVersion`, `kind` and
/// `metadata.resourceVersion`. `None` for any other text. What follows the metadata is not checked.
#[must_use]
pub fn leading_metadata<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Option<T> {
    let after_name =
        |text: &'a [u8]| text.get(text.iter().position(|byte| matches!(byte, b'"' | b'\\'))?..);
    let rest = after_name(json.strip_prefix(br#"{"apiVersion":""#)?)?;
    let rest = after_name(rest.strip_prefix(br#"","kind":""#)?)?;
    let rest = rest
        .strip_prefix(br#"","metadata":"#)
        .filter(|rest| rest.starts_with(br#"{"resourceVersion":"#))?;
    T::deserialize(&mut serde_json::Deserializer::from_slice(rest)).ok()
}

/// The object with `null` as its managed fields, which cost more to decode than all its other
/// fields. A text that [`leading_metadata`] cannot read is unchanged.
#[must_use]
pub fn null_managed_fields(json: &[u8]) -> Cow<'_, [u8]> {
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed_fields: Option<&'a RawValue>,
    }
    let replaced = leading_metadata::<Metadata<'_>>(json).and_then(|metadata| {
        let managed = metadata.managed_fields?.get();
        let start = managed.as_ptr().addr() - json.as_ptr().addr();
        Some(
            [
                json.get(..start)?,
                b"null",
                json.get(start + managed.len()..)?,
            ]
            .concat(),
        )
    });
    replaced.map_or(Cow::Borrowed(json), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_the_objects_own_managed_fields_are_replaced() {
        let object = |managed: Value| {
            let annotations = json!({"managedFields": "\"managedFields\":[]"});
            let metadata = json!({
                "resourceVersion": "1",
                "annotations": annotations,
                "managedFields": managed,
            });
            json!({
                "apiVersion": "v1",
                "kind": "A",
                "metadata": metadata,
                "spec": {"managedFields": []},
            })
            .to_string()
        };
        let with = object(json!([{"manager": "]"}]));
        let without = object(Value::Null);
        for text in [&with, &without] {
            assert_eq!(
                str::from_utf8(&null_managed_fields(text.as_bytes())).unwrap(),
                without
            );
        }
    }

    #[test]
    fn other_layouts_are_not_read() {
        for text in [
            r#"{"kind":"A","apiVersion":"v1","metadata":{"resourceVersion":"1"}}"#,
            r#"{"apiVersion":"v1","kind":"A","metadata":{"name":"a"}}"#,
            r#"{"apiVersion":"v1","kind":"A\","metadata":{"resourceVersion":"1"}}"#,
            r#"{"apiVersion":"v1","kind":"A","metadata":{"resourceVersion":"1""#,
        ] {
            assert_eq!(leading_metadata::<Value>(text.as_bytes()), None, "{text}");
        }
    }
}
