//! Validation of containers.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, ContainerPort, SeccompProfile, SecurityContext, VolumeMount,
};

use super::relations::Relations;
use super::{env, probe, resources, validate_id};
use crate::endpoint::validate_protocol;
use crate::field::{Errors, Path};
use crate::names;

/// The names that a pod's containers can refer to.
pub(super) struct Context<'a> {
    pub(super) volumes: &'a BTreeSet<&'a str>,
    pub(super) host_network: bool,
    pub(super) relations: Relations<'a>,
}

pub(super) fn validate(
    errors: &mut Errors,
    path: &Path<'_>,
    container: &Container,
    context: &Context<'_>,
) {
    errors.required_name(&path.child("name"), &container.name, names::dns1123_label);
    errors.not_empty(
        &path.child("image"),
        container.image.as_deref().unwrap_or_default(),
    );
    context.relations.validate(errors, path, container);
    validate_policies(errors, path, container);
    validate_restart_rules(errors, path, container);
    validate_ports(
        errors,
        &path.child("ports"),
        container.ports.as_deref().unwrap_or_default(),
        context.host_network,
    );
    env::validate_env(
        errors,
        &path.child("env"),
        container.env.as_deref().unwrap_or_default(),
    );
    env::validate_env_from(
        errors,
        &path.child("envFrom"),
        container.env_from.as_deref().unwrap_or_default(),
    );
    let mounts = container.volume_mounts.as_deref().unwrap_or_default();
    validate_mounts(errors, &path.child("volumeMounts"), mounts, context.volumes);
    validate_devices(
        errors,
        &path.child("volumeDevices"),
        container,
        context.volumes,
    );
    validate_resize_policy(errors, &path.child("resizePolicy"), container);
    probe::validate_probes(errors, path, container);
    probe::validate_lifecycle(errors, path, container);
    if let Some(requirements) = &container.resources {
        resources::validate(errors, &path.child("resources"), requirements);
    }
    if let Some(security) = &container.security_context {
        validate_security(errors, &path.child("securityContext"), security);
    }
}

/// Non-sidecar init containers run to completion, so they have neither probes nor hooks.
pub(super) fn validate_init(errors: &mut Errors, path: &Path<'_>, container: &Container) {
    if container.restart_policy.as_deref() == Some("Always") {
        return;
    }
    for (field, is_set) in [
        ("lifecycle", container.lifecycle.is_some()),
        ("livenessProbe", container.liveness_probe.is_some()),
        ("readinessProbe", container.readiness_probe.is_some()),
        ("startupProbe", container.startup_probe.is_some()),
    ] {
        if is_set {
            errors.forbidden(
                &path.child(field),
                "may not be set for init containers without restartPolicy=Always",
            );
        }
    }
}

fn validate_policies(errors: &mut Errors, path: &Path<'_>, container: &Container) {
    errors.required_one_of(
        &path.child("imagePullPolicy"),
        container.image_pull_policy.as_deref().unwrap_or_default(),
        &["Always", "IfNotPresent", "Never"],
    );
    let policy = container
        .termination_message_policy
        .as_deref()
        .unwrap_or_default();
    errors.required_one_of(
        &path.child("terminationMessagePolicy"),
        policy,
        &["FallbackToLogsOnError", "File"],
    );
    errors.one_of(
        &path.child("restartPolicy"),
        container.restart_policy.as_deref(),
        &["Always", "Never", "OnFailure"],
    );
}

/// KEP-5307.
fn validate_restart_rules(errors: &mut Errors, path: &Path<'_>, container: &Container) {
    const RULES_MAX: usize = 20;
    const CODES_MAX: usize = 255;
    let rules = container
        .restart_policy_rules
        .as_deref()
        .unwrap_or_default();
    if !rules.is_empty() && container.restart_policy.is_none() {
        errors.required(
            &path.child("restartPolicy"),
            "must specify restartPolicy when restart rules are used",
        );
    }
    let path = path.child("restartPolicyRules");
    errors.max_items(&path, rules.len(), RULES_MAX);
    for (i, rule) in rules.iter().enumerate() {
        let path = path.index(i);
        let actions = ["Restart", "RestartAllContainers"];
        let operators = ["In", "NotIn"];
        errors.one_of(&path.child("action"), rule.action.as_str(), &actions);
        let path = path.child("exitCodes");
        let Some(codes) = &rule.exit_codes else {
            errors.required(&path, "must be specified");
            continue;
        };
        errors.one_of(&path.child("operator"), codes.operator.as_str(), &operators);
        if let Some(values) = codes
            .values
            .as_ref()
            .filter(|values| values.len() > CODES_MAX)
        {
            errors.too_many(&path.child("values"), values.len(), CODES_MAX);
        }
    }
}

