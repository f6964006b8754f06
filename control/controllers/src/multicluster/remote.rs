//! The mirror of a linked cluster's objects, and the task that fills it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, future};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::client::Body;
use kube::{Client, Resource};
use parking_lot::Mutex;
use serde_json::json;
use skep_informer::{
    Index, Informer, ListWatch, RawObject, Representation, WatchEvent, Watchable, describe,
    list_and_watch_within,
};
use skep_multicluster::{LinkPath, LinkSpec, ServiceExport};
use skep_netmodel::slice::Slice;
use tokio::time::{sleep, timeout};

/// The bytes of the objects of one kind that are kept of a linked cluster's agreed namespaces.
/// Further objects are skipped with an Event.
#[doc(alias = "limit")]
const MIRROR_BYTES_MAX: usize = 128 << 20;
/// The bytes of one watch event or page from a linked cluster. With more, the request fails.
#[doc(alias = "limit")]
const LINK_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// What an object takes besides its JSON.
const OBJECT_OVERHEAD_BYTES: usize = 1 << 10;
/// A watch sends nothing, so only requests show that the server is gone.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that a mirror depends on.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Origin {
    /// Only with the server, the path and the namespaces.
    link: LinkSpec,
    token: String,
    ca: Vec<u8>,
}

/// The objects of a linked cluster. They stay while its API server is away.
pub(super) struct Remote {
    pub(super) origin: Origin,
    pub(super) exports: Informer<ServiceExport>,
    pub(super) services: Informer<Service>,
    pub(super) slices: Informer<Slice>,
    /// By `namespace/name` of their Service.
    pub(super) service_slices: Index<Slice>,
    /// Only for the path Tunnel.
    pub(super) nodes: Informer<Node>,
    /// Why the last request failed.
    failure: Mutex<Option<String>>,
}

/// How a mirror tells the controller what no cache shows.
pub(super) trait Listener: Sync {
    /// The result of [`Remote::failure`] has changed.
    fn on_health(&self);
    /// The first lists are complete.
    fn on_synced(&self);
    /// An object is left out.
    fn on_skipped(&self, message: String);
}

/// Admits the objects of one watch.
#[derive(Default)]
struct Budget {
    sizes: HashMap<(String, String), usize>,
    total: usize,
}

impl Origin {
    pub(super) fn new(link: &LinkSpec, token: &[u8], ca: &[u8]) -> Self {
        Self {
            link: LinkSpec {
                server: link.server.clone(),
                path: link.path,
                namespaces: link.namespaces.clone(),
                ..LinkSpec::default()
            },
            token: String::from_utf8_lossy(token).trim().to_owned(),
            ca: ca.to_vec(),
        }
    }

    /// Whether the objects of a namespace are mirrored.
    pub(super) fn covers(&self, namespace: &str) -> bool {
        self.link.has_namespace(namespace)
    }

    /// Only a token is taken. A whole kubeconfig could name files and commands of this machine.
    fn client(&self) -> Result<Client, String> {
        let ca = STANDARD.encode(&self.ca);
        let cluster = json!({"server": self.link.server, "certificate-authority-data": ca});
        let kubeconfig = json!({
            "clusters": [{"name": "link", "cluster": cluster}],
            "users": [{"name": "link", "user": {"token": self.token}}],
            "contexts": [{"name": "link", "context": {"cluster": "link", "user": "link"}}],
            "current-context": "link",
        });
        let kubeconfig = serde_json::from_value(kubeconfig).map_err(|it| describe(&it))?;
        let mut config = skep_kubeconfig::config(kubeconfig).map_err(|it| describe(&it))?;
        config.default_retry = false;
        skep_kubeconfig::client(config).map_err(|it| describe(&it))
    }
}

impl Remote {
    pub(super) fn new(origin: Origin) -> Arc<Self> {
        let slices = Informer::<Slice>::new();
        let service_slices = slices.index("service", |slice| {
            Vec::from_iter(slice.service_name().map(|it| it.to_string()))
        });
        Arc::new(Self {
            origin,
            exports: Informer::new(),
            services: Informer::new(),
            slices,
            service_slices,
            nodes: Informer::new(),
            failure: Mutex::default(),
        })
    }

    /// Whether its exports, Services and slices have been listed once.
    pub(super) fn is_synced(&self) -> bool {
        self.exports.is_synced() && self.services.is_synced() && self.slices.is_synced()
    }

    /// Why its API server cannot be read now.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Fills the mirror. Never returns.
    pub(super) async fn run(&self, listener: &impl Listener) {
        let client = match self.origin.client() {
            Ok(client) => client,
            Err(message) => {
                self.set_failure(Some(message), listener);
                return future::pending().await;
            }
        };
        let first_sync = async {
            tokio::join!(
                self.exports.synced(),
                self.services.synced(),
                self.slices.synced()
            );
            listener.on_synced();
        };
        let follow = async {
            loop {
                self.check_until(true, &client, listener).await;
                // After a failure, the connections of the watches may be dead without a sign.
                tokio::select! {
                    () = self.check_until(false, &client, listener) => {}
                    () = self.watch_all(&client, listener) => {}
                }
            }
        };
        tokio::join!(first_sync, follow);
    }

