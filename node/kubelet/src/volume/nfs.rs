//! `nfs`: a directory of an NFS server. Needs the node's `mount.nfs`.

use std::path::Path;

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::claim::Source;
use super::plugin::{MountRequest, VolumePlugin};
use super::usage::{Usage, of_file_system};
use super::{Error, device, mount};
use crate::context::SharedContext;

pub(super) struct Nfs;

impl VolumePlugin for Nfs {
    fn name(&self) -> &'static str {
        "nfs"
    }

    fn supports(&self, source: &Source<'_>) -> bool {
        source.nfs().is_some()
    }

    fn mount<'a>(&'a self, request: &'a MountRequest<'_>) -> BoxFuture<'a, Result<(), Error>> {
        async move {
            let source = request.source.nfs().cloned().unwrap_or_default();
            device::mount_at_record(
                &format!("{}:{}", source.server, source.path),
                "nfs",
                &[],
                request,
            )
            .await
        }
        .boxed()
    }

    fn usage<'a>(&'a self, _: &'a SharedContext, record: &'a Path) -> BoxFuture<'a, Option<Usage>> {
        async { of_file_system(record).await }.boxed()
    }

    fn unmount<'a>(
        &'a self,
        _: &'a SharedContext,
        record: &'a Path,
    ) -> BoxFuture<'a, Result<(), Error>> {
        mount::unmount(record).boxed()
    }
}
