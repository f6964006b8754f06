//! Builds container images without a registry: OCI image layouts, as tar archives that containerd
//! imports. [`write()`] is the entry point.
//!
//! Invariant: equal content gives equal bytes, because owners and times are fixed.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

/// The CPU architecture of this build, as images and Debian name it.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};

/// A part of an image's file system. Paths have no leading slash.
#[allow(missing_docs)]
pub enum Entry {
    File {
        path: String,
        bytes: Vec<u8>,
        mode: u32,
    },
    Directory {
        path: String,
        mode: u32,
    },
    Link {
        path: String,
        target: String,
    },
}

impl Entry {
    /// A copy of a host file.
    pub fn copy(from: &Path, path: &str, mode: u32) -> Result<Self> {
        let bytes = fs::read(from).with_context(|| format!("read {}", from.display()))?;
        Ok(Self::File {
            path: path.to_owned(),
            bytes,
            mode,
        })
    }

    /// A world-readable file.
    pub fn text(path: &str, text: &str) -> Self {
        Self::File {
            path: path.to_owned(),
            bytes: text.as_bytes().to_vec(),
            mode: 0o644,
        }
    }

    fn path(&self) -> &str {
        match self {
            Self::File { path, .. } | Self::Directory { path, .. } | Self::Link { path, .. } => {
                path
            }
        }
    }
}

/// A tar archive of entries, which several images can share.
pub struct Layer {
    bytes: Vec<u8>,
    digest: String,
}

/// An image: its full name, its command, and its layers.
#[derive(Clone, Copy, Default)]
pub struct Image<'a> {
    /// The name, with registry and tag.
    pub name: &'a str,
    /// The CPU architecture [default: [`ARCHITECTURE`]].
    pub architecture: Option<&'a str>,
    /// The entry point; a container's arguments follow it.
    pub entrypoint: &'a [&'a str],
    /// The default command, or the entry point's default arguments.
    pub cmd: &'a [&'a str],
    /// Each as `NAME=VALUE`.
    pub env: &'a [&'a str],
    /// The user; root if empty.
    pub user: &'a str,
    /// The layers, the lowest first.
    pub layers: &'a [&'a Layer],
}

/// Writes images into one archive. Shared layers are stored once. Consecutive images with the same
/// name become one multi-architecture image.
pub fn write(path: &Path, images: &[Image]) -> Result<()> {
    let mut layers = BTreeMap::new();
    let mut documents = Vec::new();
    let mut manifests = Vec::new();
    for image in images {
        let architecture = image.architecture.unwrap_or(ARCHITECTURE);
        let digests: Vec<&str> = image
            .layers
            .iter()
            .map(|layer| layer.digest.as_str())
            .collect();
        let config = serde_json::to_vec(&json!({
            "architecture": architecture,
            "os": "linux",
            "config": {
                "Entrypoint": image.entrypoint, "Cmd": image.cmd, "Env": image.env, "User": image.user, "WorkingDir": "/",
                // Keeps images with the same content from becoming one image with two names.
                "Labels": {"org.opencontainers.image.title": image.name},
            },
            "rootfs": {"type": "layers", "diff_ids": digests},
        }))?;
        let tar = |layer: &&Layer| descriptor("layer.v1.tar", &layer.digest, layer.bytes.len());
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor("config.v1+json", &digest(&config), config.len()),
            "layers": image.layers.iter().map(tar).collect::<Vec<_>>(),
        }))?;
        let mut entry = descriptor("manifest.v1+json", &digest(&manifest), manifest.len());
        entry["platform"] = json!({"architecture": architecture, "os": "linux"});
        manifests.push((image.name, entry));
        documents.extend([config, manifest]);
        layers.extend(
            image
                .layers
                .iter()
                .map(|layer| (&layer.digest, &layer.bytes)),
        );
    }
    let mut named = Vec::new();
    for platforms in manifests.chunk_by(|(one, _), (other, _)| one == other) {
        let (name, mut entry) = platforms[0].clone();
        if platforms.len() > 1 {
            let index = index(
                &platforms
                    .iter()
                    .map(|(_, entry)| entry.clone())
                    .collect::<Vec<_>>(),
            );
            entry = descriptor("index.v1+json", &digest(&index), index.len());
            documents.push(index);
        }
        entry["annotations"] = json!({"io.containerd.image.name": name});
        named.push(entry);
    }
    let index = index(&named);

    let fill = |file: &mut File| -> Result<()> {
        let mut archive = Builder::new(file);
        append(
            &mut archive,
            "oci-layout",
            br#"{"imageLayoutVersion":"1.0.0"}"#,
            0o644,
        )?;
        append(&mut archive, "index.json", &index, 0o644)?;
        let mut append_blob = |digest: &str, bytes: &[u8]| {
            append(
                &mut archive,
                &format!("blobs/{}", digest.replace(':', "/")),
                bytes,
                0o644,
            )
        };
        layers
            .into_iter()
            .try_for_each(|(digest, bytes)| append_blob(digest, bytes))?;
        documents
            .iter()
            .try_for_each(|document| append_blob(&digest(document), document))?;
        Ok(archive.finish()?)
    };
    skep_durable::write_with(path, 0o644, |file| {
        fill(file).map_err(std::io::Error::other)
    })
    .with_context(|| format!("write {}", path.display()))
}

