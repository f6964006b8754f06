//! All built-in resources, as data and pure functions.
//!
//! [`Registry`] is the entry type: a table of [`Resource`]s. The API server has one request path
//! for all resources, and delegates kind-specific steps to the resource's [`Strategy`]. To add a
//! resource, implement [`Kind`], where most methods have defaults, and list it in
//! [`Registry::builtin`].
//!
//! Invariants: nothing here reads a clock, a random source or a file. No function panics on input.
//! A decoded object has the registered type, and its encoding decodes to the same object.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod certificate;
mod condition;
mod conversion;
mod decode;
mod disruption;
mod encode;
mod endpoint;
mod field;
mod ignored;
mod indexes;
mod json_patch;
mod kind;
mod kinds;
mod metadata;
mod names;
mod patch;
mod pod_spec;
mod registry;
mod resource_name;
#[cfg(test)]
mod round_trip;
mod schedule;
mod selector;
mod signer;
mod static_pod;
mod strategy;
mod table;
mod typed;
mod volume_binding;
mod volume_claim;
mod warning;
mod workload;

pub use certificate::{CertificateRequest, CertificateRequestError, ca_bundle_error};
pub use decode::{StrictErrors, decode, decode_json};
pub use disruption::{
    DisruptionError, can_evict_unhealthy, can_ignore_pdb, check_and_decrement, covers_pod,
};
pub use encode::encode_metadata;
pub use field::{Errors, FIELD_ERRORS_MAX, Path};
pub use ignored::{GATEWAY_CONTROLLER, ignored_fields};
pub use indexes::Indexes;
pub use json_patch::{JsonPatchError, apply_json_patch, decode_json_patch};
pub use kind::{ApiObject, HasScope, Kind};
pub use kinds::{
    ContainerMetrics, NodeMetrics, PodMetrics, ResourceUsage, flow_schemas, priority_levels,
    resource_usage, validate_review_versions, validate_webhook_client,
};
pub use metadata::{
    MetadataField, validate_annotations, validate_labels, validate_metadata,
    validate_metadata_update,
};
pub use names::{dns1035_label, dns1123_label, dns1123_subdomain, qualified_name};
pub use patch::{PatchError, strategic_merge};
pub use pod_spec::{effective_spec, qos_class, validate_node_affinity};
pub use registry::{Registry, resource, version_order};
pub use schedule::{Schedule, time_zone};
pub use selector::{FieldSelector, FieldTerm, LabelSelector, Requirement, SelectorError};
pub use static_pod::check_pod;
pub use strategy::{
    ALL_VERBS, Allocated, CLUSTER_IPS, Cell, Claim, Column, ColumnType, DecodeError, Decoded,
    FieldError, FieldErrorKind, Object, Pools, Requester, Resource, Scale, Scope, Strategy,
    Subresource,
};
pub use table::{
    NAME as NAME_COLUMN, SCALE as SCALE_COLUMNS, column, human_duration, scale_row,
    text as text_column,
};
pub use typed::{Typed, TypedObject, typed_mut, typed_ref};
pub use volume_binding::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, LOCAL_VOLUME_DRIVER, NO_PROVISIONER, PodClaim,
    SELECTED_NODE, annotation, attributes_classes, available_volumes, bound_to, capacity,
    check_owner, check_volume, claim_class, claim_ref, default_class, ephemeral_claim, is_bound_to,
    is_fully_bound, pod_claims, request, reserved_volume, volume_class, volume_name,
};
pub use volume_claim::data_source_warnings;
