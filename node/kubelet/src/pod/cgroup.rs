//! The pod-level cgroup: its directory in every hierarchy, with the pod's limits.

use std::fs;

use skep_cri::{CgroupDriver, Cgroups, v1};

use super::status::runtime_name;

/// Creates a pod's cgroup and sets the pod's limits. Without `pids_max`, that limit stays as it is.
pub(crate) fn ensure(
    cgroups: &Cgroups,
    cgroup: &str,
    limits: &v1::LinuxContainerResources,
    pids_max: Option<u32>,
) -> Result<(), String> {
    if CgroupDriver::of(cgroup) == CgroupDriver::Systemd {
        let mut properties = slice_properties(limits, cgroups.hierarchies().len() == 1);
        properties.extend(pids_max.map(|most| ("TasksMax", most.into())));
        skep_cri::ensure_slice(cgroup, &properties).map_err(crate::chain)?;
    }
    // systemd starts a slice a little later, and only in the hierarchies that it manages.
    cgroups.ensure(cgroup).map_err(crate::chain)?;
    write(cgroups, cgroup, |is_unified| {
        let mut files = if is_unified {
            files_v2(limits)
        } else {
            files_v1(limits)
        };
        files.extend(pids_max.map(|most| ("pids.max", most.to_string())));
        files
    })
}

/// The cgroup of a container of the pod with this cgroup.
pub(crate) fn of_container(pod: &str, id: &str) -> String {
    skep_cri::container_cgroup(pod, runtime_name(), id)
}

/// Writes the files that `files` names for a hierarchy of version 2, or of version 1.
fn write(
    cgroups: &Cgroups,
    cgroup: &str,
    files: impl Fn(bool) -> Vec<(&'static str, String)>,
) -> Result<(), String> {
    for hierarchy in cgroups.hierarchies() {
        for (name, value) in files(hierarchy.unified) {
            let path = hierarchy.dir(cgroup).join(name);
            // Each hierarchy has the files of its own controllers only.
            if path.exists()
                && let Err(error) = fs::write(&path, &value)
            {
                return Err(format!(
                    "cannot write {value} to {}: {error}",
                    path.display()
                ));
            }
        }
    }
    Ok(())
}

/// The larger one of each limit. Amounts that are not positive mean no limit.
pub(crate) fn larger(
    a: &v1::LinuxContainerResources,
    b: &v1::LinuxContainerResources,
) -> v1::LinuxContainerResources {
    let most = |a: i64, b: i64| if a > 0 && b > 0 { a.max(b) } else { -1 };
    v1::LinuxContainerResources {
        cpu_shares: a.cpu_shares.max(b.cpu_shares),
        cpu_quota: most(a.cpu_quota, b.cpu_quota),
        memory_limit_in_bytes: most(a.memory_limit_in_bytes, b.memory_limit_in_bytes),
        ..b.clone()
    }
}

/// The memory that a cgroup uses, in bytes. `None` if it has no memory controller.
pub(crate) fn memory_usage(cgroups: &Cgroups, cgroup: &str) -> Option<i64> {
    cgroups.hierarchies().iter().find_map(|hierarchy| {
        let file = if hierarchy.unified {
            "memory.current"
        } else {
            "memory.usage_in_bytes"
        };
        fs::read_to_string(hierarchy.dir(cgroup).join(file))
            .ok()?
            .trim()
            .parse()
            .ok()
    })
}

fn files_v1(limits: &v1::LinuxContainerResources) -> Vec<(&'static str, String)> {
    vec![
        ("cpu.shares", limits.cpu_shares.to_string()),
        ("cpu.cfs_period_us", limits.cpu_period.to_string()),
        ("cpu.cfs_quota_us", limits.cpu_quota.to_string()),
        (
            "memory.limit_in_bytes",
            limits.memory_limit_in_bytes.to_string(),
        ),
    ]
}

fn files_v2(limits: &v1::LinuxContainerResources) -> Vec<(&'static str, String)> {
    let or_max = |value: i64| {
        if value > 0 {
            value.to_string()
        } else {
            "max".to_owned()
        }
    };
    vec![
        ("cpu.weight", weight(limits).to_string()),
        (
            "cpu.max",
            format!("{} {}", or_max(limits.cpu_quota), limits.cpu_period),
        ),
        ("memory.max", or_max(limits.memory_limit_in_bytes)),
    ]
}

fn slice_properties(
    limits: &v1::LinuxContainerResources,
    is_unified: bool,
) -> Vec<(&'static str, u64)> {
    let positive = |value: i64| u64::try_from(value).ok().filter(|value| *value > 0);
    let period_us = positive(limits.cpu_period).unwrap_or(100_000);
    // systemd keeps only whole percentages across a reload, and would round down.
    let quota = positive(limits.cpu_quota)
        .map(|quota| (quota.saturating_mul(100).div_ceil(period_us)) * 10_000);
    let memory = positive(limits.memory_limit_in_bytes).unwrap_or(u64::MAX);
    let mut properties = vec![
        ("CPUQuotaPerSecUSec", quota.unwrap_or(u64::MAX)),
        ("CPUQuotaPeriodUSec", period_us),
    ];
    properties.extend(if is_unified {
        [
            ("CPUWeight", weight(limits).cast_unsigned()),
            ("MemoryMax", memory),
        ]
    } else {
        [
            ("CPUShares", limits.cpu_shares.max(2).cast_unsigned()),
            ("MemoryLimit", memory),
        ]
    });
    properties
}

/// Maps shares of 2 to 262144 to weights of 1 to 10000.
fn weight(limits: &v1::LinuxContainerResources) -> i64 {
    1 + (limits.cpu_shares.max(2) - 2) * 9999 / 262_142
}
