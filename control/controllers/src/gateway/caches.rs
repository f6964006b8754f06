//! The controller's caches, and reference resolution.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, Secret, Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_httproute::{Certificate, Target, certified_key};
use skep_informer::{Index, Informers};

use super::api::{GROUP, Gateway, GatewayClass, HTTPRoute, Reference, ReferenceGrant};
use super::condition::Problem;
use super::key::Key;
use super::{GATEWAY_CONTROLLER, hosts, ingress};
use crate::loadbalancer::LoadBalancerIPPool;
use crate::objects::{ObjectKey, Objects, namespace};

/// The field selector for the proxies' namespace.
const OWN: &str = "metadata.namespace=skep-ingress";
/// The index key of all Services that this controller created.
pub(super) const MADE: &str = "";

pub(super) struct Caches {
    pub(super) classes: Objects<GatewayClass>,
    pub(super) gateways: Objects<Gateway>,
    pub(super) routes: Objects<HTTPRoute>,
    pub(super) grants: Objects<ReferenceGrant>,
    pub(super) pools: Objects<LoadBalancerIPPool>,
    pub(super) ingress_classes: Objects<IngressClass>,
    pub(super) ingresses: Objects<Ingress>,
    pub(super) namespaces: Objects<Namespace>,
    pub(super) nodes: Objects<Node>,
    /// The nodes with the proxies' label, and those with their annotation, by its key.
    pub(super) proxy_roles: Index<Node>,
    pub(super) services: Objects<Service>,
    pub(super) slices: Objects<EndpointSlice>,
    pub(super) certificates: Objects<Secret>,
    pub(super) parts: Objects<Secret>,
    pub(super) bindings: Objects<RoleBinding>,
    /// The next three are indexed by reference, as `Kind/namespace/name` or `Kind/name`.
    pub(super) gateways_using: Index<Gateway>,
    pub(super) routes_using: Index<HTTPRoute>,
    pub(super) ingresses_using: Index<Ingress>,
    /// The next two are indexed by source key.
    pub(super) services_made: Index<Service>,
    pub(super) slices_made: Index<EndpointSlice>,
    /// The parts of Ingresses, by the hosts that they own.
    pub(super) parts_owning: Index<Secret>,
}

impl Caches {
    /// Custom resources use the `own` informers, because their CRDs may be missing.
    pub(super) fn new(shared: &Informers, own: &Informers) -> Self {
        let (gateways, routes) = (Objects::<Gateway>::namespaced(own), Objects::<HTTPRoute>::namespaced(own));
        let (services, slices) = (Objects::<Service>::namespaced(shared), Objects::<EndpointSlice>::namespaced(shared));
        let ingresses = Objects::<Ingress>::namespaced(shared);
        let parts = Objects::<Secret>::selected(shared, OWN);
        Self {
            parts_owning: parts.informer().index("hosts", hosts::owned),
            gateways_using: gateways.informer().index("uses", gateway_uses),
            routes_using: routes.informer().index("uses", route_uses),
            ingresses_using: ingresses.informer().index("uses", ingress::uses),
            services_made: services.informer().index("gateway", |service| {
                Key::of(&service.metadata).map_or_else(Vec::new, |key| vec![key.to_string(), MADE.to_owned()])
            }),
            slices_made: slices
                .informer()
                .index("gateway", |slice| Key::of(&slice.metadata).iter().map(Key::to_string).collect()),
            classes: Objects::cluster(own),
            grants: Objects::namespaced(own),
            pools: Objects::cluster(own),
            ingress_classes: Objects::cluster(shared),
            namespaces: Objects::cluster(shared),
            nodes: Objects::cluster(shared),
            proxy_roles: shared.get().index("proxy-role", super::proxies::roles),
            certificates: Objects::selected(shared, "type=kubernetes.io/tls"),
            bindings: Objects::selected(shared, OWN),
            gateways,
            routes,
            ingresses,
            parts,
            services,
            slices,
        }
    }

    pub(super) fn own_class(&self, name: &str) -> Option<Arc<GatewayClass>> {
        self.classes.get(&ObjectKey::new("", name)).filter(|class| class.spec.controller_name == GATEWAY_CONTROLLER)
    }

    pub(super) fn own_gateway(&self, key: &ObjectKey) -> Option<Arc<Gateway>> {
        let gateway = self.gateways.get(key).filter(|gateway| gateway.metadata.deletion_timestamp.is_none())?;
        self.own_class(&gateway.spec.gateway_class_name).map(|_| gateway)
    }