fn validate_ports(
    errors: &mut Errors,
    path: &Path<'_>,
    ports: &[ContainerPort],
    host_network: bool,
) {
    let mut seen = BTreeSet::new();
    for (i, port) in ports.iter().enumerate() {
        let path = path.index(i);
        if let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            let problems = names::port_name(name);
            if problems.is_empty() && !seen.insert(name) {
                errors.duplicate(&path.child("name"), name);
            }
            errors.invalid_each(&path.child("name"), name, problems);
        }
        match port.container_port {
            0 => errors.required(&path.child("containerPort"), ""),
            number => errors.port_number(&path.child("containerPort"), number),
        }
        let host_port = port.host_port.unwrap_or(0);
        if let Some(detail) = names::port_number(host_port).filter(|_| host_port != 0) {
            errors.invalid(&path.child("hostPort"), host_port, detail);
        }
        if host_network && host_port != 0 && host_port != port.container_port {
            let detail = "must match `containerPort` when `hostNetwork` is true";
            errors.invalid(&path.child("hostPort"), host_port, detail);
        }
        if let Some(ip) = port.host_ip.as_deref().filter(|ip| !ip.is_empty())
            && let Err(detail) = names::ip(ip)
        {
            errors.invalid(&path.child("hostIP"), ip, detail);
        }
        validate_protocol(errors, &path.child("protocol"), port.protocol.as_deref());
    }
}

fn validate_mounts(
    errors: &mut Errors,
    path: &Path<'_>,
    mounts: &[VolumeMount],
    volumes: &BTreeSet<&str>,
) {
    let mut seen = BTreeSet::new();
    for (i, mount) in mounts.iter().enumerate() {
        let path = path.index(i);
        if mount.name.is_empty() {
            errors.required(&path.child("name"), "");
        } else if !volumes.contains(mount.name.as_str()) {
            errors.not_found(&path.child("name"), &mount.name);
        }
        if mount.mount_path.is_empty() {
            errors.required(&path.child("mountPath"), "");
        } else if !seen.insert(mount.mount_path.as_str()) {
            errors.invalid(
                &path.child("mountPath"),
                mount.mount_path.as_str(),
                "must be unique",
            );
        }
        let sub_path = mount.sub_path.as_deref().unwrap_or_default();
        let expression = mount.sub_path_expr.as_deref().unwrap_or_default();
        for (field, sub_path) in [("subPath", sub_path), ("subPathExpr", expression)] {
            validate_inner_path(errors, &path.child(field), sub_path);
        }
        if !sub_path.is_empty() && !expression.is_empty() {
            let detail = "subPathExpr and subPath are mutually exclusive";
            errors.invalid(&path.child("subPathExpr"), expression, detail);
        }
        let at = path.child("recursiveReadOnly");
        match mount.recursive_read_only.as_deref() {
            None | Some("Disabled") => {}
            Some("Enabled" | "IfPossible") if mount.read_only != Some(true) => {
                errors.forbidden(&at, "may only be specified when readOnly is true");
            }
            Some("Enabled" | "IfPossible")
                if mount
                    .mount_propagation
                    .as_deref()
                    .is_some_and(|mode| mode != "None") =>
            {
                errors.forbidden(
                    &at,
                    "may only be specified when mountPropagation is None or not specified",
                );
            }
            Some("Enabled" | "IfPossible") => {}
            Some(other) => errors.not_supported(&at, other, &["Disabled", "Enabled", "IfPossible"]),
        }
        let supported = ["Bidirectional", "HostToContainer", "None"];
        errors.one_of(
            &path.child("mountPropagation"),
            mount.mount_propagation.as_deref(),
            &supported,
        );
    }
}

/// Validates `volumeDevices`: block devices, which are not mounted.
fn validate_devices(
    errors: &mut Errors,
    path: &Path<'_>,
    container: &Container,
    volumes: &BTreeSet<&str>,
) {
    let Some(devices) = &container.volume_devices else {
        return;
    };
    let mounts = container.volume_mounts.iter().flatten();
    let (mounted, mount_paths): (BTreeSet<_>, BTreeSet<_>) = mounts
        .map(|mount| (&*mount.name, &*mount.mount_path))
        .unzip();
    let mut names = BTreeSet::new();
    let mut places = BTreeSet::new();
    for (i, device) in devices.iter().enumerate() {
        let path = path.index(i);
        let at = path.child("name");
        let name = device.name.as_str();
        if name.is_empty() {
            errors.required(&at, "");
        } else if !volumes.contains(name) {
            errors.not_found(&at, name);
        }
        if !names.insert(name) {
            errors.invalid(&at, name, "must be unique");
        }
        if mounted.contains(name) {
            errors.invalid(&at, name, "must not already exist in volumeMounts");
        }
        let at = path.child("devicePath");
        let place = device.device_path.as_str();
        if place.is_empty() {
            errors.required(&at, "");
        } else if place.split('/').any(|part| part == "..") {
            errors.invalid(&at, place, "can not contain backsteps ('..')");
        }
        if !places.insert(place) {
            errors.invalid(&at, place, "must be unique");
        }
        if mount_paths.contains(place) {
            errors.invalid(&at, place, "must not already exist in volumeMounts");
        }
    }
}

