//! A side-effect-free copy of the tc and XDP programs, for test runs.
//!
//! The copy runs the same code on the same tables, but has private copies of the maps that programs
//! write: connections, affinity, counters and the like. A test run thus decides as the
//! attached program does, without affecting any connection. A simulation would be a second
//! datapath, and go stale. Each map's declaration says whether it is shared or private.
//!
//! The verifier takes about a second for the copy, so a [`TrialCache`] uses it again.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use skep_abi::{
    AFFINITY, Affinity, AffinityKey, CONFIG, CONNTRACK, CT_BUCKETS, CT_COUNTS, Config, ConfigFlags,
    Counter, CtBucket, CtCounts, CtRow, InExplain, LRU_SLOTS, MAPS, METRICS, MapKind, MapSpec,
    Metric, SESSIONS, Tuple, XDP_DEVICES, XdpDevice,
};
use skep_logic::Position;

use crate::Bypass;
use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::inspect::programs::xdp_context;
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::{Pins, TRIALS, is_fixed};
use crate::kernel::raw_map::{RawMap, possible_cpus};
use crate::kernel::sys;
use crate::kernel::table::Table;
use crate::loader::attach::{IN_DRIVER, find};
use crate::loader::layout::create_map;
use crate::loader::load::{Pods, Programs};

/// The tc programs. The kernel has no test run for socket programs.
const PROGRAMS: [&str; 4] = ["pod_egress", "pod_ingress", "host_ingress", "host_egress"];

/// It is loaded only on a node that uses it.
pub(super) const XDP_PROGRAM: &str = "host_xdp";

/// Entries of a private table that starts empty. An explanation adds only a few.
const EMPTY_ENTRIES: u32 = 4_096;
/// The same for each CPU, of which an LRU map sets 128 aside.
const EMPTY_ENTRIES_PER_CPU: u32 = 256;

/// Nothing empties a copy's ring buffers, so it is replaced long before they are full.
const USES_MAX: u32 = 100;

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// The last copy of the programs. It keeps a connection table of the node's size in memory.
#[derive(Debug, Default)]
pub struct TrialCache(Mutex<Option<Arc<Trial>>>);

/// The copy.
#[derive(Debug)]
pub(crate) struct Trial {
    programs: Programs,
    recipe: Recipe,
    uses: u32,
    private: Vec<RawMap>,
    /// A device with the XDP program, by the external interface that it receives for.
    xdp_devices: BTreeMap<u32, XdpDevice>,
    cpus: usize,
    metrics: Table<u32, Counter>,
    config: Table<u32, Config>,
    ct_counts: MappedRows<CtCounts>,
    ct_buckets: MappedRows<CtBucket>,
    ct_rows: MappedRows<CtRow>,
    pub(crate) affinity: Table<AffinityKey, Affinity>,
}

/// All that is fixed once the programs are loaded.
#[derive(Debug, PartialEq, Eq)]
struct Recipe {
    maps: Vec<(&'static MapSpec, Source)>,
    pods: Pods,
    has_xdp: bool,
}

/// What test runs use in place of a map of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The map itself, which has this ID until it is replaced by a larger one.
    Shared(u32),
    /// A private map of this size, with the node's entries.
    Copied(u32),
    /// An empty one of this size.
    Empty(u32),
}

/// Result of a test run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ran {
    /// The verdict of tc or XDP.
    pub(crate) verdict: i32,
    /// The counters that the program incremented.
    pub(crate) counted: Vec<Metric>,
}

impl TrialCache {
    /// A copy in the node's present state. See [`crate::ExplainContext::omits_connections`].
    ///
    /// # Errors
    /// The kernel rejects a map or a program.
    pub(crate) fn get(
        &self,
        kernel: &Inspector,
        omits_connections: bool,
    ) -> Result<Arc<Trial>, Error> {
        let xdp_devices = attached_xdp_devices(kernel)?;
        let recipe = Recipe::of(kernel, omits_connections, !xdp_devices.is_empty())?;
        let last = self.0.lock().take().and_then(Arc::into_inner);
        let mut trial = match last.filter(|it| it.recipe == recipe && it.uses < USES_MAX) {
            Some(last) => last,
            None => Trial::load(kernel, recipe)?,
        };

        trial.xdp_devices = xdp_devices;
        trial.reset(kernel)?;
        Ok(Arc::clone(self.0.lock().insert(Arc::new(trial))))
    }
}

impl Recipe {
    fn of(kernel: &Inspector, omits_connections: bool, has_xdp: bool) -> Result<Self, Error> {
        let specs = MAPS.iter().filter(|spec| spec.kind != MapKind::SkStorage);
        let maps = specs.map(|spec| Ok((spec, source(kernel, spec, omits_connections)?)));
        let pods = if kernel.config()?.flags.contains(ConfigFlags::CHAINED) {
            Pods::Chained(Bypass::Off)
        } else {
            Pods::Own
        };
        Ok(Self {
            maps: maps.collect::<Result<_, Error>>()?,
            pods,
            has_xdp,
        })
    }
}

