//! Decides which slices of a Service to write.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use skep_balancing::{WEIGHTS, format_weights};

use super::build::{SliceKey, address_types, endpoints};
use super::pack::pack;
use crate::owner::controller_reference;
use crate::service::{TRIGGER_TIME, endpoint_labels, trigger_time, weight};

/// The label with the Service's name.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label with the name of the slice's controller.
pub(crate) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The name of this controller, the same as in Kubernetes.
pub(crate) const CONTROLLER: &str = "endpointslice-controller.k8s.io";

/// A Service with a selector, its pods and its slices.
pub(crate) struct Observed {
    pub(crate) service: Arc<Service>,
    /// The pods that it selects.
    pub(crate) pods: Vec<Arc<Pod>>,
    /// The slices of the Service that this controller manages.
    pub(crate) slices: Vec<Arc<EndpointSlice>>,
    /// Zones by node name.
    pub(crate) zones: HashMap<String, String>,
    pub(crate) now: Timestamp,
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) create: Vec<EndpointSlice>,
    pub(crate) update: Vec<EndpointSlice>,
    pub(crate) delete: Vec<Arc<EndpointSlice>>,
}

/// Plans one Service's slices.
pub(crate) fn plan(observed: &Observed) -> Plan {
    let service = observed.service.as_ref();
    let mut desired = endpoints(observed);
    for address_type in address_types(service) {
        // A Service without endpoints has one empty slice without ports. It shows clients that the
        // Service was processed.
        if !desired.keys().any(|key| key.address_type == address_type) {
            desired.insert(
                SliceKey {
                    address_type,
                    ports: Vec::new(),
                },
                Vec::new(),
            );
        }
    }
    let template = SliceTemplate {
        namespace: service.metadata.namespace.clone(),
        name: service.metadata.name.clone().unwrap_or_default(),
        labels: labels(service),
        owner: controller_reference(service),
        trigger_time: trigger_time(service, &observed.pods, observed.now),
        weights: observed
            .pods
            .iter()
            .filter_map(|pod| Some((pod.metadata.name.clone()?, weight(pod)?)))
            .collect(),
    };
    template.plan(desired, &observed.slices)
}

/// The metadata of the slices of one object.
pub(crate) struct SliceTemplate {
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    /// All labels of the slices.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) owner: OwnerReference,
    /// The time of the change that caused this one.
    pub(crate) trigger_time: Option<Timestamp>,
    /// The weights of the pods that have one, by name.
    pub(crate) weights: HashMap<String, u16>,
}

impl SliceTemplate {
    /// Plans the writes after which the slices hold exactly the `desired` endpoints.
    pub(crate) fn plan(
        &self,
        desired: BTreeMap<SliceKey, Vec<Endpoint>>,
        slices: &[Arc<EndpointSlice>],
    ) -> Plan {
        let mut plan = Plan::default();
        let mut existing: BTreeMap<SliceKey, Vec<&Arc<EndpointSlice>>> = BTreeMap::new();
        for slice in slices {
            let key = SliceKey::of(
                &slice.address_type,
                slice.ports.as_deref().unwrap_or_default(),
            );
            if desired.contains_key(&key) {
                existing.entry(key).or_default().push(slice);
            } else {
                plan.delete.push(Arc::clone(slice));
            }
        }
        for (key, endpoints) in desired {
            let slices = existing.remove(&key).unwrap_or_default();
            self.plan_slices(&key, endpoints, &slices, &mut plan);
        }
        plan
    }

    fn plan_slices(
        &self,
        key: &SliceKey,
        endpoints: Vec<Endpoint>,
        slices: &[&Arc<EndpointSlice>],
        plan: &mut Plan,
    ) {
        let placeholder = endpoints.is_empty();
        let contents: Vec<_> = slices
            .iter()
            .map(|slice| slice.endpoints.clone().unwrap_or_default())
            .collect();
        let mut packed = pack(&contents, endpoints);
        if placeholder {
            match packed.emptied.first().copied() {
                Some(index) => {
                    packed.emptied.remove(0);
                    if !contents[index].is_empty() {
                        packed.changed.push((index, Vec::new()));
                    }
                }
                None => packed.new.push(Vec::new()),
            }
        }
        plan.delete.extend(
            packed
                .emptied
                .iter()
                .map(|index| Arc::clone(slices[*index])),
        );
        let mut touched: HashMap<usize, Vec<_>> = packed.changed.into_iter().collect();
        for (index, slice) in slices.iter().enumerate() {
            let contents = touched.remove(&index);
            if packed.emptied.contains(&index) || (contents.is_none() && self.is_up_to_date(slice))
            {
                continue;
            }
            let mut updated = EndpointSlice::clone(slice);
            if let Some(contents) = contents {
                updated.endpoints = Some(contents);
            }
            updated.metadata.labels = Some(self.labels.clone());
            updated.metadata.owner_references = Some(vec![self.owner.clone()]);
            self.annotate(&mut updated);
            plan.update.push(updated);
        }
        for contents in packed.new {
            let metadata = ObjectMeta {
                namespace: self.namespace.clone(),
                generate_name: Some(format!("{}-", self.name)),
                labels: Some(self.labels.clone()),
                owner_references: Some(vec![self.owner.clone()]),
                ..ObjectMeta::default()
            };
            let address_type = key.address_type.clone();
            let ports = Some(key.endpoint_ports());
            let mut slice = EndpointSlice {
                metadata,
                address_type,
                endpoints: Some(contents),
                ports,
            };
            self.annotate(&mut slice);
            plan.create.push(slice);
        }
    }

