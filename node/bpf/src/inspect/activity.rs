//! The use of Services that scale to zero (ADR 353).

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use netlink_packet_sock_diag::constants::TCP_SYN_SENT;
use netlink_packet_sock_diag::inet::StateFlags;
use skep_abi::{
    CT_TICK_BITS, CtKind, CtRow, CtState, CtStatusFlags, ENDPOINTS, FlowVerdict, LAST_USED,
    PROTO_TCP, PROTO_UDP, RECENT, RECENT_GAP_ROW, RECENT_RATES, RemoteFlags, SOCK_ORIGIN, SVC,
    SockOrigin, last_used_row,
};
use skep_netmodel::ServiceSpec;
use skep_netmodel::sleep::Phase;
use skep_tables::{decode_phase, frontend_keys};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::waiting::WaitingPacket;
use crate::kernel::clock::now_ns;
use crate::kernel::interface::interface_index;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sock_diag::Query;
use crate::kernel::stack::in_netns;

/// The states in which a client may still get data. Connected UDP sockets are established too.
const OPEN: StateFlags = StateFlags::SYN_SENT
    .union(StateFlags::ESTABLISHED)
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::FIN_WAIT2);
/// A SYN that has no answer after one retransmission is assumed to be dropped by a policy.
const HANDSHAKE_US: u64 = 2_000_000;
const DNS_PORT: u16 = 53;

/// The ids of the services that have connections.
#[derive(Debug, Default)]
pub struct InUse {
    /// A connection is established.
    pub open: HashSet<u32>,
    /// A recent SYN has no answer yet.
    pub connecting: HashSet<u32>,
    /// A UDP socket of the host is connected to the wait address. [`Deliveries`] lacks its
    /// datagrams to local pods.
    pub diverted: HashSet<u32>,
}

/// When pods last exchanged a datagram that had passed the policies, by the flow history.
#[derive(Debug)]
pub struct Deliveries {
    last_ns: HashMap<IpAddr, u64>,
    /// The history may lack what is older.
    complete_since_ns: u64,
}

impl InUse {
    fn add(&mut self, service: u32, syn_age_us: Option<u64>) {
        match syn_age_us {
            None => self.open.extend([service]),
            Some(..HANDSHAKE_US) => self.connecting.extend([service]),
            // A policy probably drops this SYN, so it must not keep the Service awake.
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
        Duration::from_nanos(
            now_ns().saturating_sub(self.0.word(last_used_row(service), 0).load(Relaxed)),
        )
    }

    /// Records a use.
    pub fn touch(&self, service: u32) {
        self.0
            .word(last_used_row(service), 0)
            .store(now_ns(), Relaxed);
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
        let Some((key, _)) = frontend_keys(spec)
            .max()
            .filter(|_| !self.pins.has_former())
        else {
            return Ok(None);
        };
        Ok(self.maps[SVC]
            .get(&key)?
            .filter(|it| decode_phase(it) == Some(phase))
            .map(|it| it.service))
    }

    /// Whether a packet would wait again.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn still_waits(&self, packet: &WaitingPacket) -> Result<bool, Error> {
        Ok(self.maps[SVC]
            .get(&packet.frontend)?
            .is_some_and(|it| it.service == packet.service && it.makes_wait()))
    }

    /// Reads the flow history. Both ends of a flow count, because its entry has the direction of
    /// the first datagram. A pod's own DNS queries do not.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn deliveries(&self) -> Result<Deliveries, Error> {
        let history = &self.maps[RECENT];
        let mut entries = history.dump()?;
        let mut last_ns = HashMap::new();
        entries.sort_unstable_by_key(|(_, recent)| recent.time_ns);
        for (key, recent) in entries
            .iter()
            .filter(|(key, _)| key.verdict == FlowVerdict::FORWARDED && key.proto == PROTO_UDP)
        {
            last_ns.insert(IpAddr::from(key.dst), recent.time_ns);
            last_ns.extend(
                (key.port.get() != DNS_PORT).then(|| (IpAddr::from(key.src), recent.time_ns)),
            );
        }

