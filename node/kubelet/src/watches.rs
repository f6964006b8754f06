//! The watches that the kubelet reads.

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::Client;
use kube::runtime::watcher::Config;
use skep_informer::{Events, Feed, SharedWatch, watch};
use skep_netstream::Replica;

/// Events of the objects that the kubelet needs.
pub struct Watches {
    /// The pods of this node.
    pub(crate) pods: Feed<Pod>,
    /// All Services, for each run of a loop.
    pub(crate) services: Box<dyn Fn() -> Events<Service> + Send + Sync>,
    /// This node's Node object.
    pub(crate) node: Feed<Node>,
}

impl Watches {
    /// Opens watches for the kubelet alone.
    pub(crate) fn open(client: &Client, node_name: &str) -> Self {
        let own = client.clone();
        Self {
            pods: Feed::new(client, None, by_field("spec.nodeName", node_name)),
            services: Box::new(move || watch(&own, Config::default())),
            node: Feed::new(client, None, by_field("metadata.name", node_name)),
        }
    }

    /// Reads Services from the network stream, and the Node from a watch of only that one.
    pub fn share(
        client: &Client,
        node_name: &str,
        replica: Replica,
        node: &mut SharedWatch<Node>,
    ) -> Self {
        let services = Box::new(move || replica.events());
        let node = Feed::named(client, node, node_name);
        Self {
            services,
            node,
            ..Self::open(client, node_name)
        }
    }
}

fn by_field(field: &str, value: &str) -> Config {
    Config::default().fields(&format!("{field}={value}"))
}
