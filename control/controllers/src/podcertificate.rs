//! Deletes old PodCertificateRequests, decided or not. Upstream:
//! `pkg/controller/certificates/cleaner`.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use kube::api::DeleteParams;
use skep_reconcile::{Reconciler, Requeue};

use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};

/// A node that still waits for its certificate then sends a new request.
const RETENTION: SignedDuration = SignedDuration::from_mins(15);

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        requests: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("podcertificaterequestcleaner");
    controller
        .requests
        .enqueue_on_change(&queue, "PodCertificateRequest");
    context.run(controller, queue).await;
}

struct Controller {
    requests: Objects<PodCertificateRequest>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = (Arc<PodCertificateRequest>, Timestamp);
    /// The time until the request is deleted; `None` if it is due.
    type Plan = Option<SignedDuration>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(requests);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        let request = self
            .requests
            .get(key)
            .filter(|request| request.metadata.deletion_timestamp.is_none());
        Ok(request.map(|request| (request, now())))
    }

    fn plan((request, now): &Self::Observed) -> Self::Plan {
        let created = request
            .metadata
            .creation_timestamp
            .as_ref()
            .map_or(*now, |time| time.0);
        Some(RETENTION.saturating_sub(now.duration_since(created)))
            .filter(SignedDuration::is_positive)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        (request, _): &Self::Observed,
        left: &Self::Plan,
    ) -> Result<(), Error> {
        if left.is_none() {
            self.requests.delete(request, DeleteParams::default()).await
        } else {
            Ok(())
        }
    }

    async fn report(
        &self,
        _: &ObjectKey,
        _: &Self::Observed,
        left: &Self::Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(left.map_or(Requeue::No, |left| Requeue::After(wait(left))))
    }
}
