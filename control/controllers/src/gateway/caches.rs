//! The controller's caches, and reference resolution.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use skep_httproute::{Certificate, certified_key, trust_anchors};
use skep_informer::{Index, Informer, Informers};
use tokio::sync::OnceCell;

use super::api::{
    BackendTLSPolicy, GROUP, Gateway, GatewayClass, Listener, ListenerSet, Reference,
    ReferenceGrant,
};
use super::condition::Problem;
use super::key::Key;
use super::listener_set::Precedence;
use super::routes::Routes;
use super::{GATEWAY_CONTROLLER, hosts, ingress};
use crate::loadbalancer::LoadBalancerIPPool;
use crate::objects::{ObjectKey, Objects, namespace};

/// The field selector for the proxies' namespace.
const OWN: &str = "metadata.namespace=skep-ingress";
/// The index key of all Services that this controller created.
pub(super) const MADE: &str = "";

/// The CA bundles of one BackendTLSPolicy, or of one port of a Gateway. Further ones are not used.
#[doc(alias = "limit")]
const BUNDLES_BYTES_MAX: usize = 384 << 10;
/// The index key of the Gateways and Ingresses that need [`Caches::bundles`] and
/// [`Caches::passwords`].
pub(super) const ON_DEMAND: &str = "*";

pub(super) struct Caches {
    pub(super) classes: Objects<GatewayClass>,
    pub(super) gateways: Objects<Gateway>,
    pub(super) sets: Objects<ListenerSet>,
    pub(super) precedence: Precedence,
    pub(super) routes: Routes,
    pub(super) policies: Objects<BackendTLSPolicy>,
    pub(super) grants: Objects<ReferenceGrant>,
    pub(super) pools: Objects<LoadBalancerIPPool>,
    pub(super) ingress_classes: Objects<IngressClass>,
    pub(super) ingresses: Objects<Ingress>,
    pub(super) namespaces: Objects<Namespace>,
    pub(super) nodes: Objects<Node>,
    /// The nodes with the proxies' label, and those with their annotation, by its key.
    pub(super) proxy_roles: Index<Node>,
    pub(super) nodes_by_address: Index<Node>,
    pub(super) services: Objects<Service>,
    pub(super) slices: Objects<EndpointSlice>,
    pub(super) certificates: Objects<Secret>,
    pub(super) parts: Objects<Secret>,
    pub(super) bindings: Objects<RoleBinding>,
    /// All ConfigMaps and opaque Secrets. Each is watched from the first reference to one.
    pub(super) bundles: OnceCell<Informer<ConfigMap>>,
    pub(super) passwords: OnceCell<Informer<Secret>>,
    /// The next four are indexed by reference, as `Kind/namespace/name` or `Kind/name`.
    pub(super) gateways_using: Index<Gateway>,
    pub(super) sets_using: Index<ListenerSet>,
    pub(super) policies_using: Index<BackendTLSPolicy>,
    pub(super) ingresses_using: Index<Ingress>,
    /// The next two are indexed by source key.
    pub(super) services_made: Index<Service>,
    pub(super) slices_made: Index<EndpointSlice>,
    /// By the key of their Service.
    pub(super) slices_of: Index<EndpointSlice>,
    /// The parts of Ingresses, by the hosts that they own.
    pub(super) parts_owning: Index<Secret>,
}

