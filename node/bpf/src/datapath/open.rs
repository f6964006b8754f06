//! Starts a datapath, or takes over that of an earlier daemon.

use std::hash::{BuildHasher as _, RandomState};
use std::mem::offset_of;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::{Mutex, RwLock};
use skep_abi::{
    ABI_VERSION, AFFINITY, CONFIG, CONNECTIONS, CONNTRACK, CT_COUNTS, Config, ConfigFlags,
    CtCounts, CtSeed, FRAGMENTS, FRAGMENTS_QUEUED_MAX, Ip, LRU_SLOTS, LruMap, OVERLAY_VNI,
    SESSIONS, UDP_ORIGIN, WRITES,
};

use crate::datapath::remote::encode_cidrs;
use crate::datapath::reported::Reports;
use crate::datapath::{Datapath, PoisoningMutex, bypass_flags, cookie, endpoint, ids};
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::clsact::Clsact;
use crate::kernel::interface::interface_index;
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::probe;
use crate::loader::attach;
use crate::loader::load::{Pods, Programs};
use crate::loader::migrate::{Migration, TableSet};
use crate::loader::options::Options;
use crate::loader::tracepoint::trace_drops;
use crate::loader::xdp::plan::XdpPolicy;

use crate::datapath::attach_points::AttachPoints;
use crate::datapath::state::State;

impl Datapath {
    /// Starts the datapath, or takes over the running one. Call it in the node's network namespace.
    /// If an earlier version has left maps of another layout, its programs keep using them until
    /// services, prefixes and policies were synchronized once.
    ///
    /// # Errors
    /// The host lacks a feature, which the error names, or another daemon serves the node.
    pub fn open(options: &Options) -> Result<Self, Error> {
        Self::start(options, |pins| {
            Programs::load(pins, &options.sizes, Pods::of(options))
        })
    }

    pub(crate) fn start(
        options: &Options,
        load: impl FnOnce(&Pins) -> Result<Programs, Error>,
    ) -> Result<Self, Error> {
        probe::probe_host(&options.cgroup)?;
        let mut pins = Pins::new(&options.pin_dir);
        if options.prefers_clsact || !probe::has_tcx() {
            let clsact = Clsact::open().context(|| "open a netlink socket".to_owned())?;
            pins.clsact = Some(Arc::new(clsact));
        }

        let lock = pins.ensure()?;

        // A migration must not wait for tables that this mode never writes.
        let pods = Pods::of(options);
        let awaited: &[TableSet] = match pods {
            Pods::Own => &[TableSet::Services, TableSet::Remotes, TableSet::Policy],
            Pods::Foreign => &[TableSet::Services],
            Pods::Chained(_) => &[TableSet::Services, TableSet::Policy],
        };
        let migration = Migration::begin(&pins, options, awaited)?;
        let programs = load(&pins)?;

        // An earlier daemon may have been killed during a write.
        MappedRows::open(&pins, &WRITES, true)?.store(0, &[0_u64]);
        ensure_seed(&pins)?;
        let inspector = Inspector::open(&options.pin_dir)?;
        // Every daemon writes its version, so these maps have not been used yet.
        if migration.is_none() && inspector.config()?.abi == 0 {
            ids::start_sequences(&inspector)?;
        }

        // Pods that are no longer chained would get the programs of Skep's own.
        if pods == Pods::Foreign && inspector.config()?.flags.contains(ConfigFlags::CHAINED) {
            endpoint::remove_all(&pins, &inspector)?;
        }

        let overlay = options.overlay.as_deref().map(interface_index);
        let attach_points = AttachPoints {
            cgroup: options.cgroup.clone(),
            overlay: overlay.transpose()?,
            wireguard: attach::wireguard_interfaces(),
            xdp_policy: Mutex::new(XdpPolicy {
                mode: options.xdp,
                drivers: options.xdp_drivers.clone(),
                has_tunnel: options.overlay.is_some(),
                // Detaching resets many NICs, so a restart keeps what it finds.
                is_balancing: attach::has_drivers(&pins)?,
            }),
            xdp_rows: Mutex::default(),
            // A datapath that has programs attached keeps them.
            is_detached: (options.starts_detached && attach::proxy_links(&pins)?.is_empty()).into(),
        };

        cookie::ensure_keys(&inspector)?;
        let config = write_config(&inspector, options, &attach_points)?;
        let tracer = trace_drops(&pins, &programs)?;
        let state = State {
            migration,
            tracer,
            ..State::restore(&pins, &inspector, Arc::new(programs), config)?
        };

        // During a migration, the earlier programs stay until the new maps are filled.
        if state.migration.is_none() {
            attach_points.attach(&pins, &state.programs)?;
        }

        let datapath = Self {
            pins,
            attach_points,
            sizes: options.sizes,
            pods,
            ignored_chains: options.ignored_chains.clone(),
            inspector: RwLock::new(Arc::new(inspector)),
            state: PoisoningMutex::new(state),
            policy_writer: Mutex::default(),
            reports: Reports::default(),
            has_debug_reader: Arc::default(),
            _lock: lock,
        };
        datapath.sync_observer(&mut datapath.state())?;
        Ok(datapath)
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
    let chaining = options.chaining.as_ref().filter(|_| options.foreign_pods);
    // Control loops set these flags. They stay in effect until those loops have run again.
    let kept = ConfigFlags::CUSTOM_ROUTING
        | ConfigFlags::DEBUG
        | ConfigFlags::EGRESS
        | ConfigFlags::LOCAL_SERVERS
        | ConfigFlags::MULTIPATH_WITHOUT_SOURCE
        | ConfigFlags::NODE_POLICY
        | bypass_flags(Pods::of(options).bypass())
        | (ConfigFlags::DRAINING | ConfigFlags::JOINING).when(options.starts_detached);
    let flags = (current.flags & kept)
        | ConfigFlags::ENCRYPTED.when(options.requires_encryption)
        | ConfigFlags::MIXED_ROUTING.when(options.has_mixed_routing)
        | ConfigFlags::DETACHED.when(attach_points.is_detached.load(Relaxed))
        | (ConfigFlags::FOREIGN | ConfigFlags::INHERITS).when(options.foreign_pods)
        | ConfigFlags::CHAINED.when(chaining.is_some())
        | ConfigFlags::ROUTED_CLUSTER_IPS.when(options.routed_cluster_ips)
        | ConfigFlags::TUNNEL_BYPASS.when(options.tunnel_bypass)
        | ConfigFlags::METERED.when(options.traffic_accounting)
        | ConfigFlags::MASQUERADE.when(options.masquerade);
    let ct_rows = MappedRows::open(&inspector.pins, &CONNTRACK, false)?.len();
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
        // 0 means the default port.
        tunnel_port: if options.tunnel_port == skep_abi::TUNNEL_PORT {
            0
        } else {
            options.tunnel_port
        },
        node_v4: first(&options.addresses, true),
        node_v6: first(&options.addresses, false),
        secondary_interfaces: current.secondary_interfaces,
        pod_cidrs: if options.foreign_pods {
            encode_cidrs(chaining.iter().flat_map(|it| &it.cluster_cidrs))
        } else {
            current.pod_cidrs
        },
        snat_addrs: current.snat_addrs,
        // Another CNI may give any address to a pod.
        snat_addrs_len: if options.foreign_pods {
            [0; 2]
        } else {
            current.snat_addrs_len
        },
        route_mtu_min: current.route_mtu_min,
        ct_rows,
        ct_timeouts: options.timeouts.0,
        // Another CNI's pods are no endpoints, so all sockets are translated.
        pods_cgroup: if options.foreign_pods {
            0
        } else {
            probe::cgroup_id(&options.pods_cgroup)?
        },
        ephemeral_ports: probe::ephemeral_ports()?,
        flood_threshold: options.flood_threshold,
        foreign_tunnel_port: current.foreign_tunnel_port,
        pad: 0,
        paused_until: 0,
        lru_slots: plan_lru_slots(inspector)?,
        ct_capacity: ct_rows,
        end_pad: 0,
    };

