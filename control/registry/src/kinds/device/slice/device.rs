//! A device in a slice.

use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSliceSpec};

use super::super::{
    validate_binding_conditions, validate_items, validate_qualified_name, validate_set,
    validate_taint,
};
use super::{Nodes, capacity, validate_counters};
use crate::field::{Errors, Path};
use crate::names;

const ATTRIBUTES_MAX: usize = 32;
const CONSUMED_SETS_MAX: usize = 2;
const TAINTS_MAX: usize = 16;
const VALUE_BYTES_MAX: usize = 64;
const ONE_OF: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when \
                      `perDeviceNodeSelection` is set to true in the ResourceSlice spec";

/// Removes fields of features that are off by default.
pub(super) fn drop_disabled_fields(spec: &mut ResourceSliceSpec) {
    spec.partition_type_attribute = None;
    spec.skip_node_operations = None;
    for device in spec.devices.iter_mut().flatten() {
        device.node_allocatable_resources = None;
        device
            .consumes_counters
            .iter_mut()
            .flatten()
            .for_each(|consumed| consumed.compatibility_groups = None);
        for attribute in device
            .attributes
            .iter_mut()
            .flat_map(|attributes| attributes.values_mut())
        {
            let DeviceAttribute {
                bool,
                int,
                string,
                version,
                ..
            } = std::mem::take(attribute);
            *attribute = DeviceAttribute {
                bool,
                int,
                string,
                version,
                ..DeviceAttribute::default()
            };
        }
    }
}

/// `per_device` says whether the slice uses per-device node selection.
pub(super) fn validate(errors: &mut Errors, path: &Path<'_>, device: &Device, per_device: bool) {
    errors.invalid_each(
        &path.child("name"),
        &device.name,
        names::dns1123_label(&device.name),
    );
    let attributes = device.attributes.as_ref();
    let capacities = device.capacity.as_ref();
    let count = attributes.map_or(0, |list| list.len()) + capacities.map_or(0, |list| list.len());
    if count > ATTRIBUTES_MAX {
        let detail = format!(
            "the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}"
        );
        errors.invalid(path, count, &detail);
    }
    let at = path.child("attributes");
    for (name, attribute) in attributes.into_iter().flatten() {
        validate_qualified_name(errors, &at, name);
        validate_attribute(errors, &at.key(name), attribute);
    }
    let at = path.child("capacity");
    let shared = device.allow_multiple_allocations == Some(true);
    for (name, capacity) in capacities.into_iter().flatten() {
        validate_qualified_name(errors, &at, name);
        capacity::validate(errors, &at.key(name), capacity, shared);
    }
    validate_items(
        errors,
        &path.child("taints"),
        device.taints.as_ref(),
        TAINTS_MAX,
        validate_taint,
    );
    let at = path.child("consumesCounters");
    let consumed = device.consumes_counters.as_ref();
    validate_set(
        errors,
        &at,
        consumed,
        CONSUMED_SETS_MAX,
        |set| set.counter_set.clone(),
        |errors, path, set| {
            validate_counters(
                errors,
                path,
                ("counterSet", &set.counter_set),
                &set.counters,
            );
        },
    );
    let nodes = Nodes {
        name: device.node_name.as_deref(),
        selector: device.node_selector.as_ref(),
        all: device.all_nodes,
        per_device: None,
    };
    if per_device {
        nodes.validate(errors, path, ONE_OF, ONE_OF);
    } else if !nodes.is_empty() {
        let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to \
                      true in the ResourceSlice spec";
        errors.invalid(path, serde_json::Value::Null, detail);
    }
    let conditions = device.binding_conditions.as_ref();
    let failures = device.binding_failure_conditions.as_ref();
    validate_binding_conditions(errors, path, conditions, failures);
}

fn validate_attribute(errors: &mut Errors, path: &Path<'_>, attribute: &DeviceAttribute) {
    let DeviceAttribute {
        bool,
        int,
        string,
        version,
        ..
    } = attribute;
    let set = [
        bool.is_some(),
        int.is_some(),
        string.is_some(),
        version.is_some(),
    ];
    for (field, text) in [("string", string), ("version", version)] {
        if text
            .as_ref()
            .is_some_and(|text| text.len() > VALUE_BYTES_MAX)
        {
            errors.too_long(&path.child(field), VALUE_BYTES_MAX);
        }
    }
    if let Some(version) = version
        .as_ref()
        .filter(|version| !is_semantic_version(version))
    {
        let detail = "must be a string compatible with semver.org spec 2.0.0";
        errors.invalid(&path.child("version"), version.as_str(), detail);
    }
    if set.iter().filter(|set| **set).count() != 1 {
        errors.invalid(path, "", "exactly one value must be specified");
    }
}

/// Whether a string is a semantic version (semver.org): `1.2.3-alpha.1+build`.
fn is_semantic_version(text: &str) -> bool {
    let (text, build) = text
        .split_once('+')
        .map_or((text, None), |(text, build)| (text, Some(build)));
    let (core, pre_release) = text
        .split_once('-')
        .map_or((text, None), |(core, rest)| (core, Some(rest)));
    let word = |part: &str| {
        !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let plain = |part: &str| !is_number(part) || part == "0" || !part.starts_with('0');
    let numbers: Vec<&str> = core.split('.').collect();
    numbers.len() == 3
        && numbers.iter().all(|part| is_number(part) && plain(part))
        && pre_release.is_none_or(|rest| rest.split('.').all(|part| word(part) && plain(part)))
        && build.is_none_or(|rest| rest.split('.').all(word))
}
