//! The envelope of an object: magic bytes, type and message.

use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Map, Value};

use crate::decode::merge;
use crate::encode::{self, delimited, text};
use crate::error::{DecodeError, Malformed};
use crate::fields::Fields;
use crate::table::{Message, Table};

/// The media type of bodies in this form.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

const MAGIC: &[u8] = b"k8s\0";

/// The number of the field `items` in lists.
const ITEMS: u32 = 2;

/// A kind that has a protobuf encoding. Custom resources have none.
#[derive(Clone, Copy, Debug)]
pub struct Kind(Message);

impl Kind {
    /// Finds a kind, or the list of a kind.
    #[must_use]
    pub fn find(api_version: &str, kind: &str) -> Option<Self> {
        Table::builtin().kind(api_version, kind).map(Self)
    }

    /// Appends the message of an object, without the envelope. Unknown fields are left out.
    ///
    /// # Errors
    /// Fails if the JSON is malformed, or a field's type differs from the table's.
    pub fn write(self, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
        encode::fields(Table::builtin(), self.0, json, out)
    }

    /// Appends an object as an item of a list's message.
    ///
    /// # Errors
    /// Like [`Kind::write`].
    pub fn write_item(self, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
        delimited(ITEMS, out, |out| self.write(json, out))
    }
}

/// The envelope prefix for an object's message of `len` bytes. There is no suffix.
#[must_use]
pub fn head(api_version: &str, kind: &str, len: usize) -> Vec<u8> {
    let mut head = MAGIC.to_vec();
    delimited(1, &mut head, |out| {
        text(1, api_version, out);
        text(2, kind, out);
    });
    encode_key(2, WireType::LengthDelimited, &mut head);
    encode_varint(len as u64, &mut head);
    head
}

/// Encodes an object with its envelope. `None` if the kind has no protobuf form.
///
/// # Errors
/// Like [`Kind::write`].
pub fn encode(api_version: &str, kind: &str, json: &[u8]) -> Option<serde_json::Result<Vec<u8>>> {
    let found = Kind::find(api_version, kind)?;
    let mut message = Vec::with_capacity(json.len());
    let written = found.write(json, &mut message);
    Some(written.map(|()| [head(api_version, kind, message.len()), message].concat()))
}

/// Encodes a watch event: its length in four big-endian bytes, then a `WatchEvent`. `object` is the
/// object with its envelope.
#[must_use]
pub fn event(kind: &str, object: &[u8]) -> Vec<u8> {
    let mut event = Vec::with_capacity(object.len() + 32);
    event.extend([0; 4]);
    text(1, kind, &mut event);
    delimited(2, &mut event, |out| {
        delimited(1, out, |out| out.extend_from_slice(object));
    });
    let len = u32::try_from(event.len() - 4).unwrap_or(u32::MAX);
    event.splice(..4, len.to_be_bytes());
    event
}

/// Decodes a body to the object's JSON, with `apiVersion` and `kind` first.
///
/// # Errors
/// [`DecodeError`] for missing magic bytes, an unknown type, or a malformed field, which it names.
pub fn decode(body: &[u8]) -> Result<Value, DecodeError> {
    if body.is_empty() {
        return Err(DecodeError::Empty);
    }
    let message = body.strip_prefix(MAGIC).ok_or(DecodeError::Magic)?;
    let Unknown {
        api_version,
        kind,
        raw,
    } = Unknown::read(message).map_err(DecodeError::Envelope)?;
    if kind.is_empty() {
        return Err(DecodeError::NoKind);
    }
    if api_version.is_empty() {
        return Err(DecodeError::NoVersion);
    }
    let table = Table::builtin();
    let Some(message) = table.kind(api_version, kind) else {
        return Err(DecodeError::UnknownKind {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
        });
    };
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    merge(table, message, raw, 0, &mut object).map_err(|error| DecodeError::Field {
        kind: kind.to_owned(),
        path: error.path,
        cause: error.cause,
    })?;
    Ok(Value::Object(object))
}

/// `runtime.Unknown`.
#[derive(Default)]
struct Unknown<'a> {
    api_version: &'a str,
    kind: &'a str,
    raw: &'a [u8],
}