impl Trial {
    /// Loads the programs. [`Trial::reset`] must follow.
    fn load(kernel: &Inspector, recipe: Recipe) -> Result<Self, Error> {
        // The programs keep their maps, so the pins are only needed for loading.
        let dir = Dir::create(kernel.pins.dir())?;
        let pins = Pins::new(&dir.0);
        let mut private = Vec::new();
        for &(spec, source) in &recipe.maps {
            let what = || format!("copy map {}", spec.name);
            let pin = |map: &RawMap| sys::pin(map.as_fd(), &pins.map(spec)).context(what);
            match source {
                Source::Shared(_) => pin(&RawMap::open(&kernel.pins, spec)?)?,
                Source::Copied(entries) | Source::Empty(entries) => {
                    let map = RawMap::new(create_map(spec, entries).context(what)?, spec);
                    pin(&map)?;
                    private.push(map);
                }
            }
        }

        let is_needed =
            |name: &str| PROGRAMS.contains(&name) || (name == XDP_PROGRAM && recipe.has_xdp);
        let programs = Programs::load_some(&pins, recipe.pods, is_needed)?;
        let cpus = possible_cpus()?;
        Ok(Self {
            programs,
            recipe,
            uses: 0,
            private,
            xdp_devices: BTreeMap::new(),
            config: Table::open(&pins, CONFIG)?,
            cpus,
            metrics: Table::open(&pins, METRICS)?,
            ct_counts: MappedRows::open(&pins, &CT_COUNTS, false)?,
            ct_buckets: MappedRows::open(&pins, &CT_BUCKETS, false)?,
            ct_rows: MappedRows::open(&pins, &CONNTRACK, false)?,
            affinity: Table::open(&pins, AFFINITY)?,
        })
    }

    /// Gives the private maps the node's entries or none, and so forgets earlier test runs.
    fn reset(&mut self, kernel: &Inspector) -> Result<(), Error> {
        let sources = self.recipe.maps.iter().map(|(_, source)| *source);
        let private = sources.filter(|source| !matches!(source, Source::Shared(_)));
        for (source, map) in private.zip(&self.private) {
            let is_copied = matches!(source, Source::Copied(_));
            // A copy of an array overwrites all of it.
            let is_overwritten = is_copied && map.spec.kind == MapKind::Array;
            if self.uses > 0 && !is_overwritten {
                map.clear()?;
            }
            if is_copied {
                kernel.maps.raw(&map.spec).copy_to(map)?;
            }
        }
        self.uses += 1;
        adapt_config(&self.config, self.ct_rows.len())
    }

    /// Runs a program on a frame of the interface `ifindex`, which is in the calling thread's
    /// network namespace. `packet` is the result.
    pub(crate) fn run(
        &self,
        program: &str,
        packet: &mut Vec<u8>,
        ifindex: u32,
    ) -> Result<Ran, Error> {
        let mut context = sys::RunContext::default();
        // `ingress_ifindex` and `ifindex`. Without the first, `host_egress` would take a translated
        // packet for one of the host's own.
        (context[9], context[10]) = (ifindex, ifindex);
        self.run_in(program, packet, &context)
    }

    /// As [`Trial::run`], for a frame that the host itself sends.
    pub(crate) fn run_from_host(
        &self,
        program: &str,
        packet: &mut Vec<u8>,
        ifindex: u32,
    ) -> Result<Ran, Error> {
        let mut context = sys::RunContext::default();
        context[10] = ifindex;
        self.run_in(program, packet, &context)
    }

    /// As [`Trial::run`], for the XDP program. `None` if it gets no frames of the interface.
    pub(crate) fn run_xdp(&self, packet: &mut Vec<u8>, ifindex: u32) -> Result<Option<Ran>, Error> {
        const MACS_LEN: usize = 12;
        const VLAN_PROTOCOL: u32 = 0x8100;
        let Some(device) = self.xdp_devices.get(&ifindex) else {
            return Ok(None);
        };
        let tag = (VLAN_PROTOCOL << 16 | u32::from(device.vlan)).to_be_bytes();
        let tag = if device.vlan == 0 { &[][..] } else { &tag };

        packet.splice(MACS_LEN..MACS_LEN, tag.iter().copied());
        let context = xdp_context(packet, device.ifindex);
        let ran = self.run_in(XDP_PROGRAM, packet, &context)?;
        packet.drain(MACS_LEN..MACS_LEN + tag.len());
        Ok(Some(ran))
    }

    fn run_in(
        &self,
        program: &str,
        packet: &mut Vec<u8>,
        context: &sys::RunContext,
    ) -> Result<Ran, Error> {
        let before = self.counts()?;
        let program = self.programs.get(program).as_fd();
        let (verdict, _) =
            sys::test_run(program, packet, context, 1).context(|| "run a program".to_owned())?;
        let rose = Metric::ALL
            .into_iter()
            .zip(before.iter().zip(self.counts()?));
        let counted = rose
            .filter(|(_, (before, after))| *before < after)
            .map(|(metric, _)| metric)
            .collect();
        Ok(Ran { verdict, counted })
    }

