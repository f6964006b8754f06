//! A node's datapath.

pub(crate) mod address;
pub(crate) mod announce;
pub(crate) mod balance;
pub(crate) mod debug;
pub(crate) mod endpoint;
pub(crate) mod policy;
pub(crate) mod pool;
pub(crate) mod remote;
pub(crate) mod report;
pub(crate) mod reported;
pub(crate) mod route_mtu;
pub(crate) mod sweep;
pub(crate) mod takeover;
pub(crate) mod wait;
pub(crate) mod watch;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::fcntl::Flock;
use parking_lot::{Mutex, RwLock};
use skep_abi::{
    ABI_VERSION, BACKENDS, Backend, CONFIG, CONNTRACK, Config, ConfigFlags, ENDPOINTS,
    EndpointFlags, Ip, MAGLEV, MaglevRow, NAME_SERVICE, NAMES, Name, NameKey, OVERLAY_VNI,
    ROUND_ROBIN, SVC, SVC_STATS, WRITES,
};
use skep_netmodel::{Change, Edit, RemoteSpec, ServiceSpec};
use skep_tables::{Difference, Full, Limits, Order, Plan, Tables};

use crate::datapath::reported::Reports;
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::sockets::RemovedBackend;
use crate::kernel::clsact::Clsact;
use crate::kernel::grace::GracePeriods;
use crate::kernel::interface::interface_index;
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::{probe, sys};
use crate::loader::load::Programs;
use crate::loader::migrate::{Migration, TableSet};
use crate::loader::options::{Options, Sizes};
use crate::loader::tracepoint::trace_drops;
use crate::loader::uplink::InterfaceSpec;
use crate::loader::xdp::Xdp;
use crate::loader::{attach, grow, uplink};

#[expect(
    clippy::disallowed_types,
    reason = "after a panic, the state is read from the kernel again"
)]
type PoisoningMutex<T> = std::sync::Mutex<T>;

/// A node's attached datapath. The programs keep running when this is dropped.
#[derive(Debug)]
pub struct Datapath {
    pub(crate) pins: Pins,
    pub(crate) attach_points: AttachPoints,
    sizes: Sizes,
    /// Locked after `state`, if both are.
    inspector: RwLock<Arc<Inspector>>,
    state: PoisoningMutex<State>,
    /// Held during a policy transaction, and taken before `state`.
    pub(crate) policy_writer: Mutex<()>,
    reports: Reports,
    following: Arc<AtomicBool>,
    _lock: Flock<File>,
}

/// Attach points, except for interfaces that come and go.
#[derive(Debug)]
pub(crate) struct AttachPoints {
    cgroup: PathBuf,
    pub(crate) overlay: Option<u32>,
    wireguard: Vec<u32>,
    pub(crate) xdp: Xdp,
    /// While it is set, nothing is attached.
    is_detached: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) programs: Arc<Programs>,
    /// Set while programs still use maps of another layout.
    pub(crate) migration: Option<Migration>,
    /// The link of the program that traces the kernel's drops.
    tracer: Option<OwnedFd>,
    tables: Tables,
    /// For the edits of `tables`.
    grace: GracePeriods,
    rows: MappedRows<Backend>,
    maglev: MappedRows<MaglevRow>,
    pub(crate) config: Config,
    /// The current external interfaces.
    pub(crate) interfaces: Vec<InterfaceSpec>,
    /// Flags by address. Endpoints may get them before they exist.
    pub(crate) enforced: HashMap<IpAddr, EndpointFlags>,
    /// Whether the last write of policy is known to have been completed.
    pub(crate) is_policy_settled: bool,
    /// The prefixes of the last [`Datapath::sync_remotes`].
    remotes: Option<Vec<RemoteSpec>>,
    /// Backends that were removed since the last call of [`Datapath::take_removed_backends`].
    removed_backends: HashSet<RemovedBackend>,
    /// Whether a UDP service has changed since the last call of [`Datapath::take_udp_changed`].
    udp_changed: bool,
}

/// Cost of a change of the tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Entries written or deleted.
    pub ops: usize,
    /// Of these, backends.
    pub rows: usize,
    /// Of these, frontends.
    pub frontends: usize,
    /// Time until the last service was written.
    pub took: Duration,
}

impl Datapath {
    /// Starts the datapath, or takes over the running one. Call it in the node's network namespace.
    /// If an earlier version has left maps of another layout, its programs keep using them until
    /// services, prefixes and policies were synchronised once.
    ///
    /// # Errors
    /// The host lacks a feature, which the error names, or another daemon serves the node.
    pub fn open(options: &Options) -> Result<Self, Error> {
        Self::start(options, |pins| {
            Programs::load(pins, &options.sizes, options.foreign_pods)
        })
    }

