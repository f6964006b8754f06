//! What the kinds have in common, and their CRDs.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

/// Declares a custom resource. Its `Default` has the API version and the kind.
macro_rules! kind {
    (
        $(#[$doc:meta])*
        $kind:ident($spec:ty, $status:ty) is $plural:literal in $group:literal / $version:literal,
        $scope:ty
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $kind {
            api_version: String,
            kind: String,
            /// Its metadata.
            pub metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
            /// Its spec.
            pub spec: $spec,
            /// Its status.
            pub status: $status,
        }

        impl Default for $kind {
            fn default() -> Self {
                Self {
                    api_version: concat!($group, "/", $version).to_owned(),
                    kind: stringify!($kind).to_owned(),
                    metadata: Default::default(),
                    spec: Default::default(),
                    status: Default::default(),
                }
            }
        }

        impl k8s_openapi::Resource for $kind {
            const API_VERSION: &str = concat!($group, "/", $version);
            const GROUP: &str = $group;
            const KIND: &str = stringify!($kind);
            const VERSION: &str = $version;
            const URL_PATH_SEGMENT: &str = $plural;
            type Scope = $scope;
        }

        impl k8s_openapi::Metadata for $kind {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}

pub(crate) use kind;

/// The CRD of [`crate::ClusterLink`].
pub fn link_definition() -> CustomResourceDefinition {
    definition(include_str!("../crds/clusterlinks.yaml"))
}

/// The CRDs of [`crate::ServiceExport`] and [`crate::ServiceImport`].
pub fn service_definitions() -> [CustomResourceDefinition; 2] {
    [
        include_str!("../crds/serviceexports.yaml"),
        include_str!("../crds/serviceimports.yaml"),
    ]
    .map(definition)
}

fn definition(text: &str) -> CustomResourceDefinition {
    serde_saphyr::from_str(text).expect("the tests parse each CRD")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::Resource;

    use super::*;
    use crate::{ClusterLink, ServiceExport, ServiceImport};

    fn assert_defines<K: Resource>(definition: &CustomResourceDefinition) {
        let name = format!("{}.{}", K::URL_PATH_SEGMENT, K::GROUP);
        assert_eq!(definition.metadata.name, Some(name));
        assert_eq!(definition.spec.names.kind, K::KIND);
        let stored = definition.spec.versions.iter().find(|it| it.storage);
        assert_eq!(stored.unwrap().name, K::VERSION);
    }

    #[test]
    fn each_kind_has_its_crd() {
        let [exports, imports] = service_definitions();
        assert_defines::<ServiceExport>(&exports);
        assert_defines::<ServiceImport>(&imports);
        assert_defines::<ClusterLink>(&link_definition());
    }
}
