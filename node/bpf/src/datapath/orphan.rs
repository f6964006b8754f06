//! Ends TCP connections that have lost an end, and tells the other end (ADR 373).
//!
//! An orphan is a connection whose backend has left its Service, or whose Service is gone. It may
//! still work, so it gets keepalive probes. Its row counts those that have no answer, so a new
//! daemon goes on where the last one has stopped.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use skep_abi::{
    CT_TICK_BITS, CtEntry, CtKind, CtPeerFlags, CtRow, CtState, CtStatusFlags, ENDPOINTS, Ip, Mac,
    PROTO_TCP,
};
use skep_logic::is_closed;

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::clock::{now_ns, ticks};
use crate::kernel::interface::mac_addresses;
use crate::kernel::segment::{ResetSender, probe_frame};

/// Probes in one call. The others follow in later calls.
const PROBES_MAX: usize = 4_096;
/// An orphan whose backend has answered is probed this many times less often.
const ANSWERED_FACTOR: u32 = 3;

/// What [`Datapath::check_orphans`] has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckedOrphans {
    /// Connections whose backend got a probe.
    pub probed: usize,
    /// Connections that were reset and deleted.
    pub reset: usize,
}

/// A TCP connection that is not closed.
struct Connection {
    row: CtRow,
    entry: CtEntry,
}

/// What an orphan needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Wait,
    Probe,
    Reset,
}

impl Datapath {
    /// Probes idle orphans. Resets those that have not answered three times, and the connections
    /// that [`Inspector::end_stale_flows`] has ended. A backend has `patience` for each answer. Call
    /// it in the node's network namespace.
    ///
    /// # Errors
    /// A map cannot be read, or no socket can be opened.
    pub fn check_orphans(&self, patience: Duration) -> Result<CheckedOrphans, Error> {
        let mut orphans = self.find_orphans()?;
        if orphans.is_empty() {
            return Ok(CheckedOrphans::default());
        }
        // Those that have missed a probe come first, and then those that are idle the longest.
        orphans.sort_by_key(|it| (Reverse(it.unanswered()), it.row.status.seen));

        let kernel = self.inspect();
        let now = ticks(now_ns());
        let patience = u32::try_from(patience.as_nanos() >> CT_TICK_BITS).unwrap_or(u32::MAX);
        let due = |action| {
            let all = orphans.iter();
            all.filter(move |it| it.plan(now, patience) == action)
        };

        let macs = mac_addresses()?;
        let mut probed = 0;
        for orphan in due(Action::Probe).take(PROBES_MAX) {
            probed += usize::from(self.probe(&kernel, orphan, &macs)?);
        }

        let mut sender = ResetSender::default();
        for orphan in due(Action::Reset) {
            orphan.reset_client(&mut sender)?;
            // A backend that still runs would keep its socket, whose port is soon used again.
            orphan.reset_server(&mut sender)?;
        }
        let reset = kernel.delete_entries(due(Action::Reset).map(|it| it.entry))?;
        Ok(CheckedOrphans { probed, reset })
    }

    /// Resets the other ends of a local pod's TCP connections, unless the pod has closed them.
    /// Returns how many. Call it in the node's network namespace, before
    /// [`Datapath::remove_endpoint`].
    ///
    /// # Errors
    /// A map cannot be read, or no socket can be opened.
    pub fn reset_peers(&self, addresses: &[IpAddr]) -> Result<usize, Error> {
        let is_pod = |address: Ip| addresses.contains(&address.into());
        let has_pod =
            |row: &CtRow, entry: &CtEntry| is_pod(row.original.src) || is_pod(entry.to.dst);

        let mut sender = ResetSender::default();
        let mut reset = 0;
        for connection in open_connections(&self.inspect(), has_pod)? {
            let is_server = is_pod(connection.entry.to.dst);
            // After the pod's FIN, a RST could discard data that the other end has not read yet.
            if !connection.has_numbers() || !connection.is_sending(is_server) {
                continue;
            }
            if is_server {
                connection.reset_client(&mut sender)?;
            } else {
                connection.reset_server(&mut sender)?;
            }
            reset += 1;
        }
        Ok(reset)
    }

