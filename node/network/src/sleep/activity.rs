//! Tells the controller how long Services have been idle on this node.

use std::sync::PoisonError;
use std::time::Instant;

use skep_bpf::{Error, InUse, Inspector};
use skep_clock::InstantExt as _;
use skep_netmodel::ObjectName;
use skep_netmodel::sleep::{Activity, Phase, Sleep};

use crate::services::ServiceTables;
use crate::stale::PodNamespaces;

/// A search for open connections is followed by a pause of this many times its duration.
const SCAN_PAUSE: u32 = 3;

/// The activity of each Service; `None` if the kernel does not track it. Blocks.
///
/// # Errors
/// A map cannot be read, or the kernel does not list its sockets.
pub(crate) fn observe_activity(
    tables: &ServiceTables,
    services: &[ObjectName],
) -> Result<Vec<Option<Activity>>, Error> {
    let kernel = tables.datapath().inspect();
    let last_used = kernel.last_used()?;
    let tracked = services.iter().map(|service| find_tracked(tables, &kernel, service));
    let tracked = tracked.collect::<Result<Vec<_>, _>>()?;
    let idle_s = |ids: &[u32]| ids.iter().map(|id| last_used.idle(*id).as_secs() as u32).min().unwrap_or(0);
    let mut used = InUse::default();
    // A recent connection keeps a Service awake anyway, and is much cheaper to find.
    if tracked.iter().flatten().any(|(sleep, ids)| sleep.phase == Phase::Draining || idle_s(ids) >= sleep.idle_s) {
        let mut next = tables.sleepers.next_scan.lock().unwrap_or_else(PoisonError::into_inner);
        std::thread::sleep(next.map(|next| next.saturating_duration_since(Instant::now())).unwrap_or_default());
        let (began, pods) = (Instant::now(), tables.pods.get().map(PodNamespaces::list).unwrap_or_default());
        used = kernel.services_in_use(&pods)?;
        *next = Some(Instant::now().plus(began.elapsed().saturating_mul(SCAN_PAUSE)));
        let ids = tracked.iter().flatten().flat_map(|(_, ids)| ids);
        ids.filter(|id| used.open.contains(id)).for_each(|id| last_used.touch(*id));
    }
    let activity = |(sleep, ids): (Sleep, Vec<u32>)| Activity {
        idle_s: idle_s(&ids),
        draining_since_s: (sleep.phase == Phase::Draining && !ids.iter().any(|id| used.connecting.contains(id)))
            .then_some(sleep.since_s),
    };
    Ok(tracked.into_iter().map(|one| one.map(activity)).collect())
}

/// A Service's state and the ids of its ports, if the kernel has that state.
fn find_tracked(
    tables: &ServiceTables,
    kernel: &Inspector,
    service: &ObjectName,
) -> Result<Option<(Sleep, Vec<u32>)>, Error> {
    let specs = tables.specs_of(service);
    let Some(sleep) = specs.first().and_then(|spec| spec.options.sleep) else { return Ok(None) };
    let ids: Option<Vec<u32>> =
        specs.iter().map(|spec| kernel.id_in_phase(spec, sleep.phase)).collect::<Result<_, _>>()?;
    Ok(ids.map(|ids| (sleep, ids)))
}
