//! Audit events, version `audit.k8s.io/v1`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::policy::{Level, Stage};
use crate::request::UserInfo;
use crate::request::info::RequestInfo;

const TRUNCATED: &str = "audit.k8s.io/truncated";

/// A body that is recorded, with its media type.
#[derive(Clone, Debug, Default)]
pub(super) struct Recorded {
    pub bytes: Bytes,
    pub media_type: String,
}

/// One event. Bodies become JSON when it is encoded.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Event {
    pub level: Level,
    #[serde(rename = "auditID")]
    pub audit_id: Arc<str>,
    pub stage: Stage,
    #[serde(rename = "requestURI")]
    pub request_uri: Arc<str>,
    pub verb: Arc<str>,
    pub user: User,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonated_user: Option<User>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub source_ips: Vec<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub user_agent: Arc<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_ref: Option<ObjectReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_status: Option<Value>,
    #[serde(serialize_with = "micro_time")]
    pub request_received_timestamp: Timestamp,
    #[serde(serialize_with = "micro_time")]
    pub stage_timestamp: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip)]
    pub request: Option<Recorded>,
    #[serde(skip)]
    pub response: Option<Recorded>,
    #[serde(skip)]
    pub omit_managed_fields: bool,
}

fn micro_time<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ"))
}

/// A user in the format of `authentication.k8s.io/v1`.
#[derive(Clone)]
pub(super) struct User(pub Arc<UserInfo>);

impl Serialize for User {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Fields<'a> {
            username: &'a str,
            #[serde(skip_serializing_if = "str::is_empty")]
            uid: &'a str,
            groups: &'a [String],
            #[serde(skip_serializing_if = "BTreeMap::is_empty")]
            extra: &'a BTreeMap<String, Vec<String>>,
        }
        let UserInfo {
            name,
            groups,
            uid,
            extra,
        } = &*self.0;
        Fields {
            username: name,
            uid,
            groups,
            extra,
        }
        .serialize(serializer)
    }
}

/// The object that a request names.
#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectReference {
    resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    subresource: String,
}

impl ObjectReference {
    pub(super) fn of(info: &RequestInfo) -> Self {
        Self {
            resource: info.resource.clone(),
            namespace: info.scope().unwrap_or_default().to_owned(),
            name: info.name.clone().unwrap_or_default(),
            api_group: info.group.clone(),
            api_version: info.version.clone(),
            subresource: info.subresource.clone().unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Completes the reference from the object in the request.
    fn complete(&mut self, object: &Value) {
        let fields = [
            (&mut self.name, "name"),
            (&mut self.namespace, "namespace"),
            (&mut self.uid, "uid"),
            (&mut self.resource_version, "resourceVersion"),
        ];
        for (field, name) in fields {
            if field.is_empty()
                && let Some(value) = object["metadata"][name].as_str()
            {
                value.clone_into(field);
            }
        }
    }
}

impl Recorded {
    /// The body as JSON. `None` if it has another form.
    fn value(&self, omit_managed_fields: bool) -> Option<Value> {
        let mut value: Value = match self.media_type.split(';').next().unwrap_or_default().trim() {
            "application/vnd.kubernetes.protobuf" => skep_protobuf::decode(&self.bytes).ok()?,
            "application/yaml" | "application/apply-patch+yaml" => {
                crate::request::input::yaml::parse(&self.bytes).ok()?.0
            }
            _ => skep_json::parse(&self.bytes).ok()?,
        };
        if omit_managed_fields {
            remove_managed_fields(&mut value);
            items(&mut value, "items").for_each(remove_managed_fields);
            items(&mut value, "rows")
                .filter_map(|row| row.get_mut("object"))
                .for_each(remove_managed_fields);
        }
        Some(value)
    }
}

fn items<'a>(list: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    list.get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

fn remove_managed_fields(object: &mut Value) {
    if let Some(Value::Object(meta)) = object.get_mut("metadata") {
        meta.shift_remove("managedFields");
    }
}

impl Event {
    /// The size of the recorded bodies, in bytes.
    pub(super) fn objects_len(&self) -> usize {
        [&self.request, &self.response]
            .into_iter()
            .flatten()
            .map(|recorded| recorded.bytes.len())
            .sum()
    }

    /// The event as JSON. If it is longer than `len_max`, it has no bodies.
    pub(super) fn encode(&self, len_max: usize) -> Bytes {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Full<'a> {
            kind: &'a str,
            api_version: &'a str,
            #[serde(flatten)]
            event: &'a Event,
            #[serde(skip_serializing_if = "Option::is_none")]
            request_object: Option<Value>,
            #[serde(skip_serializing_if = "Option::is_none")]
            response_object: Option<Value>,
        }
        let value =
            |recorded: &Option<Recorded>| recorded.as_ref()?.value(self.omit_managed_fields);
        let request = value(&self.request);
        let response = value(&self.response);
        let mut event = self.clone();
        if let (Some(reference), Some(object)) = (&mut event.object_ref, &request) {
            reference.complete(object);
        }
        let encode = |event: &Event, request_object, response_object| {
            let full = Full {
                kind: "Event",
                api_version: "audit.k8s.io/v1",
                event,
                request_object,
                response_object,
            };
            serde_json::to_vec(&full).unwrap_or_default()
        };
        let request = request.filter(|_| self.level >= Level::Request);
        let line = encode(&event, request, response);
        if line.len() <= len_max {
            return line.into();
        }
        event
            .annotations
            .insert(TRUNCATED.to_owned(), "true".to_owned());
        encode(&event, None, None).into()
    }
}