    /// Reads the whole table, but only while there are orphans, or after a backend was removed.
    fn find_orphans(&self) -> Result<Vec<Connection>, Error> {
        let mut state = self.state();
        // During a migration, the tables are incomplete.
        if state.migration.is_some() || !std::mem::take(&mut state.may_have_orphans) {
            return Ok(Vec::new());
        }
        let services = state.tables.services();
        let names: HashMap<_, _> = services.map(|(name, id)| (id, name.to_owned())).collect();
        drop(state);

        let mut listed = HashMap::new();
        let found = open_connections(&self.inspect(), |row, entry| {
            let addresses = || match names.get(&entry.service) {
                Some(name) => self.state().tables.backend_addresses(name),
                None => HashSet::new(),
            };
            entry.kind == CtKind::SERVICE
                && (row.status.flags.contains(CtStatusFlags::ENDED)
                    || !listed
                        .entry(entry.service)
                        .or_insert_with(addresses)
                        .contains(&entry.to.dst))
        });
        self.state().may_have_orphans |= !found.as_ref().is_ok_and(Vec::is_empty);
        found
    }

    /// Lets a keepalive arrive as if the client had sent it. It takes the connection's own path, so
    /// no policy or firewall can mistake it. Returns `false` if the client's interface is unknown.
    fn probe(
        &self,
        kernel: &Inspector,
        orphan: &Connection,
        macs: &HashMap<u32, Mac>,
    ) -> Result<bool, Error> {
        let original = &orphan.row.original;
        let (ifindex, from) = match orphan.entry.ifindex {
            0 => match kernel.maps[ENDPOINTS].get(&original.src)? {
                Some(pod) => (pod.ifindex, pod.pod_mac),
                None => return Ok(false),
            },
            ifindex => (ifindex, Mac::default()),
        };

        // The byte is so old that the backend takes nothing from the segment, and only answers it.
        let [client, server] = orphan.row.windows.peers;
        let numbers = [server.ack.wrapping_sub(2), client.ack];
        let to = macs.get(&ifindex).copied().unwrap_or_default();
        let frame = probe_frame([from, to], original, numbers, client.window);
        // The interface may be gone or down.
        Ok(self.receive(frame, ifindex, false).is_ok())
    }
}

impl Connection {
    fn plan(&self, now: u32, patience: u32) -> Action {
        let status = self.row.status;
        let idle = now.saturating_sub(status.seen);
        if !self.has_numbers() {
            Action::Wait
        } else if status.flags.contains(CtStatusFlags::ENDED) {
            Action::Reset
        } else if status.state != CtState::ESTABLISHED || idle <= patience {
            // Other states soon expire, which the answers to probes would prevent.
            Action::Wait
        } else if !status.flags.can_count_unanswered(false) {
            Action::Reset
        } else if self.unanswered() > 0 || idle > patience.saturating_mul(ANSWERED_FACTOR) {
            Action::Probe
        } else {
            Action::Wait
        }
    }

    fn unanswered(&self) -> u8 {
        self.row.status.flags.unanswered(false)
    }

    /// Whether the sequence numbers of both ends are known. Without them, no end accepts a segment.
    fn has_numbers(&self) -> bool {
        let mut peers = self.row.windows.peers.iter();
        peers.all(|peer| peer.flags.contains(CtPeerFlags::KNOWN))
    }

    /// Whether the server, or the client, has not sent its FIN.
    fn is_sending(&self, is_server: bool) -> bool {
        let status = self.row.status;
        match status.state {
            CtState::ESTABLISHED | CtState::UNACKNOWLEDGED => true,
            CtState::FIN_WAIT | CtState::CLOSE_WAIT => {
                status.flags.contains(CtStatusFlags::BY_SERVER) != is_server
            }
            _ => false,
        }
    }

    /// The client expects the number that it has acknowledged, or that after the server's last byte.
    fn reset_client(&self, sender: &mut ResetSender) -> Result<(), Error> {
        let [client, server] = self.row.windows.peers;
        sender
            .send(&self.row.original.reversed(), [client.ack, server.end])
            .context(|| "open a raw socket".to_owned())
    }

    fn reset_server(&self, sender: &mut ResetSender) -> Result<(), Error> {
        let [client, server] = self.row.windows.peers;
        sender
            .send(&self.entry.to, [server.ack, client.end])
            .context(|| "open a raw socket".to_owned())
    }
}

fn open_connections(
    kernel: &Inspector,
    mut is_wanted: impl FnMut(&CtRow, &CtEntry) -> bool,
) -> Result<Vec<Connection>, Error> {
    let mut found = Vec::new();
    kernel.visit_connections(|&row, &entry, _| {
        let is_open = row.original.proto == PROTO_TCP && !is_closed(row.status.state);
        if is_open && is_wanted(&row, &entry) {
            found.push(Connection { row, entry });
        }
    })?;
    Ok(found)
}