    fn is_up_to_date(&self, slice: &EndpointSlice) -> bool {
        let meta = &slice.metadata;
        meta.labels.as_ref() == Some(&self.labels)
            && meta.owner_references.as_deref() == Some(std::slice::from_ref(&self.owner))
            && meta.annotations.as_ref().and_then(|all| all.get(WEIGHTS))
                == self.weights_of(slice).as_ref()
    }

    fn weights_of(&self, slice: &EndpointSlice) -> Option<String> {
        format_weights(slice.endpoints.iter().flatten().filter_map(|endpoint| {
            let weight = self
                .weights
                .get(endpoint.target_ref.as_ref()?.name.as_ref()?)?;
            Some((endpoint.addresses.first()?.as_str(), *weight))
        }))
    }

    fn annotate(&self, slice: &mut EndpointSlice) {
        let values = [
            (TRIGGER_TIME, self.trigger_time.map(|time| time.to_string())),
            (WEIGHTS, self.weights_of(slice)),
        ];
        let annotations = slice.metadata.annotations.get_or_insert_default();
        for (key, value) in values {
            annotations.remove(key);
            annotations.extend(value.map(|value| (key.to_owned(), value)));
        }
        slice
            .metadata
            .annotations
            .take_if(|annotations| annotations.is_empty());
    }
}

