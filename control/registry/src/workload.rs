//! Code for kinds with a pod template and replicas.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::field::{Errors, Path};
use crate::metadata::{validate_label_selector, validate_shared};
use crate::names;
use crate::pod_spec;
use crate::selector::LabelSelector;
use crate::strategy::{Cell, Column};
use crate::table;
use crate::warning;

pub(crate) const NOT_NEGATIVE: &str = "must be greater than or equal to 0";

pub(crate) const CONTAINERS: Column =
    table::wide("Containers", "Names of each container in the template.");
pub(crate) const IMAGES: Column = table::wide(
    "Images",
    "Images referenced by each container in the template.",
);
pub(crate) const SELECTOR: Column = table::wide("Selector", "Label selector for the pods.");

/// How upstream's messages name a kind.
#[derive(Clone, Copy)]
pub(crate) struct KindNames {
    /// In the message for an empty selector.
    pub(crate) selector: &'static str,
    /// In the message for `activeDeadlineSeconds`.
    pub(crate) template: &'static str,
}

/// Deployments and ReplicaSets.
pub(crate) const REPLICAS: KindNames = KindNames {
    selector: "deployment",
    template: "ReplicaSet",
};

/// Sets the defaults of a pod template.
pub(crate) fn default_template(template: &mut PodTemplateSpec) {
    template.metadata.get_or_insert_default();
    pod_spec::default_spec(template.spec.get_or_insert_default());
}

/// Cells for [`CONTAINERS`], [`IMAGES`] and [`SELECTOR`].
pub(crate) fn wide_cells(template: Option<&PodTemplateSpec>, selector: String) -> [Cell; 3] {
    let containers = template
        .and_then(|template| template.spec.as_ref())
        .map(|spec| spec.containers.as_slice());
    let join = |parts: Vec<&str>| Cell::from(parts.join(","));
    let containers = containers.unwrap_or_default();
    [
        join(
            containers
                .iter()
                .map(|container| container.name.as_str())
                .collect(),
        ),
        join(
            containers
                .iter()
                .map(|container| container.image.as_deref().unwrap_or_default())
                .collect(),
        ),
        Cell::from(selector),
    ]
}

/// The string form of a selector.
pub(crate) fn selector_text(selector: &ApiSelector) -> String {
    match LabelSelector::from_api(selector) {
        Ok(selector) if selector.is_everything() => "<none>".to_owned(),
        Ok(selector) => selector.to_string(),
        Err(_) => "<error>".to_owned(),
    }
}

/// Validates a number that may not be negative.
pub(crate) fn not_negative(errors: &mut Errors, path: &Path<'_>, value: Option<i64>) {
    if let Some(value) = value.filter(|value| *value < 0) {
        errors.invalid(path, value, NOT_NEGATIVE);
    }
}

/// Validates a selector, and a template whose pods it must match.
pub(crate) fn validate_selected_template(
    errors: &mut Errors,
    path: &Path<'_>,
    selector: &ApiSelector,
    template: Option<&PodTemplateSpec>,
    kind_names: KindNames,
) {
    validate_selector(errors, &path.child("selector"), selector, kind_names);
    let path = path.child("template");
    let Some(template) = template else {
        errors.required(&path, "");
        return;
    };
    validate_selection(
        errors,
        &path,
        LabelSelector::from_api(selector).ok().as_ref(),
        template,
    );
    validate_template(errors, &path, template);
    validate_restarts_always(errors, &path.child("spec"), template, kind_names);
}

/// Validates a selector, which may not be empty.
pub(crate) fn validate_selector(
    errors: &mut Errors,
    path: &Path<'_>,
    selector: &ApiSelector,
    kind_names: KindNames,
) {
    let json = |value: &ApiSelector| serde_json::to_value(value).unwrap_or_default();
    validate_label_selector(errors, path, selector);
    let empty = selector
        .match_labels
        .as_ref()
        .is_none_or(BTreeMap::is_empty)
        && selector
            .match_expressions
            .as_ref()
            .is_none_or(Vec::is_empty);
    if empty {
        errors.invalid(
            path,
            json(selector),
            &format!("empty selector is invalid for {}", kind_names.selector),
        );
    }
    if LabelSelector::from_api(selector).is_err() {
        errors.invalid(path, json(selector), "invalid label selector");
    }
}

/// Checks that a selector matches the pods of a template.
pub(crate) fn validate_selection(
    errors: &mut Errors,
    path: &Path<'_>,
    selector: Option<&LabelSelector>,
    template: &PodTemplateSpec,
) {
    let labels = template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    if selector.is_some_and(|selector| !selector.is_everything() && !selector.matches(labels)) {
        let value = serde_json::to_value(labels).unwrap_or_default();
        errors.invalid(
            &path.child("metadata.labels"),
            value,
            "`selector` does not match template `labels`",
        );
    }
}

