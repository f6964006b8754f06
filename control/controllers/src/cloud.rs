//! The role of a cloud-controller-manager (ADR 281): a [`Provider`] knows machines, routes and load
//! balancers. The controllers for nodes and routes are here, that for Services in `loadbalancer`.

pub(crate) mod client;
pub(crate) mod node;
mod plugin;
pub(crate) mod route;

use std::time::Duration;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use skep_reconcile::WorkQueue;

use self::client::v1::{Capabilities, Instance, Route};
pub(crate) use self::plugin::{Cloud, describe};
use crate::context::Context;
use crate::error::Error;
use crate::objects::ObjectKey;

/// The pause before a provider that did not answer is asked again what it can do.
const RETRY: Duration = Duration::from_secs(3);

/// What a Service has got.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Balancer {
    pub(crate) ingress: Vec<LoadBalancerIngress>,
    /// Why it does not have all that it wants.
    pub(crate) missing: Option<String>,
}

/// The place where a cluster runs. Only the methods of its capabilities are called. Each may be
/// repeated.
pub(crate) trait Provider: Send + Sync + 'static {
    /// Whether its load balancers exist outside the cluster. Then Services get a finalizer, and
    /// several calls may run at once.
    const IS_REMOTE: bool;

    fn capabilities(&self) -> impl Future<Output = Result<Capabilities, Error>> + Send;

    fn instance(&self, _: &Node) -> impl Future<Output = Result<Instance, Error>> + Send {
        lacks("instances")
    }

    fn routes(&self) -> impl Future<Output = Result<Vec<Route>, Error>> + Send {
        lacks("routes")
    }

    fn create_route(&self, _: &Route) -> impl Future<Output = Result<(), Error>> + Send {
        lacks("routes")
    }

    fn delete_route(&self, _: &Route) -> impl Future<Output = Result<(), Error>> + Send {
        lacks("routes")
    }

    /// Enqueues Services when something else changes on which their load balancers depend.
    fn watch_load_balancers(&self, queue: &WorkQueue<ObjectKey>);

    /// Whether it takes further Services. If not, their addresses come from somewhere else.
    fn offers_load_balancers(&self) -> bool;

    fn ensure_load_balancer(&self, service: &Service) -> impl Future<Output = Result<Balancer, Error>> + Send;

    fn delete_load_balancer(&self, service: &Service) -> impl Future<Output = Result<(), Error>> + Send;
}

async fn lacks<T>(what: &str) -> Result<T, Error> {
    Err(Error::Unusable { object: "the provider".to_owned(), message: format!("it has no {what}") })
}

/// Waits until the provider says what it can do. Nothing, if the controllers stop before.
pub(crate) async fn capabilities(context: &Context, provider: &impl Provider) -> Capabilities {
    let ask = async {
        loop {
            match provider.capabilities().await {
                Ok(capabilities) => return capabilities,
                Err(error) => tracing::warn!(%error, "the cloud does not answer; retrying"),
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    context.stop.run_until_cancelled(ask).await.unwrap_or_default()
}
