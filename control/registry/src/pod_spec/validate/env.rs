//! Validation of environment variables.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, EnvVarSource, FileKeySelector, ObjectFieldSelector, PodSpec,
    ResourceFieldSelector,
};

use crate::field::{Errors, Path};
use crate::names;

const FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

pub(super) fn validate_env(errors: &mut Errors, path: &Path<'_>, variables: &[EnvVar]) {
    for (i, variable) in variables.iter().enumerate() {
        let path = path.index(i);
        errors.required_name(&path.child("name"), &variable.name, names::env_var_name);
        let Some(source) = &variable.value_from else {
            continue;
        };
        let path = path.child("valueFrom");
        if variable
            .value
            .as_deref()
            .is_some_and(|value| !value.is_empty())
        {
            errors.invalid(&path, "", "may not be specified when `value` is not empty");
        }
        validate_source(errors, &path, source);
    }
}

fn validate_source(errors: &mut Errors, path: &Path<'_>, source: &EnvVarSource) {
    let mut sources = 0;
    if let Some(field) = &source.field_ref {
        sources += 1;
        validate_field_ref(errors, &path.child("fieldRef"), field, &FIELDS);
    }
    if let Some(resource) = &source.resource_field_ref {
        sources += 1;
        validate_resource_ref(errors, &path.child("resourceFieldRef"), resource);
    }
    if let Some(reference) = &source.config_map_key_ref {
        sources += 1;
        validate_key_ref(
            errors,
            &path.child("configMapKeyRef"),
            &reference.name,
            &reference.key,
        );
    }
    if let Some(reference) = &source.secret_key_ref {
        sources += 1;
        validate_key_ref(
            errors,
            &path.child("secretKeyRef"),
            &reference.name,
            &reference.key,
        );
    }
    if let Some(selector) = &source.file_key_ref {
        sources += 1;
        validate_file_key(errors, &path.child("fileKeyRef"), selector);
    }
    match sources {
        0 => errors.invalid(
            path,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`",
        ),
        1 => {}
        _ => errors.invalid(
            path,
            "",
            "may not have more than one field specified at a time",
        ),
    }
}

fn validate_file_key(errors: &mut Errors, path: &Path<'_>, selector: &FileKeySelector) {
    errors.required_name(&path.child("key"), &selector.key, names::env_var_name);
    errors.required_name(
        &path.child("volumeName"),
        &selector.volume_name,
        names::dns1123_label,
    );
    errors.not_empty(&path.child("path"), &selector.path);
    if selector.path.split('/').any(|part| part == "..") {
        errors.invalid(
            &path.child("path"),
            selector.path.as_str(),
            "must not contain '..'",
        );
    }
}

/// Each `fileKeyRef` must name an `emptyDir` of the pod (KEP-3721).
pub(super) fn validate_file_volumes(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let volumes: BTreeMap<&str, bool> = spec
        .volumes
        .iter()
        .flatten()
        .map(|volume| (volume.name.as_str(), volume.empty_dir.is_some()))
        .collect();
    let lists: [(&str, Vec<&Option<Vec<EnvVar>>>); 3] = [
        (
            "initContainers",
            spec.init_containers
                .iter()
                .flatten()
                .map(|one| &one.env)
                .collect(),
        ),
        (
            "containers",
            spec.containers.iter().map(|one| &one.env).collect(),
        ),
        (
            "ephemeralContainers",
            spec.ephemeral_containers
                .iter()
                .flatten()
                .map(|one| &one.env)
                .collect(),
        ),
    ];
    for (field, list) in lists {
        let path = path.child(field);
        for (i, env) in list.into_iter().enumerate() {
            let path = path.index(i);
            let path = path.child("env");
            for (j, variable) in env.iter().flatten().enumerate() {
                let Some(selector) = variable
                    .value_from
                    .as_ref()
                    .and_then(|from| from.file_key_ref.as_ref())
                else {
                    continue;
                };
                let path = path.index(j);
                let name = selector.volume_name.as_str();
                let path = path.child("valueFrom.fileKeyRef.volumeName");
                match volumes.get(name) {
                    None => errors.not_found(&path, name),
                    Some(false) => {
                        errors.invalid(&path, name, "referenced volume must be of type emptyDir");
                    }
                    Some(true) => {}
                }
            }
        }
    }
}

fn validate_key_ref(errors: &mut Errors, path: &Path<'_>, name: &str, key: &str) {
    errors.invalid_each(&path.child("name"), name, names::dns1123_subdomain(name));
    errors.required_name(&path.child("key"), key, names::config_map_key);
}

/// Validates a reference to a field of the pod, such as an entry of its labels or annotations.
pub(super) fn validate_field_ref(
    errors: &mut Errors,
    path: &Path<'_>,
    field: &ObjectFieldSelector,
    known: &[&str],
) {
    errors.required_one_of(
        &path.child("apiVersion"),
        field.api_version.as_deref().unwrap_or_default(),
        &["v1"],
    );
    let at = path.child("fieldPath");
    let text = field.field_path.as_str();
    if text.is_empty() {
        errors.required(&at, "");
        return;
    }
    let subscript = text
        .strip_suffix("']")
        .and_then(|text| text.split_once("['"));
    match subscript {
        Some(("metadata.labels", key)) => errors.invalid_each(&at, key, names::qualified_name(key)),
        Some(("metadata.annotations", key)) => {
            errors.invalid_each(&at, key, names::qualified_name(&key.to_lowercase()));
        }
        Some((other, _)) => errors.invalid(&at, other, "does not support subscript"),
        None if known.contains(&text) => {}
        None => errors.not_supported(&at, text, known),
    }
}

/// Validates a reference to a request or limit of a container.
pub(super) fn validate_resource_ref(
    errors: &mut Errors,
    path: &Path<'_>,
    reference: &ResourceFieldSelector,
) {
    let resource = reference.resource.as_str();
    let huge =
        resource.starts_with("limits.hugepages-") || resource.starts_with("requests.hugepages-");
    if resource.is_empty() {
        errors.required(&path.child("resource"), "");
    } else if !RESOURCES.contains(&resource) && !huge {
        errors.not_supported(&path.child("resource"), resource, &RESOURCES);
    }
    let divisors: &[&str] = match resource.ends_with(".cpu") {
        true => &["1m", "1"],
        false => &[
            "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
        ],
    };
    if reference
        .divisor
        .as_ref()
        .is_some_and(|given| given.0 != "0" && !divisors.contains(&given.0.as_str()))
    {
        let detail = format!(
            "only divisor's values {} are supported with this resource",
            divisors.join(", ")
        );
        errors.invalid(&path.child("divisor"), resource, &detail);
    }
}

pub(super) fn validate_env_from(errors: &mut Errors, path: &Path<'_>, sources: &[EnvFromSource]) {
    for (i, source) in sources.iter().enumerate() {
        let path = path.index(i);
        errors.optional_name(
            &path.child("prefix"),
            source.prefix.as_deref(),
            names::env_var_name,
        );
        let config = source
            .config_map_ref
            .as_ref()
            .map(|reference| ("configMapRef", &reference.name));
        let secret = source
            .secret_ref
            .as_ref()
            .map(|reference| ("secretRef", &reference.name));
        for (field, name) in config.into_iter().chain(secret) {
            let path = path.child(field);
            errors.required_name(&path.child("name"), name, names::dns1123_subdomain);
        }
        match (config, secret) {
            (None, None) => errors.invalid(
                &path,
                "",
                "must specify one of: `configMapRef` or `secretRef`",
            ),
            (Some(_), Some(_)) => errors.invalid(
                &path,
                "",
                "may not have more than one field specified at a time",
            ),
            _ => {}
        }
    }
}
