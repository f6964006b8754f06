//! The requests of a claim.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceConstraint, DeviceRequest, DeviceSubRequest, DeviceToleration,
    ExactDeviceRequest, ResourceClaimSpec,
};
use serde_json::Value;

use super::super::{
    EFFECTS, LIST_MAX, validate_configuration, validate_items, validate_qualified_name,
    validate_selectors, validate_set,
};
use crate::field::{Errors, Path, default_text};
use crate::names;

const ALTERNATIVES_MAX: usize = 8;
const ONE_OF: &str = "exactly one of `exactly` or `firstAvailable` is required";
const UNKNOWN_REQUEST: &str = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";

/// Sets upstream's defaults: one device for each request.
pub(super) fn default(spec: &mut ResourceClaimSpec) {
    spec.devices.get_or_insert_default();
    for DeviceRequest {
        exactly,
        first_available,
        ..
    } in requests_mut(spec)
    {
        let exactly = exactly.iter_mut().map(|one| {
            (
                &mut one.allocation_mode,
                &mut one.count,
                &mut one.tolerations,
            )
        });
        let others = first_available.iter_mut().flatten();
        let others = others.map(|one| {
            (
                &mut one.allocation_mode,
                &mut one.count,
                &mut one.tolerations,
            )
        });
        for (mode, count, tolerations) in exactly.chain(others) {
            default_text(mode, "ExactCount");
            if mode.as_deref() == Some("ExactCount") && count.unwrap_or(0) == 0 {
                *count = Some(1);
            }
            default_tolerations(tolerations);
        }
    }
}

pub(super) fn default_tolerations(tolerations: &mut Option<Vec<DeviceToleration>>) {
    tolerations
        .iter_mut()
        .flatten()
        .for_each(|toleration| default_text(&mut toleration.operator, "Equal"));
}

fn requests_mut(spec: &mut ResourceClaimSpec) -> impl Iterator<Item = &mut DeviceRequest> {
    spec.devices
        .iter_mut()
        .flat_map(|devices| devices.requests.iter_mut().flatten())
}

/// The names of all requests, with those of their alternatives.
pub(super) struct RequestNames<'a>(BTreeMap<&'a str, Vec<&'a str>>);

impl<'a> RequestNames<'a> {
    pub(super) fn of(spec: Option<&'a ResourceClaimSpec>) -> Self {
        let requests = spec
            .and_then(|spec| spec.devices.as_ref())
            .and_then(|devices| devices.requests.as_ref());
        let names = requests.into_iter().flatten().map(|request| {
            let alternatives = request
                .first_available
                .iter()
                .flatten()
                .map(|request| request.name.as_str());
            (request.name.as_str(), alternatives.collect())
        });
        Self(names.collect())
    }

    fn has(&self, name: &str) -> bool {
        match name.split_once('/') {
            None => self.0.contains_key(name),
            Some((request, alternative)) => self
                .0
                .get(request)
                .is_some_and(|names| names.contains(&alternative)),
        }
    }

    /// Validates a reference to a request: `request` or `request/alternative`.
    pub(super) fn validate(&self, errors: &mut Errors, path: &Path<'_>, name: &str) {
        if name.split('/').count() <= 2 {
            name.split('/')
                .for_each(|part| errors.invalid_each(path, part, names::dns1123_label(part)));
        }
        if !self.has(name) {
            errors.invalid(path, name, UNKNOWN_REQUEST);
        }
    }

    /// Validates a list of such references.
    pub(super) fn validate_all(
        &self,
        errors: &mut Errors,
        path: &Path<'_>,
        names: Option<&Vec<String>>,
    ) {
        let path = path.child("requests");
        validate_set(
            errors,
            &path,
            names,
            LIST_MAX,
            String::clone,
            |errors, path, name| {
                self.validate(errors, path, name);
            },
        );
    }
}

pub(super) fn validate(errors: &mut Errors, path: &Path<'_>, spec: &ResourceClaimSpec) {
    let path = path.child("devices");
    let names = RequestNames::of(Some(spec));
    let DeviceClaim {
        requests,
        constraints,
        config,
    } = spec.devices.clone().unwrap_or_default();
    let at = path.child("requests");
    validate_set(
        errors,
        &at,
        requests.as_ref(),
        LIST_MAX,
        |request| request.name.clone(),
        validate_request,
    );
    validate_items(
        errors,
        &path.child("constraints"),
        constraints.as_ref(),
        LIST_MAX,
        |errors, path, constraint| {
            names.validate_all(errors, path, constraint.requests.as_ref());
            validate_constraint(errors, path, constraint);
        },
    );
    validate_items(
        errors,
        &path.child("config"),
        config.as_ref(),
        LIST_MAX,
        |errors, path, config| {
            names.validate_all(errors, path, config.requests.as_ref());
            validate_configuration(errors, path, config.opaque.as_ref());
        },
    );
}

