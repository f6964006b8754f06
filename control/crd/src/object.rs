//! Custom objects.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value};
use skep_registry::{Object, encode_metadata};

/// `apiVersion` and `kind` of a resource's objects.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TypeMeta {
    pub api_version: String,
    pub kind: String,
}

/// A custom object. Only its metadata is typed.
#[derive(Clone, Debug)]
pub(crate) struct CustomObject {
    pub types: Arc<TypeMeta>,
    pub meta: ObjectMeta,
    /// Without `apiVersion`, `kind` and `metadata`.
    pub fields: Map<String, Value>,
}

impl CustomObject {
    pub(crate) fn of(object: &dyn Object) -> Option<&Self> {
        (object as &dyn Any).downcast_ref()
    }

    pub(crate) fn of_mut(object: &mut dyn Object) -> Option<&mut Self> {
        (object as &mut dyn Any).downcast_mut()
    }
}

impl Object for CustomObject {
    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }

    fn to_value(&self) -> Value {
        let mut meta = serde_json::to_value(&self.meta).unwrap_or_default();
        if let Some(meta) = meta.as_object_mut()
            && let Some(revision) = meta.shift_remove("resourceVersion")
        {
            meta.shift_insert(0, "resourceVersion".to_owned(), revision);
        }
        let mut fields = Map::with_capacity(self.fields.len() + 3);
        fields.insert(
            "apiVersion".to_owned(),
            Value::from(self.types.api_version.as_str()),
        );
        fields.insert("kind".to_owned(), Value::from(self.types.kind.as_str()));
        fields.insert("metadata".to_owned(), meta);
        fields.extend(
            self.fields
                .iter()
                .map(|(key, value)| (key.clone(), value.clone())),
        );
        Value::Object(fields)
    }

    fn to_json(&self) -> Vec<u8> {
        // Strings and trees of JSON always encode.
        let text = |value: &str| serde_json::to_string(value).unwrap_or_default();
        let mut json = format!(
            "{{\"apiVersion\":{},\"kind\":{}",
            text(&self.types.api_version),
            text(&self.types.kind)
        )
        .into_bytes();
        json.extend_from_slice(b",\"metadata\":");
        json.extend_from_slice(&encode_metadata(&self.meta));
        for (name, value) in &self.fields {
            json.extend_from_slice(format!(",{}:{value}", text(name)).as_bytes());
        }
        json.push(b'}');
        json
    }

    fn clone_object(&self) -> Box<dyn Object> {
        Box::new(self.clone())
    }
}
