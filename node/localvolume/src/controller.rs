//! Creates, expands and deletes volumes: directories, and files for volumes of the mode `Block`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use nix::sys::statvfs::statvfs;
use skep_csi::v1;
use skep_csi::v1::controller_server::Controller;
use skep_csi::v1::volume_capability::AccessType;
use skep_csi::v1::volume_capability::access_mode::Mode;
use tonic::{Request, Response, Status};

use crate::driver::{Driver, NAME, blocking};
use crate::{device, quota};

#[tonic::async_trait]
impl Controller for Driver {
    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeResponse>, Status> {
        let request = request.into_inner();
        let dir = self.dir(&request.name)?;
        request.volume_capabilities.iter().try_for_each(check)?;
        let is_block = request.volume_capabilities.iter().any(is_block);
        let size_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        let one_by_one = Arc::clone(&self.creating);
        let is_enforced = blocking(move || {
            let _alone = one_by_one.lock();
            create(&dir, u64::try_from(size_bytes).unwrap_or(0), is_block)
        });
        let is_enforced = is_enforced.await?;
        let segments = [(format!("{NAME}/node"), self.options.node_name.clone())].into();
        let volume = v1::Volume {
            capacity_bytes: size_bytes,
            volume_id: request.name,
            volume_context: [("sizeEnforced".to_owned(), is_enforced.to_string())].into(),
            accessible_topology: vec![v1::Topology { segments }],
        };
        Ok(Response::new(v1::CreateVolumeResponse {
            volume: Some(volume),
        }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<v1::ControllerExpandVolumeRequest>,
    ) -> Result<Response<v1::ControllerExpandVolumeResponse>, Status> {
        let request = request.into_inner();
        let volume = self.existing(&request.volume_id)?;
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        let size_bytes = u64::try_from(capacity_bytes)
            .ok()
            .filter(|size_bytes| *size_bytes > 0);
        let size_bytes = size_bytes
            .ok_or_else(|| Status::invalid_argument("the size must be greater than zero"))?;
        let one_by_one = Arc::clone(&self.creating);
        let expanded = blocking(move || {
            let _alone = one_by_one.lock();
            expand(&volume, size_bytes)
        });
        expanded.await?;
        Ok(Response::new(v1::ControllerExpandVolumeResponse {
            capacity_bytes,
        }))
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeResponse>, Status> {
        let dir = self.dir(&request.into_inner().volume_id)?;
        blocking(move || delete(&dir)).await?;
        Ok(Response::new(v1::DeleteVolumeResponse {}))
    }
}

fn is_block(capability: &v1::VolumeCapability) -> bool {
    matches!(capability.access_type, Some(AccessType::Block(_)))
}

/// Checks that the driver supports the requested capability.
fn check(capability: &v1::VolumeCapability) -> Result<(), Status> {
    let mode = capability.access_mode.unwrap_or_default().mode();
    if matches!(
        mode,
        Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter
    ) {
        return Err(Status::invalid_argument(
            "a volume can be used on one node only",
        ));
    }
    Ok(())
}

/// Creates a volume. Returns whether its size is enforced.
fn create(dir: &Path, size_bytes: u64, is_block: bool) -> Result<bool, Status> {
    if dir.exists() {
        return Ok(dir.is_file() || quota::is_enforced(dir, size_bytes));
    }
    let parent = dir.parent().unwrap_or(dir);
    check_room(dir, size_bytes)?;
    // The volume appears when it is complete.
    let staged = parent.join(format!(
        ".new-{}",
        dir.file_name().unwrap_or_default().display()
    ));
    if is_block {
        let made = device::reserve(&staged, size_bytes).and_then(|()| fs::rename(&staged, dir));
        if made.is_err() {
            let _ = fs::remove_file(&staged);
        }
        return made.map(|()| true).map_err(|error| failed(dir, error));
    }
    // World-writable, like an emptyDir.
    let made = || {
        fs::create_dir_all(&staged)?;
        fs::set_permissions(&staged, fs::Permissions::from_mode(0o777))?;
        if let Err(error) = quota::limit(&staged, size_bytes) {
            tracing::debug!(%error, dir = %dir.display(), "the file system has no project quotas");
        }
        fs::rename(&staged, dir)
    };
    made().map_err(|error| failed(dir, error))?;
    Ok(quota::is_enforced(dir, size_bytes))
}

fn expand(volume: &Path, size_bytes: u64) -> Result<(), Status> {
    check_room(volume, size_bytes)?;
    let grown = match volume.is_file() {
        true => device::grow(volume, size_bytes),
        false => quota::change_limit(volume, size_bytes),
    };
    grown.map_err(|error| failed(volume, error))
}

/// Checks that a volume could be filled up to this size now. What it already holds counts as room.
fn check_room(volume: &Path, size_bytes: u64) -> Result<(), Status> {
    let parent = volume.parent().unwrap_or(volume);
    let system = statvfs(parent).map_err(|error| failed(parent, error))?;
    let free_bytes = system
        .blocks_available()
        .saturating_mul(system.fragment_size());
    let disk_bytes = system.blocks().saturating_mul(system.fragment_size());
    // Measuring a directory is slow, so it is done only if it decides.
    let is_open = free_bytes < size_bytes && size_bytes <= disk_bytes;
    let present_bytes = match fs::metadata(volume) {
        Ok(metadata) if metadata.is_file() => metadata.len(),
        Ok(_) if is_open => {
            skep_cri::tree_usage(volume)
                .map_err(|error| failed(volume, error))?
                .bytes
        }
        _ => 0,
    };
    if free_bytes.saturating_add(present_bytes) < size_bytes {
        return Err(Status::resource_exhausted(format!(
            "{free_bytes} bytes are free, {size_bytes} are requested"
        )));
    }
    Ok(())
}

fn delete(dir: &Path) -> Result<(), Status> {
    if !dir.exists() {
        return Ok(());
    }
    if dir.is_file() {
        if device::find(dir)
            .map_err(|error| failed(dir, error))?
            .is_some()
        {
            return Err(Status::failed_precondition("the volume is still in use"));
        }
        return fs::remove_file(dir).map_err(|error| failed(dir, error));
    }
    // A pod's mount of the volume holds the directory, wherever it is.
    if is_mounted(dir).map_err(|error| failed(dir, error))? {
        return Err(Status::failed_precondition("the volume is still in use"));
    }
    skep_cri::remove_tree(dir).map_err(|error| failed(dir, error))
}

/// Whether a mount of this directory exists.
fn is_mounted(dir: &Path) -> std::io::Result<bool> {
    let dir = fs::canonicalize(dir)?;
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let suffix = format!("/{}", dir.file_name().unwrap_or_default().display());
    // The fourth field is the directory that is mounted, from the root of its file system.
    Ok(mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(3))
        .any(|root| root.ends_with(&suffix)))
}

fn failed(path: &Path, error: impl std::fmt::Display) -> Status {
    Status::internal(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_volume_is_created_once_and_deleted_with_its_data() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("v");
        create(&dir, 1 << 20, false).unwrap();
        fs::write(dir.join("file"), "kept").unwrap();
        create(&dir, 1 << 20, false).unwrap();
        assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "kept");
        assert_eq!(
            create(&parent.path().join("large"), 1 << 60, false)
                .unwrap_err()
                .code(),
            tonic::Code::ResourceExhausted
        );
        delete(&dir).unwrap();
        delete(&dir).unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    /// A file system of 64 MiB, until it is dropped.
    struct Disk(tempfile::TempDir);

    impl Disk {
        fn new(has_quotas: bool) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let image = dir.path().join("image");
            let point = dir.path().join("disk");
            fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
            fs::create_dir(&point).unwrap();
            let mut make = Command::new("mkfs.ext4");
            if has_quotas {
                make.args(["-O", "quota,project", "-E", "quotatype=prjquota"]);
            }
            assert!(make.arg("-q").arg(&image).status().unwrap().success());
            let options = if has_quotas { "loop,prjquota" } else { "loop" };
            let mounted = Command::new("mount")
                .args(["-o", options])
                .args([&image, &point])
                .output()
                .unwrap();
            assert!(
                mounted.status.success(),
                "this test needs root and a mount with {options}: {mounted:?}"
            );
            Self(dir)
        }
    }

    impl Drop for Disk {
        fn drop(&mut self) {
            let _ = Command::new("umount")
                .arg(self.0.path().join("disk"))
                .status();
        }
    }

    #[test]
    fn a_volume_cannot_become_larger_than_its_quota() {
        let disk = Disk::new(true);
        let volumes = disk.0.path().join("disk");
        let one = volumes.join("one");
        let other = volumes.join("other");
        assert!(create(&one, 4 << 20, false).unwrap());
        assert!(create(&other, 4 << 20, false).unwrap());
        fs::set_permissions(disk.0.path(), fs::Permissions::from_mode(0o755)).unwrap();
        // Quotas do not apply to processes with CAP_SYS_RESOURCE.
        let fits = |dir: &Path, size_mib: u32| {
            let mut dd = Command::new("dd");
            dd.uid(65534)
                .args(["if=/dev/zero", "bs=1M"])
                .arg(format!("count={size_mib}"));
            dd.arg(format!("of={}", dir.join("file").display()))
                .status()
                .unwrap()
                .success()
        };
        assert!(fits(&one, 3) && fits(&other, 3));
        assert!(!fits(&one, 5));
        expand(&one, 8 << 20).unwrap();
        assert!(fits(&one, 5) && !fits(&other, 5));
    }

    #[test]
    fn a_volume_grows_into_the_free_space_and_no_further() {
        let disk = Disk::new(false);
        for (name, is_block) in [("directory", false), ("device", true)] {
            let volume = disk.0.path().join("disk").join(name);
            create(&volume, 32 << 20, is_block).unwrap();
            if !is_block {
                device::reserve(&volume.join("data"), 30 << 20).unwrap();
            }
            // Less than this is free, but the volume has most of it already.
            expand(&volume, 40 << 20).unwrap();
            for size_bytes in [63 << 20, 500 << 40] {
                assert_eq!(
                    expand(&volume, size_bytes).unwrap_err().code(),
                    tonic::Code::ResourceExhausted,
                    "{name}"
                );
            }
            assert!(!is_block || fs::metadata(&volume).unwrap().len() == 40 << 20);
            delete(&volume).unwrap();
        }
    }
}
