//! Resources that quotas count by number of objects. They are found by discovery, and watched only
//! while a quota counts them.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ResourceQuota;
use kube::api::{DynamicObject, ListParams};
use kube::core::{ApiResource, PartialObjectMeta};
use kube::{Api, Client};
use parking_lot::Mutex;
use skep_admission::quota::{GroupResource, count_name};
use skep_informer::WatchEvent;
use skep_reconcile::{CancellationToken, WorkQueue};
use tokio::sync::Notify;
use tracing::debug;

use super::plan;
use crate::garbagecollector;
use crate::objects::{ObjectKey, Objects};
use crate::watches::{Watches, watch_metadata};

/// How often discovery runs.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);

/// Resources by their names in quotas, e.g. `count/deployments.apps`.
#[derive(Clone)]
pub(crate) struct QuotaMonitor {
    client: Client,
    quotas: Objects<ResourceQuota>,
    queue: WorkQueue<ObjectKey>,
    known: Arc<Mutex<HashMap<String, Arc<ApiResource>>>>,
    wanted: Arc<Notify>,
}

impl QuotaMonitor {
    pub(crate) fn new(
        client: Client,
        quotas: Objects<ResourceQuota>,
        queue: WorkQueue<ObjectKey>,
    ) -> Self {
        Self {
            client,
            quotas,
            queue,
            known: Arc::default(),
            wanted: Arc::new(Notify::new()),
        }
    }

    /// The number of objects in a namespace; `None` if the resource is not known yet.
    pub(crate) async fn count_objects(
        &self,
        namespace: &str,
        name: &str,
    ) -> kube::Result<Option<(Arc<ApiResource>, i64)>> {
        let found = self.known.lock().get(name).cloned();
        let Some(resource) = found else {
            self.wanted.notify_one();
            return Ok(None);
        };
        let api: Api<PartialObjectMeta<DynamicObject>> =
            Api::namespaced_with(self.client.clone(), namespace, resource.as_ref());
        // The server returns `remainingItemCount` for lists without a selector.
        let page = api.list_metadata(&ListParams::default().limit(1)).await?;
        let more = page.metadata.remaining_item_count.unwrap_or(0);
        let here = i64::try_from(page.items.len()).unwrap_or(i64::MAX);
        Ok(Some((resource, here.saturating_add(more))))
    }

    /// Watches the resources that quotas count, until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut watches = Watches::new(stop.clone());
        loop {
            match garbagecollector::deletable_resources(&self.client).await {
                Ok(served) => {
                    let named = served
                        .iter()
                        .filter(|served| served.namespaced)
                        .map(|served| {
                            let resource = &served.resource;
                            (
                                count_name(GroupResource {
                                    group: &resource.group,
                                    plural: &resource.plural,
                                }),
                                Arc::clone(resource),
                            )
                        });
                    let named: HashMap<_, _> = named.collect();
                    // Before the watches start, because a quota that they enqueue needs the
                    // resource.
                    self.known.lock().clone_from(&named);
                    let counted = self.quotas.all();
                    let counted = counted
                        .iter()
                        .flat_map(|quota| plan::monitored_names(quota));
                    watches.sync(counted.filter(|name| named.contains_key(name)), |name| {
                        let monitor = self.clone();
                        let resource = Arc::clone(&named[name]);
                        let name = name.clone();
                        move || monitor.clone().watch(name.clone(), Arc::clone(&resource))
                    });
                }
                Err(error) => debug!(%error, "discovery failed"),
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.wanted.notified() => {}
                () = tokio::time::sleep(DISCOVERY_PERIOD) => {}
            }
        }
    }

    /// Enqueues the quotas of a namespace when an object is deleted, and all quotas after a new
    /// list, because deletions may have been missed.
    async fn watch(self, name: String, resource: Arc<ApiResource>) {
        let mut events = pin!(watch_metadata(self.client.clone(), &resource));
        while let Some(event) = events.next().await {
            match event {
                WatchEvent::Delete(object) => self.enqueue(Some(&object.namespace), &name),
                WatchEvent::InitDone(_) => self.enqueue(None, &name),
                WatchEvent::Init | WatchEvent::Apply(_) => {}
            }
        }
    }

    fn enqueue(&self, namespace: Option<&str>, name: &str) {
        let quotas = namespace.map_or_else(
            || self.quotas.all(),
            |namespace| self.quotas.list(namespace),
        );
        for quota in quotas
            .iter()
            .filter(|quota| plan::monitored_names(quota).iter().any(|own| own == name))
        {
            self.queue.add(ObjectKey::of(quota.as_ref()), "count");
        }
    }
}
