//! Tests of the API in process and over TLS.
#![allow(clippy::arithmetic_side_effects, clippy::unwrap_used)]

#[path = "api/access.rs"]
mod access;
#[path = "api/addresses.rs"]
mod addresses;
#[path = "api/admission.rs"]
mod admission;
#[path = "api/aggregation.rs"]
mod aggregation;
#[path = "api/apply.rs"]
mod apply;
#[path = "api/audit.rs"]
mod audit;
#[path = "api/bounds.rs"]
mod bounds;
#[path = "api/certificates.rs"]
mod certificates;
#[path = "api/conflict.rs"]
mod conflict;
#[path = "api/conformance.rs"]
mod conformance;
#[path = "api/conversion.rs"]
mod conversion;
#[path = "api/custom.rs"]
mod custom;
#[path = "api/custom_apply.rs"]
mod custom_apply;
#[path = "api/custom_fields.rs"]
mod custom_fields;
#[path = "api/custom_openapi.rs"]
mod custom_openapi;
#[path = "api/deletion.rs"]
mod deletion;
#[path = "api/devices.rs"]
mod devices;
#[path = "api/discovery.rs"]
mod discovery;
#[path = "api/encryption.rs"]
mod encryption;
#[path = "api/entrance.rs"]
mod entrance;
#[path = "api/eviction.rs"]
mod eviction;
#[path = "api/extension.rs"]
mod extension;
#[path = "api/fairness.rs"]
mod fairness;
#[path = "api/groups.rs"]
mod groups;
#[path = "api/harness.rs"]
mod harness;
#[path = "api/issuers.rs"]
mod issuers;
#[path = "api/kinds.rs"]
mod kinds;
#[path = "api/limits.rs"]
mod limits;
#[path = "api/listening.rs"]
mod listening;
#[path = "api/lists.rs"]
mod lists;
#[path = "api/merged_logs.rs"]
mod merged_logs;
#[path = "api/nodes.rs"]
mod nodes;
#[path = "api/openapi.rs"]
mod openapi;
#[path = "api/outside.rs"]
mod outside;
#[path = "api/ownership.rs"]
mod ownership;
#[path = "api/panics.rs"]
mod panics;
#[path = "api/pki.rs"]
mod pki;
#[path = "api/pods.rs"]
mod pods;
#[path = "api/policies.rs"]
mod policies;
#[path = "api/protobuf.rs"]
mod protobuf;
#[path = "api/requests.rs"]
mod requests;
#[path = "api/resource_metrics.rs"]
mod resource_metrics;
#[path = "api/secure.rs"]
mod secure;
#[path = "api/servers.rs"]
mod servers;
#[path = "api/streams.rs"]
mod streams;
#[path = "api/tokens.rs"]
mod tokens;
#[path = "api/traces.rs"]
mod traces;
#[path = "api/validation.rs"]
mod validation;
#[path = "api/versions.rs"]
mod versions;
#[path = "api/watches.rs"]
mod watches;
#[path = "api/webhooks.rs"]
mod webhooks;
