//! The Gateway API kinds, with only the fields that are read. Their CRDs fill in the defaults.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::core::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_httproute::{Filter, ValueMatch};

use crate::objects::ObjectKey;

pub(super) const GROUP: &str = "gateway.networking.k8s.io";

macro_rules! kind {
    ($kind:ident, $spec:ty, $version:literal, $plural:literal, $scope:ty) => {
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(default)]
        pub(super) struct $kind {
            pub(super) metadata: ObjectMeta,
            pub(super) spec: $spec,
            pub(super) status: Value,
        }

        impl k8s_openapi::Resource for $kind {
            const API_VERSION: &str = concat!("gateway.networking.k8s.io/", $version);
            const GROUP: &str = GROUP;
            const KIND: &str = stringify!($kind);
            const VERSION: &str = $version;
            const URL_PATH_SEGMENT: &str = $plural;
            type Scope = $scope;
        }

        impl k8s_openapi::Metadata for $kind {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

kind!(
    GatewayClass,
    ClassSpec,
    "v1",
    "gatewayclasses",
    ClusterResourceScope
);
kind!(
    Gateway,
    GatewaySpec,
    "v1",
    "gateways",
    NamespaceResourceScope
);
kind!(
    ListenerSet,
    SetSpec,
    "v1",
    "listenersets",
    NamespaceResourceScope
);
kind!(
    BackendTLSPolicy,
    PolicySpec,
    "v1",
    "backendtlspolicies",
    NamespaceResourceScope
);
// The version that all releases of the CRDs serve.
kind!(
    ReferenceGrant,
    GrantSpec,
    "v1beta1",
    "referencegrants",
    NamespaceResourceScope
);

macro_rules! structs {
    ($($(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty),+ $(,)? })+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(super) struct $name {
            $($(#[$attribute])* pub(super) $field: $type,)+
        }
    )+};
}

structs! {
    ClassSpec { controller_name: String, parameters_ref: Option<Value> }

    GatewaySpec {
        gateway_class_name: String,
        listeners: Vec<Listener>,
        addresses: Vec<Address>,
        infrastructure: Infrastructure,
        allowed_listeners: Allowed,
        tls: GatewayTls,
    }
    GatewayTls { frontend: FrontendTls, backend: BackendIdentity }
    FrontendTls { default: PortTls, per_port: Vec<PerPort> }
    PerPort { port: u16, tls: PortTls }
    PortTls { validation: Option<Validation> }
    BackendIdentity { client_certificate_ref: Option<Reference> }
    /// For the certificates of clients or of backends. Each uses a subset of these fields.
    Validation {
        ca_certificate_refs: Vec<Reference>,
        mode: String,
        #[serde(rename = "wellKnownCACertificates")]
        well_known_ca_certificates: String,
        hostname: String,
        subject_alt_names: Vec<AltName>,
    }
    AltName { hostname: Option<String>, uri: Option<String> }
    SetSpec { parent_ref: Reference, listeners: Vec<Listener> }
    PolicySpec { target_refs: Vec<Reference>, validation: Validation }
    Address { r#type: String, value: String }
    Infrastructure {
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
        parameters_ref: Option<Value>,
    }
    Listener {
        name: String,
        hostname: String,
        port: u16,
        protocol: String,
        tls: ListenerTls,
        allowed_routes: Allowed,
    }
    ListenerTls { mode: String, certificate_refs: Vec<Reference> }
    Allowed { namespaces: Namespaces, kinds: Vec<Reference> }
    Namespaces { from: String, selector: Option<LabelSelector> }

    /// Any route. Each kind uses a subset of the fields.
    Route { metadata: ObjectMeta, spec: RouteSpec, status: Value }
    RouteSpec { parent_refs: Vec<Reference>, hostnames: Vec<String>, rules: Vec<RouteRule> }
    RouteRule { matches: Vec<RouteMatch>, filters: Vec<RouteFilter>, backend_refs: Vec<Reference>, timeouts: Timeouts }
    /// `method` is a string for HTTP, and an object for gRPC.
    RouteMatch { path: Option<ValueMatch>, headers: Vec<ValueMatch>, query_params: Vec<ValueMatch>, method: Value }
    RouteFilter { #[serde(flatten)] filter: Filter, request_mirror: Option<Mirror> }
    Mirror { backend_ref: Reference, percent: Option<u32>, fraction: Option<Fraction> }
    Fraction { numerator: u32, denominator: Option<u32> }
    Timeouts { request: Option<String>, backend_request: Option<String> }

    GrantSpec { from: Vec<Reference>, to: Vec<Reference> }

    /// Any Gateway API reference. Each kind uses a subset of these fields.
    Reference {
        group: String,
        kind: String,
        namespace: Option<String>,
        name: String,
        section_name: Option<String>,
        port: Option<u16>,
        weight: u32,
        filters: Vec<RouteFilter>,
    }
}

impl Reference {
    pub(super) fn is(&self, group: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind
    }

    /// The key of the referenced object, for a reference in this namespace.
    pub(super) fn key(&self, namespace: &str) -> ObjectKey {
        ObjectKey::new(self.namespace.as_deref().unwrap_or(namespace), &self.name)
    }
}

impl RouteRule {
    /// Its filters, and those of its backends.
    pub(super) fn all_filters(&self) -> impl Iterator<Item = &RouteFilter> {
        self.filters.iter().chain(
            self.backend_refs
                .iter()
                .flat_map(|backend| &backend.filters),
        )
    }

    /// Its backends and mirrors.
    pub(super) fn references(&self) -> impl Iterator<Item = &Reference> {
        let mirrors = self
            .all_filters()
            .filter_map(|filter| filter.request_mirror.as_ref());
        self.backend_refs
            .iter()
            .chain(mirrors.map(|mirror| &mirror.backend_ref))
    }
}
