//! The `scale` subresource of any kind.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use k8s_openapi::api::autoscaling::v1::Scale;
use kube::api::{Api, DynamicObject, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, Error};

/// Maps kinds to resources through discovery, and caches the result.
pub(crate) struct Resources {
    client: Client,
    known: Mutex<HashMap<GroupVersionKind, ApiResource>>,
}

impl Resources {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, known: Mutex::default() }
    }

    /// The resource of a kind. The error is a message for conditions and events.
    pub(crate) async fn find(&self, api_version: &str, kind: &str) -> Result<ApiResource, String> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let key = GroupVersionKind::gvk(group, version, kind);
        if let Some(known) = self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&key) {
            return Ok(known.clone());
        }
        let found = kube::discovery::pinned_kind(&self.client, &key).await;
        let (resource, _) = found.map_err(|_| format!("no matches for kind {kind:?} in version {api_version:?}"))?;
        self.known.lock().unwrap_or_else(PoisonError::into_inner).insert(key, resource.clone());
        Ok(resource)
    }

    /// Reads a scale.
    pub(crate) async fn scale(&self, resource: &ApiResource, namespace: &str, name: &str) -> Result<Scale, String> {
        self.api(resource, namespace).get_scale(name).await.map_err(|error| message(&error))
    }

    /// Writes a scale. It fails if the object has changed since the scale was read.
    pub(crate) async fn set_scale(&self, resource: &ApiResource, scale: &Scale) -> Result<(), Error> {
        let (namespace, name) = (scale.metadata.namespace.as_deref(), scale.metadata.name.as_deref());
        let api = self.api(resource, namespace.unwrap_or_default());
        api.replace_scale(name.unwrap_or_default(), &PostParams::default(), scale).await.map(|_| ())
    }

    fn api(&self, resource: &ApiResource, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, resource)
    }
}

/// The API server's message, or else the transport error.
pub(crate) fn message(error: &Error) -> String {
    match error {
        Error::Api(status) => status.message.clone(),
        error => error.to_string(),
    }
}
