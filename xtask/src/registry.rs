//! Debian's `docker-registry` on the router of a fleet.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use skep_testkit::fleet::Fleet;
use skep_testkit::{Netns, Process, wait_until};
use tempfile::TempDir;

use crate::{debian, paths};

/// The router's address.
const HOST: &str = "198.18.0.254";
/// bcrypt of `correct horse`, the password of all users.
const PASSWORD_HASH: &str = "$2b$05$abcdefghijklmnopqrstuuHNbAKRhpaujgo33bRWs.NLUTJO3lOy2";
const PACKAGE: &str = "docker-registry";

/// A registry that serves plain HTTP. Dropping it ends it.
pub(crate) struct Registry {
    process: Option<Process>,
    command: Command,
    router: Netns,
    port: u16,
    dir: TempDir,
}

impl Registry {
    /// Downloads the registry, unless it is cached.
    pub(crate) fn install() -> Result<String> {
        Ok(debian::root(PACKAGE)?
            .join("usr/bin")
            .join(PACKAGE)
            .display()
            .to_string())
    }

    /// Without users, everybody may pull.
    pub(crate) fn start(fleet: &Fleet, port: u16, users: &[&str]) -> Result<Self> {
        let router = fleet.router();
        let dir = tempfile::tempdir_in(paths::cache())?;
        let mut config = json!({
            "version": "0.1", "http": {"addr": format!("{HOST}:{port}")}, "log": {"level": "error"},
            "storage": {"filesystem": {"rootdirectory": dir.path()}},
        });
        if !users.is_empty() {
            let lines: Vec<String> = users
                .iter()
                .map(|user| format!("{user}:{PASSWORD_HASH}"))
                .collect();
            fs::write(dir.path().join("users"), lines.join("\n"))?;
            config["auth"] = json!({"htpasswd": {"realm": "test", "path": "users"}});
        }
        fs::write(dir.path().join("config.json"), config.to_string())?;
        let mut command = router.command(&Self::install()?)?;
        command.args(["serve", "config.json"]).current_dir(&dir);
        command
            .stdout(Stdio::null())
            .stderr(File::create(dir.path().join("log"))?);
        let mut registry = Self {
            process: None,
            command,
            router,
            port,
            dir,
        };
        registry.restart()?;
        Ok(registry)
    }

    pub(crate) fn restart(&mut self) -> Result<()> {
        self.stop();
        self.process = Some(Process::spawn(&mut self.command, Duration::ZERO)?);
        let address = (HOST, self.port);
        wait_until("the registry", Duration::from_secs(60), || {
            self.router.enter(|| TcpStream::connect(address).is_ok())
        })
        .with_context(|| fs::read_to_string(self.dir.path().join("log")).unwrap_or_default())
    }

    pub(crate) fn stop(&mut self) {
        self.process = None;
    }

    /// Keeps connections open, but responds no more.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.process
            .as_ref()
            .context("the registry is not running")?
            .signal(Signal::SIGSTOP)
    }

    /// Adds the images of an archive to the registry's storage. The containerds with these
    /// `certs.d` directories then use this registry for the hosts in the images' names.
    pub(crate) fn publish(&self, archive: &Path, certs_dirs: &[impl AsRef<Path>]) -> Result<()> {
        let layout = tempfile::tempdir_in(&self.dir)?;
        let root = self.dir.path().join("docker/registry/v2");
        tar::Archive::new(File::open(archive)?).unpack(&layout)?;
        let mut blobs = Vec::new();
        for blob in fs::read_dir(layout.path().join("blobs/sha256"))? {
            let blob = blob?;
            let hex = blob.file_name().to_string_lossy().into_owned();
            let dir = root.join(format!("blobs/sha256/{hex:.2}/{hex}"));
            fs::create_dir_all(&dir)?;
            fs::rename(blob.path(), dir.join("data"))?;
            blobs.push(format!("sha256:{hex}"));
        }
        let index: Value = serde_json::from_slice(&fs::read(layout.path().join("index.json"))?)?;
        for image in index["manifests"].as_array().into_iter().flatten() {
            let name = image["annotations"]["io.containerd.image.name"]
                .as_str()
                .unwrap_or_default();
            let parts = name
                .split_once('/')
                .and_then(|(host, rest)| Some((host, rest.split_once(':')?)));
            let (host, (path, tag)) =
                parts.with_context(|| format!("{name:?} is not HOST/PATH:TAG"))?;
            let link = |dir: String, digest| {
                write(
                    &root.join("repositories").join(path).join(dir),
                    "link",
                    digest,
                )
            };
            let digest = image["digest"].as_str().unwrap_or_default();
            blobs.iter().try_for_each(|blob| {
                link(format!("_layers/{}", blob.replace(':', "/")), blob.as_str())
            })?;
            link(
                format!("_manifests/revisions/{}", digest.replace(':', "/")),
                digest,
            )?;
            link(format!("_manifests/tags/{tag}/current"), digest)?;
            // containerd 1.6 needs the table, even if it is empty.
            let hosts = format!("server = \"http://{HOST}:{}\"\n[host]\n", self.port);
            certs_dirs
                .iter()
                .try_for_each(|dir| write(&dir.as_ref().join(host), "hosts.toml", &hosts))?;
        }
        Ok(())
    }
}

fn write(dir: &Path, name: &str, text: &str) -> Result<()> {
    fs::create_dir_all(dir)?;
    Ok(fs::write(dir.join(name), text)?)
}
