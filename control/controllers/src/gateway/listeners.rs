//! Validates the listeners of a Gateway, and attaches routes to them.

use skep_httproute::{Socket, intersects};
use skep_kubernetes::selector;

use super::api::{GROUP, Gateway, HTTPRoute, Listener, Reference};
use super::budget::{Budget, Certificates};
use super::caches::Caches;
use super::condition::Problem;
use crate::objects::{ObjectKey, namespace};

/// A listener's validation result, by condition type.
pub(super) struct Checked {
    pub(super) unaccepted: Option<Problem>,
    pub(super) conflict: Option<Problem>,
    pub(super) unresolved: Option<Problem>,
    /// `None` if it is not opened.
    pub(super) open: Option<skep_httproute::Listener>,
}

/// Why a whole Gateway is not served.
pub(super) fn refusal(caches: &Caches, gateway: &Gateway) -> Option<Problem> {
    let spec = &gateway.spec;
    let class_has_parameters = caches.own_class(&spec.gateway_class_name)?.spec.parameters_ref.is_some();
    if class_has_parameters || spec.infrastructure.parameters_ref.is_some() {
        return Some(Problem::new("InvalidParameters", "neither a Gateway nor its class can have a parametersRef"));
    }
    if !spec.tls.is_empty() {
        return Some(Problem::new(
            "Invalid",
            "spec.tls: client certificate validation and backend TLS are not supported",
        ));
    }
    let other = spec.addresses.iter().position(|address| address.r#type != "IPAddress")?;
    Some(Problem::new("UnsupportedAddress", format!("spec.addresses[{other}].type must be IPAddress")))
}

fn is_http(listener: &Listener) -> bool {
    listener.protocol == "HTTP" || (listener.protocol == "HTTPS" && listener.tls.mode != "Passthrough")
}

pub(super) fn takes_http_routes(listener: &Listener) -> bool {
    let kinds = &listener.allowed_routes.kinds;
    is_http(listener) && (kinds.is_empty() || kinds.iter().any(|kind| kind.is(GROUP, "HTTPRoute")))
}

pub(super) fn for_proxy(gateway: &Gateway, listener: &Listener) -> skep_httproute::Listener {
    let socket = Socket { gateway: ObjectKey::of(gateway).to_string(), port: listener.port };
    skep_httproute::Listener { socket, hostname: listener.hostname.clone(), tls: listener.protocol == "HTTPS" }
}

/// Checks a listener, and adds its certificates to `tls`.
pub(super) fn check(
    caches: &Caches,
    gateway: &Gateway,
    listener: &Listener,
    tls: &mut (Budget, Certificates),
) -> Checked {
    let unaccepted = (!is_http(listener))
        .then(|| Problem::new("UnsupportedProtocol", "the protocol must be HTTP, or HTTPS with the mode Terminate"));
    let others = gateway.spec.listeners.iter().filter(|other| other.name != listener.name);
    let mut rivals = others.filter(|other| other.port == listener.port && is_http(other) && is_http(listener));
    let conflict = rivals.find_map(|other| {
        let message = |what| format!("the listener {} has the same port and {what}", other.name);
        match (other.protocol == listener.protocol, other.hostname == listener.hostname) {
            (false, _) => Some(Problem::new("ProtocolConflict", message("another protocol"))),
            (true, true) => Some(Problem::new("HostnameConflict", message("hostname"))),
            (true, false) => None,
        }
    });
    let own = for_proxy(gateway, listener);
    let loaded = if own.tls && is_http(listener) { load(caches, gateway, listener, tls) } else { Ok(Vec::new()) };
    let (budget, certificates) = tls;
    let serve = |number| certificates.serve(budget, number, (own.socket.clone(), own.hostname.clone()));
    let found = loaded.and_then(|numbers| numbers.into_iter().filter(|_| conflict.is_none()).try_for_each(serve));
    let other_kind = listener.allowed_routes.kinds.iter().find(|kind| !kind.is(GROUP, "HTTPRoute")).map(|kind| {
        Problem::new(
            "InvalidRouteKinds",
            format!("allowedRoutes.kinds has {}, but only HTTPRoute is supported", kind.kind),
        )
    });
    Checked {
        open: (unaccepted.is_none() && conflict.is_none() && found.is_ok()).then_some(own),
        unresolved: found.err().or(other_kind),
        unaccepted,
        conflict,
    }
}

fn load(
    caches: &Caches,
    gateway: &Gateway,
    listener: &Listener,
    (budget, certificates): &mut (Budget, Certificates),
) -> Result<Vec<usize>, Problem> {
    let invalid = || Problem::new("InvalidCertificateRef", "tls.certificateRefs must name one or more Secrets");
    let references = &listener.tls.certificate_refs;
    if references.is_empty() || references.iter().any(|reference| !reference.is("", "Secret")) {
        return Err(invalid());
    }
    let certificate =
        |reference| certificates.load(caches, budget, &caches.permitted("Gateway", namespace(gateway), reference)?);
    references.iter().map(certificate).collect()
}

/// The listeners to which a reference of a route attaches it.
pub(super) fn attach<'a>(
    caches: &Caches,
    gateway: &'a Gateway,
    route: &HTTPRoute,
    parent: &Reference,
) -> Result<Vec<&'a Listener>, Problem> {
    let is_named = |listener: &Listener| {
        parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port)
    };
    let allows = |listener: &Listener| {
        let allowed = &listener.allowed_routes.namespaces;
        let is_selected = || {
            let own = caches.namespaces.get(&ObjectKey::new("", namespace(route)));
            own.zip(allowed.selector.as_ref())
                .is_some_and(|(own, by)| selector::matches(by, own.metadata.labels.as_ref()))
        };
        takes_http_routes(listener)
            && match allowed.from.as_str() {
                "All" => true,
                "Selector" => is_selected(),
                _ => namespace(route) == namespace(gateway),
            }
    };
    let hostnames = &route.spec.hostnames;
    let shares_host =
        |listener: &Listener| hostnames.is_empty() || hostnames.iter().any(|name| intersects(name, &listener.hostname));
    let steps: [(&dyn Fn(&Listener) -> bool, _, _); 3] = [
        (&is_named, "NoMatchingParent", "no listener has this sectionName and port"),
        (&allows, "NotAllowedByListeners", "no listener's allowedRoutes include HTTPRoutes of this namespace"),
        (&shares_host, "NoMatchingListenerHostname", "no listener's hostname matches spec.hostnames"),
    ];
    let mut listeners: Vec<&Listener> = gateway.spec.listeners.iter().collect();
    for (keeps, reason, message) in steps {
        listeners.retain(|listener| keeps(listener));
        if listeners.is_empty() {
            return Err(Problem::new(reason, message));
        }
    }
    Ok(listeners)
}
