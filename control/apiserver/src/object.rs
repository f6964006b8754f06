//! Stored objects: their encoded bytes, with the revision inserted.

mod generated_name;
mod pairs;
pub(crate) mod pod_references;
mod served;
pub(crate) mod watch_event;

use std::any::Any;
use std::borrow::Cow;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_registry::{Object, Resource};
use skep_shares::CHARGED_TO;
use skep_store::Revision;

pub(crate) use self::generated_name::generate_name;
use self::pairs::Pairs;
pub(crate) use self::served::Served;
use self::watch_event::{EventKind, line, object_in};

/// The bytes that precede the revision in every encoded object.
const BEFORE_VERSION: &[u8] = br#""metadata":{"resourceVersion":""#;

/// Fields that the key contains.
const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

/// The fields and labels that selectors match, and who pays for the object.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selectable {
    pub labels: Pairs,
    /// Non-empty fields that the key does not contain: see [`Cached::field`].
    fields: Pairs,
    /// The annotation [`CHARGED_TO`].
    pub charged_to: Option<Arc<str>>,
}

impl Selectable {
    pub(crate) fn of(resource: &Resource, object: &dyn Object) -> Self {
        let fields = resource.strategy.fields(object);
        let fields = fields
            .iter()
            .filter(|(name, value)| !value.is_empty() && ![NAME, NAMESPACE].contains(&&**name));
        let annotations = object.meta().annotations.as_ref();
        Self {
            charged_to: annotations.and_then(|all| Some(all.get(CHARGED_TO)?.as_str().into())),
            labels: object
                .meta()
                .labels
                .iter()
                .flatten()
                .map(|(key, value)| (&**key, &**value))
                .collect(),
            fields: fields.map(|(name, value)| (&**name, &**value)).collect(),
        }
    }
}

