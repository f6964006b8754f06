//! The Lease with which a daemon renews its claim to serve a node (ADR 397).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use skep_netmodel::election::{HEARTBEAT_PREFIX, NAMESPACE};

use super::status::COMPONENT;
use crate::own_node::{NodeState, SERVING_LABEL};

/// The claim in the kernel lasts this much longer than the Lease, so that a Node does not say
/// `Serving` when its programs have stood aside.
pub(super) const KERNEL_MARGIN: Duration = Duration::from_secs(15);
/// Renewals within the claim's timeout, as for the kubelet's Lease.
const RENEWALS: u32 = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A daemon's Lease.
pub(super) struct Heartbeat {
    leases: Api<Lease>,
    node: String,
    timeout: Duration,
    /// When the last renewal that succeeded was sent.
    renewed: Option<Instant>,
}

impl Heartbeat {
    pub(super) fn new(client: &Client, node: &str, timeout: Duration) -> Self {
        Self {
            leases: Api::namespaced(client.clone(), NAMESPACE),
            node: node.to_owned(),
            timeout,
            renewed: None,
        }
    }

    pub(super) fn interval(&self) -> Duration {
        self.timeout.checked_div(RENEWALS).unwrap_or_default()
    }

    /// Whether the controller may have withdrawn the claim.
    pub(super) fn has_lapsed(&self) -> bool {
        self.renewed.is_none_or(|at| at.elapsed() >= self.timeout)
    }

    /// Renews the Lease if that is due. A failure is logged.
    pub(super) async fn renew(&mut self, node: &NodeState) {
        if self
            .renewed
            .is_some_and(|at| at.elapsed() < self.interval())
        {
            return;
        }
        let sent = Instant::now();
        match self.write(node).await {
            Ok(()) => self.renewed = Some(sent),
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to renew the node's Lease; kube-proxy returns if it expires"
            ),
        }
    }

    async fn write(&self, node: &NodeState) -> Result<()> {
        let name = format!("{HEARTBEAT_PREFIX}{}", self.node);
        let owner =
            |uid| json!({"apiVersion": "v1", "kind": "Node", "name": self.node, "uid": uid});
        let owners: Vec<_> = node.uid.iter().map(owner).collect();
        let lease = Patch::Apply(json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": name, "labels": {SERVING_LABEL: "true"}, "ownerReferences": owners},
            "spec": {
                "holderIdentity": self.node,
                "leaseDurationSeconds": self.timeout.as_secs(),
                "renewTime": MicroTime(jiff::Timestamp::now()),
            },
        }));

        let params = PatchParams::apply(COMPONENT).force();
        let written = self.leases.patch(&name, &params, &lease);
        tokio::time::timeout(REQUEST_TIMEOUT, written)
            .await
            .context("timed out")??;
        Ok(())
    }
}
