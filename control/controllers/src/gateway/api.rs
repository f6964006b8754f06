//! The Gateway API kinds, with only the fields that are read. Their CRDs fill in the defaults.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::core::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_httproute::{Filter, Match};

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

kind!(GatewayClass, ClassSpec, "v1", "gatewayclasses", ClusterResourceScope);
kind!(Gateway, GatewaySpec, "v1", "gateways", NamespaceResourceScope);
kind!(HTTPRoute, RouteSpec, "v1", "httproutes", NamespaceResourceScope);
// The version that all releases of the CRDs serve.
kind!(ReferenceGrant, GrantSpec, "v1beta1", "referencegrants", NamespaceResourceScope);

macro_rules! structs {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),+ $(,)? })+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(super) struct $name {
            $(pub(super) $field: $type,)+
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
        tls: BTreeMap<String, Value>,
    }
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
        allowed_routes: AllowedRoutes,
    }
    ListenerTls { mode: String, certificate_refs: Vec<Reference> }
    AllowedRoutes { namespaces: RouteNamespaces, kinds: Vec<Reference> }
    RouteNamespaces { from: String, selector: Option<LabelSelector> }

    RouteSpec { parent_refs: Vec<Reference>, hostnames: Vec<String>, rules: Vec<RouteRule> }
    RouteRule { matches: Vec<Match>, filters: Vec<Filter>, backend_refs: Vec<Reference>, timeouts: Timeouts }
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
        filters: Vec<Filter>,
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
