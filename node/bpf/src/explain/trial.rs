//! A side-effect-free copy of the tc programs, for test runs.
//!
//! The copy runs the same code on the same tables, but has private copies of the maps that programs
//! write: connections, affinity, counters and the like. A test run thus decides as the
//! attached program does, without affecting any connection. A simulation would be a second
//! datapath, and go stale. A new map is private to the copy unless `READ` lists it.

use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use skep_abi::{
    AFFINITY, ANNOUNCED, Affinity, AffinityKey, BACKENDS, BLOCKS, CONFIG, CONNTRACK, CT_COUNTS,
    CT_INDEX, ConfigFlags, Counter, CtCounts, CtEntry, CtRow, DOMAINS, EGRESS, ENDPOINTS,
    IDENTITIES, INTERFACES, IPCACHE, MAGLEV, MAPS, METRICS, MapKind, MapSpec, Metric, NODE_ADDRS,
    POLICY, POLICY_STATE, POLICY_VERSION, PORT_RANGES, RESOLVED, ROUTE_MTU, SOURCES, SVC, Tuple,
    WRITES,
};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::{Pins, TRIALS};
use crate::kernel::sys;
use crate::kernel::table::Table;
use crate::loader::grow::copy_rows;
use crate::loader::layout::create_map;
use crate::loader::load::Programs;

/// The tc programs. The kernel has no test run for socket programs.
const PROGRAMS: [&str; 4] = ["pod_egress", "pod_ingress", "host_ingress", "host_egress"];

/// Maps that programs only read, apart from the time of use in `RESOLVED`.
const READ: [MapSpec; 20] = [
    ENDPOINTS,
    WRITES,
    SVC,
    BACKENDS,
    MAGLEV,
    SOURCES,
    PORT_RANGES,
    IPCACHE,
    NODE_ADDRS,
    INTERFACES,
    ROUTE_MTU,
    ANNOUNCED,
    EGRESS,
    IDENTITIES,
    BLOCKS,
    POLICY,
    POLICY_VERSION,
    POLICY_STATE,
    DOMAINS,
    RESOLVED,
];

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// The copy.
#[derive(Debug)]
pub(crate) struct Trial {
    programs: Programs,
    cpus: usize,
    metrics: Table<u32, Counter>,
    pub(crate) ct_index: Table<Tuple, CtEntry>,
    pub(crate) ct_rows: MappedRows<CtRow>,
    pub(crate) affinity: Table<AffinityKey, Affinity>,
}

/// Result of a test run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ran {
    /// The tc verdict.
    pub(crate) verdict: i32,
    /// The counters that the program incremented.
    pub(crate) counted: Vec<Metric>,
}

impl Trial {
    /// Loads the programs.
    ///
    /// # Errors
    /// The kernel rejects a map or a program.
    pub(crate) fn open(kernel: &Inspector) -> Result<Self, Error> {
        // The programs keep their maps, so the pins are only needed for loading.
        let dir = Dir::create(kernel.pins.dir())?;
        let pins = Pins::new(&dir.0);
        for spec in MAPS.iter().filter(|spec| spec.kind != MapKind::SkStorage) {
            let map = if READ.contains(spec) {
                kernel.pins.require_map(spec)?
            } else {
                copy(kernel, spec)?
            };
            sys::pin(map.as_fd(), &pins.map(spec))
                .context(|| format!("pin a copy of map {}", spec.name))?;
        }
        let programs = Programs::load_some(&pins, |name| PROGRAMS.contains(&name))?;
        let cpus = aya::util::nr_cpus().map_err(|(path, source)| Error::Sys {
            what: format!("read {path}"),
            source,
        })?;
        Ok(Self {
            programs,
            cpus,
            metrics: Table::new(pins.require_map(&METRICS)?, METRICS),
            ct_index: Table::new(pins.require_map(&CT_INDEX)?, CT_INDEX),
            ct_rows: MappedRows::open(&pins, &CONNTRACK, false)?,
            affinity: Table::new(pins.require_map(&AFFINITY)?, AFFINITY),
        })
    }

    /// Runs a program on a frame of the interface `ifindex`, which is in the calling thread's
    /// network namespace. `packet` is the result.
    pub(crate) fn run(
        &self,
        program: &str,
        packet: &mut Vec<u8>,
        ifindex: u32,
    ) -> Result<Ran, Error> {
        let before = self.counts()?;
        let mut context = sys::RunContext::default();
        // `ingress_ifindex` and `ifindex`. Without the first, `host_egress` would take a translated
        // packet for one of the host's own.
        (context[9], context[10]) = (ifindex, ifindex);
        let program = self.programs.get(program).as_fd();
        let (verdict, _) =
            sys::test_run(program, packet, &context, 1).context(|| "run a program".to_owned())?;
        let rose = Metric::ALL
            .into_iter()
            .zip(before.iter().zip(self.counts()?));
        let counted = rose
            .filter(|(_, (before, after))| *before < after)
            .map(|(metric, _)| metric)
            .collect();
        Ok(Ran { verdict, counted })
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

/// A map with the same layout, and the entries that affect new connections.
fn copy(kernel: &Inspector, spec: &MapSpec) -> Result<OwnedFd, Error> {
    let what = || format!("copy map {}", spec.name);
    let info: sys::MapInfo = sys::info(kernel.pins.require_map(spec)?.as_fd()).context(what)?;
    let map = create_map(spec, info.max_entries).context(what)?;
    let into = map.try_clone().context(what)?;
    match *spec {
        CONNTRACK => copy_rows::<CtRow>(&kernel.pins, spec, map.as_fd(), info.max_entries)?,
        CT_COUNTS => copy_rows::<CtCounts>(&kernel.pins, spec, map.as_fd(), info.max_entries)?,
        CT_INDEX => kernel.maps.ct_index.copy_to(into)?,
        CONFIG => {
            let mut config = kernel.maps.config.get(&0)?.unwrap_or_default();
            config
                .flags
                .remove(ConfigFlags::DEBUG | ConfigFlags::WATCHED | ConfigFlags::FOLLOWED);
            Table::new(into, CONFIG).put(&0u32, &config)?;
        }
        _ => {}
    }
    Ok(map)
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