    pub(crate) fn start(
        options: &Options,
        load: impl FnOnce(&Pins) -> Result<Programs, Error>,
    ) -> Result<Self, Error> {
        probe::probe_host(&options.cgroup)?;
        let mut pins = Pins::new(&options.pin_dir);
        if options.prefers_clsact || !probe::has_tcx() {
            pins.clsact = Some(Arc::new(
                Clsact::open().context(|| "open a netlink socket".to_owned())?,
            ));
        }
        let lock = pins.ensure()?;
        let views = [TableSet::Services, TableSet::Remotes, TableSet::Policy];
        let migration = Migration::begin(
            &pins,
            &options.sizes,
            if options.foreign_pods {
                &views[..1]
            } else {
                &views
            },
        )?;
        let programs = load(&pins)?;
        // An earlier daemon may have been killed during a write.
        MappedRows::open(&pins, &WRITES, true)?.store(0, &[0_u64]);
        let inspector = Inspector::open(&options.pin_dir)?;
        let attach_points = AttachPoints {
            cgroup: options.cgroup.clone(),
            overlay: options
                .overlay
                .as_deref()
                .map(interface_index)
                .transpose()?,
            wireguard: attach::wireguard_interfaces(),
            xdp: options.xdp,
            is_detached: (options.starts_detached && pins.links()?.is_empty()).into(),
        };
        let config = write_config(&inspector, options, &attach_points)?;
        let tracer = trace_drops(&pins, &programs)?;
        let state = State {
            migration,
            tracer,
            ..State::restore(&pins, &inspector, Arc::new(programs), config)?
        };
        if state.migration.is_none() {
            attach_points.attach(&pins, &state.programs)?;
        }
        Ok(Self {
            pins,
            attach_points,
            sizes: options.sizes,
            inspector: RwLock::new(Arc::new(inspector)),
            state: PoisoningMutex::new(state),
            policy_writer: Mutex::default(),
            reports: Reports::default(),
            following: Arc::default(),
            _lock: lock,
        })
    }

    /// Applies changes of services.
    ///
    /// # Errors
    /// A map is full and cannot grow; then nothing has changed. Or a write fails; then services may
    /// be in their old or new state, and the changes can be applied again.
    pub fn apply_services(&self, changes: &[Change]) -> Result<Applied, Error> {
        self.edit_services(changes, &[])
    }

    /// Applies changes of services, with fewer writes for those that `edits` describe.
    ///
    /// # Errors
    /// As for [`Datapath::apply_services`].
    pub fn edit_services(&self, changes: &[Change], edits: &[Edit]) -> Result<Applied, Error> {
        self.apply_plan(|state| {
            state
                .tables
                .plan_edits(changes, edits, state.grace.settled())
        })
    }

