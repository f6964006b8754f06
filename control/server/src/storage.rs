//! The default StorageClass: local volumes, which every node has.

use anyhow::{Context as _, Result};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::json;
use skep_codec::from_value;
use skep_controllers::LOCAL_VOLUME_DRIVER;

/// Creates the class when the cluster has no CSIDriver of local volumes yet, i.e. once. So an
/// administrator can delete the class.
///
/// # Errors
/// The API rejects the StorageClass or the CSIDriver, or is unreachable.
pub(crate) async fn publish(client: &Client) -> Result<()> {
    let drivers = Api::<CSIDriver>::all(client.clone());
    if drivers
        .get_opt(LOCAL_VOLUME_DRIVER)
        .await
        .context("read the CSIDriver of local volumes")?
        .is_some()
    {
        return Ok(());
    }
    let class: StorageClass = from_value(json!({
        "metadata": {
            "name": "local",
            "annotations": {
                "storageclass.kubernetes.io/is-default-class": "true",
                "kubernetes.io/description": "Directories on the node of the first pod that uses the claim. Sizes are enforced if the node's file \
                     system has project quotas: see the attribute sizeEnforced of the volume.",
            },
        },
        "provisioner": LOCAL_VOLUME_DRIVER,
        "allowVolumeExpansion": true,
        "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer",
    }))?;
    let created = Api::all(client.clone())
        .create(&PostParams::default(), &class)
        .await;
    unless_present(created).context("create the default StorageClass")?;
    let driver: CSIDriver = from_value(json!({
        "metadata": {"name": LOCAL_VOLUME_DRIVER},
        "spec": {
            "attachRequired": false,
            "fsGroupPolicy": "File",
            "volumeLifecycleModes": ["Persistent"],
        },
    }))?;
    unless_present(drivers.create(&PostParams::default(), &driver).await)
        .context("create the CSIDriver")
}

pub(crate) fn unless_present<T>(created: kube::Result<T>) -> kube::Result<()> {
    match created {
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
        created => created.map(drop),
    }
}
