//! The mounts of one container.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use skep_cri::{receives_mounts, v1};

use super::{Error, claim, file, index, make_private_dirs, subpath};
use crate::budget::Budget;
use crate::config::message_path;
use crate::env::{by_name, expand};

/// A `subPathExpr` after expansion, which is Linux's limit for a path. Beyond it, the container is
/// not created, and the pod gets an Event.
#[doc(alias = "limit")]
const SUB_PATH_BYTES_MAX: usize = 4_096;

/// The input of [`container_mounts`].
#[derive(Debug)]
pub(crate) struct MountInput<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) container: &'a Container,
    pub(crate) attempt: u32,
    pub(crate) pod_dir: &'a Path,
    pub(crate) env: &'a [(String, String)],
    /// Whether the runtime supports recursive read-only mounts (KEP-3857).
    pub(crate) recursive_read_only: bool,
}

/// Prepares and lists a container's mounts: its volumes, the hosts file and the termination
/// message.
pub(crate) fn container_mounts(input: &MountInput<'_>) -> Result<Vec<v1::Mount>, Error> {
    let mut mounts = Vec::new();
    for (position, mount) in input.container.volume_mounts.iter().flatten().enumerate() {
        mounts.push(volume_mount(input, position, mount)?);
    }
    let plain = |container_path: &str, host_path: &Path| v1::Mount {
        container_path: container_path.to_owned(),
        host_path: host_path.display().to_string(),
        selinux_relabel: true,
        ..v1::Mount::default()
    };
    let has = |path: &str| {
        input
            .container
            .volume_mounts
            .iter()
            .flatten()
            .any(|mount| mount.mount_path == path)
    };
    if !has("/etc/hosts") {
        mounts.push(plain("/etc/hosts", &input.pod_dir.join("etc-hosts")));
    }
    let message = message_file(input.pod_dir, &input.container.name, input.attempt);
    if let Some(parent) = message.parent() {
        make_private_dirs(parent).map_err(file("cannot create directory", parent))?;
    }
    fs::write(&message, "").map_err(file("cannot create file", &message))?;
    super::set_mode(&message, 0o666)?;
    let path = message_path(input.container);
    if !has(path) {
        mounts.push(plain(&absolute(path), &message));
    }
    Ok(mounts)
}

/// Lists the block devices that a container gets.
pub(crate) fn container_devices(input: &MountInput<'_>) -> Result<Vec<v1::Device>, Error> {
    let devices = input
        .container
        .volume_devices
        .iter()
        .flatten()
        .map(|device| {
            let (plugin, record) =
                index::find(input.pod_dir, &device.name).ok_or_else(|| Error::Mount {
                    container: input.container.name.clone(),
                    mount: device.device_path.clone(),
                    reason: format!("volume {} is not mounted", device.name),
                })?;
            let permissions = if is_read_only(input.pod, &device.name) {
                "r"
            } else {
                "mrw"
            };
            Ok(v1::Device {
                container_path: device.device_path.clone(),
                host_path: plugin.host_path(&record).display().to_string(),
                permissions: permissions.to_owned(),
            })
        });
    devices.collect()
}

fn has_propagation(path: &Path) -> bool {
    path.canonicalize()
        .and_then(|path| receives_mounts(&path))
        .unwrap_or(true)
}

/// Whether the pod uses the claim of a volume read-only.
fn is_read_only(pod: &Pod, volume: &str) -> bool {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .into_iter()
        .any(|it| it.name == volume && claim::is_read_only(it))
}

/// The file on the node that holds a container's termination message.
pub(crate) fn message_file(pod_dir: &Path, container: &str, attempt: u32) -> std::path::PathBuf {
    pod_dir
        .join("containers")
        .join(container)
        .join(attempt.to_string())
}

fn volume_mount(
    input: &MountInput<'_>,
    position: usize,
    mount: &VolumeMount,
) -> Result<v1::Mount, Error> {
    let refuse = |reason: String| Error::Mount {
        container: input.container.name.clone(),
        mount: mount.mount_path.clone(),
        reason,
    };
    let mounted = index::find(input.pod_dir, &mount.name);
    let (plugin, record) =
        mounted.ok_or_else(|| refuse(format!("volume {} is not mounted", mount.name)))?;
    let mut host_path = plugin.host_path(&record);
    let sub_path = match (&mount.sub_path, &mount.sub_path_expr) {
        (Some(path), _) if !path.is_empty() => Some(path.clone()),
        (_, Some(text)) if !text.is_empty() => Some(expand_sub_path(text, input.env, refuse)?),
        _ => None,
    };
    if let Some(sub_path) = sub_path {
        // The same for each attempt, so that a crash loop does not fill the node's mount table.
        let container = &input.container.name;
        let target = input
            .pod_dir
            .join("volume-subpaths")
            .join(record.file_name().unwrap_or_default())
            .join(container)
            .join(position.to_string());
        subpath::bind(&host_path, &sub_path, &target)
            .map_err(|error| refuse(format!("failed to prepare subPath {sub_path}: {error}")))?;
        host_path = target;
    } else if !host_path.exists() {
        fs::create_dir_all(&host_path).map_err(file("cannot create directory", &host_path))?;
    }
    let propagation = match mount.mount_propagation.as_deref() {
        // On a host without systemd, `/` is a private mount. The runtime refuses it as a source of
        // mounts, and there would be none.
        Some("HostToContainer") if !has_propagation(&host_path) => {
            v1::MountPropagation::PropagationPrivate
        }
        Some("HostToContainer") => v1::MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => v1::MountPropagation::PropagationBidirectional,
        _ => v1::MountPropagation::PropagationPrivate,
    };
    Ok(v1::Mount {
        container_path: absolute(&mount.mount_path),
        host_path: host_path.display().to_string(),
        readonly: plugin.is_generated()
            || mount.read_only == Some(true)
            || is_read_only(input.pod, &mount.name),
        recursive_read_only: input.recursive_read_only
            && mount
                .recursive_read_only
                .as_deref()
                .is_some_and(|mode| mode != "Disabled"),
        selinux_relabel: plugin.is_generated() || plugin.name() == "empty-dir",
        propagation: propagation as i32,
        ..v1::Mount::default()
    })
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("/{path}")
    }
}

/// Expands a `subPathExpr`. An empty variable is an error, since pods would share a directory that
/// is meant for one.
fn expand_sub_path(
    text: &str,
    env: &[(String, String)],
    refuse: impl Fn(String) -> Error,
) -> Result<String, Error> {
    let env = by_name(env);
    let missing = RefCell::new(BTreeSet::new());
    let lookup = |name: &str| {
        let value = env.get(name).copied().filter(|value| !value.is_empty());
        if value.is_none() {
            missing.borrow_mut().insert(name.to_owned());
        }
        value
    };
    let path = expand(text, lookup, &mut Budget::new(SUB_PATH_BYTES_MAX, "a path"));
    let path = path.map_err(|exceeded| refuse(format!("subPathExpr: {exceeded}")))?;
    let missing = Vec::from_iter(missing.into_inner());
    if missing.is_empty() {
        Ok(path)
    } else {
        Err(Error::MissingVariables(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sub_path_needs_all_its_variables() {
        let env =
            [("POD", "p"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let expand = |text| expand_sub_path(text, &env, |reason| Error::set_up("v", reason));
        assert_eq!(expand("logs/$(POD)").unwrap(), "logs/p");
        assert_eq!(
            expand("$(NONE)/$(EMPTY)").unwrap_err().to_string(),
            "missing value for EMPTY, NONE"
        );
    }
}
