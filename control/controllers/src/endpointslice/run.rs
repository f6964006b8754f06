//! The controller. Its keys are Services.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::DeleteParams;
use skep_informer::{Index, Recorder, reference};
use skep_reconcile::{Reconciler, Requeue, WorkQueue};

use super::plan::{self, CONTROLLER, MANAGED_BY, Observed, Plan, SERVICE_NAME};
use crate::context::{Context, now, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, with_keys_of};
use crate::pod;
use crate::selection::Selection;
use crate::service::managed_selector;

const ZONE: &str = "topology.kubernetes.io/zone";

pub(crate) async fn run(context: Context) {
    let slices: Objects<EndpointSlice> = Objects::namespaced(&context.informers);
    let of_service = by_service(&slices);
    let controller = Controller {
        selection: Selection::new(&context.informers),
        slices,
        of_service,
        nodes: Objects::cluster(&context.informers),
        recorder: context.recorder("endpoint-slice-controller"),
    };
    let queue = context.queue::<Controller>("endpointslice");
    watch(&controller, &queue);
    context.run(controller, queue).await;
}

/// The slices of this controller, by `namespace/name` of their Service.
pub(crate) fn by_service(slices: &Objects<EndpointSlice>) -> Index<EndpointSlice> {
    slices.informer().index("service", |slice| {
        service_of(slice, CONTROLLER)
            .iter()
            .map(ObjectKey::to_string)
            .collect()
    })
}

struct Controller {
    selection: Selection,
    slices: Objects<EndpointSlice>,
    /// The slices that this controller manages, by Service.
    of_service: Index<EndpointSlice>,
    nodes: Objects<Node>,
    recorder: Recorder,
}

fn watch(controller: &Controller, queue: &WorkQueue<ObjectKey>) {
    controller.selection.enqueue_on_change(queue);
    let keys = queue.clone();
    controller.slices.informer().on_change(move |change| {
        for service in change
            .each()
            .filter_map(|slice| service_of(slice, CONTROLLER))
        {
            keys.add(service, "EndpointSlice");
        }
    });
}

/// The Service of a slice; `None` if another controller manages the slice.
pub(super) fn service_of(slice: &EndpointSlice, controller: &str) -> Option<ObjectKey> {
    let labels = slice.metadata.labels.as_ref()?;
    labels
        .get(MANAGED_BY)
        .filter(|keeper| *keeper == controller)?;
    Some(ObjectKey::new(namespace(slice), labels.get(SERVICE_NAME)?))
}

impl Plan {
    /// Creates slices before it deletes others, so that no endpoint is missing in between.
    pub(super) async fn apply(&self, slices: &Objects<EndpointSlice>) -> Result<(), Error> {
        for slice in &self.create {
            match slices.create(slice).await {
                Err(error) if error.is_namespace_terminating() => return Ok(()),
                result => result?,
            };
        }
        for slice in &self.update {
            slices.replace(slice).await?;
        }
        for slice in &self.delete {
            slices.delete(slice, DeleteParams::default()).await?;
        }
        Ok(())
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(selection.services);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(service) = self.selection.services.get(key) else {
            return Ok(None);
        };
        if managed_selector(&service).is_none() || service.metadata.deletion_timestamp.is_some() {
            return Ok(None);
        }
        let mut slices = self.of_service.get(&key.to_string());
        slices.retain(|slice| slice.metadata.deletion_timestamp.is_none());
        slices.sort_by(|a, b| name(a.as_ref()).cmp(name(b.as_ref())));
        let pods = self.selection.pods_of(&service);
        let zone = |node: &str| {
            let node = self.nodes.get(&ObjectKey::new("", node))?;
            Some((
                name(node.as_ref()).to_owned(),
                node.metadata.labels.as_ref()?.get(ZONE)?.clone(),
            ))
        };
        let zones = pods
            .iter()
            .filter_map(|pod| zone(pod::node_name(pod)?))
            .collect();
        Ok(Some(Observed {
            pods,
            service,
            slices,
            zones,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, _: &Observed, plan: &Plan) -> Result<(), Error> {
        plan.apply(&self.slices).await
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        _: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        if let Err(error) = applied
            && !error.is_conflict()
        {
            let message = format!(
                "Error updating Endpoint Slices for Service {key}: {}",
                error.answer()
            );
            let service = reference(observed.service.as_ref());
            warning(
                &self.recorder,
                service,
                "FailedToUpdateEndpointSlices",
                message,
            );
        }
        Ok(Requeue::No)
    }
}
