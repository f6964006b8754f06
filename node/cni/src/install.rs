//! Installs the files through which a container runtime finds the network. Files that are up to
//! date are not written, so that a node can restart on a full disk.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::lease::replace;
use crate::plugin::{LOOPBACK, PLUGIN};

/// The name of the network. The file name sorts before those of other networks.
const NETWORK: &str = "skep";
const CONF_FILE: &str = "10-skep.conflist";

/// The directories in which the runtime looks.
#[derive(Debug, Clone)]
pub struct Install {
    /// The CNI plugin directory.
    pub bin_dir: PathBuf,
    /// The CNI configuration directory.
    pub conf_dir: PathBuf,
    /// The socket on which the daemon answers the plugin.
    pub socket: PathBuf,
}

impl Install {
    /// Installs `program` under the plugins' names. Must happen before the first pod starts.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn install_plugins(&self, program: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.bin_dir)?;
        let [plugin, loopback] = [PLUGIN, LOOPBACK].map(|name| self.bin_dir.join(name));
        // In a shared directory, the host may have the standard plugin of this name.
        let [ours, held] = [&plugin, &loopback].map(|path| fs::metadata(path).ok().map(|file| file.len()));
        install(program, &plugin)?;
        // If the binary is on another file system, one copy is enough.
        if held.is_none() || held == ours { install(&plugin, &loopback) } else { Ok(()) }
    }

    /// Writes the network configuration. From then on the runtime reports that its network is
    /// ready, so the socket must already answer.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn publish(&self) -> io::Result<()> {
        let conflist = serde_json::json!({
            "cniVersion": "1.0.0",
            // Runtimes that support 1.1 then also call GC and STATUS.
            "cniVersions": ["0.4.0", "1.0.0", "1.1.0"],
            "name": NETWORK,
            "plugins": [{
                "type": PLUGIN,
                "socket": self.socket,
                "capabilities": { "portMappings": true, "dns": true, "io.kubernetes.cri.pod-annotations": true },
            }],
        });
        let text = serde_json::to_vec_pretty(&conflist).map_err(io::Error::other)?;
        replace(&self.conf_dir.join(CONF_FILE), &text)
    }

    /// Removes the network configuration. The runtime then reports that its network is not ready.
    ///
    /// # Errors
    /// The directory is not writable.
    pub fn withdraw(&self) -> io::Result<()> {
        match fs::remove_file(self.conf_dir.join(CONF_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Creates a hard link if the file system allows it, otherwise a copy. It gets a temporary name
/// first, because the old binary may be running.
fn install(program: &Path, to: &Path) -> io::Result<()> {
    let fresh = to.with_extension("new");
    let _ = fs::remove_file(&fresh);
    if is_installed(program, to).unwrap_or(false) {
        return Ok(());
    }
    if fs::hard_link(program, &fresh).is_err() {
        // A partial copy would occupy the rest of the disk.
        fs::copy(program, &fresh).inspect_err(|_| drop(fs::remove_file(&fresh)))?;
        fs::set_permissions(&fresh, fs::Permissions::from_mode(0o755))?;
    }
    fs::rename(&fresh, to)
}

/// Whether `to` is `program`, or a copy of it on another file system.
fn is_installed(program: &Path, to: &Path) -> io::Result<bool> {
    const CHUNK_BYTES: u64 = 1 << 16;
    let (mut program, mut to) = (fs::File::open(program)?, fs::File::open(to)?);
    let (wanted, held) = (program.metadata()?, to.metadata()?);
    if (wanted.dev(), wanted.ino()) == (held.dev(), held.ino()) {
        return Ok(true);
    }
    if wanted.dev() == held.dev() || wanted.len() != held.len() {
        return Ok(false);
    }
    let (mut ours, mut theirs) = (vec![0; CHUNK_BYTES as usize], vec![0; CHUNK_BYTES as usize]);
    for offset in (0..wanted.len()).step_by(CHUNK_BYTES as usize) {
        let len = (wanted.len() - offset).min(CHUNK_BYTES) as usize;
        program.read_exact(&mut ours[..len])?;
        to.read_exact(&mut theirs[..len])?;
        if ours != theirs {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_plugins_are_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let install = Install { bin_dir: dir.path().into(), conf_dir: "".into(), socket: "".into() };
        // No directory can have a link to this file.
        install.install_plugins(Path::new("/proc/version")).unwrap();
        let [plugin, loopback] = [PLUGIN, LOOPBACK].map(|name| fs::metadata(dir.path().join(name)).unwrap().ino());
        assert_eq!(plugin, loopback);
    }

    #[test]
    fn installed_published_withdrawn_and_again() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let install = Install { bin_dir: at("bin"), conf_dir: at("net.d"), socket: at("skep.sock") };
        for _ in 0..2 {
            install.install_plugins(Path::new("/bin/true")).unwrap();
            install.publish().unwrap();
            let names: Vec<_> = fs::read_dir(at("net.d")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(names, [CONF_FILE]);
            let text = fs::read_to_string(at("net.d").join(CONF_FILE)).unwrap();
            let value: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(value["plugins"][0]["socket"], at("skep.sock").to_str().unwrap());
            assert_eq!(fs::read_dir(at("bin")).unwrap().count(), 2);
            install.withdraw().unwrap();
            install.withdraw().unwrap();
        }
    }
}