/// Validates `resizePolicy`.
fn validate_resize_policy(errors: &mut Errors, path: &Path<'_>, container: &Container) {
    let mut seen = BTreeSet::new();
    for (i, policy) in container.resize_policy.iter().flatten().enumerate() {
        let path = path.index(i);
        let resource = policy.resource_name.as_str();
        if !seen.insert(resource) {
            errors.duplicate(&path, resource);
        }
        errors.required_one_of(&path.child("resourceName"), resource, &["cpu", "memory"]);
        errors.required_one_of(
            &path.child("restartPolicy"),
            &policy.restart_policy,
            &["NotRequired", "RestartContainer"],
        );
    }
}

/// Validates the AppArmor profile of a pod or container.
pub(super) fn validate_app_armor(
    errors: &mut Errors,
    path: &Path<'_>,
    profile: Option<&AppArmorProfile>,
) {
    const BYTES_MAX: usize = 4095;
    let Some(profile) = profile else { return };
    let at = path.child("localhostProfile");
    let missing = "must be set when AppArmor type is Localhost";
    match (profile.type_.as_str(), profile.localhost_profile.as_deref()) {
        ("Localhost", None) => errors.required(&at, missing),
        ("Localhost", Some(name)) if name.trim() != name => {
            errors.invalid(&at, name, "must not be padded with whitespace");
        }
        ("Localhost", Some("")) => errors.required(&at, missing),
        ("Localhost", Some(name)) if name.len() > BYTES_MAX => errors.too_long(&at, BYTES_MAX),
        ("Localhost", Some(_)) | ("RuntimeDefault" | "Unconfined", None) => {}
        ("RuntimeDefault" | "Unconfined", Some(name)) => {
            errors.invalid(&at, name, "can only be set when AppArmor type is Localhost");
        }
        ("", _) => errors.required(
            &path.child("type"),
            "type is required when appArmorProfile is set",
        ),
        (other, _) => {
            errors.not_supported(
                &path.child("type"),
                other,
                &["Localhost", "RuntimeDefault", "Unconfined"],
            );
        }
    }
}

/// Validates a relative path that must not escape its directory.
pub(super) fn validate_inner_path(errors: &mut Errors, path: &Path<'_>, text: &str) {
    if text.starts_with('/') {
        errors.invalid(path, text, "must be a relative path");
    }
    if text.split('/').any(|part| part == "..") {
        errors.invalid(path, text, "must not contain '..'");
    }
}

fn validate_security(errors: &mut Errors, path: &Path<'_>, security: &SecurityContext) {
    validate_id(errors, &path.child("runAsUser"), security.run_as_user);
    validate_id(errors, &path.child("runAsGroup"), security.run_as_group);
    errors.one_of(
        &path.child("procMount"),
        security.proc_mount.as_deref(),
        &["Default", "Unmasked"],
    );
    validate_seccomp(
        errors,
        &path.child("seccompProfile"),
        security.seccomp_profile.as_ref(),
    );
    validate_app_armor(
        errors,
        &path.child("appArmorProfile"),
        security.app_armor_profile.as_ref(),
    );
    if security.allow_privilege_escalation == Some(false) {
        let value = || serde_json::to_value(security).unwrap_or_default();
        if security.privileged == Some(true) {
            errors.invalid(
                path,
                value(),
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
            );
        }
        let added = security
            .capabilities
            .iter()
            .flat_map(|capabilities| capabilities.add.iter().flatten());
        if added
            .into_iter()
            .any(|capability| capability == "CAP_SYS_ADMIN")
        {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            errors.invalid(path, value(), detail);
        }
    }
}

/// Validates the seccomp profile of a pod or container.
pub(super) fn validate_seccomp(
    errors: &mut Errors,
    path: &Path<'_>,
    profile: Option<&SeccompProfile>,
) {
    let Some(profile) = profile else { return };
    let at = path.child("localhostProfile");
    match (profile.type_.as_str(), profile.localhost_profile.as_deref()) {
        ("Localhost", None) => errors.required(&at, "must be set when seccomp type is Localhost"),
        ("Localhost", Some(file)) => validate_inner_path(errors, &at, file),
        ("RuntimeDefault" | "Unconfined", None) => {}
        ("RuntimeDefault" | "Unconfined", Some(file)) => {
            errors.invalid(&at, file, "can only be set when seccomp type is Localhost");
        }
        ("", _) => errors.required(
            &path.child("type"),
            "type is required when seccompProfile is set",
        ),
        (other, _) => {
            errors.not_supported(
                &path.child("type"),
                other,
                &["Localhost", "RuntimeDefault", "Unconfined"],
            );
        }
    }
}
