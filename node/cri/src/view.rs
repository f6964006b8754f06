//! Read-only views of images, for image volumes. CRI has them only in new runtimes, so this asks
//! containerd itself, which listens on the same socket.

use std::collections::HashMap;

use serde::Deserialize;
use tonic::Request;

use crate::client::{Client, Error};
use crate::snapshots::{MountsRequest, RemoveSnapshotRequest, ViewSnapshotRequest};
use crate::v1;

pub use crate::snapshots::Mount;

/// containerd's namespace for CRI.
const NAMESPACE: &str = "k8s.io";
/// Protects an unreferenced snapshot from containerd's garbage collection.
const ROOT_LABEL: &str = "containerd.io/gc.root";
const SNAPSHOTTER: &str = "overlayfs";

/// containerd's image information beyond the CRI fields.
#[derive(Deserialize)]
struct ImageInfo {
    #[serde(rename = "chainID")]
    chain_id: String,
}

pub(crate) fn in_namespace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(
        "containerd-namespace",
        tonic::metadata::MetadataValue::from_static(NAMESPACE),
    );
    request
}

impl Client {
    /// Creates a view of a local image, or finds it by its key, and returns its mounts.
    ///
    /// # Errors
    /// The runtime is not containerd, or has no such image.
    pub async fn view_image(&self, image: &str, key: &str) -> Result<Vec<Mount>, Error> {
        let mut snapshots = self.snapshots.clone();
        let request = MountsRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key: key.to_owned(),
        };
        if let Ok(request) = snapshots.mounts(in_namespace(request)).await {
            return Ok(request.into_inner().mounts);
        }
        let named = Some(v1::ImageSpec {
            image: image.to_owned(),
            ..v1::ImageSpec::default()
        });
        let status = self
            .image_status(v1::ImageStatusRequest {
                image: named,
                verbose: true,
            })
            .await?;
        let info = status
            .info
            .get("info")
            .and_then(|info| serde_json::from_str::<ImageInfo>(info).ok());
        let unknown = || {
            Box::new(tonic::Status::unimplemented(
                "image volumes need containerd as the runtime",
            ))
        };
        let ImageInfo { chain_id } = info.ok_or_else(unknown)?;
        let view = ViewSnapshotRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key: key.to_owned(),
            parent: chain_id,
            labels: HashMap::from([(ROOT_LABEL.to_owned(), "true".to_owned())]),
        };
        let made = snapshots.view(in_namespace(view)).await.map_err(Box::new)?;
        Ok(made.into_inner().mounts)
    }

    /// Removes a view that is not mounted any more.
    ///
    /// # Errors
    /// The view is still in use. A missing view is not an error, nor is a runtime without views.
    pub async fn remove_view(&self, key: &str) -> Result<(), Error> {
        let request = RemoveSnapshotRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key: key.to_owned(),
        };
        match self.snapshots.clone().remove(in_namespace(request)).await {
            Err(status)
                if !matches!(
                    status.code(),
                    tonic::Code::NotFound | tonic::Code::Unimplemented
                ) =>
            {
                Err(Box::new(status).into())
            }
            _ => Ok(()),
        }
    }
}
