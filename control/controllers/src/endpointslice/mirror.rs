//! Mirrors the user-managed Endpoints of a Service without a selector to EndpointSlices. Upstream:
//! `pkg/controller/endpointslicemirroring`.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use skep_informer::Index;
use skep_reconcile::Reconciler;

use super::build::SliceKey;
use super::plan::{MANAGED_BY, Plan, SERVICE_NAME, SliceTemplate};
use super::run::service_of;
use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};
use crate::owner::controller_reference;

/// The name of this controller, the same as in Kubernetes.
const CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label of Endpoints that are not mirrored.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation of Endpoints that are used for leader election.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

pub(crate) async fn run(context: Context) {
    let slices: Objects<EndpointSlice> = Objects::namespaced(&context.informers);
    let controller = Controller {
        mirrored: slices.informer().index("mirrored", |slice| {
            service_of(slice, CONTROLLER)
                .iter()
                .map(ObjectKey::to_string)
                .collect()
        }),
        slices,
        endpoints: Objects::namespaced(&context.informers),
        services: Objects::namespaced(&context.informers),
    };
    let queue = context.queue::<Controller>("endpointslicemirroring");
    controller.endpoints.enqueue_on_change(&queue, "Endpoints");
    controller.services.enqueue_on_change(&queue, "Service");
    let keys = queue.clone();
    controller.slices.informer().on_change(move |change| {
        for service in change
            .each()
            .filter_map(|slice| service_of(slice, CONTROLLER))
        {
            keys.add(service, "EndpointSlice");
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    endpoints: Objects<Endpoints>,
    services: Objects<Service>,
    slices: Objects<EndpointSlice>,
    /// The slices that this controller manages, by Service.
    mirrored: Index<EndpointSlice>,
}

struct Observed {
    endpoints: Arc<Endpoints>,
    service: Option<Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
}

fn plan(observed: &Observed) -> Plan {
    let meta = &observed.endpoints.metadata;
    let mut labels = meta.labels.clone().unwrap_or_default();
    let kept_elsewhere = labels.get(SKIP).is_some_and(|skip| skip == "true")
        || meta
            .annotations
            .as_ref()
            .is_some_and(|annotations| annotations.contains_key(LEADER));
    let selector = observed.service.as_ref().map(|service| {
        service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref())
    });
    let is_mirrored =
        selector.is_some_and(|selector| selector.is_none_or(BTreeMap::is_empty)) && !kept_elsewhere;
    let name = meta.name.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), name.clone());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.to_owned());
    let owner = controller_reference(observed.endpoints.as_ref());
    let namespace = meta.namespace.clone();
    let (trigger_time, weights) = Default::default();
    let template = SliceTemplate {
        namespace,
        name,
        labels,
        owner,
        trigger_time,
        weights,
    };
    let subsets = observed
        .endpoints
        .subsets
        .iter()
        .flatten()
        .filter(|_| is_mirrored);
    let mut desired = BTreeMap::new();
    subsets.for_each(|subset| add(subset, &mut desired));
    template.plan(desired, &observed.slices)
}

fn add(subset: &EndpointSubset, endpoints_by_key: &mut BTreeMap<SliceKey, Vec<Endpoint>>) {
    let port = |port: &k8s_openapi::api::core::v1::EndpointPort| EndpointPort {
        app_protocol: port.app_protocol.clone(),
        name: port.name.clone(),
        port: Some(port.port),
        protocol: port.protocol.clone(),
    };
    let ports: Vec<_> = subset.ports.iter().flatten().map(port).collect();
    for (family, is_ipv6) in [("IPv4", false), ("IPv6", true)] {
        let ready = subset
            .addresses
            .iter()
            .flatten()
            .map(|address| (address, true));
        let all = ready.chain(
            subset
                .not_ready_addresses
                .iter()
                .flatten()
                .map(|address| (address, false)),
        );
        let mut own = all
            .filter(|(address, _)| address.ip.contains(':') == is_ipv6)
            .peekable();
        if own.peek().is_some() {
            let endpoints = endpoints_by_key
                .entry(SliceKey::of(family, &ports))
                .or_default();
            endpoints.extend(own.map(|(address, ready)| endpoint(address, ready)));
        }
    }
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone(),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(endpoints);

    /// The garbage collector deletes the slices of deleted Endpoints.
    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(endpoints) = self.endpoints.get(key) else {
            return Ok(None);
        };
        let service = self.services.get(key);
        let slices = self.mirrored.get(&key.to_string());
        Ok(Some(Observed {
            endpoints,
            service,
            slices,
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, _: &Observed, plan: &Plan) -> Result<(), Error> {
        plan.apply(&self.slices).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn planned(meta: Value, selector: Value) -> Value {
        let subsets = json!([{
            "addresses": [{"ip": "192.0.2.1"}, {"ip": "2001:db8::1"}],
            "notReadyAddresses": [{"ip": "192.0.2.2"}],
            "ports": [{"name": "db", "port": 5432}],
        }]);
        let service = json!({"metadata": {"name": "db"}, "spec": {"selector": selector}});
        let observed = Observed {
            endpoints: Arc::new(from_value(json!({"metadata": meta, "subsets": subsets})).unwrap()),
            service: Some(Arc::new(from_value(service).unwrap())),
            slices: Vec::new(),
        };
        serde_json::to_value(plan(&observed).create).unwrap()
    }

    #[test]
    fn each_family_has_a_slice() {
        let slices = planned(json!({"name": "db", "labels": {"team": "a"}}), Value::Null);
        let types: Vec<_> = slices
            .as_array()
            .unwrap()
            .iter()
            .map(|slice| &slice["addressType"])
            .collect();
        assert_eq!(types, ["IPv4", "IPv6"]);
        assert_eq!(
            slices[0]["ports"],
            json!([{"name": "db", "port": 5432, "protocol": "TCP"}])
        );
        let ready = |ready: bool| json!({"ready": ready});
        let endpoints = json!([
            {"addresses": ["192.0.2.1"], "conditions": ready(true)},
            {"addresses": ["192.0.2.2"], "conditions": ready(false)},
        ]);
        assert_eq!(slices[0]["endpoints"], endpoints);
        assert_eq!(
            slices[0]["metadata"]["labels"]["kubernetes.io/service-name"],
            "db"
        );
        assert_eq!(slices[0]["metadata"]["labels"]["team"], "a");
    }

    #[test]
    fn endpoints_managed_by_others_are_not_mirrored() {
        assert_eq!(
            planned(json!({"name": "db"}), json!({"app": "db"})),
            json!([])
        );
        assert_eq!(
            planned(json!({"name": "db", "labels": {SKIP: "true"}}), Value::Null),
            json!([])
        );
        assert_eq!(
            planned(
                json!({"name": "db", "annotations": {LEADER: "x"}}),
                Value::Null
            ),
            json!([])
        );
    }
}
