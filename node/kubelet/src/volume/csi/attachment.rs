//! VolumeAttachments: a volume that has to be attached to the node is mounted afterwards.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::request::Volume;
use super::volumes_in_use;
use crate::context::SharedContext;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(500);

/// The name of the VolumeAttachment of a volume on a node.
pub(super) fn name(volume: &Volume, node: &str) -> String {
    let digest = Sha256::digest(format!("{}{}{node}", volume.handle, volume.driver));
    format!(
        "csi-{}",
        digest
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    )
}

/// Tells the API which volumes are in use. The others may be detached.
pub(super) async fn report(context: &SharedContext) -> Result<(), String> {
    // Concurrent reports could be reordered.
    let _alone = context.drivers.lock("volumesInUse").await;
    let volumes =
        Some(volumes_in_use(&context.options.root_dir)).filter(|volumes| !volumes.is_empty());
    let patch = Patch::Merge(json!({"status": {"volumesInUse": volumes}}));
    let api = Api::<Node>::all(context.client.clone());
    let written = api
        .patch_status(&context.options.node_name, &PatchParams::default(), &patch)
        .await;
    written
        .map(drop)
        .map_err(|error| format!("cannot report the volumes in use: {}", crate::chain(error)))
}

/// Waits until the volume is attached. Returns the attachment metadata.
pub(super) async fn wait(
    context: &SharedContext,
    volume: &Volume,
) -> Result<HashMap<String, String>, String> {
    let name = name(volume, &context.options.node_name);
    let api = Api::<VolumeAttachment>::all(context.client.clone());
    let attached = async {
        loop {
            let attachment = api.get_opt(&name).await.map_err(|error| {
                format!("cannot read VolumeAttachment: {}", crate::chain(error))
            })?;
            let status = attachment.and_then(|it| it.status).unwrap_or_default();
            if status.attached {
                return Ok(status
                    .attachment_metadata
                    .unwrap_or_default()
                    .into_iter()
                    .collect());
            }
            if let Some(error) = status.attach_error {
                return Err(format!(
                    "attachment failed: {}",
                    error.message.unwrap_or_default()
                ));
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let late = |_| {
        format!(
            "timed out waiting for external-attacher of {} CSI driver to attach volume {}",
            volume.driver, volume.handle
        )
    };
    tokio::time::timeout(TIMEOUT, attached)
        .await
        .map_err(late)?
}
