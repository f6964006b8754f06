//! The use of Services that scale to zero (ADR 353).

use std::collections::HashSet;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use netlink_packet_sock_diag::constants::TCP_SYN_SENT;
use netlink_packet_sock_diag::inet::StateFlags;
use skep_abi::{
    CT_ENDED, CT_TICK_BITS, CtKind, CtRow, CtState, LAST_USED, PROTO_TCP, PROTO_UDP, SOCK_ORIGIN, SockOrigin,
    last_used_row,
};
use skep_netmodel::ServiceSpec;
use skep_netmodel::sleep::Phase;
use skep_tables::{decode_phase, frontend_keys};

use crate::error::Context as _;
use crate::kernel::clock::now_ns;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sock_diag::Query;
use crate::kernel::stack::in_netns;
use crate::{Error, Inspector, WaitingPacket};

/// The states in which a client may still get data. Connected UDP sockets are established too.
const OPEN: StateFlags =
    StateFlags::SYN_SENT.union(StateFlags::ESTABLISHED).union(StateFlags::FIN_WAIT1).union(StateFlags::FIN_WAIT2);
/// A SYN that has no answer after one retransmission is taken for one that a policy drops.
const HANDSHAKE_US: u64 = 2_000_000;

/// The ids of the services that have connections.
#[derive(Debug, Default)]
pub struct InUse {
    /// A connection is established.
    pub open: HashSet<u32>,
    /// A recent SYN has no answer yet.
    pub connecting: HashSet<u32>,
}

impl InUse {
    fn add(&mut self, service: u32, syn_age_us: Option<u64>) {
        match syn_age_us {
            None => self.open.extend([service]),
            Some(..HANDSHAKE_US) => self.connecting.extend([service]),
            Some(_) => {}
        }
    }
}

/// When services were last used, by their ids.
#[derive(Debug)]
pub struct LastUsed(MappedRows<u64>);

impl LastUsed {
    /// The time since a connection was last opened, closed or answered, or else since the boot.
    pub fn idle(&self, service: u32) -> Duration {
        Duration::from_nanos(now_ns().saturating_sub(self.0.word(last_used_row(service), 0).load(Relaxed)))
    }

    /// Records a use.
    pub fn touch(&self, service: u32) {
        self.0.word(last_used_row(service), 0).store(now_ns(), Relaxed);
    }
}

impl Inspector {
    /// Opens `LAST_USED`.
    ///
    /// # Errors
    /// The map cannot be mapped.
    pub fn last_used(&self) -> Result<LastUsed, Error> {
        MappedRows::open(&self.pins, &LAST_USED, true).map(LastUsed)
    }

    /// The id of a service port, if the kernel has all its frontends in this phase.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn id_in_phase(&self, spec: &ServiceSpec, phase: Phase) -> Result<Option<u32>, Error> {
        // Frontends are written in order, so a failed write has missed the last. During an
        // upgrade, programs use other maps.
        let Some((key, _)) = frontend_keys(spec).max().filter(|_| !self.pins.has_former()) else { return Ok(None) };
        Ok(self.maps.services.get(&key)?.filter(|it| decode_phase(it) == Some(phase)).map(|it| it.service))
    }

    /// Whether a packet would wait again.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn still_waits(&self, packet: &WaitingPacket) -> Result<bool, Error> {
        Ok(self.maps.services.get(&packet.frontend)?.is_some_and(|it| it.service == packet.service && it.makes_wait()))
    }

    /// The services that have a connection through this node, from the calling thread's
    /// network namespace, those at `pods`, or outside. A connected UDP socket of the host is one,
    /// because no program sees its datagrams.
    ///
    /// # Errors
    /// The map cannot be read, or the kernel does not list its sockets.
    pub fn services_in_use(&self, pods: &[PathBuf]) -> Result<InUse, Error> {
        let mut used = InUse::default();
        self.visit_connections(|CtRow { status, .. }, entry, _| {
            let is_open =
                (CtState::SYN_SENT..=CtState::CLOSE_WAIT).contains(&status.state) && status.flags & CT_ENDED == 0;
            if entry.kind == CtKind::SERVICE && entry.to.proto != PROTO_UDP && is_open {
                let age_us = || now_ns().saturating_sub(u64::from(status.seen) << CT_TICK_BITS) / 1_000;
                used.add(entry.service, (status.state == CtState::SYN_SENT).then(age_us));
            }
        })?;
        let storage = self.pins.require_map(&SOCK_ORIGIN)?;
        let mut add = |proto| {
            let listed = Query { storage: Some(storage.as_fd()), ..Query::new(proto, OPEN) }.visit(|socket| {
                if let Some(origin) =
                    socket.storage::<SockOrigin>().filter(|it| it.backend != it.backend.wait_address())
                {
                    let age_us = || u64::from(((now_ns() / 1_000) as u32).wrapping_sub(origin.row));
                    used.add(origin.service, (socket.0.header.state == TCP_SYN_SENT).then(age_us));
                }
            });
            listed.context(|| "list sockets".to_owned())
        };
        add(PROTO_TCP)?;
        add(PROTO_UDP)?;
        pods.iter().try_for_each(|netns| in_netns(netns, || add(PROTO_TCP)).unwrap_or(Ok(())))?;
        Ok(used)
    }
}
