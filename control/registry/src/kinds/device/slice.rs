//! ResourceSlice.

mod capacity;
mod device;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    Counter, CounterSet, Device, ResourceSlice, ResourceSliceSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{validate_pool, validate_set};
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations};
use crate::names;
use crate::pod_spec::validate_node_selector;
use crate::strategy::{Cell, Column};
use crate::table;

const DEVICES_MAX: usize = 128;
/// The maximum number of devices if any has taints or consumes counters.
const DEVICES_WITH_MORE_MAX: usize = 64;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
const ONE_OF: &str =
    "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";

pub(crate) struct ResourceSlices;

impl Kind for ResourceSlices {
    type Object = ResourceSlice;

    const RETURNS_DELETED: bool = true;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Node", "The only node that can use the devices."),
        table::text("Driver", "Driver that provides the devices."),
        table::text("Pool", "The pool that the devices belong to."),
        table::AGE,
    ];
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "spec.driver",
        "spec.nodeName",
        "spec.pool.name",
    ];

    with_generations!(ResourceSlice);

    fn prepare_for_create(object: &mut ResourceSlice) {
        device::drop_disabled_fields(&mut object.spec);
    }

    fn prepare_for_update(new: &mut ResourceSlice, _: &ResourceSlice) {
        device::drop_disabled_fields(&mut new.spec);
    }

    fn record_times(new: &mut ResourceSlice, _: Option<&ResourceSlice>, now: Timestamp) {
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        for taint in new
            .spec
            .devices
            .iter_mut()
            .flatten()
            .flat_map(|device| device.taints.iter_mut().flatten())
        {
            taint.time_added.get_or_insert(Time(now));
        }
    }

    fn validate(errors: &mut Errors, object: &ResourceSlice) {
        validate_spec(errors, &Path::root("spec"), &object.spec);
    }

    fn validate_update(errors: &mut Errors, new: &ResourceSlice, old: &ResourceSlice) {
        Self::validate(errors, new);
        let path = Path::root("spec");
        let spec = &new.spec;
        let was = &old.spec;
        errors.immutable(&path.child("pool.name"), &spec.pool.name, &was.pool.name);
        errors.immutable(&path.child("driver"), &spec.driver, &was.driver);
        errors.immutable(&path.child("nodeName"), &spec.node_name, &was.node_name);
    }

    fn warnings(new: &ResourceSlice, _: Option<&ResourceSlice>) -> Vec<String> {
        let driver = &new.spec.driver;
        let warning = format!(
            "spec.driver: driver names should be lowercase; \"{driver}\" contains uppercase characters"
        );
        driver
            .contains(|c: char| c.is_ascii_uppercase())
            .then_some(warning)
            .into_iter()
            .collect()
    }

    fn row(object: &ResourceSlice, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        vec![
            table::name(&object.metadata),
            Cell::from(spec.node_name.as_deref().unwrap_or_default()),
            Cell::from(spec.driver.as_str()),
            Cell::from(spec.pool.name.as_str()),
            table::age(&object.metadata, now),
        ]
    }

    fn fields(object: &ResourceSlice) -> Vec<(&'static str, String)> {
        let node = object.spec.node_name.clone().unwrap_or_default();
        vec![
            ("spec.driver", object.spec.driver.clone()),
            ("spec.nodeName", node),
            ("spec.pool.name", object.spec.pool.name.clone()),
        ]
    }
}

