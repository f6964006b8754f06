//! LoadBalancer Services: addresses come from the cloud plugin, or else from the cluster's
//! LoadBalancerIPPools.
//!
//! Services with another `loadBalancerClass`, or with an address from another controller, are left
//! alone.

mod bare_metal;
mod choose;
mod pool;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, ObjectReference, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt as _;
use serde_json::json;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Options, Reconciler, Requeue, WorkQueue};

use self::bare_metal::BareMetal;
use crate::cloud::client::Plugin;
use crate::cloud::{Balancer, Cloud, Provider, capabilities};
use crate::context::{Context, normal, now, report, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects};

pub(crate) use self::pool::LoadBalancerIPPool;
pub use self::pool::definition;

/// The `loadBalancerClass` of this controller. Services without a class are served too.
const CLASS: &str = "skep.io/load-balancer";
/// The condition that marks a Service's address as assigned by this controller.
const CONDITION: &str = "skep.io/LoadBalancerIP";
/// Keeps a Service until its load balancer in the cloud is deleted.
const FINALIZER: &str = "skep.io/load-balancer-cleanup";

/// Runs the controller. Addresses come from the pools unless the cloud has load balancers.
pub(crate) async fn run(context: Context, plugin: Option<Plugin>) {
    if let Some(plugin) = plugin {
        serve(&context, Cloud::new(&context, plugin)).await;
    }
    if let Some(provider) = BareMetal::start(&context).await {
        let _metrics = provider.export_metrics();
        serve(&context, provider).await;
    }
}

async fn serve<P: Provider>(context: &Context, provider: P) {
    if !capabilities(context, &provider).await.load_balancers {
        return;
    }
    let services = Objects::<Service>::namespaced(&context.informers);
    let queue = context.queue::<Controller<P>>("service_lb");
    services.enqueue_if(&queue, "Service", is_concerned);
    provider.watch_load_balancers(&queue);
    // Pools use one worker, so that no address is assigned twice.
    let workers = if P::IS_REMOTE {
        context.reconcile.workers
    } else {
        1
    };
    let options = Options {
        workers,
        backoff_max: Duration::from_mins(5),
        ..context.reconcile.clone()
    };
    let controller = Controller {
        provider,
        services,
        recorder: context.recorder("service-lb-controller"),
    };
    context.run_with(controller, queue, options).await;
}

/// Enqueues all Services that want a load balancer.
pub(crate) fn enqueue_all(
    services: &Objects<Service>,
    queue: &WorkQueue<ObjectKey>,
    cause: &'static str,
) {
    let balanced = services
        .all()
        .into_iter()
        .filter(|service| is_balanced(service));
    balanced.for_each(|service| queue.add(ObjectKey::of(service.as_ref()), cause));
}

/// Whether this controller is responsible for a Service.
fn is_balanced(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            && spec
                .load_balancer_class
                .as_deref()
                .is_none_or(|class| class == CLASS)
    })
}

fn has_finalizer(service: &Service) -> bool {
    service
        .finalizers()
        .iter()
        .any(|finalizer| finalizer == FINALIZER)
}

fn is_concerned(service: &Service) -> bool {
    is_balanced(service) || condition(service).is_some() || has_finalizer(service)
}

fn condition(service: &Service) -> Option<&Condition> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == CONDITION)
}

/// Why a Service did not get all addresses that it wants.
pub(crate) fn refusal(service: &Service) -> Option<&str> {
    condition(service)
        .filter(|condition| condition.status == "False")
        .map(|condition| condition.message.as_str())
}

/// The addresses in a Service's status.
pub(crate) fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    balancer
        .and_then(|balancer| balancer.ingress.as_deref())
        .unwrap_or_default()
}

/// IP addresses or hostnames.
pub(crate) fn names(ingress: &[LoadBalancerIngress]) -> Vec<String> {
    ingress
        .iter()
        .filter_map(|one| one.ip.clone().or_else(|| one.hostname.clone()))
        .collect()
}

struct Controller<P> {
    provider: P,
    services: Objects<Service>,
    recorder: Recorder,
}

struct Observed {
    service: Arc<Service>,
    /// Whether the provider accepts new Services.
    is_offered: bool,
}

#[derive(Debug, PartialEq)]
enum Plan {
    Nothing,
    AddFinalizer,
    Ensure,
    /// This controller no longer serves the Service.
    Delete,
}

fn plan(
    Observed {
        service,
        is_offered,
    }: &Observed,
    is_remote: bool,
) -> Plan {
    let is_own = condition(service).is_some() || has_finalizer(service);
    let is_deleted = service.metadata.deletion_timestamp.is_some();
    if has_finalizer(service) && !is_remote {
        // Only the plugin that created this load balancer can delete it.
        Plan::Nothing
    } else if is_deleted || !is_balanced(service) {
        if is_own && (is_remote || !is_deleted) {
            Plan::Delete
        } else {
            Plan::Nothing
        }
    } else if !is_own && (!is_offered || !ingress(service).is_empty()) {
        Plan::Nothing
    } else if is_remote && !has_finalizer(service) {
        Plan::AddFinalizer
    } else {
        Plan::Ensure
    }
}

impl<P: Provider> Controller<P> {
    async fn set_finalizer(&self, service: &Service, is_wanted: bool) -> Result<(), Error> {
        let others = service
            .finalizers()
            .iter()
            .map(String::as_str)
            .filter(|it| *it != FINALIZER);
        let finalizers: Vec<&str> = others.chain(is_wanted.then_some(FINALIZER)).collect();
        let patch = json!({
            "metadata": {
                "resourceVersion": service.resource_version(),
                "finalizers": finalizers,
            },
        });
        self.services.merge(service, &patch).await.map(drop)
    }

