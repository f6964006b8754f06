//! The watches that the agent reads.

use std::fmt::Debug;
use std::sync::{Mutex, PoisonError};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::runtime::watcher::Config;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use skep_informer::{Events, SharedWatch, watch};

/// Events of the objects that the agent needs.
pub struct Watches {
    /// The pods of this node.
    pub(crate) pods: Feed<Pod>,
    /// All Services.
    pub(crate) services: Feed<Service>,
    /// This node's Node object.
    pub(crate) node: Feed<Node>,
}

/// The events for a loop that may be restarted. A shared watch keeps no objects, so it serves only
/// the first run. Each later run gets a watch of its own, which begins with a list.
pub struct Feed<K> {
    shared: Mutex<Option<Events<K>>>,
    client: Client,
    config: Config,
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static> Feed<K> {
    /// All objects.
    pub fn all(client: &Client, shared: &mut SharedWatch<K>) -> Self {
        Self::new(client, Some(shared.subscribe()), Config::default())
    }

    /// The object with a name.
    pub fn named(client: &Client, shared: &mut SharedWatch<K>, name: &str) -> Self {
        let (config, name) = (by_field("metadata.name", name), Some(name.to_owned()));
        Self::new(client, Some(shared.subscribe_to(move |object| object.meta().name == name)), config)
    }

    /// The objects that `config` selects. `shared` must have the same ones.
    pub fn new(client: &Client, shared: Option<Events<K>>, config: Config) -> Self {
        Self { shared: Mutex::new(shared), client: client.clone(), config }
    }

    /// The events for one run. They never end: if the shared watch does, an own one takes over.
    pub fn events(&self) -> Events<K> {
        let shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner).take();
        futures::stream::iter(shared).flatten().chain(watch(&self.client, self.config.clone())).boxed()
    }
}

impl Watches {
    /// Opens watches for the agent alone.
    pub(crate) fn open(client: &Client, node_name: &str) -> Self {
        Self {
            pods: Feed::new(client, None, by_field("spec.nodeName", node_name)),
            services: Feed::new(client, None, Config::default()),
            node: Feed::new(client, None, by_field("metadata.name", node_name)),
        }
    }

    /// Reads watches that other parts of the process read too.
    pub fn share(
        client: &Client,
        node_name: &str,
        pods: &mut SharedWatch<Pod>,
        services: &mut SharedWatch<Service>,
        nodes: &mut SharedWatch<Node>,
    ) -> Self {
        let own = node_name.to_owned();
        let is_bound_here =
            move |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(own.as_str());
        Self {
            pods: Feed::new(client, Some(pods.subscribe_to(is_bound_here)), by_field("spec.nodeName", node_name)),
            services: Feed::all(client, services),
            node: Feed::named(client, nodes, node_name),
        }
    }
}

fn by_field(field: &str, value: &str) -> Config {
    Config::default().fields(&format!("{field}={value}"))
}
