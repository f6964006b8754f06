//! Cgroups that systemd manages, for runtimes with the cgroup driver `systemd`. A cgroup is a slice
//! if its name ends in `.slice`; see systemd.slice(5).
//!
//! Slices are created with `busctl`, which avoids a D-Bus library for one call per pod.

use std::path::Path;
use std::process::Command;

use crate::cgroup::CgroupError;

const SUFFIX: &str = ".slice";
const MANAGER: [&str; 4] = [
    "call",
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
];

/// The cgroup driver. The node and its runtime must agree on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CgroupDriver {
    /// The runtime creates directories.
    #[default]
    Cgroupfs,
    /// The runtime asks systemd for scopes.
    Systemd,
}

impl CgroupDriver {
    /// The driver's name in kubelet and runtime settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        }
    }

    /// The driver that names cgroups like this one.
    #[must_use]
    pub fn of(cgroup: &str) -> Self {
        if cgroup.ends_with(SUFFIX) {
            Self::Systemd
        } else {
            Self::Cgroupfs
        }
    }

    /// The cgroup with everything that a node runs, from the root of each hierarchy.
    #[must_use]
    pub fn node_cgroup(self, node: &str) -> String {
        match self {
            Self::Cgroupfs => format!("/skep-{node}"),
            Self::Systemd => child_cgroup("/skep.slice", node),
        }
    }
}

/// The cgroup `name` below `parent`. A slice's name holds those of all its parents, with dashes
/// between them.
#[must_use]
pub fn child_cgroup(parent: &str, name: &str) -> String {
    match unit(parent).strip_suffix(SUFFIX) {
        Some(stem) => format!("{parent}/{stem}-{}{SUFFIX}", name.replace('-', "_")),
        None => format!("{}/{name}", parent.trim_end_matches('/')),
    }
}

/// Where a runtime puts a container of the pod with this cgroup. `runtime` is its name in CRI.
#[must_use]
pub fn container_cgroup(pod: &str, runtime: &str, id: &str) -> String {
    match (CgroupDriver::of(pod), runtime) {
        (CgroupDriver::Cgroupfs, "cri-o") => format!("{pod}/crio-{id}"),
        (CgroupDriver::Cgroupfs, _) => format!("{pod}/{id}"),
        (CgroupDriver::Systemd, "cri-o") => format!("{pod}/crio-{id}.scope"),
        (CgroupDriver::Systemd, _) => format!("{pod}/cri-containerd-{id}.scope"),
    }
}

/// Starts a transient slice with properties of systemd.resource-control(5), or changes them.
/// `u64::MAX` means no limit. systemd overwrites limits that it was not told of.
///
/// # Errors
/// systemd rejects the request, or is not running.
pub fn ensure_slice(cgroup: &str, properties: &[(&str, u64)]) -> Result<(), CgroupError> {
    let each = properties
        .iter()
        .flat_map(|(name, value)| [(*name).to_owned(), "t".to_owned(), value.to_string()]);
    let list: Vec<String> = std::iter::once(properties.len().to_string())
        .chain(each)
        .collect();
    let list: Vec<&str> = list.iter().map(String::as_str).collect();
    let unit = unit(cgroup);
    call(
        unit,
        &[
            &["StartTransientUnit", "ssa(sv)a(sa(sv))", unit, "replace"],
            &list[..],
            &["0"],
        ]
        .concat(),
    )
    .or_else(|_exists| {
        call(
            unit,
            &[&["SetUnitProperties", "sba(sv)", unit, "true"], &list[..]].concat(),
        )
    })
}

/// Stops a slice and its descendants through systemd. Does nothing for other cgroups.
pub(crate) fn stop(cgroup: &str) -> Result<(), CgroupError> {
    if CgroupDriver::of(cgroup) == CgroupDriver::Cgroupfs || !has_systemd() {
        return Ok(());
    }
    // Unlike busctl, this also works on a machine without D-Bus.
    run(
        unit(cgroup),
        "systemctl",
        &["stop", "--no-block", unit(cgroup)],
    )
    .or_else(|error| match &error {
        CgroupError::Systemd { reason, .. } if reason.contains("not loaded") => Ok(()),
        _ => Err(error),
    })
}

/// Whether systemd is the init process, as in sd_booted(3).
#[must_use]
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

fn unit(cgroup: &str) -> &str {
    cgroup.rsplit('/').next().unwrap_or(cgroup)
}

/// Uses systemd's own client, which gives up after 25 seconds.
fn call(unit: &str, arguments: &[&str]) -> Result<(), CgroupError> {
    run(unit, "busctl", &[&MANAGER, arguments].concat())
}

fn run(unit: &str, binary: &str, arguments: &[&str]) -> Result<(), CgroupError> {
    let failed = |reason: String| CgroupError::Systemd {
        unit: unit.to_owned(),
        reason,
    };
    let output = Command::new(binary).args(arguments).output();
    let output = output.map_err(|error| failed(format!("{binary}: {error}")))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_driver_names_cgroups_as_its_runtimes_do() {
        let pod = |driver: CgroupDriver| {
            child_cgroup(&child_cgroup(&driver.node_cgroup("n-1"), "pods"), "poda-b")
        };
        assert_eq!(
            container_cgroup(&pod(CgroupDriver::Cgroupfs), "containerd", "c"),
            "/skep-n-1/pods/poda-b/c"
        );
        assert_eq!(
            container_cgroup(&pod(CgroupDriver::Systemd), "cri-o", "c"),
            "/skep.slice/skep-n_1.slice/skep-n_1-pods.slice/skep-n_1-pods-poda_b.slice/crio-c.scope"
        );
    }
}
