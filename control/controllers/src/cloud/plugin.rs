//! The provider that calls a plugin.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use skep_reconcile::WorkQueue;

use super::client::v1::{self, Capabilities, Empty, Instance, Route};
use super::client::{self, Plugin};
use super::node::is_confirmed;
use super::{Balancer, Provider};
use crate::context::Context;
use crate::error::Error;
use crate::loadbalancer::enqueue_all;
use crate::node::takes_load_balancers;
use crate::objects::{ObjectKey, Objects, name, namespace, uid};

pub(crate) struct Cloud {
    plugin: Plugin,
    nodes: Objects<Node>,
    services: Objects<Service>,
}

/// Converts a node to the plugin's message.
pub(crate) fn describe(node: &Node) -> v1::Node {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    v1::Node {
        name: name(node).to_owned(),
        provider_id: node
            .spec
            .as_ref()
            .and_then(|spec| spec.provider_id.clone())
            .unwrap_or_default(),
        addresses: addresses
            .map(|one| v1::Address {
                r#type: one.type_.clone(),
                address: one.address.clone(),
            })
            .collect(),
    }
}

/// The node, if it is a load balancer backend, and whether it is confirmed. Its health is left to
/// the load balancer's checks.
fn as_backend(node: &Node) -> Option<(v1::Node, bool)> {
    let described = describe(node);
    (!described.provider_id.is_empty() && takes_load_balancers(node))
        .then(|| (described, is_confirmed(node)))
}

/// Calls the plugin with all backends, and if that fails, with the confirmed ones. The others are
/// tried first, since a good node is unconfirmed until the node controller has reached it.
pub(super) async fn with_backends<T, F: Future<Output = Result<T, client::Error>>>(
    nodes: Vec<Arc<Node>>,
    call: impl Fn(Vec<v1::Node>) -> F,
) -> Result<T, client::Error> {
    let mut all: Vec<_> = nodes
        .into_iter()
        .filter_map(|node| as_backend(&node))
        .collect();
    all.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    let result = call(all.iter().map(|(node, _)| node.clone()).collect()).await;
    let (confirmed, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, is_confirmed)| *is_confirmed);
    match (result, others.first()) {
        (Err(error), Some((first, _))) if !confirmed.is_empty() => {
            let nodes = others.len();
            let first = &first.name;
            tracing::warn!(
                %error,
                nodes,
                first,
                "load balancer call failed; retrying without unconfirmed nodes"
            );
            call(confirmed.into_iter().map(|(node, _)| node).collect()).await
        }
        (result, _) => result,
    }
}

impl Cloud {
    pub(crate) fn new(context: &Context, plugin: Plugin) -> Self {
        Self {
            plugin,
            nodes: Objects::cluster(&context.informers),
            services: Objects::namespaced(&context.informers),
        }
    }

    fn load_balancer(service: &Service, nodes: Vec<v1::Node>) -> v1::LoadBalancer {
        let spec = service.spec.clone().unwrap_or_default();
        let ports = spec.ports.into_iter().flatten().map(|port| v1::Port {
            protocol: port.protocol.unwrap_or_default(),
            port: port.port,
            node_port: port.node_port.unwrap_or_default(),
        });
        v1::LoadBalancer {
            uid: uid(service).to_owned(),
            namespace: namespace(service).to_owned(),
            name: name(service).to_owned(),
            annotations: service
                .metadata
                .annotations
                .clone()
                .into_iter()
                .flatten()
                .collect(),
            ports: ports.collect(),
            ip_families: spec.ip_families.unwrap_or_default(),
            source_ranges: spec.load_balancer_source_ranges.unwrap_or_default(),
            health_check_node_port: spec.health_check_node_port.unwrap_or_default(),
            requested_ip: spec.load_balancer_ip.unwrap_or_default(),
            nodes,
        }
    }
}

impl Provider for Cloud {
    const IS_REMOTE: bool = true;

    async fn capabilities(&self) -> Result<Capabilities, Error> {
        Ok(self.plugin.call("GetCapabilities", Empty {}).await?)
    }

    async fn instance(&self, node: &Node) -> Result<Instance, Error> {
        let instance: Instance = self.plugin.call("GetInstance", describe(node)).await?;
        if instance.provider_id.is_empty() && !instance.gone {
            let message = "response has no providerId".to_owned();
            return Err(client::Error {
                method: "GetInstance",
                message,
            }
            .into());
        }
        Ok(instance)
    }

    async fn routes(&self) -> Result<Vec<Route>, Error> {
        Ok(self
            .plugin
            .call::<_, v1::Routes>("ListRoutes", Empty {})
            .await?
            .routes)
    }

    async fn create_route(&self, route: &Route) -> Result<(), Error> {
        Ok(self
            .plugin
            .call("CreateRoute", route.clone())
            .await
            .map(|Empty {}| ())?)
    }

    async fn delete_route(&self, route: &Route) -> Result<(), Error> {
        Ok(self
            .plugin
            .call("DeleteRoute", route.clone())
            .await
            .map(|Empty {}| ())?)
    }

    fn watch_load_balancers(&self, queue: &WorkQueue<ObjectKey>) {
        let queue = queue.clone();
        let services = self.services.clone();
        self.nodes.informer().on_change(move |change| {
            if change.old.as_deref().and_then(as_backend)
                != change.new.as_deref().and_then(as_backend)
            {
                enqueue_all(&services, &queue, "Node");
            }
        });
    }

    fn offers_load_balancers(&self) -> bool {
        true
    }

    async fn ensure_load_balancer(&self, service: &Service) -> Result<Balancer, Error> {
        let call = |nodes| {
            self.plugin
                .call("EnsureLoadBalancer", Self::load_balancer(service, nodes))
        };
        let status: v1::LoadBalancerStatus = with_backends(self.nodes.all(), call).await?;
        if status.ingress.is_empty() {
            let message = "response has no ingress yet".to_owned();
            return Err(client::Error {
                method: "EnsureLoadBalancer",
                message,
            }
            .into());
        }
        let ingress = status.ingress.into_iter().map(|one| LoadBalancerIngress {
            ip_mode: (!one.ip.is_empty())
                .then(|| if one.proxy { "Proxy" } else { "VIP" }.to_owned()),
            ip: Some(one.ip).filter(|ip| !ip.is_empty()),
            hostname: Some(one.hostname).filter(|hostname| !hostname.is_empty()),
            ports: None,
        });
        Ok(Balancer {
            ingress: ingress.collect(),
            missing: None,
        })
    }

    async fn delete_load_balancer(&self, service: &Service) -> Result<(), Error> {
        let call = |nodes| {
            self.plugin
                .call("DeleteLoadBalancer", Self::load_balancer(service, nodes))
        };
        Ok(with_backends(self.nodes.all(), call)
            .await
            .map(|Empty {}| ())?)
    }
}
