//! Reports to a CA rotation that this node and its pods no longer need the old keys.
//!
//! Tokens are replaced by the periodic update of each pod's volumes, which spreads the requests.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use skep_https::{ClusterTrust, TRUST_ANNOTATION};

use crate::context::SharedContext;
use crate::pod::{PodKey, PodWorkers};
use crate::volume::has_stale_token;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Checks between warnings. Volumes are updated more than once in this time.
const CHECKS_PER_WARNING: u32 = 90;

/// Keeps the Node's annotation at the version that it follows. Never returns.
pub(crate) async fn report(context: SharedContext, pods: PodWorkers) {
    pods.listed.cancelled().await;
    let mut trusts = context.options.trust.clone();
    let mut uids = context.node_uid.clone();
    loop {
        let trust = trusts.borrow_and_update().clone();
        let work = async {
            if !trust.version.is_empty() {
                wait_for_tokens(&context, &pods, &trust).await;
                annotate(&context, &trust.version).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = work => {}
            Ok(()) = trusts.changed() => {}
            Ok(()) = uids.changed() => {}
        }
    }
}

async fn wait_for_tokens(context: &SharedContext, pods: &PodWorkers, trust: &ClusterTrust) {
    for checks in 1_u32.. {
        let context = context.clone();
        let pods = pods.pods();
        let trust = trust.clone();
        let stale = tokio::task::spawn_blocking(move || {
            let mut keys = pods.iter().map(|pod| (pod, PodKey::of(pod)));
            keys.find(|(pod, key)| has_stale_token(pod, &context.options.pod_dir(&key.uid), &trust))
                .map(|(_, key)| key)
        });
        match stale.await {
            Ok(None) => return,
            Ok(Some(pod)) if checks.is_multiple_of(CHECKS_PER_WARNING) => {
                tracing::warn!(
                    %pod,
                    "the pod's token was not replaced; the CA rotation waits for it"
                );
            }
            _ => {}
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn annotate(context: &SharedContext, version: &str) {
    let nodes = Api::<Node>::all(context.client.clone());
    let patch = Patch::Merge(json!({"metadata": {"annotations": {TRUST_ANNOTATION: version}}}));
    while let Err(error) = nodes
        .patch(&context.options.node_name, &PatchParams::default(), &patch)
        .await
    {
        tracing::warn!(%error, "failed to annotate the Node; the CA rotation waits for it");
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
