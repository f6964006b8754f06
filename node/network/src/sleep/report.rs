//! Writes the node's report for the controller to its Lease (ADR 411).

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_netmodel::election::NAMESPACE;
use skep_netmodel::sleep::report::{ANNOTATION, LEASE_PREFIX, Report};
use tokio::time::{sleep, timeout};

use crate::services::ServiceTables;

const FIELD_MANAGER: &str = "skep-network";
/// The pause after a write. Changes meanwhile go into one write.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which a Lease that someone has deleted is restored. Other writes of the same
/// report store nothing.
const RESYNC_INTERVAL: Duration = Duration::from_mins(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns.
pub(crate) async fn run(tables: Arc<ServiceTables>, client: Client, node: String) {
    let mut reports = tables.sleepers.report.subscribe();
    // A node that has nothing to say needs no Lease.
    drop(reports.wait_for(|it| *it != Report::default()).await);

    let mut node_uid = None;
    loop {
        let report = reports.borrow_and_update().encode();
        let written = timeout(
            REQUEST_TIMEOUT,
            write(&client, &node, &mut node_uid, report),
        )
        .await;
        if let Err(error) = written.context("timed out").flatten() {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to report the use of Services that scale to zero; retrying"
            );
            node_uid = None;
            sleep(RETRY_INTERVAL).await;
            continue;
        }

        sleep(WRITE_PAUSE).await;
        if timeout(RESYNC_INTERVAL, reports.changed()).await.is_err() {
            // The Node may have been registered anew.
            node_uid = None;
        }
    }
}

async fn write(
    client: &Client,
    node: &str,
    node_uid: &mut Option<String>,
    report: String,
) -> Result<()> {
    if node_uid.is_none() {
        // The chart's role allows no `get`.
        let own = ListParams::default().fields(&format!("metadata.name={node}"));
        let listed = Api::<Node>::all(client.clone()).list(&own).await?;
        *node_uid = listed
            .items
            .first()
            .context("the Node does not exist")?
            .uid();
    }

    let name = format!("{LEASE_PREFIX}{node}");
    let lease = Patch::Apply(json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "annotations": {ANNOTATION: report},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": node, "uid": node_uid}],
        },
        "spec": {"holderIdentity": node},
    }));
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    leases.patch(&name, &params, &lease).await?;
    Ok(())
}
