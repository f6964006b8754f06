//! Reads the files of `fileKeyRef`. A container of the pod wrote them, and may still do so.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;

use k8s_openapi::api::core::v1::Container;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

use super::empty_dir::EmptyDir;
use super::plugin::records;
use crate::budget::Budget;
use crate::env::{EnvFile, EnvFiles};

/// The files that the `fileKeyRef`s of one container name. Each file counts 4 KiB more. Beyond the
/// limit, the container is not created, and the pod gets an Event.
#[doc(alias = "limit")]
const ENV_FILES_BYTES_MAX: usize = 2 << 20;
/// The budget charged per file, so that their number is bounded too.
const FILE_BYTES: usize = 4 << 10;

/// Reads each file of a container once. A missing file has no variables. Blocks the thread.
pub(crate) fn read_env_files(pod_dir: &Path, container: &Container) -> Result<EnvFiles, String> {
    let mut files = EnvFiles::new();
    let mut budget = Budget::new(ENV_FILES_BYTES_MAX, "a container's env files");
    for (index, var) in container.env.iter().flatten().enumerate() {
        let Some(selector) = var
            .value_from
            .as_ref()
            .and_then(|source| source.file_key_ref.as_ref())
        else {
            continue;
        };
        let key = (selector.volume_name.clone(), selector.path.clone());
        if files.contains_key(&key) {
            continue;
        }
        let failed = |why: String| {
            format!(
                "env[{index}].valueFrom.fileKeyRef: file {:?}: {why}",
                selector.path
            )
        };
        let volume = File::open(records(pod_dir, &EmptyDir).join(&selector.volume_name));
        let volume = volume.map_err(|_| {
            failed(format!(
                "{:?} is not a mounted emptyDir",
                selector.volume_name
            ))
        })?;
        let bytes = match read(&volume, Path::new(&selector.path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| failed(error.to_string()))?,
        };
        budget
            .take(FILE_BYTES + bytes.len())
            .map_err(|exceeded| failed(exceeded.to_string()))?;
        files.insert(key, EnvFile::parse(&String::from_utf8_lossy(&bytes)));
    }
    Ok(files)
}

/// Reads a regular file up to the limit. Links are resolved as if the volume were the root.
fn read(volume: &File, path: &Path) -> io::Result<Vec<u8>> {
    let resolve = ResolveFlag::RESOLVE_IN_ROOT
        | ResolveFlag::RESOLVE_NO_MAGICLINKS
        | ResolveFlag::RESOLVE_NO_XDEV;
    // With `O_PATH`, a FIFO or a device is not opened.
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(resolve);
    let found = File::from(openat2(volume, path, how)?);
    if !found.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    file.take(ENV_FILES_BYTES_MAX as u64)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_small_regular_files_in_the_volume_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = records(dir.path(), &EmptyDir).join("v");
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("file"), "K='pod'").unwrap();
        fs::write(volume.join("../file"), "K='node'").unwrap();
        symlink("../file", volume.join("up")).unwrap();
        symlink(volume.join("../file"), volume.join("out")).unwrap();
        nix::unistd::mkfifo(&volume.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        File::create(volume.join("huge"))
            .unwrap()
            .set_len(1 << 40)
            .unwrap();
        let value = |path: &str| {
            let source = json!({"fileKeyRef": {"volumeName": "v", "path": path, "key": "K"}});
            let container = skep_codec::from_value(
                json!({"name": "c", "env": [{"name": "A", "valueFrom": source}]}),
            );
            let files = read_env_files(dir.path(), &container.unwrap());
            files.map(|files| {
                files
                    .values()
                    .next()
                    .unwrap()
                    .get("K")
                    .unwrap()
                    .map(str::to_owned)
            })
        };
        assert_eq!(
            [value("file"), value("up")],
            [Ok(Some("pod".to_owned())), Ok(Some("pod".to_owned()))]
        );
        assert_eq!([value("out"), value("missing")], [Ok(None), Ok(None)]);
        assert!(value("fifo").unwrap_err().ends_with("not a regular file"));
        assert!(value("huge").unwrap_err().contains("exceeds the limit"));
    }
}
