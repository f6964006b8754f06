//! Bootstrap tokens: Secrets with which nodes join. Each token signs the `cluster-info` ConfigMap,
//! and is deleted when it expires. Upstream: `pkg/controller/bootstrap`.

mod cleaner;
mod signer;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use skep_reconcile::WorkQueue;

pub(crate) use cleaner::run as clean;
pub(crate) use signer::run as sign;

use crate::objects::{ObjectKey, Objects, namespace};

const NAMESPACE: &str = "kube-system";
const TYPE: &str = "bootstrap.kubernetes.io/token";

fn is_token(secret: &Secret) -> bool {
    namespace(secret) == NAMESPACE && secret.type_.as_deref() == Some(TYPE)
}

/// A value of the Secret; empty if it is missing.
fn data<'a>(secret: &'a Secret, key: &str) -> &'a str {
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    value
        .and_then(|value| std::str::from_utf8(&value.0).ok())
        .unwrap_or_default()
}

/// The time until the token expires; `None` if it never does. An invalid time counts as expired.
fn time_left(secret: &Secret, now: Timestamp) -> Option<SignedDuration> {
    let expiration = Some(data(secret, "expiration")).filter(|text| !text.is_empty())?;
    Some(
        expiration
            .parse::<Timestamp>()
            .map_or(SignedDuration::ZERO, |expires| expires.duration_since(now)),
    )
}

/// Enqueues a key for each change of a token.
fn enqueue_on_change(
    secrets: &Objects<Secret>,
    queue: &WorkQueue<ObjectKey>,
    key: fn(&Secret) -> ObjectKey,
) {
    let queue = queue.clone();
    secrets.informer().on_change(move |change| {
        if let Some(secret) = change.latest().filter(|secret| is_token(secret)) {
            queue.add(key(secret), "Secret");
        }
    });
}
