//! Security contexts. A container's setting wins over the pod's, and the pod's over the default.

use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, PodSpec, SELinuxOptions, SeccompProfile,
};
use skep_cri::v1;
use skep_cri::v1::security_profile::ProfileType;

use crate::Options;
use crate::image::ImageUser;

/// Paths hidden from containers that are not privileged.
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// The thermal counters of each CPU that has them. They are a side channel, so they are masked too.
static THERMAL_PATHS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten()
        .flatten();
    let paths = cpus
        .map(|cpu| cpu.path().join("thermal_throttle"))
        .filter(|path| path.exists());
    paths.map(|path| path.display().to_string()).collect()
});
const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Sysctls that pods may set without an allowlist entry, because they affect no other pod.
const SAFE_SYSCTLS: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Namespaced sysctls. All others are node-wide and cannot be allowlisted.
const NAMESPACED_SYSCTLS: [&str; 5] = [
    "kernel.shm",
    "kernel.msg",
    "kernel.sem",
    "fs.mqueue.",
    "net.",
];

/// A sysctl's name with dots as separators. If its first separator is a slash, dots and slashes
/// change places (sysctl.d(5)).
pub(super) fn sysctl_name(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    name.split('/')
        .map(|part| part.replace('.', "/"))
        .collect::<Vec<_>>()
        .join(".")
}

/// Why a pod's first forbidden sysctl is forbidden.
pub(crate) fn forbidden_sysctl(spec: &PodSpec, allowed: &[String]) -> Option<String> {
    let sysctls = spec
        .security_context
        .as_ref()
        .and_then(|context| context.sysctls.as_deref())
        .unwrap_or_default();
    sysctls
        .iter()
        .map(|sysctl| sysctl_name(&sysctl.name))
        .find_map(|name| {
            let (shared, namespace) = match name.starts_with("net.") {
                true => (spec.host_network, "net"),
                false => (spec.host_ipc, "ipc"),
            };
            let allows = |rule: &String| {
                rule.strip_suffix('*')
                    .map_or(*rule == name, |prefix| name.starts_with(prefix))
            };
            let is_namespaced = NAMESPACED_SYSCTLS
                .iter()
                .any(|prefix| name.starts_with(prefix));
            let is_allowed = SAFE_SYSCTLS.contains(&name.as_str())
                || (is_namespaced && allowed.iter().any(allows));
            if !is_allowed {
                Some(format!("{name:?} not allowlisted"))
            } else if shared == Some(true) {
                Some(format!(
                    "{name:?} not allowed with host {namespace} enabled"
                ))
            } else {
                None
            }
        })
}

/// `runAsNonRoot` forbids the user that the container would run as.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum NonRootError {
    #[error("container's runAsUser breaks non-root policy")]
    Root,
    #[error("container has runAsNonRoot and image will run as root")]
    ImageRoot,
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({0}), cannot verify user is non-root"
    )]
    ImageName(String),
    #[error(
        "container has runAsNonRoot and image has a user ID ({0}) that is not between 1 and 2147483647"
    )]
    ImageId(i64),
}

fn container_or_pod<T>(
    spec: &PodSpec,
    container: &Container,
    own: impl Fn(&k8s_openapi::api::core::v1::SecurityContext) -> Option<T>,
    pods: impl Fn(&k8s_openapi::api::core::v1::PodSecurityContext) -> Option<T>,
) -> Option<T> {
    let own = container.security_context.as_ref().and_then(own);
    own.or_else(|| spec.security_context.as_ref().and_then(pods))
}

/// The user that the spec sets.
fn run_as_user(spec: &PodSpec, container: &Container) -> Option<i64> {
    container_or_pod(
        spec,
        container,
        |context| context.run_as_user,
        |context| context.run_as_user,
    )
}

/// The user that all containers of the pod run as, if the spec sets one.
pub(crate) fn fs_user(spec: &PodSpec) -> Option<i64> {
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let mut users = containers.map(|container| run_as_user(spec, container));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}

/// The group that owns the pod's volumes.
pub(crate) fn fs_group(spec: &PodSpec) -> Option<i64> {
    spec.security_context
        .as_ref()
        .and_then(|context| context.fs_group)
}

