//! Mounts volumes for pods.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statvfs::statvfs;
use skep_cri::mounts_below;
use skep_csi::v1;
use skep_csi::v1::node_server::Node;
use skep_csi::v1::node_service_capability::rpc::Type as Capability;
use skep_csi::v1::node_service_capability::{Rpc, Type};
use skep_csi::v1::volume_usage::Unit;
use tonic::{Request, Response, Status};

use crate::device;
use crate::driver::{Driver, NAME, blocking};

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<v1::NodeStageVolumeRequest>,
    ) -> Result<Response<v1::NodeStageVolumeResponse>, Status> {
        let volume = self.existing(&request.into_inner().volume_id)?;
        blocking(move || {
            if volume.is_file() {
                device::attach(&volume).map(drop).map_err(internal)
            } else {
                Ok(())
            }
        })
        .await?;
        Ok(Response::new(v1::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<v1::NodeUnstageVolumeRequest>,
    ) -> Result<Response<v1::NodeUnstageVolumeResponse>, Status> {
        let volume = self.dir(&request.into_inner().volume_id)?;
        blocking(move || {
            if volume.is_file() {
                device::detach(&volume).map_err(internal)
            } else {
                Ok(())
            }
        })
        .await?;
        Ok(Response::new(v1::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<v1::NodePublishVolumeRequest>,
    ) -> Result<Response<v1::NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let volume = self.existing(&request.volume_id)?;
        blocking(move || {
            publish(&volume, Path::new(&request.target_path), request.readonly).map_err(internal)
        })
        .await?;
        Ok(Response::new(v1::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<v1::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<v1::NodeUnpublishVolumeResponse>, Status> {
        let target = request.into_inner().target_path;
        blocking(move || unpublish(Path::new(&target)).map_err(internal)).await?;
        Ok(Response::new(v1::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<v1::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<v1::NodeGetVolumeStatsResponse>, Status> {
        let volume = self.existing(&request.into_inner().volume_id)?;
        let usage = blocking(move || usage(&volume).map_err(internal)).await?;
        Ok(Response::new(v1::NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_expand_volume(
        &self,
        _: Request<v1::NodeExpandVolumeRequest>,
    ) -> Result<Response<v1::NodeExpandVolumeResponse>, Status> {
        Err(Status::unimplemented(
            "ControllerExpandVolume does all of an expansion",
        ))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<v1::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<v1::NodeGetCapabilitiesResponse>, Status> {
        let capabilities =
            [Capability::StageUnstageVolume, Capability::GetVolumeStats].map(|capability| {
                v1::NodeServiceCapability {
                    r#type: Some(Type::Rpc(Rpc {
                        r#type: capability.into(),
                    })),
                }
            });
        Ok(Response::new(v1::NodeGetCapabilitiesResponse {
            capabilities: capabilities.to_vec(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<v1::NodeGetInfoRequest>,
    ) -> Result<Response<v1::NodeGetInfoResponse>, Status> {
        let segments = [(format!("{NAME}/node"), self.options.node_name.clone())].into();
        Ok(Response::new(v1::NodeGetInfoResponse {
            node_id: self.options.node_name.clone(),
            max_volumes_per_node: 0,
            accessible_topology: Some(v1::Topology { segments }),
        }))
    }
}

impl Driver {
    /// The directory or the file of a volume.
    pub(crate) fn existing(&self, id: &str) -> Result<PathBuf, Status> {
        let path = self.dir(id)?;
        if path.exists() {
            Ok(path)
        } else {
            Err(Status::not_found(format!(
                "volume {id} is not on this node"
            )))
        }
    }
}

fn internal(error: io::Error) -> Status {
    Status::internal(error.to_string())
}

fn publish(volume: &Path, target: &Path, is_read_only: bool) -> io::Result<()> {
    let is_block = volume.is_file();
    let source = if is_block {
        device::attach(volume)?
    } else {
        volume.to_owned()
    };
    match target.parent() {
        Some(parent) if is_block => {
            fs::create_dir_all(parent)?;
            File::options().create(true).append(true).open(target)?;
        }
        _ => fs::create_dir_all(target)?,
    }
    let target = fs::canonicalize(target)?;
    if mounts_below(&target)?.contains(&target) {
        return Ok(());
    }
    mount(
        Some(&source),
        &target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?;
    // Mounts that a pod creates in the volume do not propagate to the host.
    mount(
        None::<&str>,
        &target,
        None::<&str>,
        MsFlags::MS_PRIVATE,
        None::<&str>,
    )?;
    if is_read_only {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(None::<&str>, &target, None::<&str>, flags, None::<&str>)?;
    }
    Ok(())
}

fn unpublish(target: &Path) -> io::Result<()> {
    if !target.exists() {
        return Ok(());
    }
    let target = fs::canonicalize(target)?;
    if mounts_below(&target)?.contains(&target) {
        umount2(&target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    if target.is_dir() {
        fs::remove_dir(target)
    } else {
        fs::remove_file(target)
    }
}

/// For a block device, only the size is known. With a project quota, the file system reports the
/// directory's usage.
fn usage(volume: &Path) -> io::Result<Vec<v1::VolumeUsage>> {
    let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    if volume.is_file() {
        let total = number(fs::metadata(volume)?.len());
        return Ok(vec![v1::VolumeUsage {
            total,
            unit: Unit::Bytes.into(),
            ..v1::VolumeUsage::default()
        }]);
    }
    let found = statvfs(volume)?;
    let bytes = |blocks: u64| number(blocks.saturating_mul(found.fragment_size()));
    Ok(vec![
        v1::VolumeUsage {
            available: bytes(found.blocks_available()),
            total: bytes(found.blocks()),
            used: bytes(found.blocks().saturating_sub(found.blocks_free())),
            unit: Unit::Bytes.into(),
        },
        v1::VolumeUsage {
            available: number(found.files_free()),
            total: number(found.files()),
            used: number(found.files().saturating_sub(found.files_free())),
            unit: Unit::Inodes.into(),
        },
    ])
}
