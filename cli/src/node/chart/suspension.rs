//! Has the chart's controller wake all workloads, and scale no more to zero (ADR 413).
//!
//! The Lease is part of the chart, so Helm deletes it only after the controller and its roles. A
//! release without scale to zero has none.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::Request;
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_netmodel::election::NAMESPACE;
use skep_netmodel::sleep::CONDITIONS;
use skep_netmodel::sleep::report::SUSPENSION_LEASE;

/// Suspends scale to zero for `duration`. Returns whether the release has it.
pub(super) async fn begin(client: &Client, duration: Duration) -> Result<bool> {
    let spec = json!({
        "renewTime": MicroTime(jiff::Timestamp::now()),
        "leaseDurationSeconds": i32::try_from(duration.as_secs()).unwrap_or(i32::MAX),
    });
    write(client, spec).await.context("suspend scale to zero")
}

/// Lets workloads sleep again.
pub(super) async fn end(client: &Client) {
    if let Err(error) = write(client, Value::Null).await {
        tracing::warn!(
            %error,
            "failed to resume scale to zero; it resumes when its Lease expires"
        );
    }
}

/// The Services that the controller has not released yet, as `namespace/name`.
pub(super) async fn remaining(client: &Client) -> Result<BTreeSet<String>> {
    // Untyped, because one Service with an unreadable time would fail a typed list.
    let request = Request::new("/api/v1/services").list(&ListParams::default())?;
    let list: Value = client.request(request).await.context("list Services")?;

    let has_state = |service: &&Value| {
        let conditions = service["status"]["conditions"].as_array();
        let mut conditions = conditions.into_iter().flatten();
        conditions.any(|it| CONDITIONS.iter().any(|own| it["type"] == *own))
    };
    let key = |service: &Value| {
        let field = |name: &str| service["metadata"][name].as_str();
        Some(format!("{}/{}", field("namespace")?, field("name")?))
    };
    let services = list["items"].as_array().into_iter().flatten();
    Ok(services.filter(has_state).filter_map(key).collect())
}

/// Returns whether the Lease exists.
async fn write(client: &Client, spec: Value) -> kube::Result<bool> {
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    let patch = Patch::Merge(json!({"spec": spec}));
    let params = PatchParams::default();
    match leases.patch(SUSPENSION_LEASE, &params, &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        patched => patched.map(|_| true),
    }
}