impl Caches {
    /// Custom resources use the `own` informers, because their CRDs may be missing.
    pub(super) fn new(shared: &Informers, own: &Informers) -> Self {
        let gateways = Objects::<Gateway>::namespaced(own);
        let sets = Objects::<ListenerSet>::namespaced(own);
        let policies = Objects::<BackendTLSPolicy>::namespaced(own);
        let services = Objects::<Service>::namespaced(shared);
        let slices = Objects::<EndpointSlice>::namespaced(shared);
        let ingresses = Objects::<Ingress>::namespaced(shared);
        let parts = Objects::<Secret>::selected(shared, OWN);
        Self {
            parts_owning: parts.informer().index("hosts", hosts::owned),
            gateways_using: gateways.informer().index("uses", gateway_uses),
            sets_using: sets.informer().index("uses", set_uses),
            policies_using: policies.informer().index("uses", policy_uses),
            slices_of: slices
                .informer()
                .index("any service", |slice| Vec::from_iter(service_of(slice))),
            routes: Routes::new(own),
            precedence: Precedence::default(),
            bundles: OnceCell::new(),
            passwords: OnceCell::new(),
            ingresses_using: ingresses.informer().index("uses", ingress::uses),
            services_made: services.informer().index("gateway", |service| {
                Key::of(&service.metadata)
                    .map_or_else(Vec::new, |key| vec![key.to_string(), MADE.to_owned()])
            }),
            slices_made: slices.informer().index("gateway", |slice| {
                Key::of(&slice.metadata)
                    .iter()
                    .map(Key::to_string)
                    .collect()
            }),
            classes: Objects::cluster(own),
            grants: Objects::namespaced(own),
            pools: Objects::cluster(own),
            ingress_classes: Objects::cluster(shared),
            namespaces: Objects::cluster(shared),
            nodes: Objects::cluster(shared),
            proxy_roles: shared.get().index("proxy-role", super::proxies::roles),
            nodes_by_address: crate::node::by_internal_address(shared),
            certificates: Objects::selected(shared, "type=kubernetes.io/tls"),
            bindings: Objects::selected(shared, OWN),
            gateways,
            sets,
            policies,
            ingresses,
            parts,
            services,
            slices,
        }
    }

    pub(super) fn own_class(&self, name: &str) -> Option<Arc<GatewayClass>> {
        self.classes
            .get(&ObjectKey::new("", name))
            .filter(|class| class.spec.controller_name == GATEWAY_CONTROLLER)
    }

    pub(super) fn own_gateway(&self, key: &ObjectKey) -> Option<Arc<Gateway>> {
        let gateway = self
            .gateways
            .get(key)
            .filter(|gateway| gateway.metadata.deletion_timestamp.is_none())?;
        self.own_class(&gateway.spec.gateway_class_name)
            .map(|_| gateway)
    }

    /// Resolves a reference of a Gateway, a route or an Ingress. Crossing namespaces needs a
    /// ReferenceGrant.
    pub(super) fn permitted(
        &self,
        kind: &str,
        namespace: &str,
        reference: &Reference,
    ) -> Result<ObjectKey, Problem> {
        let key = reference.key(namespace);
        let group = if kind == "Ingress" {
            "networking.k8s.io"
        } else {
            GROUP
        };
        let is_source =
            |from: &Reference| from.is(group, kind) && from.namespace.as_deref() == Some(namespace);
        let is_target = |to: &Reference| {
            to.is(&reference.group, &reference.kind) && (to.name.is_empty() || to.name == key.name)
        };
        let grants = |grant: &Arc<ReferenceGrant>| {
            grant.spec.from.iter().any(is_source) && grant.spec.to.iter().any(is_target)
        };
        if key.namespace == namespace || self.grants.list(&key.namespace).iter().any(grants) {
            return Ok(key);
        }
        let message = format!(
            "no ReferenceGrant allows a {kind} in {namespace} to use {} {key}",
            reference.kind
        );
        Err(Problem::new("RefNotPermitted", message))
    }

