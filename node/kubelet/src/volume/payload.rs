//! The content of a volume's files. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ConfigMap, Container, DownwardAPIVolumeFile, KeyToPath, Pod, Secret, Volume, VolumeProjection,
};

use crate::budget::Budget;
use crate::config::{fs_group, fs_user};
use crate::env::{NodeInfo, Sources, field, resource};

const MODE_DEFAULT: i32 = 0o644;
/// The overhead of a file or directory.
pub(super) const INODE_BYTES: usize = 1_024;

/// The files of a volume, by path.
pub(crate) type Payload = BTreeMap<String, FileProjection>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileProjection {
    pub(crate) bytes: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) user: Option<u32>,
}

/// A file with a service account token, a trust bundle, or a pod's key or certificate.
#[derive(Debug, Clone)]
pub(crate) struct Credential {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// Collects the files of a volume. The error says what is missing or exceeds the budget.
pub(crate) fn payload(
    pod: &Pod,
    volume: &Volume,
    sources: &Sources,
    credentials: &[Credential],
    node: &NodeInfo,
    budget: &mut Budget,
) -> Result<Payload, String> {
    let mut files = Payload::new();
    if let Some(source) = &volume.config_map {
        let builder = PayloadBuilder {
            files: &mut files,
            budget,
            mode: source.default_mode,
        };
        let items = source.items.as_deref();
        let optional = source.optional;
        builder.config_map(
            sources,
            &Source {
                name: &source.name,
                items,
                optional,
            },
        )?;
    } else if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let items = source.items.as_deref();
        let optional = source.optional;
        let builder = PayloadBuilder {
            files: &mut files,
            budget,
            mode: source.default_mode,
        };
        builder.secret(
            sources,
            &Source {
                name,
                items,
                optional,
            },
        )?;
    } else if let Some(source) = &volume.downward_api {
        let items = source.items.as_deref().unwrap_or_default();
        PayloadBuilder {
            files: &mut files,
            budget,
            mode: source.default_mode,
        }
        .downward(pod, node, items)?;
    } else if let Some(source) = &volume.projected {
        for projection in source.sources.iter().flatten() {
            let builder = PayloadBuilder {
                files: &mut files,
                budget,
                mode: source.default_mode,
            };
            builder.projection(pod, sources, credentials, node, projection)?;
        }
    }
    Ok(files)
}

/// A reference to a ConfigMap or a Secret.
struct Source<'a> {
    name: &'a str,
    items: Option<&'a [KeyToPath]>,
    optional: Option<bool>,
}

struct PayloadBuilder<'a> {
    files: &'a mut Payload,
    budget: &'a mut Budget,
    mode: Option<i32>,
}

impl PayloadBuilder<'_> {
    fn add(&mut self, path: &str, bytes: &[u8], mode: Option<i32>) -> Result<(), String> {
        let taken = self
            .budget
            .take(bytes.len() + path.len() + path.split('/').count() * INODE_BYTES);
        taken.map_err(|exceeded| format!("file {path:?} {exceeded}"))?;
        let mode = u32::try_from(mode.or(self.mode).unwrap_or(MODE_DEFAULT)).unwrap_or(0) & 0o777;
        self.files.insert(
            clean(path),
            FileProjection {
                bytes: bytes.to_vec(),
                mode,
                user: None,
            },
        );
        Ok(())
    }

    /// Adds a credential. If the pod has one user or an `fsGroup`, only these can read it.
    fn add_credential(&mut self, pod: &Pod, path: &str, bytes: &[u8]) -> Result<(), String> {
        let user = pod
            .spec
            .as_ref()
            .and_then(fs_user)
            .and_then(|user| u32::try_from(user).ok());
        let is_owned = user.is_some() || pod.spec.as_ref().and_then(fs_group).is_some();
        self.add(path, bytes, is_owned.then_some(0o600))?;
        self.files
            .entry(clean(path))
            .and_modify(|file| file.user = user);
        Ok(())
    }

    fn config_map(mut self, sources: &Sources, source: &Source) -> Result<(), String> {
        let object = sources
            .config_maps
            .get(source.name)
            .and_then(Option::as_ref);
        self.keys("configmap", object.map(config_map_data), source)
    }

    fn secret(mut self, sources: &Sources, source: &Source) -> Result<(), String> {
        let object = sources.secrets.get(source.name).and_then(Option::as_ref);
        self.keys("secret", object.map(secret_data), source)
    }

    fn keys(
        &mut self,
        kind: &str,
        data: Option<BTreeMap<&str, &[u8]>>,
        source: &Source,
    ) -> Result<(), String> {
        let optional = source.optional == Some(true);
        let Some(data) = data else {
            return if optional {
                Ok(())
            } else {
                Err(format!("{kind} \"{}\" not found", source.name))
            };
        };
        let Some(items) = source.items.filter(|items| !items.is_empty()) else {
            return data
                .into_iter()
                .try_for_each(|(key, bytes)| self.add(key, bytes, None));
        };
        // The index of the keys is built for each source, so it counts too.
        self.budget
            .take(data.len() * size_of::<(&str, &[u8])>())
            .map_err(|exceeded| format!("{kind} {:?} {exceeded}", source.name))?;
        for item in items {
            match data.get(item.key.as_str()) {
                Some(bytes) => self.add(&item.path, bytes, item.mode)?,
                None if optional => {}
                None if kind == "secret" => {
                    return Err(format!("references non-existent secret key: {}", item.key));
                }
                None => {
                    return Err(format!(
                        "{kind} references non-existent config key: {}",
                        item.key
                    ));
                }
            }
        }
        Ok(())
    }

    fn downward(
        &mut self,
        pod: &Pod,
        node: &NodeInfo,
        items: &[DownwardAPIVolumeFile],
    ) -> Result<(), String> {
        for item in items {
            let text = if let Some(reference) = &item.field_ref {
                field(pod, node, &reference.field_path)
            } else if let Some(reference) = &item.resource_field_ref {
                resource(pod, &Container::default(), node, reference)
            } else {
                return Err(format!(
                    "downwardAPI file {} has neither fieldRef nor resourceFieldRef",
                    item.path
                ));
            };
            self.add(
                &item.path,
                text.map_err(|error| error.to_string())?.as_bytes(),
                item.mode,
            )?;
        }
        Ok(())
    }

    fn projection(
        mut self,
        pod: &Pod,
        sources: &Sources,
        credentials: &[Credential],
        node: &NodeInfo,
        projection: &VolumeProjection,
    ) -> Result<(), String> {
        if let Some(source) = &projection.config_map {
            let items = source.items.as_deref();
            let optional = source.optional;
            self.config_map(
                sources,
                &Source {
                    name: &source.name,
                    items,
                    optional,
                },
            )
        } else if let Some(source) = &projection.secret {
            let items = source.items.as_deref();
            let optional = source.optional;
            self.secret(
                sources,
                &Source {
                    name: &source.name,
                    items,
                    optional,
                },
            )
        } else if let Some(source) = &projection.downward_api {
            self.downward(pod, node, source.items.as_deref().unwrap_or_default())
        } else {
            credential_paths(projection).try_for_each(|path| {
                let current = credentials
                    .iter()
                    .find(|credential| credential.path == *path);
                self.add_credential(
                    pod,
                    path,
                    current
                        .ok_or_else(|| format!("no content for {path}"))?
                        .text
                        .as_bytes(),
                )
            })
        }
    }
}