/// Checks that the pods of a template always restart.
pub(crate) fn validate_restarts_always(
    errors: &mut Errors,
    path: &Path<'_>,
    template: &PodTemplateSpec,
    kind_names: KindNames,
) {
    let policy = template
        .spec
        .as_ref()
        .and_then(|spec| spec.restart_policy.as_deref())
        .unwrap_or_default();
    if matches!(policy, "OnFailure" | "Never") {
        errors.not_supported(&path.child("restartPolicy"), policy, &["Always"]);
    }
    if template
        .spec
        .as_ref()
        .is_some_and(|spec| spec.active_deadline_seconds.is_some())
    {
        let detail = format!(
            "activeDeadlineSeconds in {} is not Supported",
            kind_names.template
        );
        errors.forbidden(&path.child("activeDeadlineSeconds"), &detail);
    }
}

/// Validates a pod template.
pub(crate) fn validate_template(errors: &mut Errors, path: &Path<'_>, template: &PodTemplateSpec) {
    let meta = template.metadata.as_ref();
    let spec = template.spec.clone().unwrap_or_default();
    meta.into_iter()
        .for_each(|meta| validate_shared(errors, path, meta));
    if let Some(annotations) = meta.and_then(|meta| meta.annotations.as_ref()) {
        pod_spec::validate_annotations(errors, &path.child("annotations"), annotations, &spec);
    }
    pod_spec::validate_spec(errors, &path.child("spec"), &spec);
    if template.spec.as_ref().is_some_and(|s| {
        s.ephemeral_containers
            .as_ref()
            .is_some_and(|c| !c.is_empty())
    }) {
        errors.forbidden(
            &path.child("spec.ephemeralContainers"),
            "ephemeral containers not allowed in pod template",
        );
    }
}

/// The warnings for a template. An update that does not change the spec has none.
pub(crate) fn template_warnings<S: PartialEq>(
    new: &S,
    old: Option<&S>,
    template: Option<&PodTemplateSpec>,
) -> Vec<String> {
    let changed = template.filter(|_| old != Some(new));
    changed
        .map(|template| warning::template("spec.template", template))
        .unwrap_or_default()
}

/// Validates a number of pods or a percentage.
pub(crate) fn validate_share(errors: &mut Errors, path: &Path<'_>, share: &IntOrString) {
    match share {
        IntOrString::Int(number) => not_negative(errors, path, Some(i64::from(*number))),
        IntOrString::String(text) => {
            if names::percent(text).is_none() {
                errors.invalid(path, text.as_str(), &names::percent_rule());
            }
        }
    }
}

/// Checks that a percentage is at most 100%.
pub(crate) fn validate_share_of_whole(
    errors: &mut Errors,
    path: &Path<'_>,
    share: Option<&IntOrString>,
) {
    if let Some(IntOrString::String(text)) = share
        && names::percent(text).is_some_and(|percent| percent > 100)
    {
        errors.invalid(path, text.as_str(), "must not be greater than 100%");
    }
}

/// Whether a number or percentage is zero.
pub(crate) fn is_zero(share: Option<&IntOrString>) -> bool {
    match share {
        None => true,
        Some(IntOrString::Int(number)) => *number == 0,
        Some(IntOrString::String(text)) => names::percent(text) == Some(0),
    }
}

/// A number or percentage as JSON.
pub(crate) fn share_value(share: Option<&IntOrString>) -> Value {
    serde_json::to_value(share).unwrap_or_default()
}

/// Validates the counts in a status. None may be negative, most not more than `replicas`, and
/// `availableReplicas` not more than `ready`.
pub(crate) fn validate_counts(
    errors: &mut Errors,
    counts: &[(&str, Option<i32>)],
    replicas: i32,
    ready: i32,
) {
    let status = Path::root("status");
    for (name, count) in counts {
        let path = status.child(name);
        let count = count.unwrap_or(0);
        not_negative(errors, &path, Some(i64::from(count)));
        if !matches!(
            *name,
            "replicas" | "unavailableReplicas" | "terminatingReplicas"
        ) && count > replicas
        {
            errors.invalid(&path, count, "cannot be greater than status.replicas");
        }
        if *name == "availableReplicas" && count > ready {
            errors.invalid(&path, count, "cannot be greater than readyReplicas");
        }
    }
}

/// Validates `status.collisionCount`, which may not decrease.
pub(crate) fn validate_collisions(errors: &mut Errors, now: Option<i32>, before: Option<i32>) {
    let path = Path::root("status.collisionCount");
    not_negative(errors, &path, now.map(i64::from));
    if before.is_some_and(|before| now.is_none_or(|now| now < before)) {
        errors.invalid(&path, now.unwrap_or(0), "cannot be decremented");
    }
}
