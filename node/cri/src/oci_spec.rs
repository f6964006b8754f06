//! Changes to a container that CRI has no fields for. containerd keeps the OCI runtime
//! specification from the creation of a container, and reads it at its start.

use serde_json::Value;
use tonic::Status;

use crate::client::{Client, Error};
use crate::containers::{Container, FieldMask, GetContainerRequest, UpdateContainerRequest};
use crate::view::in_namespace;

impl Client {
    /// Changes the specification of a container that was created and not started yet.
    ///
    /// # Errors
    /// The runtime is not containerd, or has no such container.
    pub async fn edit_spec(&self, id: &str, edit: impl FnOnce(&mut Value)) -> Result<(), Error> {
        let mut containers = self.containers.clone();
        let current = containers
            .get(in_namespace(GetContainerRequest { id: id.to_owned() }))
            .await
            .map_err(Box::new)?;
        let mut spec = current
            .into_inner()
            .container
            .and_then(|container| container.spec)
            .unwrap_or_default();
        let unreadable = |error| {
            Box::new(Status::internal(format!(
                "specification of container {id}: {error}"
            )))
        };
        let mut value = serde_json::from_slice(&spec.value).map_err(unreadable)?;
        edit(&mut value);
        spec.value = value.to_string().into_bytes();
        let request = UpdateContainerRequest {
            container: Some(Container {
                id: id.to_owned(),
                spec: Some(spec),
            }),
            update_mask: Some(FieldMask {
                paths: vec!["spec".to_owned()],
            }),
        };
        containers
            .update(in_namespace(request))
            .await
            .map_err(Box::new)?;
        Ok(())
    }
}
