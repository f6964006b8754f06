//! The kinds of dynamic resource allocation (KEP-4381), and their shared validation.

mod claim;
mod class;
mod slice;
mod taint_rule;

use std::collections::BTreeSet;

use k8s_openapi::api::resource::v1::{DeviceSelector, DeviceTaint, OpaqueDeviceConfiguration};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::Value;

use crate::field::{Errors, Path};
use crate::names;

pub(crate) use claim::{ResourceClaimTemplates, ResourceClaims};
pub(crate) use class::DeviceClasses;
pub(crate) use slice::ResourceSlices;
pub(crate) use taint_rule::DeviceTaintRules;

/// The maximum number of selectors, requests, constraints or configurations in a list.
const LIST_MAX: usize = 32;
const CONDITIONS_MAX: usize = 4;
const DATA_BYTES_MAX: usize = 10 * 1024;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
const IDENTIFIER_BYTES_MAX: usize = 32;
const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// Validates each item of a list. A list that is too long gets no other error.
fn validate_items<T>(
    errors: &mut Errors,
    path: &Path<'_>,
    items: Option<&Vec<T>>,
    max: usize,
    validate: impl Fn(&mut Errors, &Path<'_>, &T),
) {
    let items = items.map(Vec::as_slice).unwrap_or_default();
    if items.len() > max {
        return errors.too_many(path, items.len(), max);
    }
    for (i, item) in items.iter().enumerate() {
        validate(errors, &path.index(i), item);
    }
}

/// Like [`validate_items`], and each item must have a unique key.
fn validate_set<T>(
    errors: &mut Errors,
    path: &Path<'_>,
    items: Option<&Vec<T>>,
    max: usize,
    key: impl Fn(&T) -> String,
    validate: impl Fn(&mut Errors, &Path<'_>, &T),
) {
    validate_items(errors, path, items, max, validate);
    let mut keys = BTreeSet::new();
    for (i, item) in items
        .into_iter()
        .flatten()
        .enumerate()
        .take_while(|(i, _)| *i < max)
    {
        let key = key(item);
        if keys.contains(&key) {
            errors.duplicate(&path.index(i), key);
        } else {
            keys.insert(key);
        }
    }
}

/// Validates a pool name: subdomains separated by slashes.
fn validate_pool(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    errors.max_bytes(path, name.len(), names::SUBDOMAIN_BYTES_MAX);
    for part in name.split('/') {
        errors.invalid_each(path, part, names::dns1123_subdomain(part));
    }
}

/// Validates the name of an attribute or a capacity: an identifier, with or without a domain.
fn validate_qualified_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let (domain, identifier) = match name.split_once('/') {
        Some((domain, identifier)) => (Some(domain), identifier),
        None => (None, name),
    };
    match domain {
        Some("") => errors.invalid(path, "", "the domain must not be empty"),
        Some(domain) => names::validate_csi_driver(errors, path, domain),
        None => {}
    }
    if domain.is_some() && identifier.is_empty() {
        return errors.invalid(path, "", "the name must not be empty");
    }
    errors.max_bytes(path, identifier.len(), IDENTIFIER_BYTES_MAX);
    errors.invalid_each(path, identifier, names::c_identifier(identifier));
}

/// Validates a UUID in canonical form.
fn validate_uid(errors: &mut Errors, path: &Path<'_>, uid: &str) {
    let fits = |(i, byte)| match i {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
    };
    if uid.len() != 36 || !uid.bytes().enumerate().all(fits) {
        let detail = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase \
                      hexadecimal characters";
        errors.invalid(path, uid, detail);
    }
}

/// Validates selectors. The API server compiles their expressions.
fn validate_selectors(
    errors: &mut Errors,
    path: &Path<'_>,
    selectors: Option<&Vec<DeviceSelector>>,
) {
    validate_items(
        errors,
        path,
        selectors,
        LIST_MAX,
        |errors, path, selector| {
            let path = path.child("cel");
            match &selector.cel {
                None => errors.required(&path, ""),
                Some(cel) if cel.expression.len() > EXPRESSION_BYTES_MAX => {
                    errors.too_long(&path.child("expression"), EXPRESSION_BYTES_MAX);
                }
                Some(_) => {}
            }
        },
    );
}

/// Validates a configuration for a driver.
fn validate_configuration(
    errors: &mut Errors,
    path: &Path<'_>,
    opaque: Option<&OpaqueDeviceConfiguration>,
) {
    let path = path.child("opaque");
    let Some(opaque) = opaque else {
        return errors.required(&path, "");
    };
    names::validate_csi_driver(errors, &path.child("driver"), &opaque.driver);
    validate_data(errors, &path.child("parameters"), &opaque.parameters);
}

/// Validates opaque driver data.
fn validate_data(errors: &mut Errors, path: &Path<'_>, data: &RawExtension) {
    match &data.0 {
        Value::Null => errors.required(path, ""),
        data if data.to_string().len() > DATA_BYTES_MAX => errors.too_long(path, DATA_BYTES_MAX),
        Value::Object(_) => {}
        _ => errors.invalid(path, "<value omitted>", "must be a valid JSON object"),
    }
}

/// Validates the binding conditions and the binding failure conditions.
fn validate_binding_conditions(
    errors: &mut Errors,
    path: &Path<'_>,
    conditions: Option<&Vec<String>>,
    failures: Option<&Vec<String>>,
) {
    let at = path.child("bindingConditions");
    let failures_at = path.child("bindingFailureConditions");
    for (at, list) in [(&at, conditions), (&failures_at, failures)] {
        validate_set(
            errors,
            at,
            list,
            CONDITIONS_MAX,
            String::clone,
            |errors, path, name| {
                errors.invalid_each(path, name, names::qualified_name(name));
            },
        );
    }
    let [conditions, failures] =
        [conditions, failures].map(|list| list.map(Vec::as_slice).unwrap_or_default());
    for (i, failure) in failures
        .iter()
        .enumerate()
        .filter(|(_, failure)| conditions.contains(failure))
    {
        let detail = "bindingFailureConditions must not overlap with bindingConditions";
        errors.invalid(&failures_at.index(i), failure.as_str(), detail);
    }
    if conditions.is_empty() && !failures.is_empty() {
        errors.invalid(
            &at,
            Value::Null,
            "bindingConditions are required to use bindingFailureConditions",
        );
    }
    if failures.is_empty() && !conditions.is_empty() {
        errors.invalid(
            &failures_at,
            Value::Null,
            "bindingFailureConditions are required to use bindingConditions",
        );
    }
}

fn validate_taint(errors: &mut Errors, path: &Path<'_>, taint: &DeviceTaint) {
    errors.invalid_each(
        &path.child("key"),
        &taint.key,
        names::qualified_name(&taint.key),
    );
    let value = taint.value.as_deref().unwrap_or_default();
    errors.invalid_each(&path.child("value"), value, names::label_value(value));
    errors.required_one_of(&path.child("effect"), &taint.effect, &EFFECTS);
}
