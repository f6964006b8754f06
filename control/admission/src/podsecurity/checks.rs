//! The controls by version.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodSpec;

use super::policy::{Level, LevelVersion, Version};
use super::{host, linux, user};

/// A control that a pod violates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The short reason, such as `host namespaces`.
    pub reason: String,
    /// The details, such as `hostNetwork=true`.
    pub detail: String,
}

/// A pod or the template of a workload.
#[derive(Clone, Copy)]
pub(super) struct CheckedPod<'a> {
    pub annotations: &'a BTreeMap<String, String>,
    pub spec: &'a PodSpec,
}

type CheckPodFn = fn(CheckedPod<'_>) -> Option<Violation>;

struct Check {
    id: &'static str,
    level: Level,
    /// The versions of the check, oldest first, each with the Kubernetes minor version in which it
    /// begins.
    versions: &'static [(u32, CheckPodFn)],
    /// The baseline check that this one replaces.
    overrides: Option<&'static str>,
}

const fn baseline(id: &'static str, versions: &'static [(u32, CheckPodFn)]) -> Check {
    Check {
        id,
        level: Level::Baseline,
        versions,
        overrides: None,
    }
}

const fn restricted(
    id: &'static str,
    overrides: Option<&'static str>,
    versions: &'static [(u32, CheckPodFn)],
) -> Check {
    Check {
        id,
        level: Level::Restricted,
        versions,
        overrides,
    }
}

/// Upstream's ids, in the order of its messages.
const CHECKS: &[Check] = &[
    baseline("appArmorProfile", &[(0, linux::app_armor)]),
    baseline(
        "capabilities_baseline",
        &[(0, linux::capabilities_baseline)],
    ),
    baseline("hostNamespaces", &[(0, host::namespaces)]),
    baseline("hostPathVolumes", &[(0, host::path_volumes)]),
    baseline("hostPorts", &[(0, host::ports)]),
    baseline(
        "hostProbesAndHostLifecycle",
        &[(34, host::probes_and_lifecycle)],
    ),
    baseline("privileged", &[(0, linux::privileged)]),
    baseline(
        "procMount",
        &[
            (0, linux::proc_mount),
            (35, linux::proc_mount_unless_user_namespace),
        ],
    ),
    baseline(
        "seLinuxOptions",
        &[(0, linux::se_linux), (31, linux::se_linux_1_31)],
    ),
    baseline(
        "seccompProfile_baseline",
        &[
            (0, linux::seccomp_annotations),
            (19, linux::seccomp_baseline),
        ],
    ),
    baseline(
        "sysctls",
        &[
            (0, host::sysctls::<0>),
            (27, host::sysctls::<27>),
            (29, host::sysctls::<29>),
            (32, host::sysctls::<32>),
            (37, host::sysctls::<37>),
        ],
    ),
    baseline("windowsHostProcess", &[(0, host::windows_process)]),
    restricted(
        "allowPrivilegeEscalation",
        None,
        &[
            (8, user::privilege_escalation),
            (25, user::privilege_escalation_unless_windows),
        ],
    ),
    restricted(
        "capabilities_restricted",
        Some("capabilities_baseline"),
        &[
            (22, linux::capabilities_restricted),
            (25, linux::capabilities_unless_windows),
        ],
    ),
    restricted(
        "procMount_restricted",
        Some("procMount"),
        &[(35, linux::proc_mount)],
    ),
    restricted(
        "restrictedVolumes",
        Some("hostPathVolumes"),
        &[(0, host::restricted_volumes)],
    ),
    restricted(
        "runAsNonRoot",
        None,
        &[
            (0, user::non_root),
            (35, user::non_root_unless_user_namespace),
        ],
    ),
    restricted(
        "runAsUser",
        None,
        &[
            (23, user::not_zero),
            (35, user::not_zero_unless_user_namespace),
        ],
    ),
    restricted(
        "seccompProfile_restricted",
        Some("seccompProfile_baseline"),
        &[
            (19, linux::seccomp_restricted),
            (25, linux::seccomp_unless_windows),
        ],
    ),
];

impl Check {
    /// The check in a version of the standards.
    fn at(&self, version: Version) -> Option<CheckPodFn> {
        self.versions
            .iter()
            .rev()
            .find(|(since, _)| Version::Minor(*since) <= version)
            .map(|(_, run)| *run)
    }
}

/// The controls that a pod violates.
#[must_use]
pub fn evaluate(
    asked: LevelVersion,
    annotations: &BTreeMap<String, String>,
    spec: &PodSpec,
) -> Vec<Violation> {
    let pod = CheckedPod { annotations, spec };
    let current = || {
        let checks = CHECKS.iter().filter(|check| check.level <= asked.level);
        checks.filter_map(|check| check.at(asked.version).map(|run| (check, run)))
    };
    let replaced: Vec<&str> = current().filter_map(|(check, _)| check.overrides).collect();
    current()
        .filter(|(check, _)| !replaced.contains(&check.id))
        .filter_map(|(_, run)| run(pod))
        .collect()
}
