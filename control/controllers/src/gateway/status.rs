//! GatewayClasses and Gateways: their generated objects and statuses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};
use skep_httproute::Part;

use super::api::{GROUP, Gateway};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, items};
use super::exposure::{self, Exposure};
use super::key::Key;
use super::listeners::{self, Checked};
use super::route;
use super::write::{Write, changed, plan_part};
use crate::loadbalancer::REQUESTED;
use crate::objects::{ObjectKey, name, namespace};
use crate::owner::controller_reference;

/// Feature names from the Gateway API conformance tests, sorted.
const FEATURES: [&str; 24] = [
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
];

pub(super) fn plan_class(caches: &Caches, name: &str, now: Timestamp) -> Option<Write> {
    let class = caches.own_class(name)?;
    let conditions = Conditions { held: &class.status, generation: class.metadata.generation, now };
    let problem = Problem::new("InvalidParameters", "spec.parametersRef is not supported");
    let accepted = conditions.unless("Accepted", class.spec.parameters_ref.is_some().then_some(&problem));
    let mut status = changed(&class.status, json!({"conditions": conditions.list(vec![accepted])}))?;
    // Not compared, since older CRDs drop the field.
    status["supportedFeatures"] = FEATURES.iter().map(|name| json!({"name": name})).collect();
    Some(Write::ClassStatus(class, status))
}

pub(super) fn plan_gateway(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::Gateway(object.clone());
    let Some(gateway) = caches.own_gateway(object) else {
        return exposure::plan(caches, &key, &Exposure::default())
            .into_iter()
            .chain(plan_part(caches, &key, None))
            .collect();
    };
    let refusal = listeners::refusal(caches, &gateway);
    let mut tls = Default::default();
    let mut checked: Vec<Checked> =
        gateway.spec.listeners.iter().map(|listener| listeners::check(caches, &gateway, listener, &mut tls)).collect();
    let mut part = Part { rank: rank(&gateway.metadata), certificates: tls.1.into_used(), ..Part::default() };
    for one in &mut checked {
        one.open.take_if(|_| refusal.is_some());
        part.listeners.extend(one.open.clone());
    }
    let status = changed(&gateway.status, status(caches, &key, &gateway, refusal, &checked, now));
    let mut writes = Vec::from_iter(status.map(|status| Write::GatewayStatus(gateway.clone(), status)));
    writes.extend(plan_part(caches, &key, Some(&part).filter(|part| !part.listeners.is_empty())));
    writes.extend(exposure::plan(caches, &key, &wanted_exposure(&gateway, &part)));
    writes
}

fn requested_addresses(gateway: &Gateway) -> Vec<&str> {
    gateway.spec.addresses.iter().map(|address| address.value.as_str()).filter(|value| !value.is_empty()).collect()
}

fn wanted_exposure(gateway: &Gateway, part: &Part) -> Exposure {
    let infrastructure = gateway.spec.infrastructure.clone();
    let (mut labels, mut annotations) = (infrastructure.labels, infrastructure.annotations);
    // Longer names are not valid label values.
    labels.extend((name(gateway).len() <= 63).then(|| (format!("{GROUP}/gateway-name"), name(gateway).to_owned())));
    let requested = requested_addresses(gateway).join(",");
    annotations.extend((!requested.is_empty()).then(|| (REQUESTED.to_owned(), requested)));
    let owner = Some(OwnerReference { block_owner_deletion: None, ..controller_reference(gateway) });
    Exposure { sockets: part.listeners.iter().map(|one| one.socket.clone()).collect(), owner, labels, annotations }
}

/// The accepted routes of each listener.
fn attached_routes<'a>(caches: &Caches, gateway: &'a Gateway) -> BTreeMap<&'a str, usize> {
    let (key, mut counts) = (ObjectKey::of(gateway), BTreeMap::new());
    for route in caches.routes_using.get(&format!("Gateway/{key}")).iter().filter(|route| route::is_accepted(route)) {
        let parents = route::parents(route).filter(|parent| parent.key(namespace(route.as_ref())) == key);
        let attached = parents.flat_map(|parent| listeners::attach(caches, gateway, route, parent).unwrap_or_default());
        for name in attached.map(|listener| listener.name.as_str()).collect::<BTreeSet<_>>() {
            *counts.entry(name).or_default() += 1;
        }
    }
    counts
}

