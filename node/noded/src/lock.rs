//! Ensures that only one daemon uses a state directory.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use nix::fcntl::{Flock, FlockArg};

/// Held for as long as this value exists. If the process dies, the kernel releases it.
#[derive(Debug)]
pub(crate) struct Lock {
    _held: Flock<File>,
}

impl Lock {
    /// # Errors
    /// Another process holds the lock. The error names its pid.
    pub(crate) fn acquire(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join("node.lock");
        fs::create_dir_all(state_dir)
            .with_context(|| format!("create state directory {}", state_dir.display()))?;
        // Anyone who can read the file can lock it, and so keep the node from starting.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        let mut locked = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(locked) => locked,
            Err((mut file, nix::errno::Errno::EWOULDBLOCK)) => {
                let mut pid = String::new();
                // The pid is only for the error message.
                let _ = file.read_to_string(&mut pid);
                bail!(
                    "a node with state directory {} is running (pid {}): stop it first",
                    state_dir.display(),
                    pid.trim()
                );
            }
            Err((_, error)) => {
                return Err(error).with_context(|| format!("lock {}", path.display()));
            }
        };
        let write = |file: &mut File| {
            file.set_len(0)?;
            file.rewind()?;
            writeln!(file, "{}", std::process::id())
        };
        // The pid is only for the error message above, and the disk may be full.
        if let Err(error) = write(&mut locked) {
            tracing::warn!(?path, %error, "failed to write the pid to the lock file");
        }
        Ok(Lock { _held: locked })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_lock_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let first = Lock::acquire(dir.path()).unwrap();
        let error = Lock::acquire(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains(&format!("pid {}", std::process::id())),
            "{error}"
        );
        drop(first);
        Lock::acquire(dir.path()).unwrap();
    }
}
