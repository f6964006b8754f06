//! GatewayClasses and Gateways: their generated objects and statuses.

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use super::api::{GROUP, Gateway, Listener};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, holds, items};
use super::exposure::{self, Exposure};
use super::key::Key;
use super::listeners::{self, Parent, Summary, Transport};
use super::routes::RouteKind;
use super::write::{Write, changed, plan_part};
use super::{forwarding, frontend, listener_set};
use crate::objects::{ObjectKey, name};
use crate::owner::controller_reference;

/// Feature names from the Gateway API conformance tests, sorted.
const FEATURES: [&str; 45] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];
/// This condition is present only while it is true.
const INSECURE_MODE: &str = "InsecureFrontendValidationMode";

pub(super) fn plan_class(caches: &Caches, name: &str, now: Timestamp) -> Option<Write> {
    let class = caches.own_class(name)?;
    let conditions = Conditions {
        previous: &class.status,
        generation: class.metadata.generation,
        now,
    };
    let problem = Problem::new("InvalidParameters", "spec.parametersRef is not supported");
    let accepted = conditions.unless(
        "Accepted",
        class.spec.parameters_ref.is_some().then_some(&problem),
    );
    let mut status = json!({"conditions": conditions.list(vec![accepted])});
    let features: Value = FEATURES.iter().map(|name| json!({"name": name})).collect();
    // Older CRDs drop the field.
    let is_outdated = items(&class.status["supportedFeatures"]).next().is_some()
        && class.status["supportedFeatures"] != features;
    if !is_outdated {
        status = changed(&class.status, status)?;
    }
    status["supportedFeatures"] = features;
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
    let parent = Parent {
        gateway: gateway.clone(),
        set: None,
    };
    let (checked, part, unresolved) = parent.check(caches, None, refusal.is_none());
    let sets = if refusal.is_none() {
        listener_set::children(caches, &gateway)
    } else {
        Vec::new()
    };
    let sets = listener_set::allowed(caches, sets);
    let mut exposure = exposure_without_ports(&gateway);
    let open = gateway
        .spec
        .listeners
        .iter()
        .zip(&checked)
        .filter(|(_, one)| one.is_open)
        .map(|(listener, _)| listener);
    add_ports(caches, &parent, open, &mut exposure);
    sets.iter()
        .for_each(|set| add_ports(caches, set, listener_set::open(set), &mut exposure));

    let mut status = status(
        caches,
        &gateway,
        [refusal, unresolved],
        &parent.summarize(caches, &checked, now),
        now,
    );
    // Older CRDs drop the field, but then the Gateway allows no sets.
    if !gateway.spec.allowed_listeners.namespaces.from.is_empty()
        || !gateway.status["attachedListenerSets"].is_null()
    {
        status["attachedListenerSets"] = sets
            .iter()
            .flat_map(|it| &it.set)
            .filter(|it| holds(&it.status, "Accepted"))
            .count()
            .into();
    }
    let mut writes = Vec::from_iter(
        changed(&gateway.status, status).map(|it| Write::GatewayStatus(gateway.clone(), it)),
    );
    writes.extend(plan_part(
        caches,
        &key,
        Some(&part).filter(|part| !part.listeners.is_empty()),
    ));
    writes.extend(exposure::plan(caches, &key, &exposure));
    writes
}

/// Adds the ports of open listeners. A port that is taken keeps its kind, since the status of a
/// ListenerSet may be outdated.
fn add_ports<'a>(
    caches: &Caches,
    parent: &Parent,
    open: impl Iterator<Item = &'a Listener>,
    exposure: &mut Exposure,
) {
    let mut attached = None;
    for listener in open {
        let port = (
            listener.port,
            if listener.transport() == Some(Transport::Udp) {
                "UDP"
            } else {
                "TCP"
            },
        );
        let socket = parent.socket(listener);
        if exposure.forwarded.contains_key(&port)
            || (port.1 == "TCP" && exposure.sockets.contains(&socket))
        {
            continue;
        }
        if !listener.is_forwarded() {
            exposure.sockets.insert(socket);
            continue;
        }
        let attached = attached
            .get_or_insert_with(|| parent.attached(caches, &[RouteKind::Tcp, RouteKind::Udp]));
        let oldest = attached
            .get(listener.name.as_str())
            .and_then(|all| all.iter().min_by_key(|it| rank(&it.1.metadata)));
        let endpoints = oldest.map(|(kind, route)| forwarding::endpoints(caches, *kind, route));
        exposure
            .forwarded
            .insert(port, endpoints.unwrap_or_default());
    }
}

