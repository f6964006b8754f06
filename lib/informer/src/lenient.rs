//! Decodes objects that kube-apiserver stores and `k8s-openapi` refuses.
//!
//! They have a condition without a time, a time that jiff cannot represent, or deeply nested
//! managed fields. Any author can write one, and it would fail every list of its kind.

use std::borrow::Cow;

use bytes::Bytes;
use jiff::Timestamp;
use kube::Resource;
use kube::api::ObjectMeta;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::list_watch::read_object;

/// The zero value of Go's `time.Time`, which Kubernetes encodes as null.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// An object for kube's lists and watches, with unreadable times replaced. Its managed fields may
/// be missing. A watch event must have its type before its object, as all API servers send it.
#[derive(Clone, Debug)]
pub struct Lenient<K>(pub K);

impl<'de, K: DeserializeOwned> Deserialize<'de> for Lenient<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get().as_bytes();
        let object: serde_json::Result<K> =
            skep_codec::from_slice(&skep_json::null_managed_fields(json));
        let object = object.or_else(|_| {
            read_object(&Bytes::copy_from_slice(json)).and_then(|(raw, _)| raw.decode())
        });
        object.map(Self).map_err(D::Error::custom)
    }
}

impl<K: Resource> Resource for Lenient<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic)
    }

    fn group(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::group(dynamic)
    }

    fn version(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::version(dynamic)
    }

    fn plural(dynamic: &Self::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}

/// Decodes an object. Only one that fails is searched for unreadable times.
pub(crate) fn decode<K: DeserializeOwned>(json: &[u8]) -> serde_json::Result<K> {
    skep_codec::from_slice(json).or_else(|_| replace_times(json).and_then(skep_codec::from_value))
}

fn replace_times(json: &[u8]) -> serde_json::Result<Value> {
    let mut object: Value = serde_json::from_slice(json)?;
    let mut left = vec![("", &mut object)];
    while let Some((key, value)) = left.pop() {
        if key == "lastTransitionTime" && value.is_null() {
            *value = ZERO_TIME.into();
        }
        match value {
            Value::Array(items) => left.extend(items.iter_mut().map(|item| (key, item))),
            Value::Object(fields) if key != "annotations" => {
                left.extend(fields.iter_mut().map(|(key, field)| (key.as_str(), field)));
            }
            Value::String(text) if is_unreadable_time(key, text) => {
                *text = if text.starts_with('-') {
                    ZERO_TIME.to_owned()
                } else {
                    Timestamp::MAX.to_string()
                };
            }
            _ => {}
        }
    }
    Ok(object)
}

/// A label may have such a key too, but its value has no colon.
fn is_unreadable_time(key: &str, text: &str) -> bool {
    let is_time = ["Time", "Timestamp", "At", "timeAdded"]
        .iter()
        .any(|suffix| key.ends_with(suffix));
    is_time && text.contains(':') && text.parse::<Timestamp>().is_err()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use kube::ResourceExt as _;
    use kube::api::{ObjectList, WatchEvent};
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_and_events_survive_what_an_author_can_write() {
        let late = "9999-12-31T23:59:59Z";
        let deep = (0..130).fold(json!({}), |inner, _| json!({"f:a": inner}));
        let cases = [
            (json!({"time": late}), json!(ZERO_TIME)),
            (json!({"fieldsV1": deep}), json!(ZERO_TIME)),
            (json!({}), Value::Null),
            (json!({}), json!(late)),
            (json!({}), json!("-0001-12-31T23:00:00Z")),
        ];
        for (managed, time) in cases {
            let object = json!({
                "metadata": {
                    "labels": {"runAt": "noon"},
                    "annotations": {"runAt": "12:00"},
                    "managedFields": [managed],
                },
                "status": {"conditions": [{"type": "A", "lastTransitionTime": time}]},
            });
            let list = json!({"items": [object]}).to_string();
            let list: ObjectList<Lenient<Service>> = serde_json::from_str(&list).unwrap();
            assert_eq!(
                [
                    &list.items[0].labels()["runAt"],
                    &list.items[0].annotations()["runAt"]
                ],
                ["noon", "12:00"]
            );
            let event = json!({"type": "DELETED", "object": object}).to_string();
            let event: WatchEvent<Lenient<Service>> = serde_json::from_str(&event).unwrap();
            assert!(
                matches!(event, WatchEvent::Deleted(Lenient(service)) if service == list.items[0].0)
            );
        }
    }

    #[test]
    fn other_errors_are_reported() {
        let error = serde_json::from_str::<Lenient<Service>>(r#"{"spec":1}"#)
            .map(drop)
            .unwrap_err();
        assert!(
            error.to_string().contains("expected ServiceSpec"),
            "{error}"
        );
    }
}
