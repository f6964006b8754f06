//! Deletes expired bootstrap tokens.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ObjectReference, Secret};
use kube::api::DeleteParams;
use skep_reconcile::{Reconciler, Requeue};
use tracing::info;

use super::{enqueue_on_change, is_token, time_left};
use crate::context::{self, Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects};

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        secrets: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("tokencleaner");
    enqueue_on_change(&controller.secrets, &queue, ObjectKey::of);
    context.run(controller, queue).await;
}

struct Controller {
    secrets: Objects<Secret>,
}

struct Observed {
    secret: Arc<Secret>,
    now: Timestamp,
}

#[derive(Debug, PartialEq)]
enum Plan {
    Keep,
    Wait(SignedDuration),
    Delete,
}

fn plan(observed: &Observed) -> Plan {
    match time_left(&observed.secret, observed.now) {
        None => Plan::Keep,
        Some(left) if left.is_positive() => Plan::Wait(left),
        Some(_) => Plan::Delete,
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        self.secrets
            .all()
            .iter()
            .filter(|secret| is_token(secret))
            .map(|secret| ObjectKey::of(&**secret))
            .collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.secrets.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let secret = self.secrets.get(key).filter(|secret| is_token(secret));
        Ok(secret.map(|secret| Observed { secret, now: now() }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, key: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        if *plan == Plan::Delete {
            info!(secret = %key, "deleting an expired bootstrap token");
            self.secrets
                .delete(&observed.secret, DeleteParams::default())
                .await?;
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(match plan {
            Plan::Wait(left) => Requeue::After(context::wait(*left)),
            _ => Requeue::No,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn expired_or_invalid_tokens_are_deleted() {
        let planned = |expiration: &str| {
            let secret = json!({
                "data": {"expiration": k8s_openapi::ByteString(expiration.as_bytes().to_vec())},
            });
            let secret = Arc::new(from_value(secret).unwrap());
            plan(&Observed {
                secret,
                now: "2026-01-01T00:00:00Z".parse().unwrap(),
            })
        };
        assert_eq!(planned(""), Plan::Keep);
        assert_eq!(
            planned("2026-01-01T00:01:00Z"),
            Plan::Wait(SignedDuration::from_mins(1))
        );
        assert_eq!(planned("2026-01-01T00:00:00Z"), Plan::Delete);
        assert_eq!(planned("soon"), Plan::Delete);
    }
}