/// A version of an object, as gets, lists and watches send it.
#[derive(Debug)]
pub(crate) struct Cached {
    /// `namespace/name`, or `name` for cluster-scoped resources.
    pub key: Box<str>,
    pub revision: Revision,
    /// The encoded watch event. The object itself is a part of it.
    line: Bytes,
    event_kind: EventKind,
    pub selectable: Selectable,
    /// Whether the stored encoding is out of date.
    pub stale: bool,
    /// Whether the bytes are those of another version, because a webhook has to convert them. See
    /// [`Cached::converted`].
    pub unconverted: bool,
    /// The size of the object as an item of a protobuf list, in bytes. 0 if it is not known yet.
    pub protobuf_len: AtomicU32,
    /// The decoded object, or the converted one.
    derived: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Cached {
    /// Makes an object from JSON that contains the revision. Its event is `ADDED`, as for a new
    /// watch.
    pub(crate) fn new(
        resource: &Resource,
        key: String,
        revision: Revision,
        bytes: &[u8],
        object: &dyn Object,
    ) -> Self {
        let event_kind = EventKind::Added;
        let selectable = Selectable::of(resource, object);
        Self {
            key: key.into(),
            revision,
            line: line(event_kind.name(), &[bytes]),
            event_kind,
            selectable,
            stale: false,
            unconverted: false,
            protobuf_len: AtomicU32::new(0),
            derived: OnceLock::new(),
        }
    }

    /// Makes an object from the store's bytes. `None` if they are not an object of this resource.
    pub(crate) fn from_stored(
        resource: &Resource,
        key: String,
        revision: Revision,
        stored: &[u8],
    ) -> Option<Self> {
        let bytes = splice(stored, revision)?;
        if resource.strategy.stored_api_version().is_none() {
            // An earlier version may have stored the object without Go's nulls.
            let bytes = as_go(resource, bytes.into());
            let object = decode(resource, &bytes)?;
            return Some(Self::new(resource, key, revision, &bytes, &*object));
        }
        let found = stored_version(stored).filter(|found| *found != api_version(resource));
        if let Some(found) = found.filter(|_| resource.strategy.has_converter()) {
            return Some(Self {
                key: key.into(),
                revision,
                line: line(EventKind::Added.name(), &[&bytes]),
                event_kind: EventKind::Added,
                selectable: Selectable::default(),
                stale: resource.strategy.stored_api_version() != Some(found),
                unconverted: true,
                protobuf_len: AtomicU32::new(0),
                derived: OnceLock::new(),
            });
        }
        let mut object = resource
            .strategy
            .decode_stored(serde_json::from_slice(&bytes).ok()?)
            .ok()?;
        // The object may have been stored in another version, or before its schema had the current
        // defaults.
        resource.strategy.default(&mut *object);
        let encoded = encode(&*object);
        let served = splice(&encoded, revision)?;
        let stale = match resource.strategy.has_converter() {
            true => {
                resource.strategy.stored_api_version() != stored_version(stored)
                    || encoded != stored
            }
            false => to_stored(resource, encoded) != stored,
        };
        Some(Self {
            stale,
            ..Self::new(resource, key, revision, &served, &*object)
        })
    }

    /// The object in the version of its resource. `None` if a webhook has yet to convert it.
    pub(crate) fn converted(self: &Arc<Self>) -> Option<&Arc<Self>> {
        if self.unconverted {
            self.derived.get()?.downcast_ref()
        } else {
            Some(self)
        }
    }

    /// Keeps the converted form of an unconverted object.
    pub(crate) fn set_converted(&self, object: Arc<Self>) {
        // The first one stays. Both come from the same bytes.
        let _same = self.derived.set(Box::new(object));
    }

    /// The value of a selectable field. `None` if it is empty.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        match name {
            NAME => self.key.rsplit('/').next(),
            NAMESPACE => self.key.split_once('/').map(|(namespace, _)| namespace),
            _ => self.selectable.fields.get(name),
        }
    }

    /// JSON that contains the revision.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.line[object_in(self.event_kind.name(), &self.line)]
    }

    /// The same bytes, without copying.
    pub(crate) fn body(&self) -> Bytes {
        self.line
            .slice(object_in(self.event_kind.name(), &self.line))
    }

    /// The object as a watch event.
    pub(crate) fn line(&self, kind: EventKind) -> Bytes {
        if kind == self.event_kind {
            self.line.clone()
        } else {
            line(kind.name(), &[self.bytes()])
        }
    }

    /// The object with the revision of the change after which it no longer matches a watch.
    pub(crate) fn deleted_at(&self, revision: Revision) -> Self {
        let event_kind = EventKind::Deleted;
        let line = line(
            event_kind.name(),
            &[&splice(self.bytes(), revision).unwrap_or_else(|| self.body())],
        );
        let key = self.key.clone();
        let selectable = self.selectable.clone();
        let gone = Self {
            key,
            revision,
            line,
            event_kind,
            selectable,
            stale: self.stale,
            unconverted: self.unconverted,
            protobuf_len: AtomicU32::new(0),
            derived: OnceLock::new(),
        };
        if self.unconverted
            && let Some(converted) = self
                .derived
                .get()
                .and_then(|derived| derived.downcast_ref::<Arc<Self>>())
        {
            gone.set_converted(Arc::new(converted.deleted_at(revision)));
        }
        gone
    }

    /// Whether an encoded object equals this one, except for the revision.
    pub(crate) fn is_same(&self, stored: &[u8]) -> bool {
        around_version(stored) == around_version(self.bytes())
    }

    /// `None` only if [`encode`] did not make the bytes.
    pub(crate) fn decode(&self, resource: &Resource) -> Option<Box<dyn Object>> {
        decode(resource, self.bytes())
    }

    /// The decoded object, which is cached. For the few objects that many requests read.
    pub(crate) fn typed<T: DeserializeOwned + Send + Sync + 'static>(&self) -> Option<&T> {
        let typed = self
            .derived
            .get_or_init(|| Box::new(skep_codec::from_slice::<T>(self.bytes()).ok()));
        typed.downcast_ref::<Option<T>>()?.as_ref()
    }

    pub(crate) fn value(&self) -> Value {
        serde_json::from_slice(self.bytes()).unwrap_or_default()
    }
}

/// An object that is about to be stored. After the write, readers get the same [`Cached`], which
/// the first caller makes.
#[derive(Debug)]
pub(crate) struct EncodedObject {
    key: String,
    event_kind: EventKind,
    /// The result of [`encode`].
    pub encoded: Bytes,
    selectable: Selectable,
    cached: OnceLock<Arc<Cached>>,
}

impl EncodedObject {
    /// `new` says whether the write creates the object.
    pub(crate) fn new(resource: &Resource, key: String, new: bool, object: &dyn Object) -> Self {
        let event_kind = if new {
            EventKind::Added
        } else {
            EventKind::Modified
        };
        let selectable = Selectable::of(resource, object);
        Self {
            key,
            event_kind,
            encoded: encode(object),
            selectable,
            cached: OnceLock::new(),
        }
    }