/// The labels of the Service's slices.
fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = endpoint_labels(service, MANAGED_BY, CONTROLLER);
    labels.insert(
        SERVICE_NAME.to_owned(),
        service.metadata.name.clone().unwrap_or_default(),
    );
    labels
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;
    use crate::service::HEADLESS;

    fn service(spec: Value) -> Arc<Service> {
        Arc::new(
            from_value(json!({
                "metadata": {
                    "name": "web",
                    "namespace": "default",
                    "uid": "s",
                    "labels": {"team": "a"},
                },
                "spec": spec,
            }))
            .unwrap(),
        )
    }

    fn pod(name: &str, ip: &str, ready: bool, deleting: bool) -> Arc<Pod> {
        Arc::new(
            from_value(json!({
                "metadata": {
                    "name": name,
                    "namespace": "default",
                    "uid": name,
                    "deletionTimestamp": deleting.then_some("2026-01-01T00:00:00Z"),
                },
                "spec": {
                    "nodeName": "n1",
                    "containers": [{
                        "name": "c",
                        "ports": [{"name": "http", "containerPort": 8080}],
                    }],
                },
                "status": {
                    "phase": "Running",
                    "podIP": ip,
                    "podIPs": [{"ip": ip}],
                    "conditions": [{
                        "type": "Ready",
                        "status": if ready { "True" } else { "False" },
                        "lastTransitionTime": "2026-01-01T00:00:05Z",
                    }],
                },
            }))
            .unwrap(),
        )
    }

    fn observed(
        service: Arc<Service>,
        pods: Vec<Arc<Pod>>,
        slices: Vec<EndpointSlice>,
    ) -> Observed {
        let zones = HashMap::from([("n1".to_owned(), "z1".to_owned())]);
        let slices = slices.into_iter().map(Arc::new).collect();
        Observed {
            service,
            pods,
            slices,
            zones,
            now: "2026-01-01T00:01:00Z".parse().unwrap(),
        }
    }

    fn web() -> Arc<Service> {
        service(json!({
            "clusterIP": "10.96.0.9", "ipFamilies": ["IPv4"], "selector": {"app": "web"},
            "ports": [{"name": "http", "port": 80, "targetPort": "http"}],
        }))
    }

    #[test]
    fn a_slice_follows_the_weights_of_its_pods() {
        let pods = |weight: Option<&str>| {
            let mut first = pod("a", "10.42.0.2", true, false);
            let annotations = weight
                .map(|weight| [(skep_balancing::WEIGHT.to_owned(), weight.to_owned())].into());
            Arc::make_mut(&mut first).metadata.annotations = annotations;
            vec![first, pod("b", "10.42.0.3", true, false)]
        };
        let weights =
            |slice: &EndpointSlice| slice.metadata.annotations.as_ref()?.get(WEIGHTS).cloned();
        let created = plan(&observed(web(), pods(Some("5")), vec![])).create;
        assert_eq!(weights(&created[0]).unwrap(), "10.42.0.2=5");
        assert!(
            plan(&observed(web(), pods(Some("5")), created.clone()))
                .update
                .is_empty()
        );
        assert_eq!(
            weights(&plan(&observed(web(), pods(None), created)).update[0]),
            None
        );
    }

    #[test]
    fn the_first_slice_matches_upstream() {
        let pods = vec![
            pod("a", "10.42.0.2", true, false),
            pod("b", "10.42.0.3", false, false),
            pod("c", "10.42.0.4", true, true),
        ];
        let plan = plan(&observed(web(), pods, vec![]));
        assert_eq!(
            (plan.create.len(), plan.update.len(), plan.delete.len()),
            (1, 0, 0)
        );
        let slice = serde_json::to_value(&plan.create[0]).unwrap();
        assert_eq!(slice["metadata"]["generateName"], "web-");
        assert_eq!(
            slice["metadata"]["labels"],
            json!({
                "endpointslice.kubernetes.io/managed-by": CONTROLLER,
                "kubernetes.io/service-name": "web",
                "team": "a",
            })
        );
        assert_eq!(
            slice["metadata"]["annotations"][TRIGGER_TIME],
            "2026-01-01T00:00:05Z"
        );
        assert_eq!(
            slice["ports"],
            json!([{"name": "http", "port": 8080, "protocol": "TCP"}])
        );
        let conditions: Vec<_> = slice["endpoints"]
            .as_array()
            .unwrap()
            .iter()
            .map(|e| e["conditions"].clone())
            .collect();
        assert_eq!(
            conditions,
            [
                json!({"ready": true, "serving": true, "terminating": false}),
                json!({"ready": false, "serving": false, "terminating": false}),
                json!({"ready": false, "serving": true, "terminating": true}),
            ]
        );
        assert_eq!(slice["endpoints"][0]["nodeName"], "n1");
        assert_eq!(slice["endpoints"][0]["zone"], "z1");
        assert_eq!(
            slice["endpoints"][0]["targetRef"],
            json!({"kind": "Pod", "name": "a", "namespace": "default", "uid": "a"})
        );
    }

    #[test]
    fn a_second_reconcile_changes_nothing() {
        let pods = vec![pod("a", "10.42.0.2", true, false)];
        let first = plan(&observed(web(), pods.clone(), vec![])).create;
        let second = plan(&observed(web(), pods, first));
        assert!(second.create.is_empty() && second.update.is_empty() && second.delete.is_empty());
    }

    #[test]
    fn without_pods_there_is_a_placeholder_that_later_goes() {
        let first = plan(&observed(web(), vec![], vec![])).create;
        assert_eq!(first.len(), 1);
        assert!(first[0].ports.as_ref().unwrap().is_empty());
        let again = plan(&observed(web(), vec![], first.clone()));
        assert!(again.create.is_empty() && again.update.is_empty() && again.delete.is_empty());
        let filled = plan(&observed(
            web(),
            vec![pod("a", "10.42.0.2", true, false)],
            first,
        ));
        assert_eq!((filled.create.len(), filled.delete.len()), (1, 1));
    }

    #[test]
    fn not_ready_pods_are_published_where_asked_for() {
        let mut spec = serde_json::to_value(web().spec.as_ref()).unwrap();
        spec["publishNotReadyAddresses"] = json!(true);
        spec["clusterIP"] = json!("None");
        let plan = plan(&observed(
            service(spec),
            vec![pod("a", "10.42.0.2", false, true)],
            vec![],
        ));
        let endpoints = plan.create[0].endpoints.as_ref().unwrap();
        assert_eq!(endpoints[0].conditions.as_ref().unwrap().ready, Some(true));
        assert_eq!(
            plan.create[0].metadata.labels.as_ref().unwrap()[HEADLESS],
            ""
        );
    }

    #[test]
    fn a_slice_of_another_family_goes() {
        let pods = vec![pod("a", "10.42.0.2", true, false)];
        let mut slice = plan(&observed(web(), pods.clone(), vec![]))
            .create
            .remove(0);
        slice.address_type = "IPv6".to_owned();
        let plan = plan(&observed(web(), pods, vec![slice]));
        assert_eq!((plan.create.len(), plan.delete.len()), (1, 1));
    }
}
