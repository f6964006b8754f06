//! Tasks that containerd's CRI plugin has lost.
//!
//! If the caller of `StartContainer` disconnects, containerd 1.6.20 can report the container as
//! exited, but keep its task. It then refuses to remove the container until it restarts.

use nix::sys::signal::Signal;

use crate::client::{Client, Error};
use crate::tasks::{DeleteTaskRequest, KillRequest};
use crate::v1::RemoveContainerRequest;
use crate::view::in_namespace;

impl Client {
    /// Removes a container, also if CRI has lost its task.
    ///
    /// # Errors
    /// `RemoveContainer` failed. If a killed task is still exiting, a later call succeeds.
    pub async fn remove_container_and_task(&self, id: &str) -> Result<(), Error> {
        let remove = || {
            self.remove_container(RemoveContainerRequest {
                container_id: id.to_owned(),
            })
        };
        match remove().await {
            Err(error) if error.code() == Some(tonic::Code::FailedPrecondition) => {
                let mut tasks = self.tasks.clone();
                let kill = KillRequest {
                    container_id: id.to_owned(),
                    signal: Signal::SIGKILL as u32,
                    all: true,
                };
                // If these fail, so does the second attempt, with the more useful error.
                let _killed = tasks.kill(in_namespace(kill)).await;
                let _deleted = tasks
                    .delete(in_namespace(DeleteTaskRequest {
                        container_id: id.to_owned(),
                    }))
                    .await;
                remove().await.map(drop)
            }
            removed => removed.map(drop),
        }
    }
}