/// The sandbox's and containers' namespaces.
pub(crate) fn namespaces(spec: &PodSpec) -> v1::NamespaceOption {
    let mode = |host: Option<bool>, own: v1::NamespaceMode| {
        if host == Some(true) {
            v1::NamespaceMode::Node as i32
        } else {
            own as i32
        }
    };
    let pid = if spec.share_process_namespace == Some(true) {
        v1::NamespaceMode::Pod
    } else {
        v1::NamespaceMode::Container
    };
    v1::NamespaceOption {
        network: mode(spec.host_network, v1::NamespaceMode::Pod),
        pid: mode(spec.host_pid, pid),
        ipc: mode(spec.host_ipc, v1::NamespaceMode::Pod),
        ..v1::NamespaceOption::default()
    }
}

fn profile(kind: &str, localhost: impl FnOnce() -> String) -> v1::SecurityProfile {
    let (kind, localhost_ref) = match kind {
        "RuntimeDefault" => (ProfileType::RuntimeDefault, String::new()),
        "Localhost" => (ProfileType::Localhost, localhost()),
        _ => (ProfileType::Unconfined, String::new()),
    };
    v1::SecurityProfile {
        profile_type: kind as i32,
        localhost_ref,
    }
}

/// The seccomp profile. The node's own ones are in its directory `seccomp`.
fn seccomp(own: Option<&SeccompProfile>, options: &Options) -> v1::SecurityProfile {
    let usual = if options.security.seccomp_default {
        "RuntimeDefault"
    } else {
        "Unconfined"
    };
    let file = own
        .and_then(|own| own.localhost_profile.as_deref())
        .unwrap_or_default();
    profile(own.map_or(usual, |own| &own.type_), || {
        format!("{}/seccomp/{file}", options.root_dir.display())
    })
}

/// The seccomp profile of the pause container. A pod's own profile may not let it run. A profile
/// makes each start slower, so there is none unless the pod has one or can trace that process.
pub(crate) fn sandbox_seccomp(spec: &PodSpec, options: &Options) -> v1::SecurityProfile {
    let has_own = spec
        .security_context
        .as_ref()
        .is_some_and(|context| context.seccomp_profile.is_some());
    let is_confined =
        has_own || options.security.seccomp_default || spec.share_process_namespace == Some(true);
    profile(
        if is_confined {
            "RuntimeDefault"
        } else {
            "Unconfined"
        },
        String::new,
    )
}

/// Without a profile, the runtime applies its own if the node has AppArmor.
pub(crate) fn apparmor(own: AppArmorProfile) -> v1::SecurityProfile {
    profile(&own.type_, || {
        own.localhost_profile.clone().unwrap_or_default()
    })
}

