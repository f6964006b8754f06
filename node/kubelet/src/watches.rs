//! The watches that the kubelet reads.

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::Client;
use kube::runtime::watcher::Config;
use skep_informer::{Feed, SharedWatch};

/// Events of the objects that the kubelet needs.
pub struct Watches {
    /// The pods of this node.
    pub(crate) pods: Feed<Pod>,
    /// All Services.
    pub(crate) services: Feed<Service>,
    /// This node's Node object.
    pub(crate) node: Feed<Node>,
}

impl Watches {
    /// Opens watches for the kubelet alone.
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
