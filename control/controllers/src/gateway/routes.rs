//! The caches of the five kinds of route, behind one interface.

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::core::NamespaceResourceScope;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_informer::{Index, Informers};

use super::api::{GROUP, Route};
use super::caches::index_keys;
use super::run::{set_status, synced_or_undefined};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RouteKind {
    Http,
    Grpc,
    Tls,
    Tcp,
    Udp,
}

/// The kind and the plural of each [`RouteKind`].
const NAMES: [[&str; 2]; 5] = [
    ["HTTPRoute", "httproutes"],
    ["GRPCRoute", "grpcroutes"],
    ["TLSRoute", "tlsroutes"],
    ["TCPRoute", "tcproutes"],
    ["UDPRoute", "udproutes"],
];

impl RouteKind {
    pub(super) const ALL: [Self; 5] = [Self::Http, Self::Grpc, Self::Tls, Self::Tcp, Self::Udp];

    pub(super) fn name(self) -> &'static str {
        NAMES[self as usize][0]
    }

    /// Whether the kernel serves it, without a proxy.
    pub(super) fn is_forwarded(self) -> bool {
        matches!(self, Self::Tcp | Self::Udp)
    }
}

impl Route {
    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(
            self.namespace(),
            self.metadata.name.as_deref().unwrap_or_default(),
        )
    }

    pub(super) fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }
}

/// A route of one kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct Typed<const KIND: usize>(Arc<Route>);

impl<const KIND: usize> k8s_openapi::Resource for Typed<KIND> {
    const API_VERSION: &str = "gateway.networking.k8s.io/v1";
    const GROUP: &str = GROUP;
    const KIND: &str = NAMES[KIND][0];
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = NAMES[KIND][1];
    type Scope = NamespaceResourceScope;
}

impl<const KIND: usize> k8s_openapi::Metadata for Typed<KIND> {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut Arc::make_mut(&mut self.0).metadata
    }
}

/// Gets the old and the new version.
pub(super) type Handler = Box<dyn Fn([Option<&Route>; 2]) + Send + Sync>;

/// The routes of one kind.
pub(super) trait Store: Send + Sync {
    fn get(&self, key: &ObjectKey) -> Option<Arc<Route>>;
    fn list(&self, namespace: &str) -> Vec<Arc<Route>>;
    fn keys(&self) -> Vec<ObjectKey>;
    /// The routes with a reference, as in [`index_keys`].
    fn using(&self, used: &str) -> Vec<Arc<Route>>;
    fn count_using(&self, used: &str) -> usize;
    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference>;
    fn on_change(&self, handler: Handler);
    fn synced<'a>(&'a self, client: &'a kube::Client) -> BoxFuture<'a, ()>;
    fn set_status<'a>(
        &'a self,
        route: Arc<Route>,
        status: &'a Value,
    ) -> BoxFuture<'a, Result<(), Error>>;
    #[cfg(test)]
    fn record(&self, route: Route);
}

struct Cache<const KIND: usize>(Objects<Typed<KIND>>, Index<Typed<KIND>>);

fn untyped<const KIND: usize>(routes: Vec<Arc<Typed<KIND>>>) -> Vec<Arc<Route>> {
    routes.iter().map(|route| Arc::clone(&route.0)).collect()
}

impl<const KIND: usize> Store for Cache<KIND> {
    fn get(&self, key: &ObjectKey) -> Option<Arc<Route>> {
        self.0.get(key).map(|route| Arc::clone(&route.0))
    }

    fn list(&self, namespace: &str) -> Vec<Arc<Route>> {
        untyped(self.0.list(namespace))
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.0.keys()
    }

    fn using(&self, used: &str) -> Vec<Arc<Route>> {
        untyped(self.1.get(used))
    }

    fn count_using(&self, used: &str) -> usize {
        self.1.len(used)
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.0.regarding(key)
    }

    fn on_change(&self, handler: Handler) {
        self.0.informer().on_change(move |change| {
            handler([&change.old, &change.new].map(|it| Some(&*it.as_ref()?.0)));
        });
    }

    fn synced<'a>(&'a self, client: &'a kube::Client) -> BoxFuture<'a, ()> {
        Box::pin(synced_or_undefined(client, &self.0))
    }

    fn set_status<'a>(
        &'a self,
        route: Arc<Route>,
        status: &'a Value,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move { set_status(&self.0, &Typed(route), status).await })
    }

    #[cfg(test)]
    fn record(&self, route: Route) {
        self.0.informer().record(Typed(Arc::new(route)));
    }
}

/// The routes of all kinds.
pub(super) struct Routes([Box<dyn Store>; 5]);

impl Routes {
    pub(super) fn new(informers: &Informers) -> Self {
        fn of<const KIND: usize>(informers: &Informers) -> Box<dyn Store> {
            let objects = Objects::<Typed<KIND>>::namespaced(informers);
            let index = objects.informer().index("uses", |route| uses(&route.0));
            Box::new(Cache(objects, index))
        }
        Self([
            of::<0>(informers),
            of::<1>(informers),
            of::<2>(informers),
            of::<3>(informers),
            of::<4>(informers),
        ])
    }

    pub(super) fn of(&self, kind: RouteKind) -> &dyn Store {
        &*self.0[kind as usize]
    }

    /// The routes of any kind with a reference.
    pub(super) fn using<'a>(
        &'a self,
        used: &'a str,
    ) -> impl Iterator<Item = (RouteKind, Arc<Route>)> + 'a {
        RouteKind::ALL.into_iter().flat_map(|kind| {
            self.of(kind)
                .using(used)
                .into_iter()
                .map(move |it| (kind, it))
        })
    }
}

fn uses(route: &Route) -> Vec<String> {
    let backends = route.spec.rules.iter().flat_map(|rule| rule.references());
    backends
        .chain(&route.spec.parent_refs)
        .flat_map(|reference| index_keys(reference, route.namespace()))
        .collect()
}
