//! The part of the control plane that Skep's network needs in another cluster (ADR 351).

use std::time::Duration;

use anyhow::Result;
use futures::FutureExt as _;
use kube::Client;
use skep_controllers::{Controller, Options, ScaleToZeroAddon};
use skep_informer::Informers;
use tokio_util::sync::CancellationToken;

use crate::leader_election::Candidate;
use crate::{cluster_policy, load_balancer};

const LEASE: &str = "skep-network-controller";
/// Nodes cannot list their inputs while a CRD is missing, so a deleted one is created again.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// The optional work of the chart's controller.
#[derive(Clone, Debug, Default)]
pub struct ChartFeatures {
    /// Set if workloads are scaled to zero.
    pub scale_to_zero: Option<ScaleToZeroAddon>,
    /// Whether Services are imported from linked clusters.
    pub multicluster: bool,
}

impl ChartFeatures {
    fn controllers(&self) -> Vec<Controller> {
        let scaling = self.scale_to_zero.as_ref().map(|_| Controller::ScaleToZero);
        let importing = self.multicluster.then_some(Controller::MultiCluster);
        scaling.into_iter().chain(importing).collect()
    }
}

/// Keeps the network's CRDs in place. While it holds its Lease, it assigns load balancer addresses,
/// and runs the `features`. Returns when `stop` is cancelled, or the Lease is lost.
///
/// # Errors
/// The controller has panicked.
pub async fn run_network_controller(
    client: Client,
    identity: String,
    features: ChartFeatures,
    stop: CancellationToken,
) -> Result<()> {
    let publish = async {
        loop {
            if let Err(error) = load_balancer::publish(&client).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to create the CRDs; retrying"
                );
            }
            cluster_policy::publish(&client).await;
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    };
    let mut enabled = features.controllers();
    enabled.push(Controller::ServiceLb);
    tokio::select! {
        never = publish => never,
        led = lead(&client, identity, &enabled, features.scale_to_zero, &stop) => led,
    }
}

/// Runs the `features`, if there are any, whenever it holds the controller's Lease, until `stop`.
/// It is for the modes whose controller has other work that must go on without the Lease.
///
/// # Errors
/// The controller has panicked.
pub async fn run_chart_features(
    client: Client,
    identity: String,
    features: ChartFeatures,
    stop: CancellationToken,
) -> Result<()> {
    let enabled = features.controllers();
    while !enabled.is_empty() && !stop.is_cancelled() {
        let term = stop.child_token();
        let _ends = term.clone().drop_guard();
        lead(
            &client,
            identity.clone(),
            &enabled,
            features.scale_to_zero.clone(),
            &term,
        )
        .await?;
    }
    Ok(())
}

async fn lead(
    client: &Client,
    identity: String,
    enabled: &[Controller],
    scale_to_zero_addon: Option<ScaleToZeroAddon>,
    stop: &CancellationToken,
) -> Result<()> {
    let others = Controller::ALL
        .into_iter()
        .filter(|it| !enabled.contains(it));
    let options = Options {
        disabled: others.collect(),
        scale_to_zero_addon,
        ..Options::default()
    };
    let informers = Informers::new(client.clone(), stop.clone());
    let controllers = skep_controllers::run(informers, options, stop.clone());
    let candidate = Candidate::new(client.clone(), LEASE, LEASE, identity, stop);
    candidate.lead(stop, controllers.map(Ok)).await
}

/// Keeps the CRD of ClusterNetworkPolicy in place, for the mode `chained`. Never returns.
pub async fn publish_cluster_policy(client: Client) {
    loop {
        cluster_policy::publish_for_pods(&client).await;
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
}
