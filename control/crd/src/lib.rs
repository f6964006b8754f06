//! Custom resources, as data and pure functions. Follows `k8s.io/apiextensions-apiserver`.
//!
//! [`definitions`] is the resource `customresourcedefinitions`. [`resources`] builds the resources
//! of a definition, one per served version. Their strategies know the objects only by their schema.
//! [`status`] decides which names a definition gets. [`Conversion`] is a request to a conversion
//! webhook.
//!
//! Invariants: no schema and no object causes a panic or an endless loop. Rules are evaluated
//! within a budget, and the parser limits how deep values are nested.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod column;
mod conversion;
mod definition;
mod embedded;
mod lists;
mod object;
mod prune;
mod rule;
mod scale;
mod strategy;
mod validate;

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, CustomResourceDefinitionStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_registry::{Resource, Scope, Subresource};

pub use conversion::Conversion;

/// Keeps a definition until all its objects are deleted.
pub const FINALIZER: &str = definition::FINALIZER;

/// The resource `customresourcedefinitions`.
#[must_use]
pub fn definitions() -> Resource {
    skep_registry::resource::<definition::Definitions>()
}

/// The new status of a definition, given all others, or `None` if it does not change.
#[must_use]
pub fn status(
    definition: &CustomResourceDefinition,
    others: &[&CustomResourceDefinition],
    now: &Time,
) -> Option<CustomResourceDefinitionStatus> {
    definition::status(definition, others, now)
}

/// Sets the condition `Terminating` of a definition.
pub fn set_terminating(
    definition: &mut CustomResourceDefinition,
    going_on: bool,
    reason: &str,
    message: &str,
    now: Time,
) {
    let status = definition.status.get_or_insert_default();
    let value = if going_on { "True" } else { "False" };
    definition::Condition {
        kind: "Terminating",
        status: value,
        reason,
        message,
    }
    .set(status, Some(now));
}

/// Whether objects can be stored and served.
#[must_use]
pub fn is_established(definition: &CustomResourceDefinition) -> bool {
    definition::is_true(definition, "Established")
}

/// Whether two states of a definition yield the same resources.
#[must_use]
pub fn serves_same_api(a: &CustomResourceDefinition, b: &CustomResourceDefinition) -> bool {
    let accepted = |definition: &CustomResourceDefinition| {
        definition
            .status
            .as_ref()
            .and_then(|status| status.accepted_names.clone())
    };
    is_established(a) == is_established(b)
        && a.metadata.uid == b.metadata.uid
        && a.metadata.deletion_timestamp.is_some() == b.metadata.deletion_timestamp.is_some()
        && a.spec == b.spec
        && accepted(a) == accepted(b)
}

/// The resources of a definition, one for each served version. There are none until its names are
/// accepted.
#[must_use]
pub fn resources(definition: &CustomResourceDefinition) -> Vec<Resource> {
    let accepted = definition
        .status
        .as_ref()
        .and_then(|status| status.accepted_names.as_ref());
    let (Some(names), true) = (accepted, is_established(definition)) else {
        return Vec::new();
    };
    let name: Arc<str> = definition
        .metadata
        .name
        .as_deref()
        .unwrap_or_default()
        .into();
    let own = |names: Option<&Vec<String>>| -> Vec<Cow<'static, str>> {
        names
            .into_iter()
            .flatten()
            .cloned()
            .map(Cow::Owned)
            .collect()
    };
    let served = definition
        .spec
        .versions
        .iter()
        .filter(|version| version.served);
    served
        .map(|version| {
            let below = version.subresources.as_ref();
            let status = below
                .is_some_and(|below| below.status.is_some())
                .then_some(Subresource::Status);
            let scale = below
                .is_some_and(|below| below.scale.is_some())
                .then_some(Subresource::Scale);
            Resource {
                group: definition.spec.group.clone().into(),
                version: version.name.clone().into(),
                kind: names.kind.clone().into(),
                list_kind: names.list_kind.clone().unwrap_or_default().into(),
                plural: names.plural.clone().into(),
                singular: names.singular.clone().unwrap_or_default().into(),
                short_names: own(names.short_names.as_ref()),
                categories: own(names.categories.as_ref()),
                scope: if definition.spec.scope == "Namespaced" {
                    Scope::Namespaced
                } else {
                    Scope::Cluster
                },
                subresources: status.into_iter().chain(scale).collect(),
                definition: Some(Arc::clone(&name)),
                slot: 0,
                verbs: skep_registry::ALL_VERBS,
                strategy: Box::new(strategy::CustomResourceStrategy::new(definition, version)),
            }
        })
        .collect()
}

#[cfg(test)]
mod tests;