    /// The certificate in a Secret, without hosts.
    pub(super) fn certificate(&self, key: &ObjectKey) -> Result<Certificate, Problem> {
        let problem =
            |why: String| Problem::new("InvalidCertificateRef", format!("Secret {key}: {why}"));
        let missing =
            || problem("it does not exist, or its type is not kubernetes.io/tls".to_owned());
        let secret = self.certificates.get(key).ok_or_else(missing)?;
        let [chain, key] = ["tls.crt", "tls.key"].map(|name| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(name));
            bytes
                .map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
                .unwrap_or_default()
        });
        certified_key(&chain, &key).map_err(problem)?;
        Ok(Certificate {
            hosts: Vec::new(),
            chain,
            key,
        })
    }

    /// The PEM of the usable CA bundles, and the first problem. `invalid_kind` is the reason for a
    /// reference that is not to a ConfigMap.
    pub(super) fn bundle(
        &self,
        kind: &str,
        namespace: &str,
        references: &[Reference],
        invalid_kind: &'static str,
    ) -> (String, Option<Problem>) {
        let mut read = 0;
        let mut load = |reference: &Reference| {
            if !reference.is("", "ConfigMap") {
                return Err(Problem::new(
                    invalid_kind,
                    format!("the kind is {}, but must be ConfigMap", reference.kind),
                ));
            }
            let key = self.permitted(kind, namespace, reference)?;
            let map = self
                .bundles
                .get()
                .and_then(|all| all.get(&key.namespace, &key.name));
            let pem = map.and_then(|map| map.data.as_ref()?.get("ca.crt").cloned());
            read += pem.as_ref().map_or(0, String::len);
            if read > BUNDLES_BYTES_MAX {
                return Err(Problem::new(
                    "InvalidCACertificateRef",
                    format!("the bundles exceed {BUNDLES_BYTES_MAX} bytes"),
                ));
            }
            let message =
                || format!("ConfigMap {key} does not exist, or has no PEM certificate in ca.crt");
            pem.filter(|pem| trust_anchors(pem).is_some())
                .ok_or_else(|| Problem::new("InvalidCACertificateRef", message()))
        };
        let mut bundle = String::new();
        let mut problem = None;
        for (index, reference) in references.iter().enumerate() {
            match load(reference) {
                Ok(pem) => bundle.extend([&pem, "\n"]),
                Err(new) => {
                    problem = problem.or(Some(new.at(format!("caCertificateRefs[{index}]"))));
                }
            }
        }
        (bundle, problem)
    }
}

/// The key of a slice's Service.
pub(super) fn service_of(slice: &EndpointSlice) -> Option<String> {
    slice
        .labels()
        .get("kubernetes.io/service-name")
        .map(|name| format!("{}/{name}", namespace(slice)))
}

/// The rank of an object's part.
pub(super) fn rank(object: &ObjectMeta) -> (i64, String) {
    let created = object
        .creation_timestamp
        .as_ref()
        .map_or(0, |time| time.0.as_second());
    let text = |part: &Option<String>| part.clone().unwrap_or_default();
    (
        created,
        format!("{}/{}", text(&object.namespace), text(&object.name)),
    )
}

/// The index keys of the object and of the grants that apply to it.
pub(super) fn index_keys(reference: &Reference, namespace: &str) -> [String; 2] {
    let key = reference.key(namespace);
    [
        format!("{}/{key}", reference.kind),
        format!("ReferenceGrant/{}", key.namespace),
    ]
}

fn secrets(listeners: &[Listener]) -> impl Iterator<Item = &Reference> {
    listeners
        .iter()
        .flat_map(|listener| &listener.tls.certificate_refs)
}

fn gateway_uses(gateway: &Gateway) -> Vec<String> {
    let tls = &gateway.spec.tls;
    let validations = tls
        .frontend
        .per_port
        .iter()
        .flat_map(|it| &it.tls.validation)
        .chain(&tls.frontend.default.validation);
    let bundles =
        Vec::from_iter(validations.flat_map(|validation| &validation.ca_certificate_refs));
    let own = [format!("GatewayClass/{}", gateway.spec.gateway_class_name)].into_iter();
    let own = own.chain((!bundles.is_empty()).then(|| ON_DEMAND.to_owned()));
    let references = secrets(&gateway.spec.listeners)
        .chain(bundles)
        .chain(&tls.backend.client_certificate_ref);
    references
        .flat_map(|reference| index_keys(reference, namespace(gateway)))
        .chain(own)
        .collect()
}

fn set_uses(set: &ListenerSet) -> Vec<String> {
    let references = secrets(&set.spec.listeners).chain([&set.spec.parent_ref]);
    references
        .flat_map(|reference| index_keys(reference, namespace(set)))
        .collect()
}

fn policy_uses(policy: &BackendTLSPolicy) -> Vec<String> {
    let references = policy
        .spec
        .target_refs
        .iter()
        .chain(&policy.spec.validation.ca_certificate_refs);
    let keys = references.map(|reference| {
        format!(
            "{}/{}/{}",
            reference.kind,
            namespace(policy),
            reference.name
        )
    });
    keys.chain([ON_DEMAND.to_owned()]).collect()
}
