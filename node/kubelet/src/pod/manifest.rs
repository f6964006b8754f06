//! Static pods: manifests in a directory of the node, one pod per file, as YAML or JSON. They run
//! without the API server, which shows them as mirror pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::mirror::{HASH, Name, SEEN, SOURCE, name_of};
use crate::CheckPod;

/// Fields by which a pod refers to objects of the API.
const REFERENCES: [&str; 14] = [
    "clusterTrustBundle",
    "configMap",
    "configMapKeyRef",
    "configMapRef",
    "ephemeral",
    "imagePullSecrets",
    "persistentVolumeClaim",
    "podCertificate",
    "resourceClaims",
    "secret",
    "secretKeyRef",
    "secretRef",
    "serviceAccountName",
    "serviceAccountToken",
];

/// The priority of the class `system-node-critical`.
const SYSTEM_NODE_CRITICAL: i32 = 2_000_001_000;

/// The manifests of the node.
pub(super) struct Manifests {
    dir: PathBuf,
    node: String,
    check: CheckPod,
    /// The files as they were last read.
    files: BTreeMap<PathBuf, File>,
    pods: Vec<Arc<Pod>>,
    /// The last read error, which is logged once.
    error: Option<String>,
}

#[derive(Clone, PartialEq, Eq)]
struct File {
    /// The modification time and the length.
    stamp: (Option<SystemTime>, u64),
    bytes: Arc<[u8]>,
}

impl File {
    /// Reads a file unless `previous` is current. Follows links. `None` if it is not a regular
    /// file.
    fn read(path: &Path, previous: Option<&Self>) -> io::Result<Option<Self>> {
        let metadata = fs::metadata(path)?;
        let stamp = (metadata.modified().ok(), metadata.len());
        Ok(match previous {
            _ if !metadata.is_file() => None,
            Some(previous) if previous.stamp == stamp => Some(previous.clone()),
            _ => Some(Self {
                stamp,
                bytes: fs::read(path)?.into(),
            }),
        })
    }
}

impl Manifests {
    pub(super) fn new(dir: PathBuf, node: &str, check: CheckPod) -> Self {
        Self {
            dir,
            node: node.to_owned(),
            check,
            files: BTreeMap::new(),
            pods: Vec::new(),
            error: None,
        }
    }

    /// The pods of all valid manifests. Reads the files only if one has changed. A pod stays as it
    /// is while its file cannot be read: running out of file descriptors must not stop it.
    pub(super) fn pods(&mut self) -> &[Arc<Pod>] {
        let error = self.refresh().err().map(crate::chain);
        if error.is_some() && error != self.error {
            tracing::error!(
                error,
                "failed to read a static pod manifest; its pod is not updated"
            );
        }
        self.error = error;
        &self.pods
    }

    fn refresh(&mut self) -> anyhow::Result<()> {
        let mut files = BTreeMap::new();
        let mut result = Ok(());
        let entries =
            if_found(fs::read_dir(&self.dir)).with_context(|| self.dir.display().to_string())?;
        for entry in entries.into_iter().flatten() {
            let path = entry?.path();
            if path
                .file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
            {
                continue;
            }
            let previous = self.files.get(&path);
            let file = if_found(File::read(&path, previous))
                .map(Option::flatten)
                .unwrap_or_else(|error| {
                    result = Err(error).with_context(|| path.display().to_string());
                    previous.cloned()
                });
            files.extend(file.map(|file| (path, file)));
        }
        if self.files != files {
            let mut names = BTreeSet::new();
            self.pods = files
                .iter()
                .filter_map(|(path, file)| self.decode(path, &file.bytes, &mut names))
                .collect();
            self.files = files;
        }
        result
    }