    inspector.maps[CONFIG].put(&0, &config)?;
    Ok(config)
}

/// Divides `LRU_SLOTS` among the maps, in the order of [`LruMap`].
fn plan_lru_slots(inspector: &Inspector) -> Result<[[u32; 2]; LruMap::COUNT], Error> {
    /// `LOCAL_FREE_TARGET`: the free elements of an LRU map that the kernel keeps for each CPU. It
    /// evicts entries rather than take those of another CPU.
    const FREE_PER_CPU: u32 = 128;
    let cpus = aya::util::nr_cpus()
        .map_err(|(_, error)| error)
        .context(|| "count the CPUs".to_owned())?;
    let spare = FREE_PER_CPU * (cpus.get() + 1);

    let maps = &inspector.maps;
    let capacities = [
        maps[AFFINITY].capacity()?,
        maps[SESSIONS].capacity()?,
        maps[UDP_ORIGIN].capacity()?,
        maps[FRAGMENTS].capacity()?,
        FRAGMENTS_QUEUED_MAX,
        maps[CONNECTIONS].capacity()?,
    ];
    // A map that an upgrade has kept may be larger than the settings say.
    let total: u64 = capacities.into_iter().map(u64::from).sum();
    let rows = u64::from(maps[LRU_SLOTS].capacity()?).min(total);

    let mut end = 0;
    Ok(capacities.map(|capacity| {
        let share = (u64::from(capacity) * rows / total) as u32;
        let first = end;
        end += share;
        [first, share.min(capacity - spare.min(capacity / 2))]
    }))
}

/// Gives a new connection table the seed of its hash function. A table that has one keeps it.
fn ensure_seed(pins: &Pins) -> Result<(), Error> {
    let counts = MappedRows::open(pins, &CT_COUNTS, true)?;
    let random = RandomState::new();
    for offset in (0..size_of::<CtSeed>()).step_by(size_of::<u64>()) {
        let word = counts.word(0, offset_of!(CtCounts, seed) + offset);
        if word.load(Relaxed) == 0 {
            word.store(random.hash_one(offset).max(1), Relaxed);
        }
    }
    Ok(())
}
