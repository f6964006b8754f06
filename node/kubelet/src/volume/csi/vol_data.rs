//! `vol_data.json`, in which the kubelet describes a volume. Some drivers read it to find their
//! volumes after a restart. Skep only writes it.

use std::fs;
use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::attachment;
use super::request::Volume;
use crate::volume::plugin::MountRequest;

pub(super) const FILE: &str = "vol_data.json";

/// The description beside a staged file system.
pub(super) fn of_staged(volume: &Volume) -> Value {
    json!({"driverName": volume.driver, "volumeHandle": volume.handle})
}

/// The description of a block device.
pub(super) fn of_device(request: &MountRequest<'_>, volume: &Volume) -> Value {
    let node = &request.context.options.node_name;
    let mut data = of_staged(volume);
    data["attachmentID"] = attachment::name(volume, node).into();
    data["nodeName"] = node.as_str().into();
    data["specVolID"] = request.source.name().into();
    data
}

/// The description beside a pod's mount.
pub(super) fn of_mount(request: &MountRequest<'_>, volume: &Volume) -> Value {
    let mut data = of_device(request, volume);
    data["volumeLifecycleMode"] = volume.lifecycle().into();
    data
}

pub(super) fn write(dir: &Path, data: &Value) -> io::Result<()> {
    let path = dir.join(FILE);
    let text = format!("{data}\n");
    // A driver may be reading it.
    if fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    fs::write(path, text)
}
