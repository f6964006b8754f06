//! Applies CDI edits to an OCI runtime specification.

use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use nix::sys::stat::{major, minor};
use serde_json::{Value, json};

use super::{DeviceNode, Edits};

impl DeviceNode {
    /// Fills in omitted fields from the node's device file.
    pub(super) fn complete(&mut self, path: &Path) -> io::Result<()> {
        if self
            .r#type
            .as_deref()
            .is_some_and(|kind| kind == "p" || self.major.is_some())
        {
            return Ok(());
        }
        let found = path.metadata()?;
        let kind = match found.file_type() {
            kind if kind.is_char_device() => "c",
            kind if kind.is_block_device() => "b",
            kind if kind.is_fifo() => "p",
            _ => return Err(io::Error::other("not a device")),
        };
        self.r#type = Some(kind.to_owned());
        self.file_mode.get_or_insert(found.mode() & 0o777);
        if self.major.is_none() {
            (self.major, self.minor) = (Some(major(found.rdev())), Some(minor(found.rdev())));
        }
        Ok(())
    }
}

pub(super) fn apply(edits: &Edits, spec: &mut Value) {
    for variable in edits.env.iter().flatten() {
        let name = |variable: &str| variable.split('=').next().map(str::to_owned);
        let is_same = |other: &Value| other.as_str().and_then(name) == name(variable);
        replace(&mut spec["process"]["env"], is_same, json!(variable));
    }
    for node in edits.device_nodes.iter().flatten() {
        add_device(node, spec);
    }
    for link in edits.net_devices.iter().flatten() {
        spec["linux"]["netDevices"][&link.host_interface_name] = json!({"name": link.name});
    }
    for mount in edits.mounts.iter().flatten() {
        let destination = &mount.container_path;
        let entry = json!({
            "destination": destination,
            "source": mount.host_path,
            "type": mount.r#type,
            "options": mount.options,
        });
        replace(
            &mut spec["mounts"],
            |other| other["destination"] == *destination,
            entry,
        );
    }
    if let (Some(_), Some(mounts)) = (&edits.mounts, spec["mounts"].as_array_mut()) {
        // A mount must not hide one below it.
        mounts.sort_by_key(|mount| {
            Path::new(mount["destination"].as_str().unwrap_or_default())
                .components()
                .count()
        });
    }
    for hook in edits.hooks.iter().flatten() {
        let entry =
            json!({"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout});
        let stage = json!(hook.hook_name);
        push(
            &mut spec["hooks"][stage.as_str().unwrap_or_default()],
            entry,
        );
    }
    // The specification says to ignore root's group.
    for gid in edits
        .additional_gids
        .iter()
        .flatten()
        .filter(|gid| **gid != 0)
    {
        replace(
            &mut spec["process"]["user"]["additionalGids"],
            |other| other == gid,
            json!(gid),
        );
    }
    if let Some(settings) = &edits.intel_rdt {
        spec["linux"]["intelRdt"] = settings.clone();
    }
}

fn add_device(node: &DeviceNode, spec: &mut Value) {
    let owner = |own: Option<u32>, id: &str| {
        own.map_or_else(|| spec["process"]["user"][id].clone(), Value::from)
    };
    let kind = node.r#type.as_deref();
    let major = node.major.unwrap_or(0);
    let minor = node.minor.unwrap_or(0);
    let entry = json!({
        "path": node.path, "type": kind, "major": major, "minor": minor, "fileMode": node.file_mode,
        "uid": owner(node.uid, "uid"), "gid": owner(node.gid, "gid"),
    });
    replace(
        &mut spec["linux"]["devices"],
        |other| other["path"].as_str() == node.path.to_str(),
        entry,
    );
    let access = node
        .permissions
        .as_deref()
        .filter(|access| !access.is_empty())
        .unwrap_or("rwm");
    if matches!(kind, Some("b" | "c")) && access != "none" {
        let rule =
            json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access});
        push(&mut spec["linux"]["resources"]["devices"], rule);
    }
}

/// Adds an item to a list, replacing equivalent ones.
fn replace(list: &mut Value, is_same: impl Fn(&Value) -> bool, item: Value) {
    if let Some(items) = list.as_array_mut() {
        items.retain(|other| !is_same(other));
    }
    push(list, item);
}

fn push(list: &mut Value, mut item: Value) {
    if let Some(fields) = item.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = json!([item]),
    }
}