impl Layer {
    /// Packs entries, and the directories that every image has. Of entries with the same path, the
    /// first counts.
    pub fn new(entries: Vec<Entry>) -> Result<Self> {
        let directory = |path: &str| Entry::Directory {
            path: path.into(),
            mode: if path == "tmp" { 0o1777 } else { 0o755 },
        };
        let directories = ["bin", "etc", "proc", "sys", "dev", "tmp", "run", "root"].map(directory);
        let mut layer = Builder::new(Vec::new());
        let mut paths = HashSet::new();
        for entry in directories.iter().chain(&entries) {
            if !paths.insert(entry.path()) {
                continue;
            }
            match entry {
                Entry::File { path, bytes, mode } => append(&mut layer, path, bytes, *mode)?,
                Entry::Directory { path, mode } => {
                    layer.append_data(
                        &mut header(EntryType::Directory, 0, *mode),
                        format!("{path}/"),
                        std::io::empty(),
                    )?;
                }
                Entry::Link { path, target } => {
                    layer.append_link(&mut header(EntryType::Symlink, 0, 0o777), path, target)?;
                }
            }
        }
        Ok(Self::from_archive(layer.into_inner()?))
    }

    /// A layer of a tar archive's bytes.
    pub fn from_archive(bytes: Vec<u8>) -> Self {
        Self {
            digest: digest(&bytes),
            bytes,
        }
    }
}

fn append<W: std::io::Write>(
    archive: &mut Builder<W>,
    path: &str,
    bytes: &[u8],
    mode: u32,
) -> Result<()> {
    let mut header = header(EntryType::Regular, bytes.len() as u64, mode);
    archive
        .append_data(&mut header, path, bytes)
        .with_context(|| format!("add {path} to the archive"))
}

/// Owner and times are fixed, so that equal content has an equal digest.
fn header(kind: EntryType, size: u64, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

fn index(manifests: &[serde_json::Value]) -> Vec<u8> {
    let kind = "application/vnd.oci.image.index.v1+json";
    json!({"schemaVersion": 2, "mediaType": kind, "manifests": manifests})
        .to_string()
        .into_bytes()
}

fn descriptor(kind: &str, digest: &str, size: usize) -> serde_json::Value {
    json!({
        "mediaType": format!("application/vnd.oci.image.{kind}"),
        "digest": digest,
        "size": size,
    })
}

/// As `sha256:` and 64 hexadecimal digits.
pub fn digest(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_layers_are_written_once() {
        let layer =
            Layer::new(vec![Entry::text("a", "first"), Entry::text("a", "second")]).unwrap();
        let files = tar::Archive::new(layer.bytes.as_slice())
            .entries()
            .unwrap()
            .count();
        assert_eq!(files, 9, "eight directories and one file");
        let image = Image {
            name: "example.com/a:1",
            layers: &[&layer],
            ..Image::default()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        write(
            file.path(),
            &[
                image,
                Image {
                    name: "example.com/b:1",
                    ..image
                },
            ],
        )
        .unwrap();
        let mut archive = tar::Archive::new(File::open(file.path()).unwrap());
        let paths = archive
            .entries()
            .unwrap()
            .map(|entry| entry.unwrap().path().unwrap().display().to_string());
        assert_eq!(
            paths
                .filter(|path| path.starts_with("blobs/sha256/"))
                .count(),
            5,
            "two images and their layer"
        );
    }

    #[test]
    fn images_with_one_name_share_an_index() {
        let image = |name, architecture| Image {
            name,
            architecture,
            ..Image::default()
        };
        let images = [
            image("a:1", Some("amd64")),
            image("a:1", Some("arm64")),
            image("b:1", None),
        ];
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("tar"), &images).unwrap();
        tar::Archive::new(File::open(dir.path().join("tar")).unwrap())
            .unpack(&dir)
            .unwrap();
        let manifests = |path: &str| {
            let index: serde_json::Value =
                serde_json::from_slice(&fs::read(dir.path().join(path)).unwrap()).unwrap();
            index["manifests"].as_array().unwrap().clone()
        };
        let [both, single] = manifests("index.json").try_into().unwrap();
        assert_eq!(single["platform"]["architecture"], ARCHITECTURE);
        assert_eq!(both["annotations"]["io.containerd.image.name"], "a:1");
        let platforms = manifests(&format!(
            "blobs/{}",
            both["digest"].as_str().unwrap().replace(':', "/")
        ));
        assert_eq!(
            platforms
                .iter()
                .map(|one| &one["platform"]["architecture"])
                .collect::<Vec<_>>(),
            ["amd64", "arm64"]
        );
    }
}
