//! File systems that the node's `mount` command mounts: those of block devices, NFS, and binds.

use std::path::Path;
use std::process::Output;

use tokio::process::Command;
use tokio::sync::Mutex;

use super::plugin::MountRequest;
use super::{Error, blocking, file, make_private_dirs, mount};

/// Only one device is formatted at a time, so that none is formatted twice.
static FORMATTING: Mutex<()> = Mutex::const_new(());

/// Mounts the file system of a block device. Formats the device if it is empty.
pub(super) async fn mount(
    device: &Path,
    kind: &str,
    request: &MountRequest<'_>,
) -> Result<(), Error> {
    let name = &request.source.volume.name;
    let formatted = {
        let _one = FORMATTING.lock().await;
        ensure_file_system(device, kind, request.source.is_read_only()).await
    };
    formatted.map_err(|reason| Error::set_up(name, reason))?;
    mount_at_record(&device.display().to_string(), kind, &[], request).await
}

/// Mounts a file system at the request's record, with `flags` and the volume's options.
pub(super) async fn mount_at_record(
    what: &str,
    kind: &str,
    flags: &[&str],
    request: &MountRequest<'_>,
) -> Result<(), Error> {
    let record = request.record.clone();
    let source = request.source;
    let is_mounted = blocking(move || {
        make_private_dirs(&record).map_err(file("cannot create directory", &record))?;
        mount::is_mounted(&record).map_err(file("cannot find what is mounted at", &record))
    });
    if is_mounted.await? {
        return Ok(());
    }
    let mut options = Vec::from_iter(flags.iter().map(ToString::to_string));
    options.extend(source.mount_options());
    if source.is_read_only() {
        options.push("ro".to_owned());
    }
    let mut command = Command::new("mount");
    command.args(["-t", kind]);
    if !options.is_empty() {
        command.args(["-o", &options.join(",")]);
    }
    command
        .args([
            "--",
            operand(what).map_err(|reason| Error::set_up(&source.volume.name, reason))?,
        ])
        .arg(&request.record);
    run(command, "mount")
        .await
        .map(drop)
        .map_err(|reason| Error::set_up(&source.volume.name, reason))
}

/// A pod names the source. `mount` passes it on to a helper such as `mount.nfs` without `--`.
fn operand(source: &str) -> Result<&str, String> {
    if source.starts_with('-') {
        Err(format!("the source {source:?} must not begin with a dash"))
    } else {
        Ok(source)
    }
}

async fn ensure_file_system(device: &Path, kind: &str, is_read_only: bool) -> Result<(), String> {
    const NOTHING_FOUND: i32 = 2;
    let mut probe = Command::new("blkid");
    probe
        .args(["-p", "-s", "TYPE", "-s", "PTTYPE", "-o", "export"])
        .arg(device);
    let found = probe
        .output()
        .await
        .map_err(|error| format!("cannot run blkid: {error}"))?;
    // Whatever is on the device, `mount` says whether it can be used.
    if found.status.code() != Some(NOTHING_FOUND) {
        return Ok(());
    }
    if is_read_only {
        return Err(format!(
            "cannot mount unformatted disk {} as it is requested to be read-only",
            device.display()
        ));
    }
    let maker = format!("mkfs.{kind}");
    let mut command = Command::new(&maker);
    if kind.starts_with("ext") {
        // Do not prompt, and reserve no blocks for root.
        command.args(["-F", "-m0"]);
    }
    command.arg(device);
    run(command, &maker).await.map(drop)
}

pub(super) async fn run(mut command: Command, name: &str) -> Result<Output, String> {
    let output = command
        .kill_on_drop(true)
        .output()
        .await
        .map_err(|error| format!("cannot run {name}: {error}"))?;
    if output.status.success() {
        return Ok(output);
    }
    Err(format!(
        "{name} failed: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_never_an_option() {
        assert_eq!(operand("files.test:/a"), Ok("files.test:/a"));
        let error = operand("-files.test:/a").unwrap_err();
        assert!(error.contains("must not begin with a dash"), "{error}");
    }
}