fn address_problem(caches: &Caches, key: &Key, gateway: &Gateway, addresses: &[String]) -> Option<Problem> {
    let has = |wanted: &&str| wanted.parse::<IpAddr>().is_ok_and(|ip| addresses.contains(&ip.to_string()));
    let (reason, what) = match requested_addresses(gateway).into_iter().find(|wanted| !has(wanted)) {
        Some(missing) => ("AddressNotUsable", format!("did not get the address {missing}")),
        None if addresses.is_empty() => ("AddressNotAssigned", "has no address".to_owned()),
        None => return None,
    };
    let why = exposure::refusal(caches, key).unwrap_or_else(|| "it needs a LoadBalancerIPPool or a cloud".to_owned());
    Some(Problem::new(reason, format!("the Service {} {what}: {why}", exposure::service_key(key))))
}

fn status(
    caches: &Caches,
    key: &Key,
    gateway: &Gateway,
    refusal: Option<Problem>,
    checked: &[Checked],
    now: Timestamp,
) -> Value {
    let (generation, attached) = (gateway.metadata.generation, attached_routes(caches, gateway));
    let (mut listeners, mut invalid, mut pending) = (Vec::new(), Vec::new(), None);
    for (listener, one) in gateway.spec.listeners.iter().zip(checked) {
        let held = items(&gateway.status["listeners"]).find(|held| held["name"] == listener.name.as_str());
        let conditions = Conditions { held: held.unwrap_or(&Value::Null), generation, now };
        let unprogrammed = match &one.open {
            Some(open) if exposure::is_served(caches, &open.socket) => None,
            Some(_) => Some(pending.insert(Problem::new("Pending", "no proxy is listening yet")).clone()),
            None => {
                invalid.push(listener.name.as_str());
                Some(Problem::new("Invalid", "the listener or its Gateway is not valid"))
            }
        };
        let conflicted = match &one.conflict {
            Some(problem) => conditions.with("Conflicted", true, problem.reason, &problem.message),
            None => conditions.with("Conflicted", false, "NoConflicts", ""),
        };
        let kind = listeners::takes_http_routes(listener).then(|| json!({"group": GROUP, "kind": "HTTPRoute"}));
        listeners.push(json!({
            "name": listener.name,
            "supportedKinds": Vec::from_iter(kind),
            "attachedRoutes": attached.get(listener.name.as_str()).unwrap_or(&0),
            "conditions": conditions.list(vec![
                conditions.unless("Accepted", one.unaccepted.as_ref().or(one.conflict.as_ref())),
                conflicted,
                conditions.unless("ResolvedRefs", one.unresolved.as_ref()),
                conditions.unless("Programmed", unprogrammed.as_ref()),
            ]),
        }));
    }
    let conditions = Conditions { held: &gateway.status, generation, now };
    let is_open = invalid.len() < checked.len();
    let accepted = match refusal {
        None if !invalid.is_empty() => {
            conditions.with("Accepted", is_open, "ListenersNotValid", &format!("not valid: {}", invalid.join(", ")))
        }
        refusal => conditions.unless("Accepted", refusal.as_ref()),
    };
    let addresses = exposure::addresses(caches, key);
    let closed = (!is_open).then(|| Problem::new("Invalid", "no listener is open"));
    let unprogrammed = closed.or(pending).or_else(|| address_problem(caches, key, gateway, &addresses));
    let kind = |address: &str| if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
    json!({
        "addresses": addresses.iter().take(16).map(|it| json!({"type": kind(it), "value": it})).collect::<Value>(),
        "conditions": conditions.list(vec![accepted, conditions.unless("Programmed", unprogrammed.as_ref())]),
        "listeners": listeners,
    })
}
