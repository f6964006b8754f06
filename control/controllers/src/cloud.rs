//! The equivalent of cloud-controller-manager (ADR 281). A [`Provider`] manages instances, routes
//! and load balancers. The node and route controllers are here; the Service controller is in
//! `loadbalancer`.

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

/// The retry interval after a provider fails to report its capabilities.
const RETRY: Duration = Duration::from_secs(3);

/// The load balancer of a Service.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Balancer {
    pub(crate) ingress: Vec<LoadBalancerIngress>,
    /// Why the Service lacks some of its addresses.
    pub(crate) missing: Option<String>,
}

/// A cloud provider, or bare metal. Only methods within its capabilities are called. All must be
/// idempotent.
pub(crate) trait Provider: Send + Sync + 'static {
    /// Whether the load balancers are outside the cluster. If so, Services get a finalizer, and
    /// calls may run concurrently.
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

    /// Enqueues Services when another input of their load balancers changes.
    fn watch_load_balancers(&self, queue: &WorkQueue<ObjectKey>);

    /// Whether the provider accepts new Services. If not, another controller assigns their
    /// addresses.
    fn offers_load_balancers(&self) -> bool;

    fn ensure_load_balancer(
        &self,
        service: &Service,
    ) -> impl Future<Output = Result<Balancer, Error>> + Send;

    fn delete_load_balancer(
        &self,
        service: &Service,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

async fn lacks<T>(what: &str) -> Result<T, Error> {
    Err(Error::Unusable {
        object: "the provider".to_owned(),
        message: format!("does not support {what}"),
    })
}

/// Waits for the provider's capabilities. Returns none if the controllers stop first.
pub(crate) async fn capabilities(context: &Context, provider: &impl Provider) -> Capabilities {
    let ask = async {
        loop {
            match provider.capabilities().await {
                Ok(capabilities) => return capabilities,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to get the cloud provider's capabilities; retrying"
                    );
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    };
    context
        .stop
        .run_until_cancelled(ask)
        .await
        .unwrap_or_default()
}
