//! The custom resources for the addresses of Services of type LoadBalancer, for egress
//! addresses, and for the links to other clusters.

use anyhow::{Context as _, Result};
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use serde_json::Value;

use crate::definition::{selector, with};
use crate::storage::unless_present;

/// The CRDs that nodes watch. The files give only the description of `nodeSelector`.
const FOR_NODES: [&str; 3] = [
    include_str!("bgp_peers.json"),
    include_str!("l2_announcements.json"),
    include_str!("egress_addresses.json"),
];

/// Creates the CRDs if they are missing.
///
/// # Errors
/// The API rejects a CRD, or is unreachable.
pub(crate) async fn publish(client: &Client) -> Result<()> {
    let mut definitions = vec![
        skep_controllers::load_balancer_ip_pools()?,
        skep_multicluster::link_definition(),
    ];
    for text in FOR_NODES {
        let mut definition: Value = serde_json::from_str(text)?;
        let spec = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
            ["spec"];
        let described = &mut spec["properties"]["nodeSelector"];
        *described = with(selector(), "description", described["description"].take());
        definitions.push(skep_codec::from_value(definition)?);
    }
    for definition in definitions {
        let created = Api::all(client.clone())
            .create(&PostParams::default(), &definition)
            .await;
        unless_present(created).with_context(|| format!("create CRD {}", definition.name_any()))?;
    }
    Ok(())
}
