//! The node's watches: one for each resource, whichever parts of the node need it.

use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::Client;
use kube::runtime::watcher::Config;
use skep_informer::{SharedWatch, watch};
use tokio::task::JoinSet;

/// The watches before they start. Each component subscribes to those that it needs.
#[derive(Default)]
pub struct Watches {
    /// All Services.
    pub services: SharedWatch<Service>,
    pub(crate) slices: SharedWatch<EndpointSlice>,
    /// All Pods.
    pub pods: SharedWatch<Pod>,
    /// All Nodes.
    pub nodes: SharedWatch<Node>,
    pub(crate) namespaces: SharedWatch<Namespace>,
    pub(crate) policies: SharedWatch<NetworkPolicy>,
}

impl Watches {
    /// Starts all watches. They end with the returned tasks.
    pub fn start(self, client: &Client) -> JoinSet<()> {
        let all = Config::default;
        let mut tasks = JoinSet::new();
        tasks.spawn(self.services.run(watch(client, all())));
        tasks.spawn(self.slices.run(watch(client, all())));
        tasks.spawn(self.pods.run(watch(client, all())));
        tasks.spawn(self.nodes.run(watch(client, all())));
        tasks.spawn(self.namespaces.run(watch(client, all())));
        tasks.spawn(self.policies.run(watch(client, all())));
        tasks
    }
}
