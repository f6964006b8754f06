//! `image`: the files of an image, read-only (KEP-4639).

use std::path::Path;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Container;
use skep_cri::v1::PodSandboxConfig;
use tokio::process::Command;

use super::claim::Source;
use super::plugin::{MountRequest, VolumePlugin};
use super::{Error, blocking, device, file, make_dir, mount};
use crate::context::SharedContext;
use crate::image;

pub(super) struct Image;

impl VolumePlugin for Image {
    fn name(&self) -> &'static str {
        "image"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source.volume.image.is_some()
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            let record = request.record.clone();
            let is_mounted = blocking(move || {
                make_dir(&record, 0o755)?;
                mount::is_mounted(&record).map_err(file("cannot find what is mounted at", &record))
            });
            if is_mounted.await? {
                return Ok(());
            }
            let failed = |reason: String| Error::set_up(&request.source.volume.name, reason);
            let source = request.source.volume.image.clone().unwrap_or_default();
            // Pulled as for a container, with the same policies, credentials and events.
            let container = Container {
                name: request.source.volume.name.clone(),
                image: source.reference,
                image_pull_policy: source.pull_policy,
                ..Container::default()
            };
            let found = image::ensure(
                request.context,
                request.pod,
                &container,
                &PodSandboxConfig::default(),
            )
            .await;
            let found = found.map_err(|error| Error::Image {
                volume: container.name.clone(),
                error,
            })?;
            let view = request
                .context
                .cri
                .view_image(&found.id, &key(&request.record))
                .await;
            for part in view.map_err(|error| failed(error.to_string()))? {
                let mut command = Command::new("mount");
                if part.r#type != "bind" {
                    command.args(["-t", &part.r#type]);
                }
                command.args([
                    "-o",
                    &[part.options.join(","), "ro,noexec".to_owned()].join(","),
                ]);
                command.arg(part.source).arg(&request.record);
                device::run(command, "mount").await.map_err(failed)?;
            }
            Ok(())
        }
        .boxed()
    }

    fn unmount<'a>(
        &'a self,
        context: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            mount::unmount(record).await?;
            let removed = context.cri.remove_view(&key(record)).await;
            removed.map_err(|error| Error::TearDown {
                volume: record
                    .file_name()
                    .unwrap_or_default()
                    .to_string_lossy()
                    .into_owned(),
                reason: error.to_string(),
            })
        }
        .boxed()
    }
}

/// The key of the view: `skep-volume/POD-UID/NAME`. The record is `…/POD-UID/volumes/KIND/NAME`.
fn key(record: &Path) -> String {
    let part = |up: usize| {
        record
            .ancestors()
            .nth(up)
            .and_then(Path::file_name)
            .unwrap_or_default()
            .to_string_lossy()
    };
    format!("skep-volume/{}/{}", part(3), part(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_is_found_again_by_its_record() {
        assert_eq!(
            key(Path::new("/r/pods/uid/volumes/kubernetes.io~image/model")),
            "skep-volume/uid/model"
        );
    }
}
