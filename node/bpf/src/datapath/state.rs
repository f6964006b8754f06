//! The state that a [`Datapath`](crate::Datapath) keeps under its lock.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use skep_abi::{
    BACKENDS, Backend, Config, ENDPOINTS, EndpointFlags, Ip, MAGLEV, MaglevRow, NAME_SERVICE, SVC,
};
use skep_netmodel::RemoteSpec;
use skep_tables::{Limits, Tables};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::sockets::RemovedBackend;
use crate::kernel::grace::GracePeriods;
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::sys;
use crate::loader::load::Programs;
use crate::loader::migrate::Migration;
use crate::loader::observer::Observer;
use crate::loader::uplink::InterfaceSpec;

/// What the daemon knows about the kernel's maps and programs.
#[derive(Debug)]
pub(super) struct State {
    pub(super) programs: Arc<Programs>,
    /// Set while programs still use maps of another layout.
    pub(super) migration: Option<Migration>,
    /// The link of the program that traces the kernel's drops.
    pub(super) tracer: Option<OwnedFd>,
    /// Set in [`crate::Phase::Observing`].
    pub(super) observer: Option<Observer>,
    pub(super) tables: Tables,
    /// Tracks which edits of `tables` all running programs have seen.
    pub(super) grace: GracePeriods,
    pub(super) rows: MappedRows<Backend>,
    pub(super) maglev: MappedRows<MaglevRow>,
    pub(super) config: Config,
    /// The current external interfaces.
    pub(super) interfaces: Vec<InterfaceSpec>,
    /// The node's addresses on the interfaces of chained pods.
    pub(super) gateways: Vec<IpAddr>,
    /// Policy enforcement by address. An endpoint may be selected before it exists.
    pub(super) enforced: HashMap<IpAddr, EndpointFlags>,
    /// The addresses of the chained pods that are translated per packet, once they are known.
    pub(super) per_packet: Option<HashSet<IpAddr>>,
    /// Whether the last write of policy is known to have been completed.
    pub(super) is_policy_settled: bool,
    /// The prefixes of the last [`Datapath::sync_remotes`].
    pub(super) remotes: Option<Vec<RemoteSpec>>,
    /// Backends that were removed since the last call of [`Datapath::take_removed_backends`].
    pub(super) removed_backends: HashSet<RemovedBackend>,
    /// The same for [`Datapath::take_draining_backends`].
    pub(super) draining_backends: HashSet<RemovedBackend>,
    /// Whether a UDP service has changed since the last call of [`Datapath::take_udp_changed`].
    pub(super) udp_changed: bool,
    /// Whether [`Datapath::check_orphans`] has to read the connection table.
    pub(super) may_have_orphans: bool,
    /// Service ids with addresses that they have listed. [`Datapath::check_orphans`] removes those
    /// that are still listed, or have no connection.
    pub(super) unlisted: HashSet<(u32, Ip)>,
}

impl State {
    /// Reads the state from the kernel.
    pub(super) fn restore(
        pins: &Pins,
        inspector: &Inspector,
        programs: Arc<Programs>,
        config: Config,
    ) -> Result<Self, Error> {
        // A list that was removed just before is not in the dump, but a program may still read it.
        sys::grace_period().context(|| "wait for a grace period".to_owned())?;
        let rows = MappedRows::open(pins, &BACKENDS, true)?;
        let maglev = MappedRows::open(pins, &MAGLEV, true)?;
        let maps = &inspector.maps;
        let limits = Limits {
            frontends: maps[SVC].capacity()?,
            rows: rows.len(),
            maglev: maglev.len(),
        };

        let endpoints = maps[ENDPOINTS].dump()?.into_iter();
        let enforced = endpoints
            .map(|(address, endpoint)| (address.into(), endpoint.flags & EndpointFlags::POLICY))
            .collect();
        let mut tables = Tables::restore(limits, &inspector.dump()?);
        tables.resume_ids(inspector.id_sequence(NAME_SERVICE)?);

        Ok(Self {
            programs,
            migration: None,
            tracer: None,
            observer: None,
            tables,
            grace: GracePeriods::default(),
            rows,
            maglev,
            config,
            interfaces: Vec::new(),
            enforced,
            is_policy_settled: false,
            remotes: None,
            gateways: Vec::new(),
            per_packet: None,
            removed_backends: HashSet::new(),
            draining_backends: HashSet::new(),
            may_have_orphans: true,
            unlisted: HashSet::new(),
            // The previous daemon may have left sockets parked.
            udp_changed: true,
        })
    }

    /// Goes on with larger copies of the service tables, without reading them.
    pub(super) fn enlarge(&mut self, pins: &Pins, inspector: &Inspector) -> Result<(), Error> {
        // Former programs that still run must not meet a frontend whose rows their maps lack.
        sys::grace_period().context(|| "wait for a grace period".to_owned())?;
        self.rows = MappedRows::open(pins, &BACKENDS, true)?;
        self.maglev = MappedRows::open(pins, &MAGLEV, true)?;
        self.tables.enlarge(Limits {
            frontends: inspector.maps[SVC].capacity()?,
            rows: self.rows.len(),
            maglev: self.maglev.len(),
        });
        Ok(())
    }

    /// Rereads the tables from the kernel, and keeps all other state.
    pub(super) fn reload(&mut self, pins: &Pins, inspector: &Inspector) -> Result<(), Error> {
        let fresh = Self::restore(pins, inspector, Arc::clone(&self.programs), self.config)?;
        self.tables = fresh.tables;
        self.grace = fresh.grace;
        self.rows = fresh.rows;
        self.maglev = fresh.maglev;
        self.may_have_orphans = true;
        Ok(())
    }
}
