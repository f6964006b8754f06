//! Maps object changes to the keys to enqueue.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::Service;
use skep_informer::{Change, Informer};
use skep_reconcile::WorkQueue;

use super::api::{BackendTLSPolicy, Gateway, ListenerSet, Route};
use super::caches::{Caches, MADE, rank, service_of};
use super::condition::holds;
use super::ingress::tls::is_default_certificate;
use super::key::Key;
use super::route::CompetingRoutes;
use super::routes::RouteKind;
use super::{backend_tls, exposure, hosts, proxies, route};
use crate::objects::{ObjectKey, Objects, Writable, name, namespace};

/// Adds keys to the queue.
struct Waker<'a> {
    caches: &'a Arc<Caches>,
    queue: &'a WorkQueue<Key>,
    cause: &'static str,
}

impl Waker<'_> {
    fn key(&self, key: Key) {
        if key.is_valid() {
            self.queue.add(key, self.cause);
        }
    }

    /// The route, and what shows it: the status of its backends' policies, and for a forwarded one
    /// the Service of its Gateway.
    fn route(&self, kind: RouteKind, route: &Route) {
        self.key(Key::Route(kind, route.key()));
        if kind.is_forwarded() {
            return self.parents(route);
        }
        for backend in route.spec.rules.iter().flat_map(|rule| rule.references()) {
            self.policies(&format!("Service/{}", backend.key(route.namespace())));
        }
    }

    /// The Gateways and ListenerSets that count a route.
    fn parents(&self, route: &Route) {
        for parent in &route.spec.parent_refs {
            let key = parent.key(route.namespace());
            match parent.kind.as_str() {
                "Gateway" => self.key(Key::Gateway(key)),
                _ => self
                    .caches
                    .sets
                    .get(&key)
                    .iter()
                    .for_each(|set| self.set(set)),
            }
        }
    }

    fn route_change(&self, kind: RouteKind, [old, new]: [Option<&Route>; 2]) {
        // Counting takes all routes of a parent, so it is left out when only rules change.
        let attachment = |route: &Route| {
            (
                serde_json::json!([route.spec.parent_refs, route.spec.hostnames]),
                route::is_accepted(route),
            )
        };
        let is_moved = old.map(attachment) != new.map(attachment);
        for route in old.into_iter().chain(new) {
            self.route(kind, route);
            if is_moved {
                self.parents(route);
                self.route_rivals(kind, route);
            }
        }
    }

    /// The routes from which an accepted route can take a hostname. Many are searched in the
    /// background.
    fn route_rivals(&self, kind: RouteKind, route: &Route) {
        let Some(competing) =
            CompetingRoutes::of(kind, route).filter(|_| route::is_accepted(route))
        else {
            return;
        };
        let caches = Arc::clone(self.caches);
        let own = rank(&route.metadata);
        self.queue.add_selecting(
            &route.metadata,
            competing.candidates(&caches),
            self.cause,
            move |_| {
                let younger = competing.find(&caches, |it| rank(&it.metadata) > own);
                younger
                    .iter()
                    .map(|it| Key::Route(competing.kind, it.key()))
                    .collect()
            },
        );
    }

    /// The Gateway, its ListenerSets, and the routes of both.
    fn gateway(&self, gateway: &Gateway) {
        let key = ObjectKey::of(gateway);
        self.caches.precedence.invalidate(&key);
        self.users(&format!("Gateway/{key}"));
        self.sets_of(&key)
            .iter()
            .for_each(|set| self.users(&format!("ListenerSet/{}", ObjectKey::of(&**set))));
        self.key(Key::Gateway(key));
    }

    fn sets_of(&self, gateway: &ObjectKey) -> Vec<Arc<ListenerSet>> {
        self.caches.sets_using.get(&format!("Gateway/{gateway}"))
    }

    /// The ListenerSet, and the Gateway that opens its ports.
    fn set(&self, set: &ListenerSet) {
        self.key(Key::ListenerSet(ObjectKey::of(set)));
        self.key(Key::Gateway(set.spec.parent_ref.key(namespace(set))));
    }

    /// Also its routes if it `is_new`. The reconcile finds the other ListenerSets that it affects.
    fn set_change(&self, set: &ListenerSet, is_new: bool) {
        if is_new {
            self.caches
                .precedence
                .invalidate(&set.spec.parent_ref.key(namespace(set)));
            self.users(&format!("ListenerSet/{}", ObjectKey::of(set)));
        }
        self.set(set);
    }

    /// The policy, and what uses its Services.
    fn policy(&self, policy: &BackendTLSPolicy) {
        self.key(Key::Policy(ObjectKey::of(policy)));
        for used in backend_tls::targets(policy).map(|(service, _)| format!("Service/{service}")) {
            self.policies(&used);
            self.users(&used);
        }
    }

    fn policies(&self, used: &str) {
        self.caches
            .policies_using
            .get(used)
            .iter()
            .for_each(|it| self.key(Key::Policy(ObjectKey::of(it.as_ref()))));
    }

    /// Everything with this index key, except policies.
    fn users(&self, used: &str) {
        let Caches {
            gateways_using,
            sets_using,
            routes,
            ingresses_using,
            ..
        } = &**self.caches;
        for gateway in gateways_using
            .get(used)
            .iter()
            .map(|it| ObjectKey::of(it.as_ref()))
        {
            // Their parts have the Gateway's CAs and client certificate.
            self.sets_of(&gateway).iter().for_each(|set| self.set(set));
            self.key(Key::Gateway(gateway));
        }
        sets_using.get(used).iter().for_each(|set| self.set(set));
        routes
            .using(used)
            .for_each(|(kind, route)| self.route(kind, &route));
        ingresses_using
            .get(used)
            .iter()
            .for_each(|it| self.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
    }

    /// The ListenerSets and routes of a namespace whose labels have changed.
    fn namespace(&self, name: &str) {
        self.caches
            .sets
            .list(name)
            .iter()
            .for_each(|set| self.set_change(set, true));
        for kind in RouteKind::ALL {
            self.caches
                .routes
                .of(kind)
                .list(name)
                .iter()
                .for_each(|it| self.route_change(kind, [None, Some(it)]));
        }
    }

    /// The Ingresses of other namespaces that depend on who owns a host, and those of its own that
    /// pass it through.
    fn competing(&self, host: &str, own: &str) {
        self.users(&format!("Passes/{own}/{host}"));
        let users = self.caches.ingresses_using.get(&format!("Uses/{host}"));
        users
            .iter()
            .filter(|it| namespace(it.as_ref()) != own)
            .for_each(|it| self.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
    }

    fn ingresses(&self) {
        self.key(Key::Ingresses);
        self.caches
            .ingresses
            .keys()
            .into_iter()
            .for_each(|key| self.key(Key::Ingress(key)));
    }

    /// The proxies, and every key whose Service points at them.
    fn exposures(&self) {
        self.key(Key::Proxies);
        for key in self
            .caches
            .services_made
            .get(MADE)
            .iter()
            .filter_map(|it| Key::of(&it.metadata))
        {
            if let Key::Gateway(gateway) = &key {
                self.sets_of(gateway)
                    .iter()
                    .filter(|set| !holds(&set.status, "Programmed"))
                    .for_each(|set| self.set(set));
            }
            self.key(key);
        }
    }

    fn service(&self, change: &Change<Service>) {
        let Some(service) = change.latest() else {
            return;
        };
        let used = format!("Service/{}", ObjectKey::of(service.as_ref()));
        self.users(&used);
        self.policies(&used);
        let Some(key) = change.each().find_map(|service| Key::of(&service.metadata)) else {
            return;
        };
        if key == Key::Ingresses
            && matters(change, |old, new| {
                exposure::facts(old) != exposure::facts(new)
            })
        {
            self.ingresses();
        }
        self.key(key);
        self.key(Key::Proxies);
        // Another Service may be waiting for these ports on the nodes.
        if change
            .old
            .as_ref()
            .is_some_and(|old| !exposure::external_ips(old).is_empty())
        {
            self.exposures();
        }
    }
}

/// The caches own the handlers, so these must not own the caches.
struct Triggers(Weak<Caches>, WorkQueue<Key>);

impl Triggers {
    fn on<K: Writable>(
        &self,
        objects: &Objects<K>,
        cause: &'static str,
        wake: fn(&Waker<'_>, &Change<K>),
    ) {
        let waker = self.waker(cause);
        objects
            .informer()
            .on_change(move |change| waker(&|waker| wake(waker, change)));
    }

    /// A function that calls its argument, unless the controller has stopped.
    fn waker(&self, cause: &'static str) -> impl Fn(&dyn Fn(&Waker<'_>)) + Send + Sync + use<> {
        let caches = self.0.clone();
        let queue = self.1.clone();
        move |wake| {
            caches.upgrade().iter().for_each(|caches| {
                wake(&Waker {
                    caches,
                    queue: &queue,
                    cause,
                });
            });
        }
    }
}

/// For a cache of ConfigMaps or Secrets.
pub(super) fn watch_referenced<K: Writable>(
    caches: &Arc<Caches>,
    queue: &WorkQueue<Key>,
    informer: &Informer<K>,
) {
    let waker = Triggers(Arc::downgrade(caches), queue.clone()).waker("reference");
    informer.on_change(move |change| {
        let Some(used) = change
            .latest()
            .map(|it| format!("{}/{}", K::kind(&()), ObjectKey::of(&**it)))
        else {
            return;
        };
        waker(&|wake| {
            wake.users(&used);
            wake.caches
                .policies_using
                .get(&used)
                .iter()
                .for_each(|policy| wake.policy(policy));
        });
    });
}

/// Whether the object was created or deleted, or `differs` holds for its two versions.
fn matters<K>(change: &Change<K>, differs: impl Fn(&K, &K) -> bool) -> bool {
    change
        .old
        .as_ref()
        .zip(change.new.as_ref())
        .is_none_or(|(old, new)| differs(old, new))
}

/// Whether the UID, the spec or the annotations differ.
fn is_edited<K: Writable>(old: &K, new: &K) -> bool {
    old.meta().uid != new.meta().uid
        || (old.meta().generation, &old.meta().annotations)
            != (new.meta().generation, &new.meta().annotations)
}

pub(super) fn watch(caches: &Arc<Caches>, queue: &WorkQueue<Key>) {
    let triggers = Triggers(Arc::downgrade(caches), queue.clone());
    watch_gateway_api(caches, &triggers);
    watch_others(caches, &triggers);
}

fn watch_gateway_api(caches: &Caches, triggers: &Triggers) {
    triggers.on(&caches.classes, "GatewayClass", |wake, change| {
        let Some(class) = change.latest().map(|class| name(class.as_ref())) else {
            return;
        };
        wake.key(Key::Class(class.to_owned()));
        wake.caches
            .gateways_using
            .get(&format!("GatewayClass/{class}"))
            .iter()
            .for_each(|it| wake.gateway(it));
    });
    triggers.on(&caches.gateways, "Gateway", |wake, change| {
        match change.latest() {
            Some(it) if matters(change, is_edited) => wake.gateway(it),
            Some(it) => wake.key(Key::Gateway(ObjectKey::of(it.as_ref()))),
            None => {}
        }
    });
    triggers.on(&caches.sets, "ListenerSet", |wake, change| {
        change
            .each()
            .for_each(|set| wake.set_change(set, matters(change, is_edited)));
    });
    for kind in RouteKind::ALL {
        let waker = triggers.waker(kind.name());
        caches.routes.of(kind).on_change(Box::new(move |change| {
            waker(&|wake| wake.route_change(kind, change));
        }));
    }
    triggers.on(
        &caches.policies,
        "BackendTLSPolicy",
        |wake, change| match matters(change, is_edited) {
            true => change.each().for_each(|policy| wake.policy(policy)),
            false => change
                .each()
                .for_each(|policy| wake.key(Key::Policy(ObjectKey::of(&**policy)))),
        },
    );
    triggers.on(&caches.grants, "ReferenceGrant", |wake, change| {
        change
            .latest()
            .into_iter()
            .for_each(|it| wake.users(&format!("ReferenceGrant/{}", namespace(it.as_ref()))));
    });
}

fn watch_others(caches: &Caches, triggers: &Triggers) {
    triggers.on(&caches.namespaces, "Namespace", |wake, change| {
        if let Some(it) = change
            .latest()
            .filter(|_| matters(change, |a, b| a.metadata.labels != b.metadata.labels))
        {
            wake.namespace(name(it.as_ref()));
        }
    });
    triggers.on(&caches.ingress_classes, "IngressClass", |wake, _| {
        wake.ingresses();
    });
    triggers.on(&caches.ingresses, "Ingress", |wake, change| {
        wake.key(Key::Ingresses);
        change
            .latest()
            .into_iter()
            .for_each(|it| wake.key(Key::Ingress(ObjectKey::of(it.as_ref()))));
        if matters(change, |old, new| {
            old.spec != new.spec || old.metadata.annotations != new.metadata.annotations
        }) {
            change.each().for_each(|it| {
                hosts::claimed(it)
                    .into_iter()
                    .for_each(|host| wake.competing(host, namespace(&**it)));
            });
        }
    });
    triggers.on(&caches.certificates, "Secret", |wake, change| {
        let Some(secret) = change.latest().map(|it| ObjectKey::of(it.as_ref())) else {
            return;
        };
        wake.users(&format!("Secret/{secret}"));
        if is_default_certificate(wake.caches, &secret) {
            wake.key(Key::Ingresses);
        }
    });
    triggers.on(&caches.services, "Service", |wake, change| {
        wake.service(change);
    });
    triggers.on(&caches.parts, "Secret", |wake, change| {
        let [old, new] = [&change.old, &change.new].map(|part| {
            part.iter()
                .flat_map(|part| hosts::owned(part))
                .collect::<BTreeSet<_>>()
        });
        if let Some(Key::Ingress(owner)) = change.latest().and_then(|it| Key::of(&it.metadata)) {
            old.symmetric_difference(&new)
                .for_each(|host| wake.competing(host, &owner.namespace));
        }
        change
            .each()
            .filter_map(|it| Key::of(&it.metadata))
            .for_each(|key| wake.key(key));
    });
    triggers.on(&caches.slices, "EndpointSlice", |wake, change| {
        for used in change
            .each()
            .filter_map(|it| service_of(it))
            .map(|service| format!("Service/{service}"))
        {
            let routes = [RouteKind::Tcp, RouteKind::Udp]
                .map(|kind| wake.caches.routes.of(kind).using(&used));
            routes
                .iter()
                .flatten()
                .for_each(|route| wake.parents(route));
        }
        change
            .each()
            .filter_map(|it| Key::of(&it.metadata))
            .for_each(|key| wake.key(key));
    });
    triggers.on(&caches.pools, "LoadBalancerIPPool", |wake, _| {
        wake.exposures();
    });
    triggers.on(&caches.bindings, "RoleBinding", |wake, _| wake.exposures());
    triggers.on(&caches.nodes, "Node", |wake, change| {
        let is_used = wake.caches.services_made.len(MADE) > 0;
        if is_used
            && matters(change, |old, new| {
                proxies::facts(old) != proxies::facts(new)
            })
        {
            wake.exposures();
        }
    });
}
