//! The API of linked clusters (ADR 425).
//!
//! A [`ClusterLink`] makes a cluster import what another one exports. [`ServiceExport`] and
//! [`ServiceImport`] are those of KEP-1645. [`Reserved`] has the addresses that a linked cluster
//! must not claim. The controller, the nodes and `skep cluster` share these types.

#![forbid(unsafe_code)]

mod kind;
mod link;
mod reserved;
mod service;

pub use kind::{link_definition, service_definitions};
pub use link::{
    ALL_NAMESPACES, CONNECTED, ClusterLink, LinkPath, LinkSpec, LinkStatus, LinkedNode, NAME_KEY,
    SECRET, SECRET_NAMESPACE, WITHIN_QUOTA, credential_keys,
};
pub use reserved::{Reserved, overlap};
pub use service::{
    ExportSpec, ExportStatus, IMPORT_NAME, ImportPort, ImportSpec, ImportStatus, ImportType,
    ServiceExport, ServiceImport, SourceCluster,
};