fn validate_constraint(errors: &mut Errors, path: &Path<'_>, constraint: &DeviceConstraint) {
    let (field, attribute) = match (&constraint.match_attribute, &constraint.distinct_attribute) {
        (Some(attribute), _) => ("matchAttribute", attribute),
        (None, Some(attribute)) => ("distinctAttribute", attribute),
        (None, None) => {
            return errors.required(
                path,
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required",
            );
        }
    };
    let path = path.child(field);
    validate_qualified_name(errors, &path, attribute);
    if !attribute.contains('/') {
        let detail = "a fully qualified name must be a domain and a name separated by a slash";
        errors.invalid(&path, attribute.as_str(), detail);
    }
}

fn validate_request(errors: &mut Errors, path: &Path<'_>, request: &DeviceRequest) {
    errors.invalid_each(
        &path.child("name"),
        &request.name,
        names::dns1123_label(&request.name),
    );
    let alternatives = request
        .first_available
        .as_ref()
        .filter(|list| !list.is_empty());
    match (&request.exactly, alternatives) {
        (None, None) => errors.required(path, ONE_OF),
        (Some(_), Some(_)) => errors.invalid(
            path,
            Value::Null,
            &format!("{ONE_OF}, but multiple fields are set"),
        ),
        (Some(request), None) => {
            validate_wanted(errors, &path.child("exactly"), &as_alternative(request));
        }
        (None, Some(_)) => {
            let path = path.child("firstAvailable");
            let name = |request: &DeviceSubRequest| request.name.clone();
            validate_set(
                errors,
                &path,
                alternatives,
                ALTERNATIVES_MAX,
                name,
                |errors, path, request| {
                    errors.invalid_each(
                        &path.child("name"),
                        &request.name,
                        names::dns1123_label(&request.name),
                    );
                    validate_wanted(errors, path, request);
                },
            );
        }
    }
}

/// An alternative without a name has the same fields as an exact request, except for admin access.
fn as_alternative(request: &ExactDeviceRequest) -> DeviceSubRequest {
    let ExactDeviceRequest {
        allocation_mode,
        count,
        device_class_name,
        selectors,
        tolerations,
        ..
    } = request.clone();
    DeviceSubRequest {
        allocation_mode,
        count,
        device_class_name,
        selectors,
        tolerations,
        ..DeviceSubRequest::default()
    }
}

fn validate_wanted(errors: &mut Errors, path: &Path<'_>, request: &DeviceSubRequest) {
    let at = path.child("deviceClassName");
    errors.required_name(&at, &request.device_class_name, names::dns1123_subdomain);
    validate_selectors(errors, &path.child("selectors"), request.selectors.as_ref());
    let at = path.child("count");
    let count = request.count.unwrap_or(0);
    match request.allocation_mode.as_deref().unwrap_or_default() {
        "All" if count != 0 => errors.invalid(
            &at,
            count,
            "must not be specified when allocationMode is 'All'",
        ),
        "ExactCount" if count <= 0 => errors.invalid(&at, count, "must be greater than zero"),
        "All" | "ExactCount" => {}
        other => errors.not_supported(&path.child("allocationMode"), other, &["All", "ExactCount"]),
    }
    for (i, toleration) in request.tolerations.iter().flatten().enumerate() {
        validate_toleration(errors, &path.child("tolerations").index(i), toleration);
    }
}

fn validate_toleration(errors: &mut Errors, path: &Path<'_>, toleration: &DeviceToleration) {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let key = text(&toleration.key);
    let value = text(&toleration.value);
    let effect = text(&toleration.effect);
    if !key.is_empty() {
        errors.invalid_each(&path.child("key"), &key, names::qualified_name(&key));
    }
    match toleration.operator.as_deref().unwrap_or_default() {
        "Exists" if !value.is_empty() => {
            errors.invalid(
                &path.child("value"),
                value,
                "must be empty for operator `Exists`",
            );
        }
        "Exists" => {}
        "Equal" => errors.invalid_each(&path.child("value"), &value, names::label_value(&value)),
        "" => errors.required(&path.child("operator"), ""),
        other => errors.not_supported(&path.child("operator"), other, &["Equal", "Exists"]),
    }
    if !effect.is_empty() && !EFFECTS.contains(&effect.as_str()) {
        errors.not_supported(&path.child("effect"), effect, &EFFECTS);
    }
}