/// The paths of a source's [`Credential`]s.
fn credential_paths(projection: &VolumeProjection) -> impl Iterator<Item = &String> {
    let token = projection
        .service_account_token
        .iter()
        .map(|source| &source.path);
    let bundle = projection
        .cluster_trust_bundle
        .iter()
        .map(|source| &source.path);
    let certificate = projection.pod_certificate.iter();
    let certificate = certificate.flat_map(|source| {
        [
            &source.credential_bundle_path,
            &source.key_path,
            &source.certificate_chain_path,
        ]
    });
    token
        .chain(bundle)
        .chain(certificate.flatten().filter(|path| !path.is_empty()))
}

/// A path without `.` and empty components.
fn clean(path: &str) -> String {
    path.split('/')
        .filter(|part| !matches!(*part, "" | "."))
        .collect::<Vec<_>>()
        .join("/")
}

fn config_map_data(object: &ConfigMap) -> BTreeMap<&str, &[u8]> {
    let text = object
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.as_bytes()));
    let binary = object
        .binary_data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.0.as_slice()));
    text.chain(binary).collect()
}

fn secret_data(object: &Secret) -> BTreeMap<&str, &[u8]> {
    object
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.0.as_slice()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn each_copy_of_a_key_counts() {
        let mut sources = Sources::default();
        sources.config_maps.insert(
            "m".to_owned(),
            from_value(json!({"data": {"k": "x".repeat(100)}})).unwrap(),
        );
        let source = json!({"configMap": {"name": "m"}});
        let volume =
            from_value(json!({"name": "v", "projected": {"sources": [source, source, source]}}))
                .unwrap();
        let node = NodeInfo {
            ips: Vec::new(),
            allocatable: BTreeMap::new(),
        };
        let within = |bytes| {
            payload(
                &Pod::default(),
                &volume,
                &sources,
                &[],
                &node,
                &mut Budget::new(bytes, "a test"),
            )
        };
        let needed = 3 * (100 + 1 + INODE_BYTES);
        assert!(within(needed).is_ok());
        assert!(
            within(needed - 1)
                .unwrap_err()
                .starts_with("file \"k\" exceeds the limit")
        );
    }

    #[test]
    fn a_token_is_private_only_if_all_containers_can_still_read_it() {
        let source = json!({"serviceAccountToken": {"path": "./token"}});
        let volume = from_value(json!({"name": "v", "projected": {"sources": [source]}})).unwrap();
        let tokens = [Credential {
            path: "./token".to_owned(),
            text: "t".to_owned(),
        }];
        let node = NodeInfo {
            ips: Vec::new(),
            allocatable: BTreeMap::new(),
        };
        for (context, init_user, expected) in [
            (json!({}), None, (0o644, None)),
            (json!({"runAsUser": 7}), None, (0o600, Some(7))),
            (json!({"runAsUser": 7}), Some(8), (0o644, None)),
            (
                json!({"runAsUser": 7, "fsGroup": 9}),
                Some(8),
                (0o600, None),
            ),
        ] {
            let init = json!({"name": "i", "securityContext": {"runAsUser": init_user}});
            let spec = json!({
                "securityContext": context,
                "containers": [{"name": "c"}],
                "initContainers": [init],
            });
            let pod = from_value(json!({"spec": spec})).unwrap();
            let mut budget = Budget::new(1 << 20, "a test");
            let files = payload(
                &pod,
                &volume,
                &Sources::default(),
                &tokens,
                &node,
                &mut budget,
            )
            .unwrap();
            assert_eq!(
                (files["token"].mode, files["token"].user),
                expected,
                "{context} {init_user:?}"
            );
        }
    }
}
