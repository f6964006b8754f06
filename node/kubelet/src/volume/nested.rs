//! Mount points inside generated volumes. Containers get these volumes read-only, so the runtime
//! cannot create them. Upstream has this in `pkg/volume/util`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use super::{make_dirs_in, mount_lists};

/// The mount points that the pod's containers need in a volume, relative to its root.
pub(super) fn mount_points(pod: &Pod, volume: &str) -> BTreeSet<PathBuf> {
    let mut points = BTreeSet::new();
    for mounts in mount_lists(pod).filter(|mounts| mounts.iter().any(|mount| mount.name == volume))
    {
        let mut sorted: Vec<_> = mounts
            .iter()
            .map(|mount| (clean(&mount.mount_path), mount))
            .collect();
        sorted.sort_by(|a, b| a.0.cmp(&b.0));
        // The mounts that contain the current one, and whether each is the whole volume.
        let mut outer: Vec<(&Path, bool)> = Vec::new();
        for (path, mount) in &sorted {
            while outer
                .last()
                .is_some_and(|(parent, _)| !path.starts_with(parent))
            {
                outer.pop();
            }
            if let Some((parent, true)) = outer.last() {
                points.extend(path.strip_prefix(parent).ok().map(Path::to_owned));
            }
            let is_whole = mount
                .sub_path
                .iter()
                .chain(&mount.sub_path_expr)
                .all(String::is_empty);
            outer.push((path.as_path(), is_whole && mount.name == volume));
        }
    }
    points
}

/// Creates the mount points. Files of the volume that already have such a name stay.
pub(super) fn ensure(dir: &Path, points: &BTreeSet<PathBuf>) -> io::Result<()> {
    let is_free = |point: &&PathBuf| {
        let is_taken = |first: &std::ffi::OsStr| {
            first.as_encoded_bytes().starts_with(b"..") || dir.join(first).is_symlink()
        };
        !point.iter().next().is_some_and(is_taken)
    };
    points
        .iter()
        .filter(is_free)
        .try_for_each(|point| make_dirs_in(dir, point))
}

/// A path in a container, relative to its root and without `.` and `..`.
fn clean(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => {
                cleaned.pop();
            }
            _ => {}
        }
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_nearest_volume_gets_the_mount_point() {
        let mounts = [
            ("inner", "/etc/app/more/deep"),
            ("inner", "/etc/app-old/no"),
            ("inner", "/etc/app/more/"),
            ("outer", "/etc//app"),
            ("inner", "etc/app/a/./b"),
            ("inner", "/etc/app/../../../out"),
        ];
        let mounts = mounts.map(|(name, path)| json!({"name": name, "mountPath": path}));
        let spec =
            json!({"containers": [], "initContainers": [{"name": "c", "volumeMounts": mounts}]});
        let pod = skep_codec::from_value(json!({"spec": spec})).unwrap();
        assert_eq!(
            mount_points(&pod, "outer"),
            ["a/b", "more"].map(PathBuf::from).into()
        );
        assert_eq!(mount_points(&pod, "inner"), [PathBuf::from("deep")].into());
    }
}