        // The kernel evicts entries before the map is full, and only roughly by their age.
        let evicted_ns = entries
            .iter()
            .nth_back(history.capacity()? as usize / 2)
            .map_or(0, |(_, it)| it.time_ns);
        let gap = &self.maps[RECENT_RATES].get(&RECENT_GAP_ROW)?;

        // The row counts in minutes.
        let gap_ns = u64::from(gap.unwrap_or(0)).saturating_mul(60_000_000_000);
        Ok(Deliveries {
            last_ns,
            complete_since_ns: evicted_ns.max(gap_ns),
        })
    }

    /// For how long this node has certainly delivered no datagram to a backend. Zero unless the
    /// backend is in a pod network, since no node sees what others receive.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn undelivered(&self, deliveries: &Deliveries, backend: IpAddr) -> Result<Duration, Error> {
        // Only the backend's own node sees its datagrams.
        if self.maps[ENDPOINTS].get(&backend.into())?.is_some() {
            let last_ns = deliveries
                .last_ns
                .get(&backend)
                .copied()
                .unwrap_or(0)
                .max(deliveries.complete_since_ns);
            return Ok(Duration::from_nanos(now_ns().saturating_sub(last_ns)));
        }

        Ok(
            if !self
                .maps
                .remote_flags(backend.into())?
                .contains(RemoteFlags::PODS)
            {
                Duration::ZERO
            } else {
                Duration::MAX
            },
        )
    }

    /// The services that have a connection through this node, from the calling thread's
    /// network namespace, those at `pods`, or outside. A connected UDP socket of the host is one,
    /// because no program sees its datagrams. Each pod comes with the name of its host interface.
    ///
    /// # Errors
    /// The map cannot be read, or the sockets of the node or of a connected pod cannot be listed.
    pub fn services_in_use(&self, pods: &[(PathBuf, String)]) -> Result<InUse, Error> {
        let mut used = InUse::default();
        self.visit_connections(|CtRow { status, .. }, entry, _| {
            let is_open = (CtState::SYN_SENT..=CtState::CLOSE_WAIT).contains(&status.state)
                && !status.flags.contains(CtStatusFlags::ENDED);
            if entry.kind == CtKind::SERVICE && entry.to.proto != PROTO_UDP && is_open {
                let age_us =
                    || now_ns().saturating_sub(u64::from(status.seen) << CT_TICK_BITS) / 1_000;
                used.add(
                    entry.service,
                    (status.state == CtState::SYN_SENT).then(age_us),
                );
            }
        })?;

        let storage = self.pins.require_map(&SOCK_ORIGIN)?;
        let mut add = |proto| {
            let listed = Query {
                storage: Some(storage.as_fd()),
                ..Query::new(proto, OPEN)
            }
            .visit(|socket| {
                let Some(origin) = socket.storage::<SockOrigin>() else {
                    return;
                };
                if origin.backend == origin.backend.wait_address() {
                    used.diverted
                        .extend((proto == PROTO_UDP).then_some(origin.service));
                } else {
                    let now_us = || (now_ns() / 1_000) as u32;
                    let age_us = || u64::from(origin.transport.connect().age_us(now_us()));
                    used.add(
                        origin.service,
                        (socket.0.header.state == TCP_SYN_SENT).then(age_us),
                    );
                }
            });
            listed.context(|| "list sockets".to_owned())
        };

        add(PROTO_TCP)?;
        add(PROTO_UDP)?;
        for (netns, interface) in pods {
            // A namespace that has ended takes its interface with it.
            if in_netns(netns, || add(PROTO_TCP)).transpose()?.is_none()
                && interface_index(interface).is_ok()
            {
                let error = io::Error::other("cannot enter the network namespace");
                return Err(error).context(|| format!("list the sockets in {}", netns.display()));
            }
        }
        Ok(used)
    }
}
