//! The control loop.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams, ObjectMeta};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_httproute::{NAMESPACE, PROXY_ANNOTATION, REPORT_ANNOTATION};
use skep_informer::{Informer, Informers, Recorder};
use skep_reconcile::{Options, Reconciler, WorkQueue};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::caches::{Caches, MADE, ON_DEMAND};
use super::key::Key;
use super::routes::RouteKind;
use super::write::{Change, Write};
use super::{backend_tls, ingress, listener_set, proxies, route, status, triggers};
use crate::context::{Context, now, report, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable};

/// How long a cache may be unsynced before the controller checks that its CRD exists.
const DEFINITION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: Context) {
    let own = Informers::new(context.client.clone(), context.stop.clone());
    let caches = Arc::new(Caches::new(&context.informers, &own));
    let queue = context.queue::<Controller>("gateway");
    triggers::watch(&caches, &queue);
    let client = &context.client;
    let synced = async {
        tokio::join!(
            caches.classes.informer().synced(),
            caches.gateways.informer().synced()
        );
        tokio::join!(
            caches.grants.informer().synced(),
            caches.pools.informer().synced()
        );
        let routes = futures::future::join_all(
            RouteKind::ALL.map(|kind| caches.routes.of(kind).synced(client)),
        );
        tokio::join!(
            routes,
            synced_or_undefined(client, &caches.sets),
            synced_or_undefined(client, &caches.policies)
        );
    };
    if context.stop.run_until_cancelled(synced).await.is_some() {
        let recorder = context.recorder("gateway-controller");
        let controller = Controller {
            caches,
            recorder,
            informers: own,
            queue: queue.clone(),
        };
        // One worker, so that no port on the nodes is assigned twice.
        let options = Options {
            workers: 1,
            backoff_max: Duration::from_secs(30),
            ..context.reconcile.clone()
        };
        context.run_with(controller, queue, options).await;
    }
}

/// Waits for a cache, unless the cluster has the CRDs of a release without its kind or version.
pub(super) async fn synced_or_undefined<K: Writable>(client: &Client, objects: &Objects<K>) {
    let name = format!("{}.{}", K::plural(&()), K::group(&()));
    let version = K::version(&());
    while tokio::time::timeout(DEFINITION_CHECK_INTERVAL, objects.informer().synced())
        .await
        .is_err()
    {
        let params = ListParams::default().fields(&format!("metadata.name={name}"));
        let Ok(found) = Api::<CustomResourceDefinition>::all(client.clone())
            .list(&params)
            .await
        else {
            continue;
        };
        if !found
            .iter()
            .flat_map(|it| &it.spec.versions)
            .any(|it| it.served && it.name == version)
        {
            return tracing::warn!(
                crd = name,
                %version,
                "the CRD lacks this version; its objects are not served"
            );
        }
    }
}

struct Controller {
    caches: Arc<Caches>,
    recorder: Recorder,
    informers: Informers,
    queue: WorkQueue<Key>,
}

pub(super) fn plan(caches: &Caches, key: &Key, now: Timestamp) -> Vec<Write> {
    match key {
        Key::Class(name) => Vec::from_iter(status::plan_class(caches, name, now)),
        Key::Gateway(key) => status::plan_gateway(caches, key, now),
        Key::ListenerSet(key) => listener_set::plan(caches, key, now),
        Key::Route(kind, key) => route::plan(caches, *kind, key, now),
        Key::Policy(key) => Vec::from_iter(backend_tls::plan(caches, key, now)),
        Key::Ingress(key) => ingress::plan(caches, key),
        Key::Ingresses => ingress::plan_listeners(caches),
        Key::Proxies => proxies::plan(caches),
    }
}

