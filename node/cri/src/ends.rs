//! Runtime events for container and sandbox exits.

use tonic::{Code, Status};

use crate::client::{Client, Error};
use crate::events::SubscribeRequest;
use crate::v1::{ContainerEventType, GetEventsRequest};

/// CRI deletes a task as soon as it exits. `/tasks/exit` would also fire for each exec probe.
const DELETED_TASKS: &str = r#"namespace=="k8s.io",topic=="/tasks/delete""#;

impl Client {
    /// Calls `on_end` for each exit, shortly before or after lists show it. Uses CRI events
    /// (KEP-3386), or else containerd's own, since its CRI has none before 1.7. Returns when the
    /// runtime closes the stream, as CRI-O does at once if its events are disabled.
    ///
    /// # Errors
    /// The runtime has no events, or the connection broke.
    pub async fn follow_ends(&self, on_end: impl Fn() + Sync) -> Result<(), Error> {
        let followed = match self.follow_cri(&on_end).await {
            Err(status) if status.code() == Code::Unimplemented => {
                self.follow_containerd(&on_end).await
            }
            followed => followed,
        };
        Ok(followed.map_err(Box::new)?)
    }

    async fn follow_cri(&self, on_end: impl Fn()) -> Result<(), Status> {
        let mut events = self
            .runtime
            .clone()
            .get_container_events(GetEventsRequest {})
            .await?
            .into_inner();
        while let Some(event) = events.message().await? {
            if event.container_event_type() == ContainerEventType::ContainerStoppedEvent {
                on_end();
            }
        }
        Ok(())
    }

    async fn follow_containerd(&self, on_end: impl Fn()) -> Result<(), Status> {
        let request = SubscribeRequest {
            filters: vec![DELETED_TASKS.to_owned()],
        };
        let mut events = self.events.clone().subscribe(request).await?.into_inner();
        while events.message().await?.is_some() {
            on_end();
        }
        Ok(())
    }
}