    /// Resolves a reference of a Gateway or a route. Crossing namespaces needs a ReferenceGrant.
    pub(super) fn permitted(&self, kind: &str, namespace: &str, reference: &Reference) -> Result<ObjectKey, Problem> {
        let key = reference.key(namespace);
        let is_source = |from: &Reference| from.is(GROUP, kind) && from.namespace.as_deref() == Some(namespace);
        let is_target =
            |to: &Reference| to.is(&reference.group, &reference.kind) && (to.name.is_empty() || to.name == key.name);
        let grants =
            |grant: &Arc<ReferenceGrant>| grant.spec.from.iter().any(is_source) && grant.spec.to.iter().any(is_target);
        if key.namespace == namespace || self.grants.list(&key.namespace).iter().any(grants) {
            return Ok(key);
        }
        let message = format!("no ReferenceGrant allows a {kind} in {namespace} to use {} {key}", reference.kind);
        Err(Problem::new("RefNotPermitted", message))
    }

    /// The certificate in a Secret, without hosts.
    pub(super) fn certificate(&self, key: &ObjectKey) -> Result<Certificate, Problem> {
        let problem = |why: String| Problem::new("InvalidCertificateRef", format!("Secret {key}: {why}"));
        let missing = || problem("it does not exist, or its type is not kubernetes.io/tls".to_owned());
        let secret = self.certificates.get(key).ok_or_else(missing)?;
        let [chain, key] = ["tls.crt", "tls.key"].map(|name| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(name));
            bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
        });
        certified_key(&chain, &key).map_err(problem)?;
        Ok(Certificate { hosts: Vec::new(), chain, key })
    }

    /// The port of a Service with this number, or else with this name.
    pub(super) fn target(&self, key: &ObjectKey, number: Option<i32>, name: Option<&str>) -> Result<Target, Problem> {
        let problem = |why: &str| Problem::new("BackendNotFound", format!("Service {key} {why}"));
        let service = self.services.get(key);
        let spec =
            service.as_ref().and_then(|service| service.spec.as_ref()).ok_or_else(|| problem("does not exist"))?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return Err(problem("has the type ExternalName, which is not supported"));
        }
        let is_wanted = |port: &&ServicePort| {
            matches!(port.protocol.as_deref(), None | Some("TCP"))
                && number.map_or(name.is_some() && port.name.as_deref() == name, |number| port.port == number)
        };
        let port = spec.ports.iter().flatten().find(is_wanted).ok_or_else(|| {
            let wanted = number.map_or_else(|| name.unwrap_or_default().to_owned(), |number| number.to_string());
            problem(&format!("has no TCP port {wanted}"))
        })?;
        let protocol = port.app_protocol.as_deref().unwrap_or_default();
        if matches!(protocol, "https" | "kubernetes.io/wss") {
            let message = format!("Service {key} has the appProtocol {protocol}, but TLS to backends is not supported");
            return Err(Problem::new("UnsupportedProtocol", message));
        }
        let h2c = protocol == "kubernetes.io/h2c";
        Ok(Target { service: key.to_string(), port: port.name.clone().unwrap_or_default(), h2c })
    }
}

/// The rank of an object's part.
pub(super) fn rank(object: &ObjectMeta) -> (i64, String) {
    let created = object.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
    let text = |part: &Option<String>| part.clone().unwrap_or_default();
    (created, format!("{}/{}", text(&object.namespace), text(&object.name)))
}

/// The index keys of the object and of the grants that apply to it.
fn index_keys(reference: &Reference, namespace: &str) -> [String; 2] {
    let key = reference.key(namespace);
    [format!("{}/{key}", reference.kind), format!("ReferenceGrant/{}", key.namespace)]
}

fn gateway_uses(gateway: &Gateway) -> Vec<String> {
    let secrets = gateway.spec.listeners.iter().flat_map(|listener| &listener.tls.certificate_refs);
    let secrets = secrets.flat_map(|secret| index_keys(secret, namespace(gateway)));
    secrets.chain([format!("GatewayClass/{}", gateway.spec.gateway_class_name)]).collect()
}

fn route_uses(route: &HTTPRoute) -> Vec<String> {
    let backends = route.spec.rules.iter().flat_map(|rule| &rule.backend_refs);
    backends.chain(&route.spec.parent_refs).flat_map(|reference| index_keys(reference, namespace(route))).collect()
}
