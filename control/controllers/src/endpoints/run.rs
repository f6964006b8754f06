//! The controller. Its keys are Services.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Endpoints, ObjectReference};
use kube::api::DeleteParams;
use parking_lot::Mutex;
use skep_reconcile::Reconciler;

use super::plan::{self, Observed, Plan, is_own};
use crate::context::{Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects};
use crate::selection::Selection;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        selection: Selection::new(&context.informers),
        endpoints: Objects::namespaced(&context.informers),
        abandoned: Arc::default(),
    };
    let queue = context.queue::<Controller>("endpoints");
    let endpoints = controller.endpoints.clone();
    let abandoned = Arc::clone(&controller.abandoned);
    controller
        .selection
        .services
        .informer()
        .on_change(move |change| {
            let (Some(service), None) = (&change.old, &change.new) else {
                return;
            };
            let key = ObjectKey::of(service.as_ref());
            if let Some(endpoints) = endpoints.get(&key) {
                abandoned.lock().insert(key, endpoints.metadata.uid.clone());
            }
        });
    controller.selection.enqueue_on_change(&queue);
    controller.endpoints.enqueue_on_change(&queue, "Endpoints");
    context.run(controller, queue).await;
}

struct Controller {
    selection: Selection,
    endpoints: Objects<Endpoints>,
    /// The UIDs of the Endpoints that existed when their Service was deleted.
    abandoned: Arc<Mutex<HashMap<ObjectKey, Option<String>>>>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    /// All Services, and the Endpoints of deleted ones.
    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = self.selection.services.keys();
        let own = self.endpoints.all();
        keys.extend(
            own.iter()
                .filter(|endpoints| is_own(endpoints))
                .map(|endpoints| ObjectKey::of(endpoints.as_ref())),
        );
        keys
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.selection.services.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let service = self.selection.services.get(key);
        let pods = service
            .as_ref()
            .map(|service| self.selection.pods_of(service))
            .unwrap_or_default();
        let endpoints = self.endpoints.get(key);
        let mut abandoned = self.abandoned.lock();
        let is_abandoned = service.is_none()
            && endpoints
                .as_ref()
                .is_some_and(|it| abandoned.get(key) == Some(&it.metadata.uid));
        if !is_abandoned {
            abandoned.remove(key);
        }
        Ok(Some(Observed {
            service,
            pods,
            endpoints,
            is_abandoned,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, _: &Observed, plan: &Plan) -> Result<(), Error> {
        match plan {
            Plan::Nothing => Ok(()),
            Plan::Create(endpoints) => match self.endpoints.create(endpoints).await {
                Err(error) if error.is_namespace_terminating() => Ok(()),
                result => result.map(|_| ()),
            },
            Plan::Update(endpoints) => self.endpoints.replace(endpoints).await.map(|_| ()),
            Plan::Delete(endpoints) => {
                self.endpoints
                    .delete(endpoints, DeleteParams::default())
                    .await
            }
        }
    }
}
