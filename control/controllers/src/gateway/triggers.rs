//! Maps object changes to the keys to enqueue.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::Service;
use skep_informer::Change;
use skep_reconcile::WorkQueue;

use super::api::{Gateway, HTTPRoute};
use super::caches::{Caches, MADE};
use super::key::Key;
use super::{exposure, hosts, proxies, route};
use crate::objects::{ObjectKey, Objects, Writable, name, namespace};

/// Adds keys to the queue.
struct Waker<'a> {
    caches: &'a Caches,
    queue: &'a WorkQueue<Key>,
    cause: &'static str,
}

impl Waker<'_> {
    fn key(&self, key: Key) {
        self.queue.add(key, self.cause);
    }

    /// The route, and the Gateways that count it.
    fn route(&self, route: &HTTPRoute) {
        self.key(Key::Route(ObjectKey::of(route)));
        route::parents(route).for_each(|parent| self.key(Key::Gateway(parent.key(namespace(route)))));
    }

    /// The Gateway, and its routes.
    fn gateway(&self, gateway: &Gateway) {
        self.key(Key::Gateway(ObjectKey::of(gateway)));
        self.users(&format!("Gateway/{}", ObjectKey::of(gateway)));
    }

    /// Everything with this index key.
    fn users(&self, used: &str) {
        let Caches { gateways_using, routes_using, ingresses_using, .. } = self.caches;
        gateways_using.get(used).iter().for_each(|it| self.key(Key::Gateway(ObjectKey::of(it.as_ref()))));
        routes_using.get(used).iter().for_each(|it| self.key(Key::Route(ObjectKey::of(it.as_ref()))));
        ingresses_using.get(used).iter().for_each(|it| self.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
    }

    /// The Ingresses of other namespaces that depend on who owns a host.
    fn rivals(&self, host: &str, own: &str) {
        let users = self.caches.ingresses_using.get(&format!("Uses/{host}"));
        users
            .iter()
            .filter(|it| namespace(it.as_ref()) != own)
            .for_each(|it| self.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
    }

    fn ingresses(&self) {
        self.key(Key::Ingresses);
        self.caches.ingresses.keys().into_iter().for_each(|key| self.key(Key::Ingress(key)));
    }

    /// The proxies, and every key whose Service points at them.
    fn exposures(&self) {
        self.key(Key::Proxies);
        self.caches.services_made.get(MADE).iter().filter_map(|it| Key::of(&it.metadata)).for_each(|key| self.key(key));
    }

    fn service(&self, change: &Change<Service>) {
        let Some(service) = change.latest() else { return };
        self.users(&format!("Service/{}", ObjectKey::of(service.as_ref())));
        let Some(key) = change.each().find_map(|service| Key::of(&service.metadata)) else { return };
        if key == Key::Ingresses {
            self.ingresses();
        }
        self.key(key);
        self.key(Key::Proxies);
        // Another Service may be waiting for these ports on the nodes.
        if change.old.as_ref().is_some_and(|old| !exposure::external_ips(old).is_empty()) {
            self.exposures();
        }
    }
}

/// The caches own the handlers, so these must not own the caches.
struct Triggers(Weak<Caches>, WorkQueue<Key>);

impl Triggers {
    fn on<K: Writable>(&self, objects: &Objects<K>, cause: &'static str, wake: fn(&Waker<'_>, &Change<K>)) {
        let (caches, queue) = (self.0.clone(), self.1.clone());
        objects.informer().on_change(move |change| {
            if let Some(caches) = caches.upgrade() {
                wake(&Waker { caches: &caches, queue: &queue, cause }, change);
            }
        });
    }
}

/// Whether the object was created or deleted, or `differs` holds for its two versions.
fn matters<K>(change: &Change<K>, differs: impl Fn(&K, &K) -> bool) -> bool {
    change.old.as_ref().zip(change.new.as_ref()).is_none_or(|(old, new)| differs(old, new))
}

pub(super) fn watch(caches: &Arc<Caches>, queue: &WorkQueue<Key>) {
    let triggers = Triggers(Arc::downgrade(caches), queue.clone());
    triggers.on(&caches.classes, "GatewayClass", |wake, change| {
        let Some(class) = change.latest().map(|class| name(class.as_ref())) else { return };
        wake.key(Key::Class(class.to_owned()));
        wake.caches.gateways_using.get(&format!("GatewayClass/{class}")).iter().for_each(|it| wake.gateway(it));
    });
    triggers.on(&caches.gateways, "Gateway", |wake, change| match change.latest() {
        Some(it) if matters(change, |old, new| old.metadata.generation != new.metadata.generation) => wake.gateway(it),
        Some(it) => wake.key(Key::Gateway(ObjectKey::of(it.as_ref()))),
        None => {}
    });
    triggers.on(&caches.routes, "HTTPRoute", |wake, change| change.each().for_each(|route| wake.route(route)));
    triggers.on(&caches.grants, "ReferenceGrant", |wake, change| {
        change.latest().into_iter().for_each(|it| wake.users(&format!("ReferenceGrant/{}", namespace(it.as_ref()))));
    });
    triggers.on(&caches.namespaces, "Namespace", |wake, change| {
        if let Some(it) = change.latest().filter(|_| matters(change, |a, b| a.metadata.labels != b.metadata.labels)) {
            wake.caches.routes.list(name(it.as_ref())).iter().for_each(|route| wake.route(route));
        }
    });
    triggers.on(&caches.ingress_classes, "IngressClass", |wake, _| wake.ingresses());
    triggers.on(&caches.ingresses, "Ingress", |wake, change| {
        wake.key(Key::Ingresses);
        change.latest().into_iter().for_each(|it| wake.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
        if matters(change, |old, new| old.spec != new.spec || old.metadata.annotations != new.metadata.annotations) {
            change
                .each()
                .for_each(|it| hosts::claimed(it).into_iter().for_each(|host| wake.rivals(host, namespace(&**it))));
        }
    });
    triggers.on(&caches.certificates, "Secret", |wake, change| {
        change.latest().into_iter().for_each(|it| wake.users(&format!("Secret/{}", ObjectKey::of(it.as_ref()))));
    });
    triggers.on(&caches.services, "Service", |wake, change| wake.service(change));
    triggers.on(&caches.parts, "Secret", |wake, change| {
        let [old, new] = [&change.old, &change.new]
            .map(|part| part.iter().flat_map(|part| hosts::owned(part)).collect::<BTreeSet<_>>());
        if let Some(Key::Ingress(owner)) = change.latest().and_then(|it| Key::of(&it.metadata)) {
            old.symmetric_difference(&new).for_each(|host| wake.rivals(host, &owner.namespace));
        }
        change.each().filter_map(|it| Key::of(&it.metadata)).for_each(|key| wake.key(key));
    });
    triggers.on(&caches.slices, "EndpointSlice", |wake, change| {
        change.each().filter_map(|it| Key::of(&it.metadata)).for_each(|key| wake.key(key));
    });
    triggers.on(&caches.pools, "LoadBalancerIPPool", |wake, _| wake.exposures());
    triggers.on(&caches.bindings, "RoleBinding", |wake, _| wake.exposures());
    triggers.on(&caches.nodes, "Node", |wake, change| {
        let is_used = wake.caches.services_made.len(MADE) > 0;
        if is_used && matters(change, |old, new| proxies::facts(old) != proxies::facts(new)) {
            wake.exposures();
        }
    });
}
