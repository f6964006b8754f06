//! The unique name of this server in its cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::pki::write_private;

/// Identifies this server in Leases: the hostname and a random suffix. The first start writes it to
/// the state directory, so that a restarted server continues at once.
///
/// # Errors
/// The directory cannot be read or written.
pub(crate) fn server_id(state_dir: &Path) -> Result<String> {
    let path = state_dir.join("server-id");
    if !path.exists() {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").context("read the host name")?;
        write_private(
            &path,
            &format!("{}_{}\n", host.trim(), uuid::Uuid::new_v4()),
        )?;
    }
    let id = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    Ok(id.trim().to_owned())
}