    /// Without a load balancer, the status has no condition either.
    async fn set_status(
        &self,
        service: &Service,
        balancer: Option<&Balancer>,
    ) -> Result<(), Error> {
        let given = balancer.map_or(&[][..], |balancer| &balancer.ingress);
        let texts = balancer.map(|balancer| match &balancer.missing {
            None => (
                "True",
                "IPAllocated",
                format!("Assigned {}", names(given).join(", ")),
            ),
            Some(why) => ("False", "AllocationFailed", why.clone()),
        });
        let shown = condition(service).map(|it| (it.status.as_str(), &it.message));
        if ingress(service) == given
            && shown
                == texts
                    .as_ref()
                    .map(|(status, _, message)| (*status, message))
        {
            return Ok(());
        }
        let condition = texts.as_ref().map(|(status, reason, message)| Condition {
            type_: CONDITION.to_owned(),
            status: (*status).to_owned(),
            reason: (*reason).to_owned(),
            message: message.clone(),
            last_transition_time: Time(now()),
            observed_generation: None,
        });
        let update = self.services.update_status(service, |service| {
            let status = service.status.get_or_insert_default();
            let conditions = status.conditions.get_or_insert_default();
            conditions.retain(|condition| condition.type_ != CONDITION);
            conditions.extend(condition);
            status.load_balancer.get_or_insert_default().ingress =
                Some(given.to_vec()).filter(|all| !all.is_empty());
        });
        update.await.inspect_err(|error| {
            report(&self.recorder, service, "SyncLoadBalancerFailed", error);
        })?;
        match texts {
            Some(("True", reason, message)) => {
                normal(&self.recorder, reference(service), reason, message);
            }
            Some((_, reason, message)) => {
                warning(&self.recorder, reference(service), reason, message);
            }
            None => {}
        }
        Ok(())
    }
}

impl<P: Provider> Reconciler for Controller<P> {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = Option<Balancer>;
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        let all = self
            .services
            .all()
            .into_iter()
            .filter(|service| is_concerned(service));
        all.map(|service| ObjectKey::of(service.as_ref())).collect()
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.services.regarding(key)
    }

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        Ok(self.services.get(key).map(|service| Observed {
            service,
            is_offered: self.provider.offers_load_balancers(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed, P::IS_REMOTE)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        Observed { service, .. }: &Observed,
        plan: &Plan,
    ) -> Result<Self::Applied, Error> {
        match plan {
            Plan::Nothing => Ok(None),
            Plan::AddFinalizer => self.set_finalizer(service, true).await.map(|()| None),
            Plan::Ensure => self.provider.ensure_load_balancer(service).await.map(Some),
            Plan::Delete => self
                .provider
                .delete_load_balancer(service)
                .await
                .map(|()| None),
        }
    }

    async fn report(
        &self,
        _: &ObjectKey,
        Observed { service, .. }: &Observed,
        plan: &Plan,
        applied: &Result<Self::Applied, Error>,
    ) -> Result<Requeue, Error> {
        match (plan, applied) {
            // Set no condition: the update would cut the backoff short.
            (_, Err(error @ Error::Cloud(_))) => {
                warning(
                    &self.recorder,
                    reference(service.as_ref()),
                    "SyncLoadBalancerFailed",
                    error.answer(),
                );
            }
            (Plan::Delete, Ok(_)) if condition(service).is_none() => {
                self.set_finalizer(service, false).await?;
            }
            (Plan::Ensure | Plan::Delete, Ok(balancer)) => {
                self.set_status(service, balancer.as_ref()).await?;
            }
            _ => {}
        }
        Ok(Requeue::No)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn only_own_addresses_change() {
        // From pools, without pools, and from a cloud.
        let planned = |kind: &str, metadata: &Value, status: &Value| {
            let service: Arc<Service> =
                from_value(json!({"metadata": metadata, "spec": {"type": kind}, "status": status}))
                    .unwrap();
            let providers = [(true, false), (false, false), (true, true)];
            let plans = providers.map(|(is_offered, remote)| {
                plan(
                    &Observed {
                        service: service.clone(),
                        is_offered,
                    },
                    remote,
                )
            });
            format!("{plans:?}")
        };
        let current = json!({"ingress": [{"ip": "192.0.2.1"}]});
        let own = json!([{"type": CONDITION, "status": "True", "reason": "IPAllocated",
            "message": "Assigned 192.0.2.1", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let none = json!({});
        let ours = json!({"loadBalancer": current, "conditions": own});
        assert_eq!(
            planned("LoadBalancer", &none, &none),
            "[Ensure, Nothing, AddFinalizer]"
        );
        assert_eq!(
            planned("LoadBalancer", &none, &json!({"loadBalancer": current})),
            "[Nothing, Nothing, Nothing]"
        );
        assert_eq!(
            planned("LoadBalancer", &none, &ours),
            "[Ensure, Ensure, AddFinalizer]"
        );
        assert_eq!(
            planned("ClusterIP", &none, &ours),
            "[Delete, Delete, Delete]"
        );
        assert_eq!(
            planned("ClusterIP", &none, &none),
            "[Nothing, Nothing, Nothing]"
        );
        let deleted =
            json!({"finalizers": [FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert_eq!(
            planned("LoadBalancer", &deleted, &none),
            "[Nothing, Nothing, Delete]"
        );
    }
}