    /// Replaces all services in the kernel with these.
    ///
    /// # Errors
    /// As for [`Datapath::apply_services`].
    pub fn sync_services<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ServiceSpec>,
    ) -> Result<Applied, Error> {
        let specs: Vec<&ServiceSpec> = specs.into_iter().collect();
        let applied = self.apply_plan(|state| state.tables.plan_full(specs.iter().copied()))?;
        self.complete(TableSet::Services)?;
        Ok(applied)
    }

    /// As [`Datapath::sync_services`], but first rereads the kernel's tables, which another process
    /// may have changed.
    ///
    /// # Errors
    /// As for [`Datapath::apply_services`].
    pub fn repair_services<'a>(
        &self,
        specs: impl IntoIterator<Item = &'a ServiceSpec>,
    ) -> Result<Applied, Error> {
        self.state().reload(&self.pins, &self.inspect())?;
        self.sync_services(specs)
    }

    /// Third-party programs at our socket hooks for the node and its pods.
    ///
    /// # Errors
    /// The kernel does not list its programs.
    pub fn verify_sockets(&self) -> Result<Vec<Difference>, Error> {
        self.inspect().verify_sockets(&self.attach_points.cgroup)
    }

    /// Third-party programs at the hooks of this datapath, as `NAME at HOOK`.
    ///
    /// # Errors
    /// The kernel does not list its programs.
    pub fn other_programs(&self) -> Result<Vec<String>, Error> {
        self.inspect().other_programs(&self.attach_points.cgroup)
    }

    /// Reattaches every missing program.
    ///
    /// # Errors
    /// The kernel rejects a program.
    pub fn repair_programs(&self) -> Result<(), Error> {
        let state = self.state();
        // During a migration, the programs of the earlier version stay in use.
        if state.migration.is_some() {
            return Ok(());
        }
        self.attach_points.attach(&self.pins, &state.programs)?;
        self.attach_points.attach_uplinks(&self.pins, &state)?;
        let pods: HashSet<u32> = self
            .inspect()
            .endpoints()?
            .into_iter()
            .map(|row| row.ifindex)
            .collect();
        pods.into_iter()
            .try_for_each(|ifindex| attach::attach_pod(&self.pins, &state.programs, ifindex))?;
        drop(state);
        self.repair_wait_device()
    }

    /// Sets whether packets for pods need a route lookup, because the host has routing rules, or
    /// routes that override Skep's.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_custom_routing(&self, on: bool) -> Result<(), Error> {
        self.set_flag(ConfigFlags::CUSTOM_ROUTING, on)
    }

    fn set_flag(&self, flag: ConfigFlags, on: bool) -> Result<(), Error> {
        let mut state = self.state();
        state.config.flags.set(flag, on);
        self.inspect().maps[CONFIG].put(&0, &state.config)
    }

    /// Backends that services have lost since the last call, for [`Inspector::end_stale_flows`],
    /// [`Inspector::destroy_stale_sockets`] and [`Inspector::stale_udp_sockets`].
    pub fn take_removed_backends(&self) -> HashSet<RemovedBackend> {
        std::mem::take(&mut self.state().removed_backends)
    }

    /// Whether a UDP service has changed since the last call, so that sockets may be stale.
    pub fn take_udp_changed(&self) -> bool {
        std::mem::take(&mut self.state().udp_changed)
    }

    /// The kernel's maps. When a map grows, later calls return the new one.
    pub fn inspect(&self) -> Arc<Inspector> {
        Arc::clone(&self.inspector.read())
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        // After a panic, `with_growth` reloads the tables from the kernel before it uses them.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks a set of tables as complete. After the last, all programs are replaced and use the new
    /// maps.
    pub(crate) fn complete(&self, tables: TableSet) -> Result<(), Error> {
        let mut state = self.state();
        let is_filled = state
            .migration
            .as_mut()
            .is_some_and(|migration| migration.fill(tables));
        let Some(migration) = state.migration.as_ref().filter(|_| is_filled) else {
            return Ok(());
        };
        migration.switch(&self.pins, &state.programs, || {
            // From now on, a new daemon adopts the new maps.
            self.pins.forget_former()?;
            self.attach_points
                .attach_interfaces(&self.pins, &state.programs)?;
            self.attach_points.attach_uplinks(&self.pins, &state)
        })?;
        // The new socket programs may leave more flows to the packet programs, which refuse new
        // ones during the switch.
        self.attach_points
            .attach_sockets(&self.pins, &state.programs)?;
        attach::forget_others(&self.pins, &state.programs)?;
        // Programs have written to the old maps until they were replaced.
        migration.copy_former(&self.pins)?;
        state.migration = None;
        tracing::info!(abi = ABI_VERSION, "replaced programs; new maps are in use");
        Ok(())
    }

    fn apply_plan(
        &self,
        plan: impl Fn(&mut State) -> Result<Plan, Full>,
    ) -> Result<Applied, Error> {
        let start = Instant::now();
        let plan = self.with_growth(|state, inspector| {
            let plan = match plan(state) {
                Err(_) if state.tables.retired_rows() > 0 => {
                    reclaim(&mut state.tables)?;
                    plan(state)?
                }
                planned => planned?,
            };
            if let Err(error) = write(state, inspector, &plan) {
                state.reload(&self.pins, inspector)?;
                return Err(error);
            }
            state.grace.written(state.tables.edits());
            let removed = |&Backend {
                               service,
                               addr,
                               port,
                               proto,
                               ..
                           }: &Backend| RemovedBackend {
                service,
                addr,
                port,
                proto,
            };
            state
                .removed_backends
                .extend(plan.removed_backends.iter().map(removed));
            state.udp_changed |= plan.affects_udp();
            Ok(plan)
        })?;
        Ok(Applied {
            ops: plan.ops(),
            rows: plan.rows.iter().map(|(_, list)| list.len()).sum(),
            frontends: plan.frontends.len() + plan.removed_frontends.len(),
            took: start.elapsed(),
        })
    }

    /// Repeats `attempt` and enlarges the map that is full, until it succeeds.
    pub(crate) fn with_growth<T>(
        &self,
        mut attempt: impl FnMut(&mut State, &Inspector) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut state = self.state();
        if self.state.is_poisoned() {
            state.reload(&self.pins, &self.inspect())?;
            self.state.clear_poison();
        }
        loop {
            match attempt(&mut state, &self.inspect()) {
                Err(Error::Full(full)) => self.grow(&mut state, full)?,
                outcome => return outcome,
            }
        }
    }

    /// Replaces a full map by a larger one, under traffic. Packets see the old map or a complete
    /// copy. All programs are loaded again, which takes as long as at the start.
    pub(crate) fn grow(&self, state: &mut State, full: Full) -> Result<(), Error> {
        let start = Instant::now();
        let entries = grow::replace(&self.pins, &self.inspect().maps, full.clone())?;
        let capacity = self.inspect().maps[NAMES].capacity()?;
        let needed = state.tables.last_id();
        let names = (needed >= capacity && full.map != NAMES.name).then_some(Full {
            map: NAMES.name,
            capacity,
            needed,
        });
        // Loading takes most of the time. If one of these fails, the next attempt reports it.
        for other in state.tables.take_also_full().into_iter().chain(names) {
            if let Ok(to) = grow::replace(&self.pins, &self.inspect().maps, other.clone()) {
                tracing::info!(
                    map = other.map,
                    from = other.capacity,
                    to,
                    "resized full map"
                );
            }
        }
        let programs = Programs::load(
            &self.pins,
            &self.sizes,
            state.config.flags.contains(ConfigFlags::FOREIGN),
        )?;
        if state.migration.is_none() {
            self.attach_points.attach(&self.pins, &programs)?;
        }
        let inspector = Arc::new(Inspector::open(self.pins.dir())?);
        *self.inspector.write() = Arc::clone(&inspector);
        state.programs = Arc::new(programs);
        state.reload(&self.pins, &inspector)?;
        if state.tracer.take().is_some() {
            state.tracer = trace_drops(&self.pins, &state.programs)?;
        }
        let took_ms = start.elapsed().as_millis();
        tracing::info!(
            map = full.map,
            from = full.capacity,
            to = entries,
            took_ms,
            "resized full map"
        );
        Ok(())
    }
}