/// Regular expressions, keys and large Gateways take a while, and other controllers share the
/// workers.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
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
        keys.extend(
            caches
                .classes
                .keys()
                .into_iter()
                .map(|key| Key::Class(key.name)),
        );
        keys.extend(caches.gateways.keys().into_iter().map(Key::Gateway));
        keys.extend(caches.sets.keys().into_iter().map(Key::ListenerSet));
        for kind in RouteKind::ALL {
            keys.extend(
                caches
                    .routes
                    .of(kind)
                    .keys()
                    .into_iter()
                    .map(|key| Key::Route(kind, key)),
            );
        }
        keys.extend(caches.policies.keys().into_iter().map(Key::Policy));
        keys.extend(caches.ingresses.keys().into_iter().map(Key::Ingress));
        keys.extend(
            caches
                .parts
                .all()
                .iter()
                .filter_map(|secret| Key::of(&secret.metadata)),
        );
        keys.extend(
            caches
                .services_made
                .get(MADE)
                .iter()
                .filter_map(|service| Key::of(&service.metadata)),
        );
        keys
    }

    fn regarding(&self, key: &Key) -> Option<ObjectReference> {
        match key {
            Key::Class(name) => self.caches.classes.regarding(&ObjectKey::new("", name)),
            Key::Gateway(key) => self.caches.gateways.regarding(key),
            Key::ListenerSet(key) => self.caches.sets.regarding(key),
            Key::Route(kind, key) => self.caches.routes.of(*kind).regarding(key),
            Key::Policy(key) => self.caches.policies.regarding(key),
            Key::Ingress(key) => self.caches.ingresses.regarding(key),
            Key::Ingresses | Key::Proxies => None,
        }
    }

    async fn observe(&self, key: &Key) -> Result<Option<Self::Observed>, Error> {
        let caches = &self.caches;
        if caches.policies_using.len(ON_DEMAND) + caches.gateways_using.len(ON_DEMAND) > 0 {
            caches.bundles.get_or_init(|| self.watch("")).await;
        }
        if caches.ingresses_using.len(ON_DEMAND) > 0 {
            caches
                .passwords
                .get_or_init(|| self.watch("type=Opaque"))
                .await;
        }
        for affected in blocking(|| caches.precedence.observe(caches, key)) {
            self.queue.add(affected, "ListenerSet");
        }
        Ok(Some((Arc::clone(&self.caches), key.clone(), now())))
    }

    fn plan((caches, key, now): &Self::Observed) -> Vec<Write> {
        blocking(|| plan(caches, key, *now))
    }

    async fn apply(&self, key: &Key, _: &Self::Observed, plan: &Vec<Write>) -> Result<(), Error> {
        let mut outcome = Ok(());
        for write in plan {
            let written = self.write(write).await.inspect_err(|error| {
                // A quota or a policy may reject the Gateway's Service.
                if let Key::Gateway(key) = key
                    && let Some(gateway) = self.caches.gateways.get(key)
                {
                    report(&self.recorder, gateway.as_ref(), "SyncFailed", error);
                }
            });
            match write {
                // A failure for one node must not keep the others from being served.
                Write::Node(..) | Write::Slice(_) => outcome = outcome.and(written),
                _ => written?,
            }
        }
        outcome
    }
}

impl Controller {
    /// Starts a cache that few clusters need, and waits for it.
    async fn watch<K: Writable>(&self, selector: &'static str) -> Informer<K> {
        let informer = self.informers.selected(selector);
        triggers::watch_referenced(&self.caches, &self.queue, &informer);
        informer.synced().await;
        informer
    }

    async fn write(&self, write: &Write) -> Result<(), Error> {
        let caches = &self.caches;
        match write {
            Write::Namespace => {
                let metadata = ObjectMeta {
                    name: Some(NAMESPACE.to_owned()),
                    ..ObjectMeta::default()
                };
                caches
                    .namespaces
                    .create(&Namespace {
                        metadata,
                        ..Namespace::default()
                    })
                    .await
                    .map(drop)
            }
            Write::Secret(change) => apply(&caches.parts, change).await,
            Write::Service(change) => apply(&caches.services, change).await,
            Write::Slice(change) => apply(&caches.slices, change).await,
            Write::Binding(change) => apply(&caches.bindings, change).await,
            Write::Node(node, is_chosen) => {
                let annotations =
                    json!({PROXY_ANNOTATION: is_chosen.then_some("true"), REPORT_ANNOTATION: null});
                let patch =
                    json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
                caches.nodes.merge(node, &patch).await.map(drop)
            }
            Write::ClassStatus(class, status) => set_status(&caches.classes, class, status).await,
            Write::GatewayStatus(gateway, status) => {
                set_status(&caches.gateways, gateway, status).await
            }
            Write::SetStatus(set, status) => set_status(&caches.sets, set, status).await,
            Write::RouteStatus(kind, route, status) => {
                caches
                    .routes
                    .of(*kind)
                    .set_status(Arc::clone(route), status)
                    .await
            }
            Write::PolicyStatus(policy, status) => {
                set_status(&caches.policies, policy, status).await
            }
            Write::IngressStatus(ingress, status) => {
                set_status(&caches.ingresses, ingress, status).await
            }
            Write::Warning(object, problem) => {
                warning(
                    &self.recorder,
                    (**object).clone(),
                    problem.reason,
                    problem.message.clone(),
                );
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

pub(super) async fn set_status<K: Writable>(
    objects: &Objects<K>,
    object: &K,
    status: &Value,
) -> Result<(), Error> {
    let patch =
        json!({"metadata": {"resourceVersion": object.meta().resource_version}, "status": status});
    objects.merge_status(object, &patch).await.map(drop)
}
