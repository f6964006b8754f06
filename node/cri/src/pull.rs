//! Image pulls that end when they make no progress. containerd does that itself since 1.7.
//!
//! CRI does not report progress. With containerd 1.6, each pull therefore gets a lease of its own,
//! to which containerd adds every download, blob and snapshot of that pull.

use std::collections::HashMap;
use std::time::Duration;

use skep_clock::TimestampExt as _;
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::client::{Client, Error, observed};
use crate::content::StatusRequest;
use crate::view::in_namespace;
use crate::{leases, v1};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After this time, containerd removes a lease that a killed daemon left behind.
const LEASE_TTL: Duration = Duration::from_hours(24);

/// A lease that is deleted on drop, which frees the layers of a failed or canceled pull.
struct Lease {
    client: Client,
    id: String,
}

#[derive(Default, PartialEq)]
struct Progress {
    /// The number of downloads, blobs and snapshots.
    resources: usize,
    /// The bytes that each unfinished download has written.
    downloads: Vec<i64>,
}

impl Client {
    /// CRI `PullImage`. It has no deadline, because images have any size.
    ///
    /// # Errors
    /// The pull failed, or it made no progress on containerd 1.6 for `progress_timeout`. A timeout
    /// of zero means none.
    pub async fn pull_image(
        &self,
        request: v1::PullImageRequest,
        progress_timeout: Duration,
    ) -> Result<v1::PullImageResponse, Error> {
        let runtime = self.version(v1::VersionRequest::default()).await?;
        let version = runtime.runtime_version.trim_start_matches('v');
        let mut request = Request::new(request);
        let mut images = self.image.clone();
        let pull = async {
            if runtime.runtime_name != "containerd"
                || !version.starts_with("1.6.")
                || progress_timeout.is_zero()
            {
                return images.pull_image(request).await;
            }
            let lease = Lease::create(self).await?;
            let id = lease.id.parse().expect("the ID is ASCII");
            request.metadata_mut().insert("containerd-lease", id);
            tokio::select! {
                pulled = images.pull_image(request) => pulled,
                () = stalled(|| lease.progress(), progress_timeout) => {
                    Err(Status::deadline_exceeded(format!("the pull made no progress for {progress_timeout:?}")))
                }
            }
        };
        observed("pull_image", "PullImage", pull).await
    }
}

impl Lease {
    async fn create(client: &Client) -> Result<Self, Status> {
        let lease = Self {
            client: client.clone(),
            id: format!("skep-pull-{:016x}", rand::random::<u64>()),
        };
        let expiry = jiff::Timestamp::now().plus(LEASE_TTL);
        let labels =
            HashMap::from([("containerd.io/gc.expire".to_owned(), format!("{expiry:.0}"))]);
        client
            .leases
            .clone()
            .create(in_namespace(leases::CreateRequest {
                id: lease.id.clone(),
                labels,
            }))
            .await?;
        Ok(lease)
    }

    async fn progress(&self) -> Option<Progress> {
        let request = in_namespace(leases::Lease {
            id: self.id.clone(),
        });
        let resources = self
            .client
            .leases
            .clone()
            .list_resources(request)
            .await
            .ok()?
            .into_inner()
            .resources;
        let mut progress = Progress {
            resources: resources.len(),
            downloads: Vec::new(),
        };
        for resource in resources {
            if resource.r#type == "ingests" {
                let status = self
                    .client
                    .content
                    .clone()
                    .status(in_namespace(StatusRequest { r#ref: resource.id }))
                    .await;
                progress.downloads.extend(
                    status
                        .ok()
                        .and_then(|status| Some(status.into_inner().status?.offset)),
                );
            }
        }
        Some(progress)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut leases = self.client.leases.clone();
        let id = std::mem::take(&mut self.id);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // If this fails, the lease expires.
            runtime.spawn(async move {
                leases
                    .delete(in_namespace(leases::Lease { id }))
                    .await
                    .is_ok()
            });
        }
    }
}

/// Returns when a pull has waited for the registry for `timeout`.
async fn stalled<F: Future<Output = Option<Progress>>>(observe: impl Fn() -> F, timeout: Duration) {
    let mut last = Progress::default();
    let mut since = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(progress) = observe().await else {
            continue;
        };
        // The pull unpacks layers, or waits for those that another pull downloads.
        let is_local = progress.resources > 0 && progress.downloads.is_empty();
        if is_local || progress != last {
            (last, since) = (progress, Instant::now());
        } else if since.elapsed() >= timeout {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_waiting_for_the_registry_ends_a_pull() {
        let ends = async |resources, downloads: fn(i64) -> Vec<i64>| {
            let began = Instant::now();
            let observe = || async {
                Some(Progress {
                    resources,
                    downloads: downloads(began.elapsed().as_secs().cast_signed()),
                })
            };
            tokio::time::timeout(
                Duration::from_secs(600),
                stalled(observe, Duration::from_secs(60)),
            )
            .await
            .is_ok()
        };
        assert!(ends(0, |_| vec![]).await, "no manifest arrives");
        assert!(
            ends(3, |seconds| vec![seconds.min(100)]).await,
            "a download stops"
        );
        assert!(
            !ends(3, |seconds| vec![0, seconds / 50]).await,
            "a download is slow"
        );
        assert!(!ends(3, |_| vec![]).await, "a layer is being unpacked");
    }
}
