//! Objects that are sent to a subresource and not stored, such as a `PodExecOptions` or an
//! `Eviction`.

use std::any::Any;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skep_registry::{Object, Subresource};

use crate::request::query::Query;
use crate::storage::Target;

/// An object as JSON, with `apiVersion` and `kind`.
#[derive(Clone)]
pub(crate) struct Untyped {
    meta: ObjectMeta,
    pub value: Value,
}

impl Untyped {
    pub(crate) fn new(value: Value) -> Self {
        let meta = value
            .get("metadata")
            .and_then(|meta| skep_codec::from_value(meta.clone()).ok());
        Self {
            meta: meta.unwrap_or_default(),
            value,
        }
    }

    /// The options of a connection. `path` is the path of a proxied request.
    pub(crate) fn of_connection(
        target: &Target,
        subresource: Subresource,
        query: &Query,
        path: &str,
    ) -> Self {
        let kind = match subresource {
            Subresource::Exec => "PodExecOptions".to_owned(),
            Subresource::Attach => "PodAttachOptions".to_owned(),
            Subresource::PortForward => "PodPortForwardOptions".to_owned(),
            _ => format!("{}ProxyOptions", target.served.kind),
        };
        let mut value = json!({"kind": kind, "apiVersion": "v1"});
        match subresource {
            Subresource::Exec | Subresource::Attach => {
                for stream in ["stdin", "stdout", "stderr", "tty"] {
                    if query.flag(stream) {
                        value[stream] = true.into();
                    }
                }
                if let Some(container) = query.get("container") {
                    value["container"] = container.into();
                }
                if subresource == Subresource::Exec {
                    value["command"] = query.all("command").collect();
                }
            }
            Subresource::PortForward => {
                let ports = query.all("ports").flat_map(|ports| ports.split(','));
                value["ports"] = ports.filter_map(|port| port.parse::<u16>().ok()).collect();
            }
            _ => value["path"] = path.into(),
        }
        Self::new(value)
    }

    pub(crate) fn of(object: &dyn Object) -> Option<&Self> {
        (object as &dyn Any).downcast_ref()
    }
}

impl Object for Untyped {
    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }

    fn to_value(&self) -> Value {
        self.value.clone()
    }

    fn to_json(&self) -> Vec<u8> {
        self.value.to_string().into_bytes()
    }

    fn clone_object(&self) -> Box<dyn Object> {
        Box::new(self.clone())
    }
}
