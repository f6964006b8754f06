//! The node's heartbeat: its Lease.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{Api, Patch, PatchParams, PostParams};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;

const NAMESPACE: &str = "kube-node-lease";
const RENEW: Duration = Duration::from_secs(10);
const DURATION_S: i32 = 40;
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(7);

/// Renews the Lease until `stop`. The Node with `node_uid` owns it.
pub(crate) async fn run(
    context: SharedContext,
    node_uid: watch::Receiver<String>,
    stop: CancellationToken,
) {
    let api = Api::<Lease>::namespaced(context.client.clone(), NAMESPACE);
    let mut current: Option<Lease> = None;
    let mut retry = RETRY_MIN;
    loop {
        let uid = node_uid.borrow().clone();
        let renewed = renew(&api, &context.options.node_name, &uid, current.take()).await;
        let is_refused = matches!(&renewed, Err(kube::Error::Api(status)) if status.code < 500);
        context.cache.set_online(renewed.is_ok() || is_refused);
        let wait = match renewed {
            Ok(lease) => {
                current = Some(lease);
                retry = RETRY_MIN;
                RENEW
            }
            Err(error) => {
                tracing::debug!(%error, "failed to renew the node Lease");
                retry = retry.saturating_mul(2).min(RETRY_MAX);
                retry
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Renews a node's existing Lease once, for a daemon whose kubelet does not run yet.
///
/// # Errors
/// The request fails, or the node has no Lease.
pub async fn touch_lease(client: &kube::Client, node: &str) -> Result<(), kube::Error> {
    let patch =
        Patch::Merge(serde_json::json!({"spec": {"renewTime": MicroTime(Timestamp::now())}}));
    Api::<Lease>::namespaced(client.clone(), NAMESPACE)
        .patch(node, &PatchParams::default(), &patch)
        .await
        .map(drop)
}

async fn renew(
    api: &Api<Lease>,
    node: &str,
    node_uid: &str,
    current: Option<Lease>,
) -> Result<Lease, kube::Error> {
    let current = match current {
        Some(lease) => Some(lease),
        None => api.get_opt(node).await?,
    };
    let now = Some(MicroTime(Timestamp::now()));
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.to_owned(),
        uid: node_uid.to_owned(),
        ..OwnerReference::default()
    };
    let Some(mut lease) = current else {
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(node.to_owned()),
                namespace: Some(NAMESPACE.to_owned()),
                owner_references: Some(vec![owner]),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(node.to_owned()),
                lease_duration_seconds: Some(DURATION_S),
                renew_time: now,
                ..LeaseSpec::default()
            }),
        };
        return api.create(&PostParams::default(), &lease).await;
    };
    // The Node may have been recreated with another UID.
    lease.metadata.owner_references = Some(vec![owner]);
    let spec = lease.spec.get_or_insert_default();
    spec.holder_identity = Some(node.to_owned());
    spec.lease_duration_seconds = Some(DURATION_S);
    spec.renew_time = now;
    api.replace(node, &PostParams::default(), &lease).await
}
