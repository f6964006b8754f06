//! The annotations of pods and templates that have a meaning for the API server.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{AppArmorProfile, PodSpec};
use skep_balancing::{WEIGHT, parse_weight};

use crate::field::{Errors, Path};

pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Validates the annotations at `path`.
pub(crate) fn validate_annotations(
    errors: &mut Errors,
    path: &Path<'_>,
    all: &BTreeMap<String, String>,
    spec: &PodSpec,
) {
    if let Some(cost) = all.get(DELETION_COST)
        && (cost.parse::<i32>().is_err()
            || cost.starts_with('+')
            || (cost.starts_with('0') && cost != "0"))
    {
        errors.invalid(
            &path.key(DELETION_COST),
            cost.as_str(),
            "must be a 32bit integer",
        );
    }
    if let Some(Err(invalid)) = all.get(WEIGHT).map(|weight| parse_weight(weight)) {
        errors.invalid(&path.key(WEIGHT), invalid.value.as_str(), &invalid.detail);
    }
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let names: BTreeSet<&str> = containers
        .map(|container| container.name.as_str())
        .collect();
    for (key, value) in all {
        let Some(name) = key.strip_prefix(APP_ARMOR) else {
            continue;
        };
        if !names.contains(name) {
            errors.invalid(&path.key(key), name, "container not found");
        }
        if !value.is_empty() && app_armor_profile(value).is_none() {
            errors.invalid(
                &path.key(key),
                value.as_str(),
                &format!("invalid AppArmor profile name: {value:?}"),
            );
        }
    }
}

/// Copies AppArmor annotations to the containers that have no profile: the node reads only the
/// field (KEP-24).
pub(crate) fn copy_app_armor(spec: &mut PodSpec, all: &BTreeMap<String, String>) {
    let of_pod = spec
        .security_context
        .as_ref()
        .and_then(|security| security.app_armor_profile.as_ref());
    for container in spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
    {
        let profile = all
            .get(&format!("{APP_ARMOR}{}", container.name))
            .and_then(|value| app_armor_profile(value));
        if let Some(profile) = profile.filter(|profile| Some(profile) != of_pod) {
            container
                .security_context
                .get_or_insert_default()
                .app_armor_profile
                .get_or_insert(profile);
        }
    }
}

fn app_armor_profile(annotation: &str) -> Option<AppArmorProfile> {
    let (kind, name) = match annotation {
        "unconfined" => ("Unconfined", None),
        "runtime/default" => ("RuntimeDefault", None),
        other => (
            "Localhost",
            Some(other.strip_prefix("localhost/")?.to_owned()),
        ),
    };
    Some(AppArmorProfile {
        type_: kind.to_owned(),
        localhost_profile: name,
    })
}
