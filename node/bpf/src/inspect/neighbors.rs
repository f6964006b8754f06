//! The node's neighbor table.

use skep_abi::CONFIG;

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::probe;
use crate::kernel::stack::{NeighborRow, neighbors};

impl Inspector {
    /// The neighbors to which programs and stack send packets, sorted by address.
    ///
    /// # Errors
    /// The calling thread is not in the node's network namespace, or the kernel returns an error.
    pub fn neighbors(&self) -> Result<Vec<NeighborRow>, Error> {
        self.require_node_netns()?;
        let mut rows = neighbors().context(|| "list neighbors".to_owned())?;
        rows.sort_unstable_by_key(|row| row.address);
        Ok(rows)
    }

    /// Fails unless the calling thread is in the node's network namespace.
    pub(crate) fn require_node_netns(&self) -> Result<(), Error> {
        let own = probe::netns_cookie()?;
        let config = self.maps[CONFIG].get(&0)?.unwrap_or_default();
        if config.netns_cookie == own {
            Ok(())
        } else {
            Err(Error::OtherNetns)
        }
    }
}
