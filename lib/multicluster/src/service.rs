//! The kinds of KEP-1645, in version `v1beta1`.

use std::collections::BTreeMap;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::SessionAffinityConfig;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde::{Deserialize, Serialize};

use crate::kind::kind;

/// The label of a derived Service and of its EndpointSlices that names their ServiceImport.
pub const IMPORT_NAME: &str = "multicluster.kubernetes.io/service-name";

kind! {
    /// Exports the Service of the same name.
    ServiceExport(ExportSpec, ExportStatus)
        is "serviceexports" in "multicluster.x-k8s.io" / "v1beta1",
    NamespaceResourceScope
}

kind! {
    /// The exports of one name in all clusters, merged.
    ServiceImport(ImportSpec, ImportStatus)
        is "serviceimports" in "multicluster.x-k8s.io" / "v1beta1",
    NamespaceResourceScope
}

/// The metadata that an export gives to its imports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExportSpec {
    /// Their labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exported_labels: BTreeMap<String, String>,
    /// Their annotations.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exported_annotations: BTreeMap<String, String>,
}

/// The state of an export.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExportStatus {
    /// `Valid`, `Ready` and `Conflict`.
    pub conditions: Vec<Condition>,
}

/// The properties of an imported Service. Most are as in a Service's spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportSpec {
    /// Whether it has addresses of its own.
    #[serde(rename = "type")]
    pub type_: ImportType,
    /// Its ports.
    pub ports: Vec<ImportPort>,
    /// Its clusterset IPs in this cluster, in the order of the families.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<String>,
    /// `IPv4`, `IPv6` or both.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<String>,
    /// `None` or `ClientIP`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity: Option<String>,
    /// The timeout of the affinity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<SessionAffinityConfig>,
    /// `Cluster` or `Local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_traffic_policy: Option<String>,
    /// E.g. `PreferSameZone`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<String>,
}

/// The type of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportType {
    /// With a virtual address.
    #[default]
    #[serde(rename = "ClusterSetIP")]
    ClusterSetIp,
    /// Only in DNS.
    Headless,
}

/// A port of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportPort {
    /// Empty only if it is the only port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Its number.
    pub port: i32,
    /// The application's protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
}

/// The state of an import.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportStatus {
    /// The clusters that export it, sorted.
    pub clusters: Vec<SourceCluster>,
    /// `Ready`.
    pub conditions: Vec<Condition>,
    /// `Present`, because its endpoints are in EndpointSlices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_slice_objects: Option<String>,
}

/// A cluster that exports a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceCluster {
    /// Its name.
    pub cluster: String,
}
