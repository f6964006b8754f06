//! Ends and deletes tracked connections (ADR 327).
//!
//! User space only changes a row's status. Programs add and remove connections, so a daemon that is
//! killed leaves nothing half done.

use std::collections::HashSet;
use std::sync::atomic::Ordering::SeqCst;

use skep_abi::{CONNTRACK, CtEntry, CtRow, CtState, CtStatus, CtStatusFlags, PROTO_TCP};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::inspect::conntrack::ConnectionRow;
use crate::inspect::sockets::RemovedBackend;
use crate::kernel::mapped::MappedRows;
use crate::maps::is_row_of;

impl Inspector {
    /// Deletes connections, and returns how many still existed. It needs no daemon.
    ///
    /// # Errors
    /// The table cannot be written.
    pub fn delete_connections(&self, connections: &[ConnectionRow]) -> Result<usize, Error> {
        self.delete_entries(connections.iter().map(|one| one.entry))
    }

    /// As [`Inspector::delete_connections`], by the entries of their clients.
    pub(crate) fn delete_entries(
        &self,
        entries: impl Iterator<Item = CtEntry>,
    ) -> Result<usize, Error> {
        self.change(entries, deleted)
    }

    /// Ends TCP connections to removed backends, for clients whose sockets the hooks do not see.
    /// Their next packet gets a RST, unless [`crate::Datapath::check_orphans`] sends one first. UDP
    /// flows get another backend without this. Returns how many were ended.
    ///
    /// # Errors
    /// The table cannot be read or written.
    pub fn end_stale_flows(&self, gone: &HashSet<RemovedBackend>) -> Result<usize, Error> {
        if gone.iter().all(|one| one.proto != PROTO_TCP) {
            return Ok(0);
        }

        let mut stale = Vec::new();
        self.visit_connections(|_, entry @ CtEntry { to, service, .. }, _| {
            let backend = RemovedBackend {
                service: *service,
                addr: to.dst,
                port: to.dst_port,
                proto: to.proto,
            };
            stale.extend((to.proto == PROTO_TCP && backend.is_in(gone)).then_some(*entry));
        })?;

        self.change(stale.into_iter(), |status| CtStatus {
            flags: status.flags | CtStatusFlags::ENDED,
            ..status
        })
    }

    /// Changes the status of each connection that still exists. Returns how many did.
    fn change(
        &self,
        entries: impl Iterator<Item = CtEntry>,
        change: fn(CtStatus) -> CtStatus,
    ) -> Result<usize, Error> {
        let rows = MappedRows::open(&self.pins, &CONNTRACK, true)?;
        let is_changed = |entry: &CtEntry| change_status(&rows, entry, change);
        Ok(entries.filter(is_changed).count())
    }
}

/// Changes the status of a connection in writable rows. Returns whether it still existed.
pub(super) fn change_status(
    rows: &MappedRows<CtRow>,
    entry: &CtEntry,
    change: fn(CtStatus) -> CtStatus,
) -> bool {
    // The compare-and-swap fails if a program has reused the row meanwhile.
    let next = |bits| {
        Some(CtStatus::from_bits(bits))
            .filter(|old| is_row_of(*old, entry))
            .map(|old| change(old).to_bits())
    };
    entry.row < rows.len()
        && rows
            .word(entry.row, 0)
            .try_update(SeqCst, SeqCst, next)
            .is_ok()
}

pub(super) const fn deleted(status: CtStatus) -> CtStatus {
    CtStatus {
        state: CtState::DELETED,
        ..status
    }
}
