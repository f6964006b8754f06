//! The backends that programs report as suspects, and the counters for least connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use aya::maps::{MapData, RingBuf};
use skep_abi::{BackendKey, CONNECTIONS, SUSPECTS};
use tokio::io::unix::AsyncFd;

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::inspect::balance::OpenConnections;
use crate::kernel::ring::{next_item, watch_ring};

/// Reads the backends that have accepted no connection for a while. There must be only one reader.
pub struct Suspects(AsyncFd<RingBuf<MapData>>);

/// The counting errors that the last [`Datapath::correct_connections`] has seen.
#[derive(Debug, Default)]
pub struct Drift(BTreeMap<BackendKey, i32>);

impl std::fmt::Debug for Suspects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Suspects").finish_non_exhaustive()
    }
}

impl Suspects {
    /// Waits for reports, and returns those that are there, at most a buffer's worth.
    ///
    /// # Errors
    /// The buffer cannot be polled.
    pub async fn next(&mut self) -> Result<BTreeSet<BackendKey>, Error> {
        loop {
            let mut ready = self
                .0
                .readable_mut()
                .await
                .context(|| "wait for suspect backends".to_owned())?;
            let reports = std::iter::from_fn(|| next_item(ready.get_inner_mut()));
            let reports: BTreeSet<_> = reports
                .take(SUSPECTS.entries as usize / size_of::<BackendKey>())
                .collect();
            if !reports.is_empty() {
                return Ok(reports);
            }
            ready.clear_ready();
        }
    }
}

impl Datapath {
    /// Opens the reports of suspects. Needs a Tokio runtime with I/O.
    ///
    /// # Errors
    /// The buffer cannot be mapped.
    pub fn suspects(&self) -> Result<Suspects, Error> {
        watch_ring(&self.pins, &SUSPECTS).map(Suspects)
    }

    /// Corrects `CONNECTIONS`, which drifts during an upgrade or while it is full, and
    /// deletes its unused entries. `count` is only called if there are entries.
    ///
    /// Connections come and go while they are counted. So only the part of an error that two calls
    /// in a row have seen is corrected.
    ///
    /// # Errors
    /// The map cannot be read or written, or `count` fails.
    pub fn correct_connections(
        &self,
        drift: &mut Drift,
        count: impl FnOnce() -> Result<OpenConnections, Error>,
    ) -> Result<(), Error> {
        let kernel = self.inspect();
        let former = std::mem::take(&mut drift.0);
        let table = &kernel.maps[CONNECTIONS];

        // Counting lists all sockets, and most nodes have no Service with least connections.
        if table.next_batch(&mut None)?.0.is_empty() {
            return Ok(());
        }

        let open = count()?;
        for (backend, entry) in table.dump()? {
            let end = SocketAddr::new(backend.addr.into(), backend.port.get());
            let actual = open
                .get(&backend.service)
                .and_then(|open| open.get(&end))
                .map_or(0, |open| open.counted.cast_signed());
            let error = entry.saturating_sub(actual);
            let before = former.get(&backend).copied();
            let lasting = before.map_or(0, |before| error.clamp(before.min(0), before.max(0)));

            // The backend has had no connection in two calls in a row.
            if (entry, actual, before) == (0, 0, Some(0)) {
                table.delete(&backend)?;
                continue;
            }
            if lasting != 0 {
                // Programs may have changed the entry since the dump.
                let current = table.get(&backend)?.unwrap_or(entry);
                table.put(&backend, &current.saturating_sub(lasting))?;
            }
            drift.0.insert(backend, error - lasting);
        }
        Ok(())
    }
}