pub(crate) fn selinux(
    SELinuxOptions {
        level,
        role,
        type_,
        user,
    }: SELinuxOptions,
) -> v1::SeLinuxOption {
    let [level, role, r#type, user] = [level, role, type_, user].map(Option::unwrap_or_default);
    v1::SeLinuxOption {
        level,
        role,
        r#type,
        user,
    }
}

/// Whether processes also get the groups of their user in the image (KEP-3619).
pub(crate) fn groups_policy(spec: &PodSpec) -> v1::SupplementalGroupsPolicy {
    match spec
        .security_context
        .as_ref()
        .and_then(|context| context.supplemental_groups_policy.as_deref())
    {
        Some("Strict") => v1::SupplementalGroupsPolicy::Strict,
        _ => v1::SupplementalGroupsPolicy::Merge,
    }
}

pub(crate) fn supplemental_groups(spec: &PodSpec) -> Vec<i64> {
    let Some(context) = &spec.security_context else {
        return Vec::new();
    };
    context
        .fs_group
        .into_iter()
        .chain(context.supplemental_groups.iter().flatten().copied())
        .collect()
}

/// The security context of one container.
pub(crate) fn container_security(
    spec: &PodSpec,
    container: &Container,
    image_user: ImageUser,
    options: &Options,
) -> Result<v1::LinuxContainerSecurityContext, NonRootError> {
    let own = container.security_context.clone().unwrap_or_default();
    let user = run_as_user(spec, container);
    let group = container_or_pod(
        spec,
        container,
        |context| context.run_as_group,
        |context| context.run_as_group,
    );
    if container_or_pod(
        spec,
        container,
        |context| context.run_as_non_root,
        |context| context.run_as_non_root,
    ) == Some(true)
    {
        match (user, &image_user) {
            (Some(0), _) => return Err(NonRootError::Root),
            (Some(_), _) => {}
            (None, ImageUser::Id(0)) => return Err(NonRootError::ImageRoot),
            (None, ImageUser::Name(name)) => return Err(NonRootError::ImageName(name.clone())),
            (None, ImageUser::Id(id)) if !(1..=i64::from(i32::MAX)).contains(id) => {
                return Err(NonRootError::ImageId(*id));
            }
            (None, ImageUser::Id(_)) => {}
        }
    }
    let privileged = own.privileged == Some(true);
    let pods = spec.security_context.clone().unwrap_or_default();
    let unmasked = privileged || own.proc_mount.as_deref() == Some("Unmasked");
    let paths = |paths: &[&str]| {
        if unmasked {
            Vec::new()
        } else {
            paths.iter().map(|path| (*path).to_owned()).collect()
        }
    };
    // The runtime refuses a group without a user.
    let (user, run_as_username) = match (user, group, image_user) {
        (None, Some(_), ImageUser::Id(id)) => (Some(id), String::new()),
        (None, Some(_), ImageUser::Name(name)) => (None, name),
        _ => (user, String::new()),
    };
    Ok(v1::LinuxContainerSecurityContext {
        capabilities: own.capabilities.map(|it| v1::Capability {
            add_capabilities: it.add.unwrap_or_default(),
            drop_capabilities: it.drop.unwrap_or_default(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(namespaces(spec)),
        run_as_user: user.map(|value| v1::Int64Value { value }),
        run_as_username,
        run_as_group: group.map(|value| v1::Int64Value { value }),
        readonly_rootfs: own.read_only_root_filesystem == Some(true),
        supplemental_groups: supplemental_groups(spec),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        masked_paths: paths(
            &MASKED_PATHS
                .into_iter()
                .chain(THERMAL_PATHS.iter().map(String::as_str))
                .collect::<Vec<_>>(),
        ),
        readonly_paths: paths(&READONLY_PATHS),
        seccomp: Some(seccomp(
            own.seccomp_profile.or(pods.seccomp_profile).as_ref(),
            options,
        )),
        apparmor: own
            .app_armor_profile
            .or(pods.app_armor_profile)
            .map(apparmor),
        selinux_options: own.se_linux_options.or(pods.se_linux_options).map(selinux),
        supplemental_groups_policy: groups_policy(spec).into(),
        ..v1::LinuxContainerSecurityContext::default()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_dot_in_an_interface_name_is_no_separator() {
        for name in [
            "net/ipv4/conf/eth0.5/rp_filter",
            "net.ipv4.conf.eth0/5.rp_filter",
        ] {
            assert_eq!(sysctl_name(name), "net.ipv4.conf.eth0/5.rp_filter");
        }
    }

    #[test]
    fn only_safe_sysctls_of_the_pod_are_allowed() {
        let refusal = |name: &str, host_network: bool| {
            let spec = json!({
                "containers": [],
                "hostNetwork": host_network,
                "hostIPC": host_network,
                "securityContext": {
                    "sysctls": [
                        {"name": "kernel/shm_rmid_forced", "value": "1"},
                        {"name": name, "value": "0"},
                    ],
                },
            });
            forbidden_sysctl(
                &skep_codec::from_value(spec).unwrap(),
                &["net.core.*", "vm.*"].map(str::to_owned),
            )
        };
        assert_eq!(refusal("net.ipv4.tcp_syncookies", false), None);
        assert_eq!(
            refusal("kernel.msgmax", false).unwrap(),
            "\"kernel.msgmax\" not allowlisted"
        );
        assert_eq!(refusal("net.core.somaxconn", false), None);
        assert!(
            refusal("vm.swappiness", false).is_some(),
            "it is not the pod's own"
        );
        let shared = refusal("net.ipv4.tcp_syncookies", true).unwrap();
        assert_eq!(
            shared,
            "\"kernel.shm_rmid_forced\" not allowed with host ipc enabled"
        );
    }

    #[test]
    fn the_user_of_the_image_is_checked_and_passed_on() {
        let options = Options::new(
            "node",
            [192, 0, 2, 1].into(),
            "/state".into(),
            "/cri.sock".into(),
        );
        let security = |context, image_user| {
            let spec =
                skep_codec::from_value(json!({"containers": [], "securityContext": context}))
                    .unwrap();
            container_security(&spec, &Container::default(), image_user, &options)
        };
        assert!(security(json!({"runAsNonRoot": true}), ImageUser::Id(1000)).is_ok());
        assert!(matches!(
            security(json!({"runAsNonRoot": true}), ImageUser::Id(-5)),
            Err(NonRootError::ImageId(-5))
        ));
        assert_eq!(
            security(json!({"runAsGroup": 7}), ImageUser::Name("web".to_owned()))
                .unwrap()
                .run_as_username,
            "web"
        );
    }
}
