//! The `scale` subresource of any kind.

use std::collections::HashMap;

use k8s_openapi::api::autoscaling::v1::Scale;
use kube::api::{Api, DynamicObject, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, Error};
use parking_lot::Mutex;

const CONFLICT_RETRIES: usize = 4;

/// Why a scale cannot be read. The text is for conditions and events.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScaleError {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    NoKind { api_version: String, kind: String },
    #[error("{}", skep_informer::describe(.0))]
    Api(Box<Error>),
}

impl From<Error> for ScaleError {
    fn from(error: Error) -> Self {
        Self::Api(error.into())
    }
}

impl ScaleError {
    /// Whether the object, or its `scale` subresource, does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Api(error) if is_not_found(error))
    }
}

fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.code == 404)
}

/// Maps kinds to resources through discovery, and caches the result.
pub(crate) struct Resources {
    client: Client,
    known: Mutex<HashMap<GroupVersionKind, ApiResource>>,
    params: PostParams,
}

impl Resources {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            known: Mutex::default(),
            params: PostParams::default(),
        }
    }

    /// Writes under this field manager's name.
    pub(crate) fn with_manager(mut self, name: &str) -> Self {
        self.params.field_manager = Some(name.to_owned());
        self
    }

    /// The resource of a kind.
    pub(crate) async fn find(
        &self,
        api_version: &str,
        kind: &str,
    ) -> Result<ApiResource, ScaleError> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let key = GroupVersionKind::gvk(group, version, kind);
        if let Some(known) = self.known.lock().get(&key) {
            return Ok(known.clone());
        }
        let found = kube::discovery::pinned_kind(&self.client, &key).await;
        let (resource, _) = found.map_err(|error| {
            if matches!(error, Error::Discovery(_)) || is_not_found(&error) {
                ScaleError::NoKind {
                    api_version: api_version.to_owned(),
                    kind: kind.to_owned(),
                }
            } else {
                ScaleError::Api(error.into())
            }
        })?;
        self.known.lock().insert(key, resource.clone());
        Ok(resource)
    }

    /// A resource by its plural name, in the most stable version that has it. If none has, requests
    /// for it fail with 404. The result has no kind.
    pub(crate) async fn find_plural(
        &self,
        group: &str,
        plural: &str,
    ) -> Result<ApiResource, ScaleError> {
        let mut version = None;
        if !matches!(group, "" | "apps") {
            match kube::discovery::group(&self.client, group).await {
                Ok(found) => {
                    let mut all = found.resources_by_stability().into_iter();
                    version = all
                        .find(|(it, _)| it.plural == plural)
                        .map(|(it, _)| it.version);
                }
                Err(Error::Discovery(_)) => {}
                Err(error) => return Err(ScaleError::Api(error.into())),
            }
        }
        let kind = GroupVersionKind::gvk(group, version.as_deref().unwrap_or("v1"), "");
        Ok(ApiResource::from_gvk_with_plural(&kind, plural))
    }

    /// Reads a scale.
    pub(crate) async fn scale(
        &self,
        resource: &ApiResource,
        namespace: &str,
        name: &str,
    ) -> Result<Scale, ScaleError> {
        self.api(resource, namespace)
            .get_scale(name)
            .await
            .map_err(|error| ScaleError::Api(error.into()))
    }

    /// Writes the replicas of a scale. After a conflict it reads the scale again, as upstream's
    /// autoscaler does: a busy workload's status changes faster than its metrics can be read.
    /// Zero is not written again, since the other change may be a reason to keep the pods.
    pub(crate) async fn set_replicas(
        &self,
        resource: &ApiResource,
        mut scale: Scale,
        replicas: i32,
    ) -> Result<(), Error> {
        let api = self.api(
            resource,
            scale.metadata.namespace.as_deref().unwrap_or_default(),
        );
        let name = scale.metadata.name.clone().unwrap_or_default();
        let mut retries = 0..if replicas == 0 { 0 } else { CONFLICT_RETRIES };
        loop {
            scale.spec.get_or_insert_default().replicas = Some(replicas);
            match api.replace_scale(&name, &self.params, &scale).await {
                Err(Error::Api(status)) if status.is_conflict() && retries.next().is_some() => {
                    scale = api.get_scale(&name).await?;
                }
                written => return written.map(drop),
            }
        }
    }

    fn api(&self, resource: &ApiResource, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, resource)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_unavailable_server_is_not_a_missing_kind() {
        for (code, expected) in [
            (404, "no matches for kind \"Web\" in version \"a.test/v1\""),
            (503, "try later"),
        ] {
            let api = tower::service_fn(move |_: http::Request<Body>| async move {
                let status =
                    json!({"status": "Failure", "code": code, "message": "try later"}).to_string();
                Ok::<_, Infallible>(
                    http::Response::builder()
                        .status(code)
                        .body(Body::from(status.into_bytes()))
                        .unwrap(),
                )
            });
            let found = Resources::new(Client::new(api, "n"))
                .find("a.test/v1", "Web")
                .await;
            assert_eq!(found.unwrap_err().to_string(), expected);
        }
    }
}