    /// The connection that has a tuple in one of its directions.
    pub(crate) fn connection(&self, key: &Tuple) -> Option<CtRow> {
        let position = Position::of(key, &self.ct_counts.get(0)?.seed, self.ct_rows.len());
        let slots = self.ct_buckets.get(position.bucket)?.slots.into_iter();
        slots
            .filter(|slot| slot.tag() == position.tag)
            .filter_map(|slot| self.ct_rows.get(slot.row()))
            .find(|row| row.original == *key || row.entry.to.reversed() == *key)
    }

    /// The hash of a program's code, which does not depend on its maps.
    pub(crate) fn tag(&self, program: &str) -> Result<[u8; 8], Error> {
        let info: sys::ProgInfo = sys::info(self.programs.get(program).as_fd())
            .context(|| format!("inspect program {program}"))?;
        Ok(info.tag)
    }

    fn counts(&self) -> Result<Vec<u64>, Error> {
        let count = |metric: Metric| {
            let per_cpu = self.metrics.per_cpu(metric as u32, self.cpus)?;
            Ok(per_cpu.iter().map(|counter| counter.packets).sum())
        };
        Metric::ALL.into_iter().map(count).collect()
    }
}

/// The entries of `XDP_DEVICES` whose device has the program, by their interface.
fn attached_xdp_devices(kernel: &Inspector) -> Result<BTreeMap<u32, XdpDevice>, Error> {
    let links = kernel.pins.links()?;
    let has_program = |device: &XdpDevice| {
        let mut attached = links.iter().filter_map(|name| find(&IN_DRIVER, name));
        attached.any(|(ifindex, ..)| ifindex == device.ifindex)
    };
    let entries = kernel.maps[XDP_DEVICES].dump()?.into_iter();
    Ok(entries
        .filter(|(device, _)| has_program(device))
        .map(|(device, interface)| (interface, device))
        .collect())
}

fn source(kernel: &Inspector, spec: &MapSpec, omits_connections: bool) -> Result<Source, Error> {
    if spec.in_explain == InExplain::Shared {
        return Ok(Source::Shared(RawMap::open(&kernel.pins, spec)?.id()?));
    }

    // Sessions refer to rows of the connection table.
    let is_omitted = omits_connections && [*CONNTRACK, *CT_BUCKETS, *SESSIONS].contains(spec);
    let entries = kernel.maps.raw(spec).capacity()?;
    Ok(if spec.in_explain == InExplain::Copied && !is_omitted {
        Source::Copied(entries)
    } else {
        Source::Empty(entries.min(empty_size(spec)?))
    })
}

/// The largest size that a private map needs if it starts empty.
fn empty_size(spec: &MapSpec) -> Result<u32, Error> {
    Ok(match spec.kind {
        _ if *spec == *CONNTRACK => EMPTY_ENTRIES,
        _ if *spec == *CT_BUCKETS => CtBucket::count_for(EMPTY_ENTRIES),
        _ if *spec == *LRU_SLOTS => 1,
        MapKind::Hash | MapKind::PerCpuHash | MapKind::LruHash if !is_fixed(spec) => {
            EMPTY_ENTRIES.max(EMPTY_ENTRIES_PER_CPU * possible_cpus()? as u32)
        }
        // The lengths of the other arrays are compiled into the programs.
        _ => u32::MAX,
    })
}

/// Adapts the copy of `CONFIG` to the private maps, and turns off debug lines and flow events.
fn adapt_config(table: &Table<u32, Config>, ct_rows: u32) -> Result<(), Error> {
    let mut config = table.get(&0)?.unwrap_or_default();
    config.ct_rows = ct_rows;
    // Without slots, programs evict nothing.
    config.lru_slots.fill([u32::MAX, 0]);
    config
        .flags
        .remove(ConfigFlags::DEBUG | ConfigFlags::WATCHED | ConfigFlags::FOLLOWED);
    // A bypass changes no verdict, and would hide the program at a chained pod's interface.
    config.flags.remove(ConfigFlags::BYPASS_ESTABLISHED);
    table.put(&0, &config)
}

/// A directory for pins, which is removed on drop.
struct Dir(PathBuf);

impl Dir {
    fn create(pin_dir: &Path) -> Result<Self, Error> {
        let name = format!(
            "{}-{}",
            std::process::id(),
            NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        let dir = Self(pin_dir.join(TRIALS).join(name));
        fs::create_dir_all(dir.0.join("maps")).context(|| format!("create {}", dir.0.display()))?;
        Ok(dir)
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(
                %error,
                dir = %self.0.display(),
                "failed to remove the pins of a test run"
            );
        }
        // Another test run may still need the common directory.
        let _ = self.0.parent().map(fs::remove_dir);
    }
}