impl AttachPoints {
    /// Attaches all programs, or replaces those that are attached.
    pub(crate) fn attach(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        self.attach_sockets(pins, programs)?;
        self.attach_interfaces(pins, programs)
    }

    fn attach_sockets(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        if self.is_detached.load(Relaxed) {
            Ok(())
        } else {
            attach::attach_cgroup(pins, programs, &self.cgroup)
        }
    }

    fn attach_interfaces(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        attach::adopt_links(pins, programs)?;
        self.wireguard
            .iter()
            .try_for_each(|&ifindex| attach::attach_wireguard(pins, programs, ifindex))?;
        attach::attach_overlay(pins, programs, self.overlay)
    }

    pub(crate) fn attach_uplinks(&self, pins: &Pins, state: &State) -> Result<(), Error> {
        if self.is_detached.load(Relaxed) {
            return Ok(());
        }
        uplink::attach(
            pins,
            &state.programs,
            &state.interfaces,
            self.xdp,
            self.overlay.is_some(),
        )
    }
}

impl State {
    /// Reads the state from the kernel.
    fn restore(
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
        let tables = Tables::restore(limits, &inspector.dump()?);
        let (interfaces, remotes, removed_backends) = Default::default();
        // The previous daemon may have left sockets parked.
        let udp_changed = true;
        Ok(Self {
            programs,
            migration: None,
            tracer: None,
            tables,
            grace: GracePeriods::default(),
            rows,
            maglev,
            config,
            interfaces,
            enforced,
            is_policy_settled: false,
            remotes,
            removed_backends,
            udp_changed,
        })
    }

    /// Rereads the tables from the kernel, and keeps all other state.
    fn reload(&mut self, pins: &Pins, inspector: &Inspector) -> Result<(), Error> {
        let fresh = Self::restore(pins, inspector, Arc::clone(&self.programs), self.config)?;
        (self.tables, self.grace, self.rows, self.maglev) =
            (fresh.tables, fresh.grace, fresh.rows, fresh.maglev);
        Ok(())
    }
}

