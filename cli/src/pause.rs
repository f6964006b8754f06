//! The pause image. It is embedded in this binary, so a node needs no registry to start a pod.

use anyhow::{Context as _, Result};
use skep_oci::{Entry, Image, Layer};

/// The image name. With `localhost`, nobody can publish an image that a runtime would pull instead.
pub(crate) const IMAGE: &str = "localhost/skep-pause:1";

const BINARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Writes the image and adds it to the node's imports, if it is the configured sandbox image.
pub(crate) fn provide(node: &mut skep_noded::Options) -> Result<()> {
    if node.sandbox_image != IMAGE || node.outside_runtime.is_some() {
        return Ok(());
    }
    node.validate()?;
    let dir = node.state_dir.join("run");
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let layer = Layer::new(vec![Entry::File {
        path: "pause".to_owned(),
        bytes: BINARY.to_vec(),
        mode: 0o755,
    }])?;
    let image = Image {
        name: IMAGE,
        entrypoint: &["/pause"],
        user: "65535:65535",
        layers: &[&layer],
        ..Image::default()
    };
    let archive = dir.join("pause.tar");
    match skep_oci::write(&archive, &[image]) {
        // The disk may be full. The node must start in order to free it.
        Err(error) if archive.exists() => {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to write the pause image; using the previous one"
            );
        }
        written => written?,
    }
    node.images.insert(0, archive);
    Ok(())
}
