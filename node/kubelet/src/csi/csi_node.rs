//! The CSINode object: the node's drivers and their node IDs. The topology that a driver reports
//! becomes Node labels.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::json;

use super::Registered;
use crate::context::SharedContext;

/// Writes the registered drivers to the API, if they differ there.
pub(crate) async fn write(context: &SharedContext, node_uid: &str) -> Result<(), kube::Error> {
    let name = &context.options.node_name;
    let registered = context.drivers.all();
    let labels: BTreeMap<&String, &String> = registered.values().flat_map(segments).collect();
    if !labels.is_empty() {
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        Api::<Node>::all(context.client.clone())
            .patch(name, &PatchParams::default(), &patch)
            .await?;
    }
    let drivers = registered
        .iter()
        .map(|(name, driver)| entry(name, driver))
        .collect();
    let api = Api::<CSINode>::all(context.client.clone());
    let Some(mut csi_node) = api.get_opt(name).await? else {
        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: name.clone(),
            uid: node_uid.to_owned(),
            ..OwnerReference::default()
        };
        let metadata = ObjectMeta {
            name: Some(name.clone()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };
        let node = CSINode {
            metadata,
            spec: CSINodeSpec { drivers },
            status: None,
        };
        return api.create(&PostParams::default(), &node).await.map(drop);
    };
    if csi_node.spec.drivers == drivers {
        return Ok(());
    }
    csi_node.spec.drivers = drivers;
    api.replace(name, &PostParams::default(), &csi_node)
        .await
        .map(drop)
}

fn segments(driver: &Registered) -> impl Iterator<Item = (&String, &String)> {
    driver
        .info
        .accessible_topology
        .iter()
        .flat_map(|topology| &topology.segments)
}

fn entry(name: &str, driver: &Registered) -> CSINodeDriver {
    let mut keys: Vec<String> = segments(driver).map(|(key, _)| key.clone()).collect();
    keys.sort();
    let count = i32::try_from(driver.info.max_volumes_per_node)
        .ok()
        .filter(|count| *count > 0);
    CSINodeDriver {
        name: name.to_owned(),
        node_id: driver.info.node_id.clone(),
        topology_keys: Some(keys).filter(|keys| !keys.is_empty()),
        allocatable: count.map(|count| VolumeNodeResources { count: Some(count) }),
    }
}
