//! Session affinity entries.

use std::collections::HashMap;
use std::net::SocketAddr;

use skep_abi::{AFFINITY, NAME_SERVICE, SVC, Svc};
use skep_tables::client;

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::clock::now_ns;

const NS_PER_S: u64 = 1_000_000_000;

/// A client of a service with session affinity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AffinityRow {
    /// The address, or `netns COOKIE` inside the cluster.
    pub client: String,
    /// The service's name; empty if it has none.
    pub service: String,
    /// The service's id.
    pub service_id: u32,
    /// The client's last backend.
    pub backend: SocketAddr,
    /// Seconds until the affinity expires; 0 if it has.
    pub expires_s: u32,
}

impl Inspector {
    /// Session affinity entries, sorted by service.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn affinity(&self) -> Result<Vec<AffinityRow>, Error> {
        let names = self.names(NAME_SERVICE)?;
        let frontends = self.maps[SVC].dump()?.into_iter();
        let frontends: HashMap<u32, Svc> = frontends
            .map(|(_, frontend)| (frontend.affinity_id, frontend))
            .collect();
        let now = now_ns();
        let rows = self.maps[AFFINITY]
            .dump()?
            .into_iter()
            .map(|(key, affinity)| {
                let frontend = frontends.get(&key.service).copied().unwrap_or_default();
                let timeout = u64::from(frontend.affinity_timeout_s);
                // The port whose id the others share may be gone.
                let name = names.get(&key.service).or(names.get(&frontend.service));
                let silent = now.saturating_sub(affinity.used_ns) / NS_PER_S;
                AffinityRow {
                    client: client(&key.client),
                    service: name.cloned().unwrap_or_default(),
                    service_id: key.service,
                    backend: SocketAddr::new(affinity.addr.into(), affinity.port.get()),
                    expires_s: timeout.saturating_sub(silent) as u32,
                }
            });
        let mut rows: Vec<AffinityRow> = rows.collect();
        rows.sort_unstable_by(|a, b| (&a.service, &a.client).cmp(&(&b.service, &b.client)));
        Ok(rows)
    }
}
