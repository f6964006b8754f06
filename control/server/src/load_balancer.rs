//! The custom resources for the addresses of Services of type LoadBalancer.

use anyhow::{Context as _, Result};
use kube::api::PostParams;
use kube::{Api, Client};

use crate::storage::unless_present;

/// Creates the definitions of LoadBalancerIPPools and BGPPeers, unless the cluster has them.
///
/// # Errors
/// Errors of the API.
pub(crate) async fn publish(client: &Client) -> Result<()> {
    let peers = serde_json::from_str(include_str!("bgp_peers.json"))?;
    for (kinds, definition) in
        [("LoadBalancerIPPools", skep_controllers::load_balancer_ip_pools()?), ("BGPPeers", peers)]
    {
        let created = Api::all(client.clone()).create(&PostParams::default(), &definition).await;
        unless_present(created).with_context(|| format!("create the definition of {kinds}"))?;
    }
    Ok(())
}