fn validate_spec(errors: &mut Errors, path: &Path<'_>, spec: &ResourceSliceSpec) {
    names::validate_csi_driver(errors, &path.child("driver"), &spec.driver);
    let pool = path.child("pool");
    validate_pool(errors, &pool.child("name"), &spec.pool.name);
    if spec.pool.resource_slice_count <= 0 {
        let at = pool.child("resourceSliceCount");
        errors.invalid(
            &at,
            spec.pool.resource_slice_count,
            "must be greater than zero",
        );
    }
    if spec.pool.generation < 0 {
        errors.invalid(
            &pool.child("generation"),
            spec.pool.generation,
            "must be greater than or equal to zero",
        );
    }
    let nodes = Nodes {
        name: spec.node_name.as_deref(),
        selector: spec.node_selector.as_ref(),
        all: spec.all_nodes,
        per_device: spec.per_device_node_selection,
    };
    nodes.validate(
        errors,
        path,
        ONE_OF,
        &format!("{ONE_OF}, but multiple fields are set"),
    );
    if let Some(selector) = spec
        .node_selector
        .as_ref()
        .filter(|selector| selector.node_selector_terms.len() != 1)
    {
        let terms = serde_json::to_value(&selector.node_selector_terms).unwrap_or_default();
        let at = path.child("nodeSelector.nodeSelectorTerms");
        errors.invalid(&at, terms, "must have exactly one node selector term");
    }
    if spec.shared_counters.is_some() && spec.devices.is_some() {
        errors.invalid(
            path,
            "",
            "only one of `sharedCounters` or `devices` is allowed",
        );
    }
    let filled = |list: Option<usize>| list.is_some_and(|len| len > 0);
    let has_more = spec.devices.iter().flatten().any(|device| {
        filled(device.taints.as_ref().map(Vec::len))
            || filled(device.consumes_counters.as_ref().map(Vec::len))
    });
    let max = if has_more {
        DEVICES_WITH_MORE_MAX
    } else {
        DEVICES_MAX
    };
    let per_device = spec.per_device_node_selection == Some(true);
    let name = |device: &Device| device.name.clone();
    validate_set(
        errors,
        &path.child("devices"),
        spec.devices.as_ref(),
        max,
        name,
        |errors, path, device| {
            device::validate(errors, path, device, per_device);
        },
    );
    let at = path.child("sharedCounters");
    let name = |set: &CounterSet| set.name.clone();
    validate_set(
        errors,
        &at,
        spec.shared_counters.as_ref(),
        COUNTER_SETS_MAX,
        name,
        |errors, path, set| {
            validate_counters(errors, path, ("name", &set.name), &set.counters);
        },
    );
}

/// Validates counters and the name of their set.
fn validate_counters(
    errors: &mut Errors,
    path: &Path<'_>,
    (field, name): (&str, &str),
    counters: &BTreeMap<String, Counter>,
) {
    let at = path.child(field);
    errors.required_name(&at, name, names::dns1123_label);
    let at = path.child("counters");
    match counters.len() {
        0 => errors.required(&at, ""),
        len if len > COUNTERS_MAX => errors.too_many(&at, len, COUNTERS_MAX),
        _ => counters
            .keys()
            .for_each(|name| errors.invalid_each(&at, name, names::dns1123_label(name))),
    }
}

/// Which nodes can use devices. Exactly one field must be set.
struct Nodes<'a> {
    name: Option<&'a str>,
    selector: Option<&'a NodeSelector>,
    all: Option<bool>,
    /// Whether each device selects its own nodes.
    per_device: Option<bool>,
}

impl Nodes<'_> {
    fn is_empty(&self) -> bool {
        self.name.is_none() && self.selector.is_none() && self.all.is_none()
    }

    /// `none` and `several` are the error messages for the wrong number of fields.
    fn validate(&self, errors: &mut Errors, path: &Path<'_>, none: &str, several: &str) {
        let at = path.child("nodeName");
        match self.name {
            Some("") => {
                errors.invalid(&at, "", "must be either unset or set to a non-empty string");
            }
            Some(name) => errors.invalid_each(&at, name, names::dns1123_subdomain(name)),
            None => {}
        }
        if let Some(selector) = self.selector {
            validate_node_selector(errors, &path.child("nodeSelector"), selector);
        }
        let flags = [
            ("allNodes", self.all),
            ("perDeviceNodeSelection", self.per_device),
        ];
        for (field, _) in flags.iter().filter(|(_, flag)| *flag == Some(false)) {
            errors.invalid(
                &path.child(field),
                false,
                "must be either unset or set to true",
            );
        }
        let set = [
            ("`nodeName`", self.name.is_some_and(|name| !name.is_empty())),
            ("`nodeSelector`", self.selector.is_some()),
            ("`allNodes`", self.all == Some(true)),
            ("`perDeviceNodeSelection`", self.per_device == Some(true)),
        ];
        let set: Vec<&str> = set
            .into_iter()
            .filter(|(_, set)| *set)
            .map(|(field, _)| field)
            .collect();
        match set.len() {
            0 => errors.required(path, none),
            1 => {}
            _ => errors.invalid(path, format!("{{{}}}", set.join(", ")), several),
        }
    }
}

#[cfg(test)]
mod tests;
