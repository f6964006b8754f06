//! The Container Device Interface, up to version 1.1: files that say what a container needs to use
//! a device. The node reads them itself, because containerd before 1.7 does not.

mod oci;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

/// Why a container cannot get its CDI devices.
#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    /// No file describes the device.
    #[error("unresolvable CDI device {name}: no file in {dirs:?} describes it{}", skipped.concat())]
    Unknown {
        /// As `vendor.com/class=name`.
        name: String,
        /// The CDI spec directories.
        dirs: Vec<PathBuf>,
        /// The files that could not be read, with the reasons.
        skipped: Vec<String>,
    },
    /// Two files of one directory describe the device.
    #[error("conflicting CDI device {0}: both {1} and {2} describe it")]
    Conflict(String, PathBuf, PathBuf),
    /// A device file of the node cannot be examined.
    #[error("CDI device file {0}")]
    DeviceNode(PathBuf, #[source] std::io::Error),
}

/// A CDI spec file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<Device>,
    /// Edits for a container with any of the devices.
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

/// Unknown fields are refused, because a device would not work without them.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Edits {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<DeviceNode>>,
    net_devices: Option<Vec<NetDevice>>,
    mounts: Option<Vec<Mount>>,
    hooks: Option<Vec<Hook>>,
    additional_gids: Option<Vec<u32>>,
    intel_rdt: Option<Value>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    r#type: Option<String>,
    major: Option<u64>,
    minor: Option<u64>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NetDevice {
    host_interface_name: String,
    name: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: PathBuf,
    container_path: String,
    r#type: Option<String>,
    options: Option<Vec<String>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    hook_name: Stage,
    path: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<u32>,
}

/// When a hook runs.
#[derive(Clone, Copy, Debug, Deserialize, serde::Serialize)]
#[serde(rename_all = "camelCase")]
enum Stage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}

/// The edits that a set of CDI devices makes to a container.
#[derive(Debug, Default)]
pub struct CdiEdits(Vec<Edits>);

impl CdiEdits {
    /// Finds devices by their names, such as `vendor.com/class=name`. A later directory overrides
    /// an earlier one. `on_node` translates the paths of the node that the files name.
    ///
    /// # Errors
    /// A device is unknown or described twice, or its device file is missing.
    pub fn resolve(
        dirs: &[PathBuf],
        names: &[String],
        on_node: impl Fn(&Path) -> PathBuf,
    ) -> Result<Self, CdiError> {
        let mut skipped = Vec::new();
        let specs: Vec<BTreeMap<PathBuf, Spec>> =
            dirs.iter().map(|dir| read_dir(dir, &mut skipped)).collect();
        let mut edits = Vec::new();
        let mut seen_files = BTreeSet::new();
        let mut seen_names = BTreeSet::new();
        for name in names.iter().filter(|name| seen_names.insert(*name)) {
            let found = specs
                .iter()
                .rev()
                .map(|specs| find(specs, name))
                .find(|found| !found.is_empty());
            match found.unwrap_or_default()[..] {
                [] => {
                    return Err(CdiError::Unknown {
                        name: name.clone(),
                        dirs: dirs.to_vec(),
                        skipped,
                    });
                }
                [(file, spec, device)] => {
                    edits.extend(
                        seen_files
                            .insert(file)
                            .then(|| spec.container_edits.clone()),
                    );
                    edits.push(device.container_edits.clone());
                }
                [(one, ..), (other, ..), ..] => {
                    return Err(CdiError::Conflict(name.clone(), one.clone(), other.clone()));
                }
            }
        }
        for edits in &mut edits {
            edits
                .mounts
                .iter_mut()
                .flatten()
                .for_each(|mount| mount.host_path = on_node(&mount.host_path));
            edits
                .hooks
                .iter_mut()
                .flatten()
                .for_each(|hook| hook.path = on_node(&hook.path));
            for node in edits.device_nodes.iter_mut().flatten() {
                let path = on_node(node.host_path.as_ref().unwrap_or(&node.path));
                node.complete(&path)
                    .map_err(|source| CdiError::DeviceNode(path, source))?;
            }
        }
        Ok(Self(edits))
    }

    /// Changes an OCI runtime specification.
    pub fn apply(&self, spec: &mut Value) {
        self.0.iter().for_each(|edits| oci::apply(edits, spec));
    }
}

fn find<'a>(
    specs: &'a BTreeMap<PathBuf, Spec>,
    name: &str,
) -> Vec<(&'a PathBuf, &'a Spec, &'a Device)> {
    let (kind, name) = name.split_once('=').unwrap_or_default();
    let of_kind = specs.iter().filter(|(_, spec)| spec.kind == kind);
    let found = of_kind.filter_map(|(file, spec)| {
        Some((
            file,
            spec,
            spec.devices.iter().find(|one| one.name == name)?,
        ))
    });
    found.collect()
}

/// One driver's broken file must not take the devices of others away.
fn read_dir(dir: &Path, skipped: &mut Vec<String>) -> BTreeMap<PathBuf, Spec> {
    let mut specs = BTreeMap::new();
    for file in fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
    {
        let text = || fs::read_to_string(&file).map_err(|error| error.to_string());
        let spec = match file.extension().and_then(|extension| extension.to_str()) {
            Some("json") => text()
                .and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())),
            Some("yaml") => text()
                .and_then(|text| serde_saphyr::from_str(&text).map_err(|error| error.to_string())),
            _ => continue,
        };
        match spec {
            Ok(spec) => drop(specs.insert(file, spec)),
            Err(why) => skipped.push(format!(
                "; {}: {}",
                file.display(),
                why.lines().next().unwrap_or_default()
            )),
        }
    }
    specs
}