    /// `names` are those of the pods in earlier files.
    fn decode(&self, path: &Path, bytes: &[u8], names: &mut BTreeSet<Name>) -> Option<Arc<Pod>> {
        let parsed = std::str::from_utf8(bytes)
            .map_err(crate::chain)
            .and_then(|text| {
                let pod = parse(text, path, &self.node, self.check)?;
                names
                    .insert(name_of(&pod))
                    .then_some(pod)
                    .ok_or_else(|| "another file has a pod of this name".to_owned())
            });
        match parsed {
            Ok(pod) => Some(Arc::new(pod)),
            Err(error) => {
                tracing::error!(
                    file = %path.display(),
                    error,
                    "invalid static pod manifest; ignoring it"
                );
                None
            }
        }
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Parses a manifest. The error names the invalid field.
fn parse(text: &str, path: &Path, node: &str, check: CheckPod) -> Result<Pod, String> {
    let mut value: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
    if value["apiVersion"] != "v1" || value["kind"] != "Pod" {
        return Err("apiVersion, kind: must be v1 and Pod".to_owned());
    }
    if let Some(field) = reference(&value["spec"]) {
        return Err(format!(
            "{field}: static pods may not refer to objects of the API"
        ));
    }
    texts(&mut value["spec"], false);
    let digest = Sha256::digest(format!("{node}\n{}\n{value}", path.display()));
    let hash: String = digest
        .iter()
        .take(16)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let mut pod: Pod = skep_codec::from_value(value.clone()).map_err(|error| error.to_string())?;

    let spec = pod.spec.as_mut().ok_or("spec: required")?;
    skep_kubernetes::poddefaults::default_spec(spec);
    skep_kubernetes::poddefaults::default_pod(spec);
    spec.node_name = Some(node.to_owned());
    // The node never evicts static pods.
    spec.priority = Some(SYSTEM_NODE_CRITICAL);
    let any = Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    };
    spec.tolerations.get_or_insert_default().push(any);
    let name = pod
        .metadata
        .name
        .filter(|name| !name.is_empty())
        .ok_or("metadata.name: required")?;
    pod.metadata.name = Some(format!("{name}-{node}"));
    skep_kubernetes::poddefaults::default_text(&mut pod.metadata.namespace, "default");
    value["metadata"]["name"] = pod.metadata.name.clone().into();
    value["metadata"]["namespace"] = pod.metadata.namespace.clone().into();
    for field in check(value)? {
        tracing::warn!(file = %path.display(), field, "unknown field in static pod manifest");
    }
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(SOURCE.to_owned(), "file".to_owned());
    annotations.insert(HASH.to_owned(), hash.clone());
    annotations.insert(SEEN.to_owned(), Timestamp::now().to_string());
    pod.metadata.uid = Some(hash);
    Ok(pod)
}

/// The first field by which a spec refers to an object of the API.
fn reference(value: &Value) -> Option<&str> {
    match value {
        Value::Array(items) => items.iter().find_map(reference),
        Value::Object(fields) => {
            let named = fields
                .iter()
                .find(|(field, value)| REFERENCES.contains(&field.as_str()) && !value.is_null());
            named
                .map(|(field, _)| field.as_str())
                .or_else(|| fields.values().find_map(reference))
        }
        _ => None,
    }
}

/// Quantities may be written as numbers, which the types do not accept.
fn texts(value: &mut Value, is_quantity: bool) {
    match value {
        Value::Number(number) if is_quantity => *value = Value::String(number.to_string()),
        Value::Array(items) => items.iter_mut().for_each(|item| texts(item, false)),
        Value::Object(fields) => {
            for (name, value) in fields {
                texts(
                    value,
                    is_quantity
                        || matches!(
                            name.as_str(),
                            "limits" | "requests" | "sizeLimit" | "divisor"
                        ),
                );
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers:
  - {name: web, image: web:1, resources: {limits: {cpu: 1, memory: 64Mi}}}
";

    const CHECK: CheckPod = |pod| match &pod["spec"]["containers"][0]["image"] {
        Value::Null => Err("image: required".to_owned()),
        _ => Ok(Vec::new()),
    };

    #[test]
    fn a_manifest_becomes_a_pod_of_this_node() {
        let pod = parse(MANIFEST, Path::new("/m/web.yaml"), "node-1", CHECK).unwrap();
        assert_eq!(
            (
                pod.metadata.name.as_deref(),
                pod.metadata.namespace.as_deref()
            ),
            (Some("web-node-1"), Some("default"))
        );
        let spec = pod.spec.unwrap();
        assert_eq!(
            (spec.node_name.as_deref(), spec.restart_policy.as_deref()),
            (Some("node-1"), Some("Always"))
        );
        let resources = spec.containers[0].resources.clone().unwrap();
        assert_eq!(resources.requests.unwrap()["cpu"].0, "1");
        let other = |text: &str, path: &str| {
            parse(text, Path::new(path), "node-1", CHECK)
                .unwrap()
                .metadata
                .uid
        };
        assert_eq!(
            other(MANIFEST, "/m/web.yaml"),
            pod.metadata.uid,
            "a restarted kubelet finds its containers"
        );
        assert_ne!(other(MANIFEST, "/m/b.yaml"), pod.metadata.uid);
        assert_ne!(
            other(&MANIFEST.replace("web:1", "web:2"), "/m/web.yaml"),
            pod.metadata.uid
        );
    }

    #[test]
    fn a_refusal_names_the_field() {
        for (from, to, field) in [
            ("kind: Pod", "kind: Deployment", "kind"),
            ("name: web, labels", "labels", "metadata.name"),
            ("image: web:1, ", "", "image"),
            (
                "image: web:1, ",
                "image: web:1, envFrom: [{secretRef: {name: a}}], ",
                "secretRef",
            ),
            (
                "spec:",
                "spec:\n  serviceAccountName: a",
                "serviceAccountName",
            ),
        ] {
            let error = parse(
                &MANIFEST.replace(from, to),
                Path::new("/m/web.yaml"),
                "n",
                CHECK,
            )
            .unwrap_err();
            assert!(error.contains(field), "{error}");
        }
    }

    #[test]
    fn files_are_read_again_when_they_change() {
        let dir = tempfile::tempdir().unwrap();
        let mut manifests = Manifests::new(dir.path().join("manifests"), "n", CHECK);
        assert!(manifests.pods().is_empty(), "the directory may be missing");
        fs::create_dir(dir.path().join("manifests")).unwrap();
        let file = |name: &str| dir.path().join("manifests").join(name);
        fs::write(file("web.yaml"), MANIFEST).unwrap();
        fs::write(file(".web.yaml.swp"), MANIFEST).unwrap();
        fs::write(file("web.yaml.old"), MANIFEST).unwrap();
        fs::write(file("broken.yaml"), "kind: [").unwrap();
        std::os::unix::fs::symlink("loop.yaml", file("loop.yaml")).unwrap();
        let first = manifests.pods().to_vec();
        assert_eq!(first.len(), 1);
        assert!(
            Arc::ptr_eq(&manifests.pods()[0], &first[0]),
            "nothing has changed"
        );
        fs::write(file("web.yaml"), MANIFEST.replace("web:1", "web:1.1")).unwrap();
        assert_ne!(manifests.pods()[0].metadata.uid, first[0].metadata.uid);
        let manifests_dir = dir.path().join("manifests");
        let moved = dir.path().join("moved");
        fs::rename(&manifests_dir, &moved).unwrap();
        fs::write(&manifests_dir, "").unwrap();
        assert_eq!(
            manifests.pods().len(),
            1,
            "an unreadable directory is not an empty one"
        );
        fs::remove_file(&manifests_dir).unwrap();
        fs::rename(&moved, &manifests_dir).unwrap();
        fs::remove_file(file("web.yaml")).unwrap();
        fs::remove_file(file("web.yaml.old")).unwrap();
        assert!(manifests.pods().is_empty());
    }
}
