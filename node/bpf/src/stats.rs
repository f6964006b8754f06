//! Service stats, summed over all CPUs.

use std::collections::BTreeMap;

use skep_abi::{LATENCY_BUCKETS, NAME_SERVICE, latency_floor_us};

use crate::{Error, Inspector};

/// Stats of a service port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStatsRow {
    /// `namespace/name:port`. The stats of all its backend lists are summed.
    pub service: String,
    /// TCP connections, UDP sockets and translated flows.
    pub connections: u64,
    /// Refusals because there was no backend.
    pub refused: u64,
    /// Segments that clients retransmitted.
    pub retransmits: u64,
    /// Latency histogram of TCP connections: each bucket's lower bound in microseconds, and its
    /// count.
    pub latency: Vec<(u32, u64)>,
}

impl Inspector {
    /// Stats of all services that had clients on this node, sorted by name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn service_stats(&self) -> Result<Vec<ServiceStatsRow>, Error> {
        let names = self.names(NAME_SERVICE)?;
        let mut rows: BTreeMap<&str, ServiceStatsRow> = BTreeMap::new();
        for (id, per_cpu) in self.maps.stats.dump_per_cpu()? {
            let Some(name) = names.get(&id) else { continue };
            let name = port_name(name);
            let row = rows.entry(name).or_insert_with(|| ServiceStatsRow {
                service: name.to_owned(),
                connections: 0,
                refused: 0,
                retransmits: 0,
                latency: (0..LATENCY_BUCKETS).map(|bucket| (latency_floor_us(bucket), 0)).collect(),
            });
            for stats in per_cpu {
                row.connections += stats.connections;
                row.refused += stats.refused;
                row.retransmits += stats.retransmits;
                for ((_, sum), count) in row.latency.iter_mut().zip(stats.latency) {
                    *sum += u64::from(count);
                }
            }
        }
        Ok(rows.into_values().collect())
    }
}

/// The name of a service port without the part that tells its lists of backends apart.
pub(crate) fn port_name(list: &str) -> &str {
    list.split(" (").next().unwrap_or(list)
}
