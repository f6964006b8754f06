//! Imports images from files, for nodes without a registry.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::ContainerdError;
use super::launch::search_path;
use crate::client::Client;
use crate::v1;

const VISIBLE_TIMEOUT: Duration = Duration::from_secs(10);
const VISIBLE_INTERVAL: Duration = Duration::from_millis(20);

/// Imports an image archive into the containerd at `socket`, and returns the images' names when CRI
/// lists them. If the disk is full and containerd already has images of these names, they are used.
///
/// # Errors
/// The runtime is not containerd or rejects the file, or the file names no image.
pub async fn import_image(
    socket: &Path,
    snapshotter: &str,
    path: &Path,
) -> Result<Vec<String>, ContainerdError> {
    let refused = |reason: String| ContainerdError::Import {
        path: path.to_owned(),
        reason,
    };
    let import = |options: &[&str]| {
        let mut command = tokio::process::Command::new("ctr");
        command
            .env("PATH", search_path())
            .arg("--address")
            .arg(socket)
            .args(["--namespace", "k8s.io"]);
        command
            .args(["images", "import", "--snapshotter", snapshotter])
            .args(options)
            .arg(path);
        command.stdin(Stdio::null()).kill_on_drop(true).output()
    };
    // Without this option, which 1.6 does not know, `ctr` 2 prints progress instead of the names.
    let mut output = import(&["--local"])
        .await
        .map_err(|error| refused(format!("ctr: {error}")))?;
    if String::from_utf8_lossy(&output.stderr).contains("not defined: -local") {
        output = import(&[])
            .await
            .map_err(|error| refused(format!("ctr: {error}")))?;
    }
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if reason.contains("no space left on device")
            && let Some(names) = present_names(socket, path).await
        {
            tracing::warn!(
                archive = ?path,
                reason,
                "failed to import images; using those of an earlier import"
            );
            return Ok(names);
        }
        return Err(refused(reason));
    }
    let names = imported_names(&String::from_utf8_lossy(&output.stdout));
    if names.is_empty() {
        return Err(refused(
            "the archive names no image (annotation io.containerd.image.name in index.json)"
                .to_owned(),
        ));
    }
    let client = Client::connect(socket)?;
    for name in &names {
        wait_visible(&client, name).await.map_err(refused)?;
    }
    Ok(names)
}

/// `ctr` prints `unpacking NAME (DIGEST)...done` for each image.
fn imported_names(stdout: &str) -> Vec<String> {
    let name = |line: &str| {
        line.trim()
            .strip_prefix("unpacking ")?
            .split(' ')
            .next()
            .map(str::to_owned)
    };
    stdout.lines().filter_map(name).collect()
}

/// The names of an archive's images, if CRI lists them all.
async fn present_names(socket: &Path, path: &Path) -> Option<Vec<String>> {
    let names = archived_names(path).filter(|names| !names.is_empty())?;
    let client = Client::connect(socket).ok()?;
    for name in &names {
        wait_visible(&client, name).await.ok()?;
    }
    Some(names)
}

/// The names in the `index.json` of an OCI archive.
fn archived_names(path: &Path) -> Option<Vec<String>> {
    let mut archive = tar::Archive::new(std::fs::File::open(path).ok()?);
    let mut entries = archive.entries_with_seek().ok()?.map_while(Result::ok);
    let index =
        entries.find(|entry| entry.path().is_ok_and(|path| path.ends_with("index.json")))?;
    let index: serde_json::Value = serde_json::from_reader(std::io::BufReader::new(index)).ok()?;
    let names = index["manifests"]
        .as_array()?
        .iter()
        .map(|image| &image["annotations"]["io.containerd.image.name"]);
    Some(
        names
            .filter_map(|name| name.as_str().map(str::to_owned))
            .collect(),
    )
}

/// CRI learns of an imported image from a containerd event, shortly after the import returns.
async fn wait_visible(client: &Client, name: &str) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let image = v1::ImageSpec {
            image: name.to_owned(),
            ..v1::ImageSpec::default()
        };
        let request = v1::ImageStatusRequest {
            image: Some(image),
            verbose: false,
        };
        let answer = client
            .image_status(request)
            .await
            .map_err(|error| error.to_string())?;
        if answer.image.is_some() {
            return Ok(());
        }
        if began.elapsed() > VISIBLE_TIMEOUT {
            return Err(format!("{name} was imported, but CRI does not list it"));
        }
        tokio::time::sleep(VISIBLE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::imported_names;

    #[test]
    fn names_of_an_import() {
        let stdout = "unpacking docker.io/library/a:1 (sha256:00)...done\nunpacking b.example/c:2 (sha256:11)...done\n";
        assert_eq!(
            imported_names(stdout),
            ["docker.io/library/a:1", "b.example/c:2"]
        );
        assert!(imported_names("elapsed: 0.1 s\n").is_empty());
    }
}
