//! Service stats, summed over all CPUs.

use std::collections::BTreeMap;

use skep_abi::{
    LATENCY_BUCKETS, REASON_PORT_UNREACHABLE, REASON_RESET, REASON_UNANSWERED, RECENT, SVC_STATS,
    latency_floor_us,
};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::inspect::balance::OpenConnections;
use crate::inspect::selection::IsSelected;

/// Stats of a service port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStatsRow {
    /// `namespace/name:port`. The stats of all its backend lists are summed.
    pub service: String,
    /// The ids of these lists.
    pub ids: Vec<u32>,
    /// TCP connections, UDP sockets and translated flows.
    pub connections: u64,
    /// Refusals because there was no backend.
    pub refused: u64,
    /// Connections in the flow history that a backend has refused, or has not answered.
    pub failed: u64,
    /// Segments that clients retransmitted.
    pub retransmits: u64,
    /// SYNs that were answered with a cookie.
    pub cookies_sent: u64,
    /// Cookies that their clients have answered.
    pub cookies_accepted: u64,
    /// Backends that are ejected now.
    pub ejected: u32,
    /// Latency histogram of TCP connections: each bucket's lower bound in microseconds, and its
    /// count.
    pub latency: Vec<(u32, u64)>,
}

impl ServiceStatsRow {
    /// Its open TCP connections.
    pub fn open(&self, all: &OpenConnections) -> u64 {
        let of = |id: &u32| all.get(id).into_iter().flat_map(BTreeMap::values);
        self.ids
            .iter()
            .flat_map(of)
            .map(|open| u64::from(open.all))
            .sum()
    }
}

impl Inspector {
    /// Stats of all services that had clients on this node, sorted by name.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn service_stats(&self) -> Result<Vec<ServiceStatsRow>, Error> {
        self.select_service_stats(&|_| true)
    }

    /// The same for the selected service ports.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn select_service_stats(
        &self,
        is_selected: IsSelected<'_>,
    ) -> Result<Vec<ServiceStatsRow>, Error> {
        let mut dump = self.select_dump(is_selected)?;
        // Ejected backends are among those that are not active.
        self.load_lists(&mut dump, |frontend| frontend.terminating > 0)?;
        let names: BTreeMap<u32, &str> = dump
            .names
            .iter()
            .map(|(id, name)| (*id, name.as_str()))
            .collect();
        let ejected: BTreeMap<u32, u32> = dump
            .frontends
            .iter()
            .map(|(_, frontend)| (frontend.service, dump.ejected(frontend)))
            .collect();
        let mut rows: BTreeMap<&str, ServiceStatsRow> = BTreeMap::new();
        let counted = self.maps[SVC_STATS].select_per_cpu(|id| names.contains_key(id))?;
        let mut counted = BTreeMap::from_iter(counted);
        // A service with ejected backends is shown even if it has had no client here.
        for (id, _) in ejected.iter().filter(|(_, count)| **count > 0) {
            counted.entry(*id).or_default();
        }

        // The programs count a TCP connection only once it is established.
        let failed = self.failed_connections()?;
        for id in failed.keys() {
            counted.entry(*id).or_default();
        }

        for (id, per_cpu) in counted {
            let Some(name) = names.get(&id) else { continue };
            let name = port_name(name);
            let row = rows.entry(name).or_insert_with(|| ServiceStatsRow {
                service: name.to_owned(),
                ids: Vec::new(),
                connections: 0,
                refused: 0,
                failed: 0,
                retransmits: 0,
                cookies_sent: 0,
                cookies_accepted: 0,
                ejected: 0,
                latency: (0..LATENCY_BUCKETS)
                    .map(|bucket| (latency_floor_us(bucket), 0))
                    .collect(),
            });
            row.ids.push(id);
            row.failed += failed.get(&id).copied().unwrap_or(0);
            row.ejected = row.ejected.max(ejected.get(&id).copied().unwrap_or(0));
            for stats in per_cpu {
                row.connections += stats.connections;
                row.refused += stats.refused;
                row.retransmits += stats.retransmits;
                row.cookies_sent += stats.cookies_sent;
                row.cookies_accepted += stats.cookies_accepted;
                for ((_, sum), count) in row.latency.iter_mut().zip(stats.latency) {
                    *sum += u64::from(count);
                }
            }
        }
        Ok(rows.into_values().collect())
    }

    /// [`ServiceStatsRow::failed`], by service id.
    fn failed_connections(&self) -> Result<BTreeMap<u32, u64>, Error> {
        let reasons = [REASON_RESET, REASON_UNANSWERED, REASON_PORT_UNREACHABLE];
        let mut failed = BTreeMap::new();
        self.maps[RECENT].visit(|key, recent| {
            if recent.service != 0 && reasons.contains(&key.reason) {
                *failed.entry(recent.service).or_default() += u64::from(recent.count);
            }
        })?;
        Ok(failed)
    }
}

/// The name of a service port without the part that tells its lists of backends apart.
pub(crate) fn port_name(list: &str) -> &str {
    list.split(" (").next().unwrap_or(list)
}
