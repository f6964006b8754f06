//! The control loop.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use kube::api::{DeleteParams, ObjectMeta};
use serde_json::{Value, json};
use skep_httproute::{NAMESPACE, PROXY_ANNOTATION, REPORT_ANNOTATION};
use skep_informer::{Informers, Recorder, reference};
use skep_reconcile::{Options, Reconciler};

use super::caches::{Caches, MADE};
use super::key::Key;
use super::write::{Change, Write};
use super::{ingress, proxies, route, status, triggers};
use crate::context::{Context, now, report, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable};

pub(crate) async fn run(context: Context) {
    let own = Informers::new(context.client.clone(), context.stop.clone());
    let caches = Arc::new(Caches::new(&context.informers, &own));
    let queue = context.queue::<Controller>("gateway");
    triggers::watch(&caches, &queue);
    if own.synced().await {
        let controller = Controller { caches, recorder: context.recorder("gateway-controller") };
        // One worker, so that no port on the nodes is assigned twice.
        let options = Options { workers: 1, backoff_max: Duration::from_secs(30), ..context.reconcile.clone() };
        context.run_with(controller, queue, options).await;
    }
}

struct Controller {
    caches: Arc<Caches>,
    recorder: Recorder,
}

pub(super) fn plan(caches: &Caches, key: &Key, now: Timestamp) -> Vec<Write> {
    match key {
        Key::Class(name) => Vec::from_iter(status::plan_class(caches, name, now)),
        Key::Gateway(key) => status::plan_gateway(caches, key, now),
        Key::Route(key) => route::plan(caches, key, now),
        Key::Ingress(key) => ingress::plan(caches, key),
        Key::Ingresses => ingress::plan_listeners(caches),
        Key::Proxies => proxies::plan(caches),
    }
}

impl Reconciler for Controller {
    type Key = Key;
    /// References can point anywhere, so the plan reads the caches directly.
    type Observed = (Arc<Caches>, Key, Timestamp);
    type Plan = Vec<Write>;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<Key> {
        let caches = &self.caches;
        let mut keys = vec![Key::Ingresses, Key::Proxies];
        keys.extend(caches.classes.keys().into_iter().map(|key| Key::Class(key.name)));
        keys.extend(caches.gateways.keys().into_iter().map(Key::Gateway));
        keys.extend(caches.routes.keys().into_iter().map(Key::Route));
        keys.extend(caches.ingresses.keys().into_iter().map(Key::Ingress));
        keys.extend(caches.parts.all().iter().filter_map(|secret| Key::of(&secret.metadata)));
        keys.extend(caches.services_made.get(MADE).iter().filter_map(|service| Key::of(&service.metadata)));
        keys
    }

    fn regarding(&self, key: &Key) -> Option<ObjectReference> {
        match key {
            Key::Class(name) => self.caches.classes.regarding(&ObjectKey::new("", name)),
            Key::Gateway(key) => self.caches.gateways.regarding(key),
            Key::Route(key) => self.caches.routes.regarding(key),
            Key::Ingress(key) => self.caches.ingresses.regarding(key),
            Key::Ingresses | Key::Proxies => None,
        }
    }

    async fn observe(&self, key: &Key) -> Result<Option<Self::Observed>, Error> {
        Ok(Some((Arc::clone(&self.caches), key.clone(), now())))
    }

    fn plan((caches, key, now): &Self::Observed) -> Vec<Write> {
        plan(caches, key, *now)
    }

    async fn apply(&self, key: &Key, _: &Self::Observed, plan: &Vec<Write>) -> Result<(), Error> {
        for write in plan {
            self.write(write).await.inspect_err(|error| {
                // A quota or a policy may reject the Gateway's Service.
                if let Key::Gateway(key) = key
                    && let Some(gateway) = self.caches.gateways.get(key)
                {
                    report(&self.recorder, gateway.as_ref(), "SyncFailed", error);
                }
            })?;
        }
        Ok(())
    }
}

impl Controller {
    async fn write(&self, write: &Write) -> Result<(), Error> {
        let caches = &self.caches;
        match write {
            Write::Namespace => {
                let metadata = ObjectMeta { name: Some(NAMESPACE.to_owned()), ..ObjectMeta::default() };
                caches.namespaces.create(&Namespace { metadata, ..Namespace::default() }).await.map(drop)
            }
            Write::Secret(change) => apply(&caches.parts, change).await,
            Write::Service(change) => apply(&caches.services, change).await,
            Write::Slice(change) => apply(&caches.slices, change).await,
            Write::Binding(change) => apply(&caches.bindings, change).await,
            Write::Node(node, is_chosen) => {
                let annotations = json!({PROXY_ANNOTATION: is_chosen.then_some("true"), REPORT_ANNOTATION: null});
                let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
                caches.nodes.merge(node, &patch).await.map(drop)
            }
            Write::ClassStatus(class, status) => set_status(&caches.classes, class, status).await,
            Write::GatewayStatus(gateway, status) => set_status(&caches.gateways, gateway, status).await,
            Write::RouteStatus(route, status) => set_status(&caches.routes, route, status).await,
            Write::IngressStatus(ingress, status) => set_status(&caches.ingresses, ingress, status).await,
            Write::Warning(ingress, problem) => {
                warning(&self.recorder, reference(ingress.as_ref()), problem.reason, problem.message.clone());
                Ok(())
            }
        }
    }
}

async fn apply<K: Writable>(objects: &Objects<K>, change: &Change<K>) -> Result<(), Error> {
    match change {
        Change::Create(object) => objects.create(object).await.map(drop),
        Change::Replace(object) => objects.replace(object).await.map(drop),
        Change::Delete(object) => objects.delete(object, DeleteParams::default()).await,
    }
}

async fn set_status<K: Writable>(objects: &Objects<K>, object: &K, status: &Value) -> Result<(), Error> {
    let patch = json!({"metadata": {"resourceVersion": object.meta().resource_version}, "status": status});
    objects.merge_status(object, &patch).await.map(drop)
}