fn requested_addresses(gateway: &Gateway) -> Vec<&str> {
    gateway
        .spec
        .addresses
        .iter()
        .map(|address| address.value.as_str())
        .filter(|value| !value.is_empty())
        .collect()
}

fn exposure_without_ports(gateway: &Gateway) -> Exposure {
    let infrastructure = gateway.spec.infrastructure.clone();
    let mut labels = infrastructure.labels;
    let mut annotations = infrastructure.annotations;
    // Longer names are not valid label values.
    labels.extend(
        (name(gateway).len() <= 63)
            .then(|| (format!("{GROUP}/gateway-name"), name(gateway).to_owned())),
    );
    let requested = requested_addresses(gateway).join(",");
    annotations.extend(
        (!requested.is_empty()).then(|| (skep_balancing::LOAD_BALANCER_IPS.to_owned(), requested)),
    );
    let owner = Some(OwnerReference {
        block_owner_deletion: None,
        ..controller_reference(gateway)
    });
    Exposure {
        owner,
        labels,
        annotations,
        ..Exposure::default()
    }
}

fn address_problem(
    caches: &Caches,
    key: &Key,
    gateway: &Gateway,
    addresses: &[String],
) -> Option<Problem> {
    let has = |wanted: &&str| {
        wanted
            .parse::<IpAddr>()
            .is_ok_and(|ip| addresses.contains(&ip.to_string()))
    };
    let (reason, what) = match requested_addresses(gateway)
        .into_iter()
        .find(|wanted| !has(wanted))
    {
        Some(missing) => (
            "AddressNotUsable",
            format!("did not get the address {missing}"),
        ),
        None if addresses.is_empty() => ("AddressNotAssigned", "has no address".to_owned()),
        None => return None,
    };
    let why = exposure::refusal(caches, key)
        .unwrap_or_else(|| "it needs a LoadBalancerIPPool or a cloud".to_owned());
    Some(Problem::new(
        reason,
        format!("the Service {} {what}: {why}", exposure::service_key(key)),
    ))
}

/// The problems are why the Gateway is not served, and why its certificate for backends is not
/// used.
fn status(
    caches: &Caches,
    gateway: &Gateway,
    [refusal, unresolved]: [Option<Problem>; 2],
    summary: &Summary<'_>,
    now: Timestamp,
) -> Value {
    let key = Key::Gateway(ObjectKey::of(gateway));
    let conditions = Conditions {
        previous: &gateway.status,
        generation: gateway.metadata.generation,
        now,
    };
    let addresses = exposure::addresses(caches, &key);
    let closed = (!summary.is_open()).then(|| Problem::new("Invalid", "no listener is open"));
    let unprogrammed = closed
        .or_else(|| summary.pending.clone())
        .or_else(|| address_problem(caches, &key, gateway, &addresses));
    let unresolved = unresolved.or_else(|| {
        Some(Problem::new(
            "ListenersNotResolved",
            &summary.unresolved.as_ref()?.message,
        ))
    });
    let mut all = conditions.list(vec![
        summary.accepted(&conditions, refusal.as_ref()),
        conditions.unless("Programmed", unprogrammed.as_ref()),
        conditions.unless("ResolvedRefs", unresolved.as_ref()),
    ]);
    all.retain(|one| one["type"] != INSECURE_MODE);
    if frontend::has_insecure_fallback(gateway) {
        all.push(conditions.with(
            INSECURE_MODE,
            true,
            "ConfigurationChanged",
            "clients without a valid certificate are served",
        ));
    }
    let kind = |address: &str| {
        if address.parse::<IpAddr>().is_ok() {
            "IPAddress"
        } else {
            "Hostname"
        }
    };
    json!({
        "addresses": addresses.iter().take(16).map(
            |it| json!({"type": kind(it), "value": it})
        ).collect::<Value>(),
        "conditions": all,
        "listeners": summary.listeners,
    })
}
