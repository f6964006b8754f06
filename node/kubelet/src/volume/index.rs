//! The index from the names of a pod's volumes to their records.
//!
//! A claim's record is named after its PersistentVolume, as the kubelet names it. A container must
//! find it without the API, so `volume-names/NAME` in the pod's directory links to each record.
//!
//! A pod that Skep 0.3 or earlier has started has no index. Its records keep the names of its
//! volumes for as long as it exists.

use std::fs;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};

use super::claim::{Source, claim_name};
use super::host_path::HostPath;
use super::plugin::{PLUGINS, VolumePlugin, device_records, kind_dir, records};
use super::{DIR_MODE, Error, file, link, make_dir, mount};

const DIR: &str = "volume-names";

/// Creates a pod's directory, with the index if the pod is new.
pub(super) fn ensure(pod_dir: &Path) -> Result<(), Error> {
    if pod_dir.join("volumes").exists() {
        return Ok(());
    }

    make_dir(pod_dir, DIR_MODE)?;
    [DIR, "plugins", "volumes"]
        .iter()
        .try_for_each(|name| make_dir(&pod_dir.join(name), DIR_MODE))
}

/// Enters a volume in the index, and returns the path of its record.
pub(super) fn insert(
    pod_dir: &Path,
    pod: &Pod,
    source: &Source<'_>,
    plugin: &dyn VolumePlugin,
) -> Result<PathBuf, Error> {
    let index = pod_dir.join(DIR);
    if !index.exists() {
        return Ok(records(pod_dir, plugin).join(&source.volume.name));
    }
    let entry = index.join(&source.volume.name);
    // The kubelet has no directory for a hostPath, so the entry itself links to the host's path.
    if plugin.name() == HostPath.name() {
        return Ok(entry);
    }

    let in_kind = |pod_dir: &Path| {
        let devices = device_records(pod_dir, plugin).filter(|_| source.is_block());
        devices.unwrap_or_else(|| records(pod_dir, plugin))
    };
    let name = record_name(pod, source, plugin);
    let target = in_kind(Path::new("..")).join(&name);
    // A claim may have been bound anew since a failed attempt.
    if fs::read_link(&entry).is_ok_and(|former| former != target) {
        fs::remove_file(&entry).map_err(file("cannot remove link", &entry))?;
    }
    link::ensure(&entry, &target)?;

    Ok(in_kind(pod_dir).join(name))
}

/// The kind and the record of a mounted volume.
pub(super) fn find(pod_dir: &Path, name: &str) -> Option<(&'static dyn VolumePlugin, PathBuf)> {
    let index = pod_dir.join(DIR);
    let entry = index.join(name);
    let exists = |(_, record): &(_, PathBuf)| record.symlink_metadata().is_ok();
    let target = match fs::read_link(&entry) {
        Ok(target) => target,
        Err(_) if index.exists() => return None,
        Err(_) => {
            let named = PLUGINS.map(|plugin| (plugin, records(pod_dir, plugin).join(name)));
            return named.into_iter().find(exists);
        }
    };

    // Validation refuses `..` in a hostPath.
    let Ok(record) = target.strip_prefix("..") else {
        return Some((&HostPath, entry));
    };
    let kind = record.parent()?.file_name()?;
    let plugin = PLUGINS.iter().find(|plugin| *kind == *kind_dir(**plugin))?;
    Some((*plugin, pod_dir.join(record))).filter(exists)
}

/// Removes the index. The targets of its links are not touched.
pub(super) async fn remove(pod_dir: &Path) -> Result<(), Error> {
    mount::remove(&pod_dir.join(DIR)).await
}

/// The name of the claim's PersistentVolume, unless another volume of the pod has that record.
fn record_name(pod: &Pod, source: &Source<'_>, plugin: &dyn VolumePlugin) -> String {
    let own = source.volume;
    let Some(claim) = claim_name(pod, own) else {
        return own.name.clone();
    };
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();

    let mut earlier = volumes.clone().take_while(|other| other.name != own.name);
    let is_repeated = earlier.any(|other| claim_name(pod, other).as_ref() == Some(&claim));
    let is_inline = |volume: &Volume| {
        plugin.supports(&Source {
            volume,
            claim: None,
            persistent: None,
        })
    };
    let mut namesakes = volumes.filter(|other| other.name == source.name());

    if is_repeated || namesakes.any(is_inline) {
        // No name of a volume or a PersistentVolume has an underscore.
        format!("_{}", own.name)
    } else {
        source.name().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    /// Records the volumes of a pod, whose claims are bound to the NFS volume `pv`. Returns where
    /// they are found.
    fn recorded(pod_dir: &Path, volumes: &Value) -> Vec<String> {
        let pod: Pod = from_value(json!({"spec": {"volumes": volumes}})).unwrap();
        let volumes = pod.spec.as_ref().unwrap().volumes.as_ref().unwrap();
        ensure(pod_dir).unwrap();

        let record = |volume: &Volume| {
            let bound = volume.persistent_volume_claim.as_ref();
            let source = Source {
                volume,
                claim: bound.map(|_| from_value(json!({"spec": {"volumeName": "pv"}})).unwrap()),
                persistent: bound.map(|_| from_value(json!({"nfs": {}})).unwrap()),
            };
            let plugin = PLUGINS.iter().find(|it| it.supports(&source)).unwrap();
            assert!(find(pod_dir, &volume.name).is_none(), "{}", volume.name);

            let record = insert(pod_dir, &pod, &source, *plugin).unwrap();
            link::ensure(&record, Path::new("/data")).unwrap();
            let (kind, found) = find(pod_dir, &volume.name).unwrap();
            assert_eq!((kind.name(), &found), (plugin.name(), &record));
            found.strip_prefix(pod_dir).unwrap().display().to_string()
        };
        volumes.iter().map(record).collect()
    }

    fn claim(name: &str) -> Value {
        json!({"name": name, "persistentVolumeClaim": {"claimName": "c"}})
    }

    #[test]
    fn a_claim_is_named_after_its_persistent_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = json!([
            claim("data"),
            claim("again"),
            {"name": "pv", "emptyDir": {}},
            {"name": "host", "hostPath": {"path": "/data"}},
        ]);
        let expected = [
            "volumes/kubernetes.io~nfs/pv",
            "volumes/kubernetes.io~nfs/_again",
            "volumes/kubernetes.io~empty-dir/pv",
            "volume-names/host",
        ];
        assert_eq!(recorded(dir.path(), &volumes), expected);
    }

    #[test]
    fn a_claim_does_not_take_the_record_of_an_inline_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = json!([claim("data"), {"name": "pv", "nfs": {}}]);
        let expected = [
            "volumes/kubernetes.io~nfs/_data",
            "volumes/kubernetes.io~nfs/pv",
        ];
        assert_eq!(recorded(dir.path(), &volumes), expected);
    }

    #[test]
    fn a_pod_without_an_index_keeps_the_names_of_its_volumes() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("volumes")).unwrap();
        let volumes = json!([claim("data"), {"name": "host", "hostPath": {"path": "/data"}}]);
        let expected = [
            "volumes/kubernetes.io~nfs/data",
            "volumes/kubernetes.io~host-path/host",
        ];
        assert_eq!(recorded(dir.path(), &volumes), expected);
    }
}