    /// The object as stored at a revision. All callers get the same one.
    pub(crate) fn at(&self, revision: Revision) -> Arc<Cached> {
        let make = || {
            let (before, after) = around_version(&self.encoded).unwrap_or((&self.encoded[..], &[]));
            let line = line(
                self.event_kind.name(),
                &[before, revision.to_string().as_bytes(), after],
            );
            let key = self.key.as_str().into();
            let selectable = self.selectable.clone();
            Arc::new(Cached {
                key,
                revision,
                line,
                event_kind: self.event_kind,
                selectable,
                stale: false,
                unconverted: false,
                protobuf_len: AtomicU32::new(0),
                derived: OnceLock::new(),
            })
        };
        Arc::clone(self.cached.get_or_init(make))
    }
}

pub(crate) fn decode(resource: &Resource, bytes: &[u8]) -> Option<Box<dyn Object>> {
    Some(resource.strategy.decode_json(bytes).ok()?.object)
}

/// The stored form: JSON whose metadata starts with an empty resource version.
pub(crate) fn encode(object: &dyn Object) -> Bytes {
    object.to_json().into()
}

/// An encoded object with the nulls that Go writes, and without the zeros that it leaves out.
pub(crate) fn as_go(resource: &Resource, json: Vec<u8>) -> Vec<u8> {
    if resource.definition.is_some() {
        return json;
    }
    skep_protobuf::marshal(&api_version(resource), &resource.kind, &json).unwrap_or(json)
}

/// Converts an encoded object to the version in which it is stored.
pub(crate) fn to_stored(resource: &Resource, encoded: Bytes) -> Bytes {
    let Some(version) = resource
        .strategy
        .stored_api_version()
        .filter(|stored| *stored != api_version(resource))
    else {
        return encoded;
    };
    if let Some(stored) =
        decode(resource, &encoded).and_then(|object| resource.strategy.encode_stored(&*object))
    {
        return encode(&*stored);
    }
    let Ok(mut value) = serde_json::from_slice::<Value>(&encoded) else {
        return encoded;
    };
    value["apiVersion"] = Value::from(version);
    serde_json::to_vec(&value).map_or(encoded, Bytes::from)
}

/// `apiVersion` of an encoded object, which is its first field.
fn stored_version(stored: &[u8]) -> Option<&str> {
    let text = stored.strip_prefix(br#"{"apiVersion":""#)?;
    let end = text.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(&text[..end]).ok()
}

/// Replaces the revision in an encoded object.
pub(crate) fn splice(bytes: &[u8], revision: Revision) -> Option<Bytes> {
    let (before, after) = around_version(bytes)?;
    Some(
        [before, revision.to_string().as_bytes(), after]
            .concat()
            .into(),
    )
}

/// The bytes before and after the revision.
fn around_version(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let start = bytes
        .windows(BEFORE_VERSION.len())
        .position(|w| w == BEFORE_VERSION)?
        + BEFORE_VERSION.len();
    let end = start + bytes[start..].iter().position(|b| *b == b'"')?;
    Some((&bytes[..start], &bytes[end..]))
}

/// `/registry/{group}/{plural}/`. The group without a name is `core`.
pub(crate) fn prefix(resource: &Resource) -> String {
    let group = match resource.stored_group() {
        "" => "core",
        group => group,
    };
    ["/registry/", group, "/", &resource.plural, "/"].concat()
}

/// The end of the range of keys that start with a prefix.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    let mut bytes = prefix.as_bytes().to_vec();
    // Text has no byte 0xff.
    if let Some(last) = bytes.last_mut() {
        *last += 1;
    }
    bytes.into()
}

/// An object's key below its resource's prefix.
pub(crate) fn relative_key<'a>(namespace: Option<&str>, name: &'a str) -> Cow<'a, str> {
    match namespace {
        Some(namespace) => Cow::Owned([namespace, "/", name].concat()),
        None => Cow::Borrowed(name),
    }
}

/// `apps/v1`, or `v1` for the core group.
pub(crate) fn api_version(resource: &Resource) -> String {
    if resource.group.is_empty() {
        resource.version.to_string()
    } else {
        format!("{}/{}", resource.group, resource.version)
    }
}