    /// Returns once a request succeeds, or without `succeeds`, once one fails.
    async fn check_until(&self, succeeds: bool, client: &Client, listener: &impl Listener) {
        loop {
            let failure = check(client).await.err();
            let is_done = failure.is_none() == succeeds;
            self.set_failure(failure, listener);
            if is_done {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn set_failure(&self, failure: Option<String>, listener: &impl Listener) {
        if std::mem::replace(&mut *self.failure.lock(), failure.clone()) != failure {
            listener.on_health();
        }
    }

    async fn watch_all(&self, client: &Client, listener: &impl Listener) {
        let nodes = async {
            if self.origin.link.path == LinkPath::Tunnel {
                self.watch(&self.nodes, client, listener).await;
            }
        };
        tokio::join!(
            self.watch(&self.exports, client, listener),
            self.watch(&self.services, client, listener),
            self.watch(&self.slices, client, listener),
            nodes,
        );
    }

    async fn watch<K: Watchable + Resource<DynamicType = ()>>(
        &self,
        informer: &Informer<K>,
        client: &Client,
        listener: &impl Listener,
    ) {
        let watch = ListWatch {
            path: K::url_path(&(), None),
            selector: "",
            representation: Representation::Object,
        };
        let is_agreed = |event: &WatchEvent| match event {
            WatchEvent::Apply(it) | WatchEvent::Delete(it) => {
                K::kind(&()) == "Node" || self.origin.covers(&it.namespace)
            }
            WatchEvent::Init | WatchEvent::InitDone(_) => true,
        };

        let mut budget = Budget::default();
        let events = list_and_watch_within(client.clone(), watch, LINK_RESPONSE_BYTES_MAX)
            // Other tasks get a turn, even if the server never pauses.
            .then(async |event| {
                tokio::task::coop::consume_budget().await;
                event
            })
            .filter(|event| future::ready(is_agreed(event)))
            .map(|event| budget.admit::<K>(event, listener));
        informer.run(events).await;
    }
}

impl Budget {
    /// Turns an object that is not admitted into a deletion, so that no older version stays.
    fn admit<K: Watchable + Resource<DynamicType = ()>>(
        &mut self,
        event: WatchEvent,
        listener: &impl Listener,
    ) -> WatchEvent {
        match event {
            WatchEvent::Init => *self = Self::default(),
            WatchEvent::InitDone(_) => {}
            WatchEvent::Delete(ref object) => self.remove(object),
            WatchEvent::Apply(object) => {
                let Err(cause) = self.add::<K>(&object) else {
                    return WatchEvent::Apply(object);
                };
                let RawObject {
                    namespace, name, ..
                } = &object;
                let kind = K::kind(&());
                listener.on_skipped(format!("skipped the {kind} {namespace}/{name}: {cause}"));
                return WatchEvent::Delete(object);
            }
        }
        event
    }

    fn add<K: Watchable>(&mut self, object: &RawObject) -> Result<(), String> {
        self.remove(object);
        let size = object.size() + OBJECT_OVERHEAD_BYTES;
        if self.total + size > MIRROR_BYTES_MAX {
            let mib = MIRROR_BYTES_MAX >> 20;
            return Err(format!(
                "the objects of its kind exceed {mib} MiB; list fewer spec.namespaces"
            ));
        }
        object.decode::<K>().map_err(|error| error.to_string())?;

        self.total += size;
        let key = (object.namespace.clone(), object.name.clone());
        self.sizes.insert(key, size);
        Ok(())
    }

    fn remove(&mut self, object: &RawObject) {
        let key = (object.namespace.clone(), object.name.clone());
        self.total -= self.sizes.remove(&key).unwrap_or(0);
    }
}

/// Reads only the status of the response, whose body may be of any size.
async fn check(client: &Client) -> Result<(), String> {
    let uri = format!("{}?limit=1", ServiceExport::url_path(&(), None));
    let request = http::Request::get(uri).body(Body::empty());
    let sent = timeout(
        CHECK_TIMEOUT,
        client.send(request.map_err(|it| describe(&it))?),
    )
    .await;
    let answer = sent.map_err(|_| "the API server does not answer".to_owned())?;
    let status = answer.map_err(|error| describe(&error))?.status();

    let cause = match status.as_u16() {
        // A busy server is still there.
        200 | 429 => return Ok(()),
        401 => "it does not accept the token; run skep cluster link again",
        403 => "the account may not list ServiceExports; run skep cluster link again",
        404 => "it does not serve ServiceExports in version v1beta1",
        _ => "see its logs",
    };
    Err(format!("the API server answers {status}: {cause}"))
}