/// Writes the fields of a plan in their order.
fn write(state: &mut State, inspector: &Inspector, plan: &Plan) -> Result<(), Error> {
    let maps = &inspector.maps;
    let key = |id| NameKey {
        kind: NAME_SERVICE,
        id,
    };

    // In batches, because each name is padded to 256 bytes.
    for names in plan.names.chunks(1_024) {
        maps[NAMES].put_all(&Vec::from_iter(
            names.iter().map(|(id, name)| (key(*id), Name::new(name))),
        ))?;
    }
    // The id may have belonged to another service, whose stats must not carry over.
    for (id, _) in &plan.names {
        maps[SVC_STATS].delete(id)?;
    }
    for (base, list) in &plan.rows {
        state.rows.store(*base, list);
    }
    for (base, table) in &plan.tables {
        state.maglev.store(*base, table);
    }

    let put = |order| -> Result<(), Error> {
        for changes in plan.service_maps_at(order) {
            maps.raw(changes.map).put_entries(&changes.written)?;
        }
        Ok(())
    };
    put(Order::BeforeFrontends)?;
    maps[SVC].put_all(&plan.frontends)?;
    put(Order::AfterFrontends)?;

    let delete = |order| -> Result<(), Error> {
        for changes in plan.service_maps_at(order) {
            for key in &changes.removed {
                maps.raw(changes.map).delete(key)?;
            }
        }
        Ok(())
    };
    delete(Order::AfterFrontends)?;
    maps[SVC].delete_all(&plan.removed_frontends)?;
    delete(Order::BeforeFrontends)?;

    let unnamed: Vec<_> = plan.removed_names.iter().map(|&id| key(id)).collect();
    for key in unnamed {
        maps[NAMES].delete(&key)?;
        maps[SVC_STATS].delete(&key.id)?;
        maps[ROUND_ROBIN].delete(&key.id)?;
    }
    Ok(())
}

/// Waits until no program can read retired ranges, and frees them.
fn reclaim(tables: &mut Tables) -> Result<(), Error> {
    sys::grace_period().context(|| "wait for a grace period".to_owned())?;
    tables.grace_passed();
    Ok(())
}

fn write_config(
    inspector: &Inspector,
    options: &Options,
    attach_points: &AttachPoints,
) -> Result<Config, Error> {
    let node_ports = &options.node_ports;
    let nat_ports = &options.nat_ports;
    let first = |addresses: &[IpAddr], v4: bool| {
        addresses
            .iter()
            .find(|one| one.is_ipv4() == v4)
            .map_or(Ip::NONE, |&one| one.into())
    };
    let current = inspector.maps[CONFIG].get(&0)?.unwrap_or_default();
    let kept = ConfigFlags::CUSTOM_ROUTING
        | ConfigFlags::DEBUG
        | ConfigFlags::EGRESS
        | ConfigFlags::NODE_POLICY
        | (ConfigFlags::DRAINING | ConfigFlags::JOINING).when(options.starts_detached);
    let flags = (current.flags & kept)
        | ConfigFlags::ENCRYPTED.when(options.requires_encryption)
        | ConfigFlags::MIXED_ROUTING.when(options.has_mixed_routing)
        | ConfigFlags::DETACHED.when(attach_points.is_detached.load(Relaxed))
        | (ConfigFlags::FOREIGN | ConfigFlags::INHERITS).when(options.foreign_pods)
        | ConfigFlags::METERED.when(options.traffic_accounting)
        | ConfigFlags::MASQUERADE.when(options.masquerade);
    let config = Config {
        netns_cookie: probe::netns_cookie()?,
        flags,
        abi: ABI_VERSION,
        node_port_min: *node_ports.start(),
        node_port_max: *node_ports.end(),
        nat_port_min: *nat_ports.start(),
        nat_port_max: *nat_ports.end(),
        overlay: attach_points.overlay.unwrap_or(0),
        vni: OVERLAY_VNI,
        tunnel_port: if options.tunnel_port == skep_abi::TUNNEL_PORT {
            0
        } else {
            options.tunnel_port
        },
        node_v4: first(&options.addresses, true),
        node_v6: first(&options.addresses, false),
        secondary_interfaces: current.secondary_interfaces,
        pod_cidrs: current.pod_cidrs,
        route_mtu_min: current.route_mtu_min,
        ct_rows: MappedRows::open(&inspector.pins, &CONNTRACK, false)?.len(),
        ct_timeouts: options.timeouts.0,
        pods_cgroup: if options.foreign_pods {
            0
        } else {
            probe::cgroup_id(&options.pods_cgroup)?
        },
        ephemeral_ports: probe::ephemeral_ports()?,
    };
    inspector.maps[CONFIG].put(&0, &config)?;
    Ok(config)
}
