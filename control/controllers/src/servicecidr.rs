//! ServiceCIDRs: marks them ready, and blocks their deletion while a Service has an address that no
//! other range contains. Upstream: `pkg/controller/servicecidrs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde_json::{Value, json};
use skep_reconcile::{Reconciler, Requeue};

use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{Objects, name};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const READY: &str = "Ready";
/// An API server may not know yet that a range is being deleted, and allocate from it.
const GRACE: SignedDuration = SignedDuration::from_secs(10);
/// The only key: whether a range is needed depends on the others.
const KEY: &str = "servicecidrs";

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        ranges: Objects::cluster(&context.informers),
        addresses: Objects::cluster(&context.informers),
    };
    let queue = context.queue::<Controller>("servicecidr");
    let keys = queue.clone();
    controller
        .ranges
        .informer()
        .on_change(move |_| keys.add(KEY, "ServiceCIDR"));
    let keys = queue.clone();
    controller.addresses.informer().on_change(move |change| {
        if change.new.is_none() {
            keys.add(KEY, "IPAddress");
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    ranges: Objects<ServiceCIDR>,
    addresses: Objects<IPAddress>,
}

struct Observed {
    ranges: Vec<Arc<ServiceCIDR>>,
    /// The addresses of Services; empty unless a range is being deleted.
    addresses: Vec<IpAddr>,
    now: Timestamp,
}

#[derive(Debug, PartialEq)]
enum Change {
    /// The new finalizers.
    Finalizers(Vec<String>),
    Ready(bool),
}

#[derive(Debug, Default, PartialEq)]
struct Plan {
    changes: Vec<(Arc<ServiceCIDR>, Change)>,
    /// The time until a deletion can proceed.
    wait: Option<SignedDuration>,
}

fn is_deleted(range: &ServiceCIDR) -> bool {
    range.metadata.deletion_timestamp.is_some()
}

fn contains(range: &ServiceCIDR, address: &IpAddr) -> bool {
    let cidrs = range
        .spec
        .iter()
        .flat_map(|spec| spec.cidrs.iter().flatten());
    cidrs
        .filter_map(|cidr| cidr.parse::<IpNet>().ok())
        .any(|cidr| cidr.contains(address))
}

fn condition(range: &ServiceCIDR) -> Option<&Condition> {
    range
        .status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == READY)
}

/// Reason and message of the condition.
fn texts(ready: bool) -> (&'static str, &'static str) {
    if ready {
        ("", "Kubernetes Service CIDR is ready")
    } else {
        (
            "Terminating",
            "Services have addresses that no other ServiceCIDR contains",
        )
    }
}

fn shows(range: &ServiceCIDR, ready: bool) -> bool {
    let status = if ready { "True" } else { "False" };
    let (reason, _) = texts(ready);
    condition(range)
        .is_some_and(|condition| condition.status == status && condition.reason == reason)
}

fn plan(observed: &Observed) -> Plan {
    let mut plan = Plan::default();
    for range in &observed.ranges {
        let mut finalizers = range.metadata.finalizers.clone().unwrap_or_default();
        let has_finalizer = finalizers.iter().any(|finalizer| finalizer == FINALIZER);
        let change = match &range.metadata.deletion_timestamp {
            None if !has_finalizer => {
                finalizers.push(FINALIZER.to_owned());
                Change::Finalizers(finalizers)
            }
            None => Change::Ready(true),
            Some(_) if !has_finalizer => continue,
            Some(_) if is_needed(range, observed) => Change::Ready(false),
            Some(Time(since)) => {
                let left = GRACE.saturating_sub(observed.now.duration_since(*since));
                if left.is_positive() {
                    plan.wait = Some(plan.wait.map_or(left, |other| other.min(left)));
                    continue;
                }
                finalizers.retain(|finalizer| finalizer != FINALIZER);
                Change::Finalizers(finalizers)
            }
        };
        if !matches!(change, Change::Ready(ready) if shows(range, ready)) {
            plan.changes.push((Arc::clone(range), change));
        }
    }
    plan
}

/// Whether a Service has an address that only this range contains.
fn is_needed(range: &ServiceCIDR, observed: &Observed) -> bool {
    let others: Vec<_> = observed
        .ranges
        .iter()
        .filter(|other| !is_deleted(other))
        .collect();
    let mut own = observed
        .addresses
        .iter()
        .filter(|address| contains(range, address));
    own.any(|address| !others.iter().any(|other| contains(other, address)))
}

fn patch(range: &ServiceCIDR, change: &Change, now: Timestamp) -> Value {
    let version = &range.metadata.resource_version;
    let ready = match change {
        Change::Finalizers(finalizers) => {
            return json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
        }
        Change::Ready(ready) => *ready,
    };
    let (reason, message) = texts(ready);
    let mut conditions = range
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default();
    conditions.retain(|condition| condition.type_ != READY);
    conditions.push(Condition {
        type_: READY.to_owned(),
        status: if ready { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    });
    json!({"metadata": {"resourceVersion": version}, "status": {"conditions": conditions}})
}

impl Reconciler for Controller {
    type Key = &'static str;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<&'static str> {
        vec![KEY]
    }

    fn regarding(&self, _: &&'static str) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, _: &&'static str) -> Result<Option<Observed>, Error> {
        let ranges = self.ranges.all();
        let addresses = match ranges.iter().any(|range| is_deleted(range)) {
            true => self
                .addresses
                .all()
                .iter()
                .filter_map(|address| of_service(address))
                .collect(),
            false => Vec::new(),
        };
        Ok(Some(Observed {
            ranges,
            addresses,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &&'static str, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        for (range, change) in &plan.changes {
            let patch = patch(range, change, observed.now);
            match change {
                Change::Finalizers(_) => _ = self.ranges.merge(range, &patch).await?,
                Change::Ready(_) => _ = self.ranges.merge_status(range, &patch).await?,
            }
            tracing::info!(
                range = name(range.as_ref()),
                ?change,
                "changed a ServiceCIDR"
            );
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &&'static str,
        _: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let left: Option<Duration> = plan.wait.map(wait);
        Ok(left.map_or(Requeue::No, Requeue::After))
    }
}

/// The address, if the API server allocated it to a Service.
fn of_service(address: &IPAddress) -> Option<IpAddr> {
    let manager = address
        .metadata
        .labels
        .as_ref()?
        .get("ipaddress.kubernetes.io/managed-by")?;
    name(address)
        .parse()
        .ok()
        .filter(|_| manager == "ipallocator.k8s.io")
}

#[cfg(test)]
mod tests {
    use skep_codec::from_value;

    use super::*;

    fn range(name: &str, cidr: &str, more: &Value, ready: &str) -> Arc<ServiceCIDR> {
        let mut object = json!({
            "metadata": {"name": name, "finalizers": [FINALIZER]},
            "spec": {"cidrs": [cidr]},
        });
        for (field, value) in more.as_object().unwrap() {
            object["metadata"][field] = value.clone();
        }
        let condition = json!({"type": READY, "status": ready, "reason": "", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        object["status"] = json!({"conditions": [condition]});
        Arc::new(from_value(object).unwrap())
    }

    fn planned(
        ranges: &[Arc<ServiceCIDR>],
        addresses: &[&str],
        now: &str,
    ) -> (Vec<Change>, Option<i64>) {
        let addresses = addresses
            .iter()
            .map(|address| address.parse().unwrap())
            .collect();
        let plan = plan(&Observed {
            ranges: ranges.to_vec(),
            addresses,
            now: now.parse().unwrap(),
        });
        (
            plan.changes.into_iter().map(|(_, change)| change).collect(),
            plan.wait.map(|wait| wait.as_secs()),
        )
    }

    #[test]
    fn a_new_range_gets_its_finalizer_and_then_becomes_ready() {
        let now = "2026-01-01T00:00:00Z";
        let new = range(
            "a",
            "10.0.0.0/24",
            &json!({"finalizers": ["x/y"]}),
            "Unknown",
        );
        let all = Change::Finalizers(vec!["x/y".to_owned(), FINALIZER.to_owned()]);
        assert_eq!(planned(&[new], &[], now), (vec![all], None));
        let current = range("a", "10.0.0.0/24", &json!({}), "Unknown");
        assert_eq!(
            planned(&[current], &[], now),
            (vec![Change::Ready(true)], None)
        );
        assert_eq!(
            planned(&[range("a", "10.0.0.0/24", &json!({}), "True")], &[], now),
            (vec![], None)
        );
    }

    #[test]
    fn a_range_remains_while_its_addresses_are_in_use() {
        let gone = range(
            "a",
            "10.0.0.0/24",
            &json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}),
            "True",
        );
        let soon = "2026-01-01T00:00:04Z";
        let later = "2026-01-01T00:00:10Z";
        let one = std::slice::from_ref(&gone);
        assert_eq!(
            planned(one, &["10.0.0.7"], later),
            (vec![Change::Ready(false)], None)
        );
        assert_eq!(planned(one, &["10.0.1.7"], soon), (vec![], Some(6)));
        assert_eq!(
            planned(one, &[], later),
            (vec![Change::Finalizers(Vec::new())], None)
        );
        let larger = range("b", "10.0.0.0/16", &json!({}), "True");
        assert_eq!(
            planned(&[gone, larger], &["10.0.0.7"], later),
            (vec![Change::Finalizers(Vec::new())], None)
        );
    }
}
