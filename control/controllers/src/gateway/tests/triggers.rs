use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use skep_reconcile::{Options, Reconciler, WorkQueue};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::*;
use crate::error::Error;

/// Reports the keys that it is called for.
struct Probe(UnboundedSender<Key>);

impl Reconciler for Probe {
    type Key = Key;
    type Observed = ();
    type Plan = ();
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<Key> {
        Vec::new()
    }

    fn regarding(&self, _: &Key) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, key: &Key) -> Result<Option<()>, Error> {
        Ok(self.0.send(key.clone()).ok())
    }

    fn plan((): &()) {}

    async fn apply(&self, _: &Key, (): &(), (): &()) -> Result<(), Error> {
        Ok(())
    }
}

struct Watch(WorkQueue<Key>, UnboundedReceiver<Key>);

impl Watch {
    fn start(caches: &Arc<Caches>) -> Self {
        let options = Options {
            workers: 1,
            ..Options::default()
        };
        let queue = WorkQueue::new("test", &options);
        let (sender, keys) = unbounded_channel();
        crate::gateway::triggers::watch(caches, &queue);
        tokio::spawn(skep_reconcile::run(
            Arc::new(Probe(sender)),
            queue.clone(),
            options,
            |_, _| {},
            CancellationToken::new(),
        ));
        Self(queue, keys)
    }

    async fn next(&mut self) -> Key {
        tokio::time::timeout(Duration::from_secs(60), self.1.recv())
            .await
            .unwrap()
            .unwrap()
    }

    /// Whether the handlers themselves have enqueued a key of the namespace `a`.
    async fn has(&mut self, wanted: &Key) -> bool {
        let end = Key::Policy(ObjectKey::new("a", "end"));
        let mut found = false;
        self.0.add(end.clone(), "test");
        loop {
            match self.next().await {
                key if key == end => return found,
                key => found |= key == *wanted,
            }
        }
    }
}

#[tokio::test]
async fn ingresses_follow_the_addresses_of_their_service_but_not_its_ports() {
    let caches = Arc::new(caches());
    put(&caches.ingresses, "a/web", json!({}));
    let mut watch = Watch::start(&caches);
    for (port, ip, expected) in [
        (80, "192.0.2.1", true),
        (443, "192.0.2.1", false),
        (443, "192.0.2.2", true),
    ] {
        let service = json!({
            "metadata": {"annotations": {"ingress.skep.io/source": "ingresses"}},
            "spec": {"ports": [{"port": port}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip}]}},
        });
        put(&caches.services, "skep-ingress/ingress", service);
        assert_eq!(
            watch.has(&Key::Ingress(ObjectKey::new("a", "web"))).await,
            expected,
            "{port} {ip}"
        );
    }
}

#[tokio::test]
async fn many_rivals_are_searched_outside_the_handler() {
    let caches = Arc::new(caches());
    let accepted = json!({
        "controllerName": GATEWAY_CONTROLLER,
        "conditions": [{"type": "Accepted", "status": "True"}],
    });
    let route = |host: &str| {
        let parent = json!({"group": GROUP, "kind": "Gateway", "name": "front"});
        json!({
            "spec": {"parentRefs": [parent], "hostnames": [host]},
            "status": {"parents": [accepted]},
        })
    };
    let [rival, ..] = ["b", "c", "d", "e", "f"]
        .map(|name| put_route(&caches, RouteKind::Grpc, name, route(name)));
    let mut watch = Watch::start(&caches);
    put_route(&caches, RouteKind::Http, "a", route("b"));
    assert!(!watch.has(&rival).await);
    assert_eq!(watch.next().await, rival);
}

#[tokio::test]
async fn one_pass_decides_the_conflicts_of_all_listener_sets_of_a_gateway() {
    let caches = Arc::new(caches());
    let _watch = Watch::start(&caches);
    let spec =
        json!({"gatewayClassName": "skep", "allowedListeners": {"namespaces": {"from": "Same"}}});
    ["a/front", "a/other"]
        .iter()
        .for_each(|key| put(&caches.gateways, key, json!({"spec": spec})));
    let set = |name: &str, parent: &str, generation: u8, hostname: &str| {
        let [parent, front] =
            [parent, "front"].map(|name| json!({"group": GROUP, "kind": "Gateway", "name": name}));
        let listener = json!({
            "port": 80,
            "protocol": "HTTP",
            "hostname": hostname,
            "tls": {"certificateRefs": [front]},
        });
        let spec = json!({"parentRef": parent, "listeners": [listener]});
        put(
            &caches.sets,
            &format!("a/{name}"),
            json!({"metadata": {"generation": generation}, "spec": spec}),
        );
        Key::ListenerSet(ObjectKey::new("a", name))
    };
    let observe = |key| caches.precedence.observe(&caches, key);
    let has_conflict =
        |key| reasons(&status(&caches, key)["listeners"][0]).contains("HostnameConflict");
    set("0", "other", 1, "x");
    let keys = [("1", "x"), ("2", "x"), ("3", "y")]
        .map(|(name, hostname)| set(name, "front", 1, hostname));
    assert_eq!(observe(&keys[0]).len(), 2);
    assert_eq!(keys.each_ref().map(has_conflict), [false, true, false]);

    set("1", "front", 1, "z");
    assert_eq!(observe(&keys[0]), [], "only a new generation causes a pass");
    set("1", "front", 2, "z");
    assert!(
        plan(&caches, &keys[0], Timestamp::UNIX_EPOCH).is_empty(),
        "the verdict is for another generation"
    );
    assert_eq!(observe(&keys[0]), keys[1..2]);
    assert_eq!(keys.each_ref().map(has_conflict), [false; 3]);
}
