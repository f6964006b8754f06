//! The controller. Its keys are quotas.

use std::fmt::Debug;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::api::ListParams;
use kube::core::NamespaceResourceScope;
use kube::{Api, Client};
use skep_admission::Amounts;
use skep_admission::quota::GroupResource;
use skep_reconcile::{Options, Reconciler, WorkQueue};
use skep_registry::{ApiObject, TypedObject};

use super::monitor::QuotaMonitor;
use super::plan::{self, CLAIMS, DEVICE_CLAIMS, PODS, SERVICES};
use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, namespace, with_keys_of};

/// A terminating pod stops counting when its grace period ends, and no watch reports that.
/// Upstream: `--resource-quota-sync-period`.
const RESYNC: Duration = Duration::from_mins(5);

pub(crate) async fn run(context: Context) {
    let queue = context.queue::<Controller>("resourcequota");
    let quotas: Objects<ResourceQuota> = Objects::namespaced(&context.informers);
    let monitor = QuotaMonitor::new(context.client.clone(), quotas.clone(), queue.clone());
    let keys = queue.clone();
    quotas.informer().on_change(move |change| {
        let hard = |quota: &ResourceQuota| {
            (
                plan::hard(quota),
                quota.status.as_ref().and_then(|s| s.hard.clone()),
            )
        };
        // `status.used` changes with every charge and is ignored.
        if let Some(new) = &change.new
            && change.old.as_ref().is_none_or(|old| hard(old) != hard(new))
        {
            keys.add(ObjectKey::of(new.as_ref()), "ResourceQuota");
        }
    });
    enqueue_on_release(
        &Objects::<Pod>::namespaced(&context.informers),
        PODS,
        &quotas,
        &queue,
    );
    enqueue_on_release(
        &Objects::<Service>::namespaced(&context.informers),
        SERVICES,
        &quotas,
        &queue,
    );
    // A cancelled expansion releases storage.
    enqueue_on_release(
        &Objects::<PersistentVolumeClaim>::namespaced(&context.informers),
        CLAIMS,
        &quotas,
        &queue,
    );
    let controller = Controller {
        client: context.client.clone(),
        quotas,
        monitor: monitor.clone(),
    };
    let options = Options {
        resync: RESYNC,
        ..context.reconcile.clone()
    };
    tokio::join!(
        monitor.run(context.stop.clone()),
        context.run_with(controller, queue, options)
    );
}

/// Enqueues the quotas of a namespace when one of its objects is deleted, changes its usage, or
/// leaves the quota's scope.
fn enqueue_on_release<K: Writable + ApiObject>(
    objects: &Objects<K>,
    resource: GroupResource<'static>,
    quotas: &Objects<ResourceQuota>,
    queue: &WorkQueue<ObjectKey>,
) {
    let quotas = quotas.clone();
    let queue = queue.clone();
    objects.informer().on_change(move |change| {
        let Some(old) = &change.old else { return };
        let quotas = quotas.list(namespace(old.as_ref()));
        if quotas.is_empty() {
            return;
        }
        let usage = |object| resource.usage(object, Timestamp::UNIX_EPOCH);
        let old = TypedObject(old.as_ref().clone());
        let new = change
            .new
            .as_ref()
            .map(|new| TypedObject(new.as_ref().clone()));
        let new = new.as_ref().filter(|new| usage(*new) == usage(&old));
        let is_charged = |quota: &ResourceQuota| !resource.names(&plan::hard(quota)).is_empty();
        let is_kept = |quota: &ResourceQuota| {
            new.is_some_and(|new| resource.is_within(quota, new) == resource.is_within(quota, &old))
        };
        for quota in quotas
            .iter()
            .filter(|quota| is_charged(quota) && !is_kept(quota))
        {
            queue.add(ObjectKey::of(quota.as_ref()), resource.plural);
        }
    });
}

struct Controller {
    client: Client,
    quotas: Objects<ResourceQuota>,
    monitor: QuotaMonitor,
}

struct Observed {
    quota: ResourceQuota,
    measured: Amounts,
}

impl Controller {
    async fn measure<K>(
        &self,
        quota: &ResourceQuota,
        resource: GroupResource<'_>,
    ) -> Result<Amounts, Error>
    where
        K: ApiObject + kube::Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Debug,
    {
        if resource.names(&plan::hard(quota)).is_empty() {
            return Ok(Amounts::default());
        }
        let api: Api<K> = Api::namespaced(self.client.clone(), namespace(quota));
        let objects = match api.list(&ListParams::default()).await {
            Ok(list) => list.items,
            // The resource is not served.
            Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
            Err(source) => return Err(failed("list", quota, source)),
        };
        Ok(plan::measure(quota, resource, objects, Timestamp::now()))
    }
}

fn failed(verb: &'static str, quota: &ResourceQuota, source: kube::Error) -> Error {
    Error::api(
        verb,
        format!("objects counted by ResourceQuota {}", ObjectKey::of(quota)),
        source,
    )
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Option<Box<ResourceQuota>>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(quotas);

    // Read the quota first: if something is charged after that, the status update fails with a
    // conflict.
    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let api: Api<ResourceQuota> = Api::namespaced(self.client.clone(), &key.namespace);
        let found = api
            .get_opt(&key.name)
            .await
            .map_err(|source| Error::api("get", format!("ResourceQuota {key}"), source))?;
        let Some(quota) = found.filter(|quota| quota.metadata.deletion_timestamp.is_none()) else {
            return Ok(None);
        };
        let mut measured = self.measure::<Pod>(&quota, PODS).await?;
        measured.add(&self.measure::<Service>(&quota, SERVICES).await?);
        measured.add(
            &self
                .measure::<PersistentVolumeClaim>(&quota, CLAIMS)
                .await?,
        );
        measured.add(&self.measure::<ResourceClaim>(&quota, DEVICE_CLAIMS).await?);
        for name in plan::counted_names(&quota) {
            let number = self.monitor.count_objects(&key.namespace, &name).await;
            if let Some((resource, number)) =
                number.map_err(|source| failed("count", &quota, source))?
            {
                let resource = GroupResource {
                    group: &resource.group,
                    plural: &resource.plural,
                };
                measured.add(&plan::count(&quota, resource, number));
            }
        }
        Ok(Some(Observed { quota, measured }))
    }

    fn plan(observed: &Observed) -> Option<Box<ResourceQuota>> {
        plan::plan(&observed.quota, &observed.measured).map(Box::new)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Option<Box<ResourceQuota>>,
    ) -> Result<(), Error> {
        let Some(planned) = plan else { return Ok(()) };
        self.quotas
            .update_status(&observed.quota, |quota| {
                quota.status.clone_from(&planned.status);
            })
            .await
    }
}
