//! `skep server --user`: drops root privileges.

use std::ffi::CString;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{AccessFlags, User, access, geteuid, initgroups, setgid, setuid};
use skep_server::{Options, Place, StoreOptions};

/// Changes the owner of the state directory, and switches all threads to that user.
pub(super) fn switch_to(name: &str, options: &Options) -> Result<()> {
    let state_dir = &options.state_dir;
    let user = User::from_name(name)?
        .with_context(|| format!("no such user; create it with: useradd --system {name}"))?;
    if geteuid() == user.uid {
        return Ok(());
    }
    ensure!(geteuid().is_root(), "only root can become another user");
    fs::create_dir_all(state_dir).with_context(|| format!("create {}", state_dir.display()))?;
    // Runs at every start, because joining and restoring write as root. Symlinks are not followed.
    let owner = format!("{}:{}", user.uid, user.gid);
    crate::subprocess::output(
        Command::new("chown")
            .args(["-R", "-h", "-P", &owner])
            .arg(state_dir.canonicalize()?),
    )?;
    initgroups(&CString::new(name)?, user.gid).context("set the supplementary groups")?;
    setgid(user.gid).context("set the group ID")?;
    setuid(user.uid).context("set the user ID")?;
    // Check now, instead of failing at the first backup.
    if let StoreOptions::Embedded(store) = &options.store
        && let Some(Place::Directory(dir)) = store.backup.as_ref().map(|schedule| &schedule.place)
    {
        let writable = fs::create_dir_all(dir).and_then(|()| Ok(access(dir, AccessFlags::W_OK)?));
        writable.with_context(|| {
            format!(
                "--backup-to is not writable; run: install -d -o {name} -m 700 {}",
                dir.display()
            )
        })?;
    }
    Ok(())
}