impl<'a> Unknown<'a> {
    fn read(message: &'a [u8]) -> Result<Self, Malformed> {
        let mut unknown = Self::default();
        for field in Fields::of(message) {
            match field? {
                (1, payload) => {
                    for field in Fields::of(payload.bytes()?) {
                        match field? {
                            (1, payload) => unknown.api_version = payload.text()?,
                            (2, payload) => unknown.kind = payload.text()?,
                            _ => {}
                        }
                    }
                }
                (2, payload) => unknown.raw = payload.bytes()?,
                _ => {}
            }
        }
        Ok(unknown)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::encoding::{bytes, int32, string};
    use serde_json::json;

    use super::*;

    /// A message under construction.
    #[derive(Default, Clone)]
    struct Built(Vec<u8>);

    impl Built {
        fn text(mut self, number: u32, value: &str) -> Self {
            string::encode(number, &value.to_owned(), &mut self.0);
            self
        }

        fn int(mut self, number: u32, value: i32) -> Self {
            int32::encode(number, &value, &mut self.0);
            self
        }

        fn with(mut self, number: u32, value: Built) -> Self {
            bytes::encode(number, &value.0, &mut self.0);
            self
        }

        fn body(self, api_version: &str, kind: &str) -> Vec<u8> {
            let name = Self::default().text(1, api_version).text(2, kind);
            [
                MAGIC,
                &Self::default()
                    .with(1, name)
                    .with(2, self)
                    .text(3, "")
                    .text(4, "")
                    .0,
            ]
            .concat()
        }
    }

    fn built() -> Built {
        Built::default()
    }

    /// Metadata as Go encodes it, with the zeros of non-pointer fields.
    fn meta(name: &str) -> Built {
        let label = built().text(1, "app").text(2, "");
        built()
            .text(1, name)
            .text(2, "")
            .text(3, "")
            .text(5, "")
            .text(6, "")
            .int(7, 0)
            .with(8, built())
            .with(11, label)
    }

    #[test]
    fn namespace_decodes_to_its_json() {
        let finalizer = built().text(1, "kubernetes");
        let body = built()
            .with(1, meta("a"))
            .with(2, finalizer)
            .with(3, built().text(1, ""))
            .body("v1", "Namespace");
        assert_eq!(
            decode(&body).unwrap(),
            json!({
                "apiVersion": "v1", "kind": "Namespace",
                "metadata": {"name": "a", "labels": {"app": ""}},
                "spec": {"finalizers": ["kubernetes"]}, "status": {},
            })
        );
    }

    #[test]
    fn pointers_keep_zeros() {
        let spec = built().int(1, 0).int(5, 0).int(6, 0);
        let value = decode(
            &built()
                .with(1, meta("a"))
                .with(2, spec)
                .body("apps/v1", "Deployment"),
        )
        .unwrap();
        assert_eq!(
            value["spec"],
            json!({"replicas": 0, "revisionHistoryLimit": 0})
        );
        let options = decode(&built().int(1, 0).body("apps/v1", "DeleteOptions")).unwrap();
        assert_eq!(
            options,
            json!({"apiVersion": "apps/v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0})
        );
    }

    #[test]
    fn service_omits_empty_address() {
        let target = built().int(1, 0).int(2, 8080).text(3, "");
        let port = built()
            .text(1, "")
            .text(2, "TCP")
            .int(3, 80)
            .with(4, target)
            .int(5, 0);
        let spec = built()
            .with(1, port)
            .text(3, "")
            .text(4, "ClusterIP")
            .text(7, "")
            .int(12, 0);
        let value = decode(&built().with(2, spec).body("v1", "Service")).unwrap();
        assert_eq!(
            value["spec"],
            json!({
                "ports": [{"protocol": "TCP", "port": 80, "targetPort": 8080}],
                "type": "ClusterIP",
            })
        );
    }

    #[test]
    fn fields_of_inlined_messages_are_in_the_parent() {
        let source = built().with(2, built().text(1, ""));
        let spec = built().with(1, built().text(1, "v").with(2, source));
        let value = decode(&built().with(2, spec).body("v1", "Pod")).unwrap();
        assert_eq!(
            value["spec"]["volumes"],
            json!([{"name": "v", "emptyDir": {}}])
        );
    }

    #[test]
    fn errors_say_what_is_wrong() {
        let told = |body: &[u8]| decode(body).unwrap_err().to_string();
        assert_eq!(told(b""), "empty data");
        assert!(told(b"{}").contains("expected prefix [107 56 115 0]"));
        assert_eq!(told(MAGIC), "Object 'Kind' is missing");
        assert_eq!(
            told(&built().body("v2", "Pod")),
            "no kind \"Pod\" is registered for version \"v2\""
        );
        assert!(told(b"k8s\0\x0a\x05a").starts_with("the protobuf envelope is malformed: "));
        let port = built().with(1, built().text(3, "80"));
        assert_eq!(
            told(&built().with(2, port).body("v1", "Service")),
            "Service.spec.ports[0].port: the field has the wrong wire type"
        );
    }

    /// Go writes more zeros, and orders fields by number.
    #[test]
    fn objects_are_encoded_for_go() {
        let json = concat!(
            r#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"a"},"#,
            r#""spec":{"finalizers":["b","c"]}}"#
        )
        .as_bytes();
        let spec = built().text(1, "b").text(1, "c");
        let message = built().with(1, built().text(1, "a")).with(2, spec);
        let name = built().text(1, "v1").text(2, "Namespace");
        let whole = [MAGIC, &built().with(1, name).with(2, message).0].concat();
        assert_eq!(encode("v1", "Namespace", json).unwrap().unwrap(), whole);
        let frame = event("ADDED", &whole);
        let object = built().with(1, Built(whole));
        assert_eq!(frame[4..], built().text(1, "ADDED").with(2, object).0);
        assert_eq!(
            frame[..4],
            u32::try_from(frame.len() - 4).unwrap().to_be_bytes()
        );
        assert!(
            encode("example.com/v1", "Status", b"{}").is_none(),
            "a custom resource"
        );
        assert!(
            encode("v1", "Namespace", br#"{"metadata":{"name":1}}"#)
                .unwrap()
                .unwrap_err()
                .is_data()
        );
    }

    /// All types and shapes. The registry's tests have an object of every kind.
    #[test]
    fn what_is_encoded_decodes_to_the_same() {
        let schema = json!({
            "type": "object",
            "maximum": 1.5,
            "default": {"a": [null]},
            "enum": ["a", 1],
            "items": {"type": "string"},
            "additionalProperties": false,
            "additionalItems": {"type": "integer"},
            "x-kubernetes-validations": [{"rule": "x"}],
            "properties": {"a": {"items": [{"type": "string"}], "additionalProperties": true}},
            "dependencies": {"a": ["b"], "c": {"type": "string"}},
        });
        let long = "x".repeat(20_000);
        for object in [
            json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "spec": {
                    "versions": [
                        {
                            "name": "v1",
                            "served": true,
                            "storage": false,
                            "schema": {"openAPIV3Schema": schema},
                        },
                    ],
                },
            }),
            json!({
                "apiVersion": "v1",
                "kind": "Secret",
                "data": {"a": "AAH/", "b": ""},
                "type": long,
            }),
            json!({
                "apiVersion": "v1",
                "kind": "PodList",
                "metadata": {"resourceVersion": "7"},
                "items": [
                    {
                        "spec": {
                            "volumes": [{"name": "a", "hostPath": {"path": "/"}}],
                            "containers": [{
                                "name": "a",
                                "resources": {"limits": {"cpu": "1"}},
                                "livenessProbe": {
                                    "httpGet": {"port": "http"},
                                    "periodSeconds": 3,
                                },
                                "readinessProbe": {"httpGet": {"port": 80}},
                            }],
                        },
                    },
                    {"metadata": {"creationTimestamp": "2020-09-13T12:26:40Z"}},
                ],
            }),
            json!({
                "apiVersion": "v1",
                "kind": "APIResourceList",
                "groupVersion": "v1",
                "resources": [
                    {
                        "name": "pods",
                        "namespaced": true,
                        "kind": "Pod",
                        "singularName": "",
                        "verbs": ["get", "list"],
                    },
                ],
            }),
            json!({
                "apiVersion": "authorization.k8s.io/v1",
                "kind": "SubjectAccessReview",
                "spec": {"extra": {"a": ["b"]}},
            }),
        ] {
            let text = |field: &str| object[field].as_str().unwrap();
            let encoded = encode(
                text("apiVersion"),
                text("kind"),
                object.to_string().as_bytes(),
            )
            .unwrap()
            .unwrap();
            assert_eq!(decode(&encoded).unwrap(), object);
        }
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            drop(decode(&[MAGIC, &bytes].concat()));
            drop(decode(&Built(bytes).body("v1", "Pod")));
        }

        #[test]
        fn truncated_objects_decode_without_panic(cut in 0..60_usize, at in 0..60_usize, byte in any::<u8>()) {
            let container = built().text(1, "c").text(2, "i").with(6, built().text(1, "c").int(3, 80));
            let mut body = built().with(1, meta("a")).with(2, built().with(2, container)).body("v1", "Pod");
            let at = at % body.len();
            body[at] = byte;
            body.truncate(body.len() - cut.min(body.len()));
            drop(decode(&body));
        }
    }
}
