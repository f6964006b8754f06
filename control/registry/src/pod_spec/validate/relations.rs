//! The rules that relate a container's fields to each other, and to its pod. Upstream:
//! `k8s.io/kubernetes/pkg/apis/core/validation`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde::Serialize;

use crate::field::{Errors, Path};
use crate::names;

/// The fields of a pod's or container's security context that only Linux has.
const LINUX_ONLY: [&str; 16] = [
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];

/// A pod's spec, with the names that its containers refer to.
pub(super) struct Relations<'a> {
    spec: &'a PodSpec,
    claims: BTreeSet<&'a str>,
    /// The volumes that cannot be block devices.
    file_volumes: BTreeSet<&'a str>,
}

impl<'a> Relations<'a> {
    pub(super) fn of(spec: &'a PodSpec) -> Self {
        let volumes = spec.volumes.iter().flatten();
        let files = volumes.filter(|volume| {
            volume.persistent_volume_claim.is_none() && volume.ephemeral.is_none()
        });
        Self {
            spec,
            claims: spec
                .resource_claims
                .iter()
                .flatten()
                .map(|claim| claim.name.as_str())
                .collect(),
            file_volumes: files.map(|volume| volume.name.as_str()).collect(),
        }
    }

    pub(super) fn validate(&self, errors: &mut Errors, path: &Path<'_>, container: &Container) {
        self.validate_privileges(errors, path, container);
        self.validate_claims(errors, &path.child("resources.claims"), container);
        validate_os(
            errors,
            &path.child("securityContext"),
            self.spec,
            container.security_context.as_ref(),
        );
        let at = path.child("volumeDevices");
        for (i, device) in container.volume_devices.iter().flatten().enumerate() {
            if self.file_volumes.contains(device.name.as_str()) {
                let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.invalid(&at.index(i).child("name"), device.name.as_str(), detail);
            }
        }
        let restarts = container
            .resize_policy
            .iter()
            .flatten()
            .any(|one| one.restart_policy == "RestartContainer");
        if restarts && self.spec.restart_policy.as_deref() == Some("Never") {
            let detail = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errors.invalid(&path.child("resizePolicy"), "RestartContainer", detail);
        }
        let (Some(hooks), Some(grace)) = (
            &container.lifecycle,
            self.spec.termination_grace_period_seconds,
        ) else {
            return;
        };
        for (field, hook) in [
            ("lifecycle.postStart.sleep", &hooks.post_start),
            ("lifecycle.preStop.sleep", &hooks.pre_stop),
        ] {
            if let Some(sleep) = hook
                .as_ref()
                .and_then(|hook| hook.sleep.as_ref())
                .filter(|sleep| sleep.seconds > grace)
            {
                let detail = format!(
                    "must be non-negative and less than terminationGracePeriodSeconds ({grace})"
                );
                errors.invalid(&path.child(field), sleep.seconds, &detail);
            }
        }
    }

    /// Pod Security admission relies on the first two rules.
    fn validate_privileges(&self, errors: &mut Errors, path: &Path<'_>, container: &Container) {
        let security = container.security_context.as_ref();
        let mut mounts = container.volume_mounts.iter().flatten();
        if mounts.any(|mount| mount.mount_propagation.as_deref() == Some("Bidirectional"))
            && security.and_then(|security| security.privileged) != Some(true)
        {
            let detail =
                "Bidirectional mount propagation is available only to privileged containers";
            errors.forbidden(&path.child("volumeMounts.mountPropagation"), detail);
        }
        let has_host_users = self.spec.host_users != Some(false);
        if has_host_users
            && security.and_then(|security| security.proc_mount.as_deref()) == Some("Unmasked")
        {
            let detail = "`hostUsers` must be false to use `Unmasked`";
            errors.invalid(&path.child("securityContext.procMount"), "Unmasked", detail);
        }
        if !has_host_users && container.volume_devices.is_some() {
            errors.forbidden(&path.child("volumeDevices"), "when `hostUsers` is false");
        }
    }

    fn validate_claims(&self, errors: &mut Errors, path: &Path<'_>, container: &Container) {
        let mut seen = BTreeSet::new();
        for (i, claim) in container
            .resources
            .iter()
            .flat_map(|own| own.claims.iter().flatten())
            .enumerate()
        {
            let path = path.index(i);
            let name = claim.name.as_str();
            errors.optional_name(
                &path.child("request"),
                claim.request.as_deref(),
                names::dns1123_label,
            );
            if name.is_empty() {
                errors.required(&path, "");
            } else if !self.claims.contains(name) {
                errors.not_found(&path, name);
            } else if !seen.insert((name, &claim.request)) {
                errors.duplicate(&path, name);
            }
        }
    }
}

/// A security context may not have fields for another operating system than the pod's.
pub(super) fn validate_os(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &PodSpec,
    security: Option<&impl Serialize>,
) {
    let (foreign, detail): (&[&str], _) = match spec.os.as_ref().map(|os| os.name.as_str()) {
        Some("linux") => (
            &["windowsOptions"],
            "windows options cannot be set for a linux pod",
        ),
        Some("windows") => (&LINUX_ONLY, "cannot be set for a windows pod"),
        _ => return,
    };
    let fields = serde_json::to_value(security).unwrap_or_default();
    for field in foreign.iter().filter(|field| fields.get(**field).is_some()) {
        errors.forbidden(&path.child(field), detail);
    }
}
