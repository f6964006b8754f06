//! The state of Services that scale to zero, and how long each has been idle on this node, which
//! the controller asks for (ADR 354).

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_bpf::{Datapath, Deliveries, Error, InUse, Inspector};
use skep_clock::InstantExt as _;
use skep_cni::Attachment;
use skep_netmodel::sleep::{Activity, Phase, Sleep};
use skep_netmodel::{Protocol, ServiceSpec};
use tokio::sync::{Notify, watch};

/// A search for open connections is followed by a pause of this many times its duration.
const SCAN_PAUSE: u32 = 3;
/// The time in which a node checks which UDP ports of Services that scale to zero have received
/// datagrams. For further ports, those that a policy drops count as use too.
#[doc(alias = "limit")]
const DELIVERIES_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that the service tables share with the loop for waiting packets.
#[derive(Default)]
pub(crate) struct Sleepers {
    /// Whether a Service that scales to zero has been seen.
    is_used: AtomicBool,
    /// Notified after such a Service was written.
    pub(crate) written: Notify,
    scans: Mutex<Scans>,
}

impl Sleepers {
    /// Whether a Service that scales to zero has been seen.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    /// Prepares the host, before the first such Service is written.
    pub(crate) fn prepare(&self, datapath: &Datapath) {
        if !self.is_used.swap(true, Relaxed) {
            ensure_wait_device(datapath);
        }
    }
}

/// Creates or repairs the device on which the host's own packets wait.
pub(crate) fn ensure_wait_device(datapath: &Datapath) {
    if let Err(error) = datapath.ensure_wait_device() {
        let error = &error as &dyn std::error::Error;
        tracing::error!(
            error,
            "failed to set up the wait device; the host cannot connect to sleeping Services"
        );
    }
}

/// What a node remembers between the controller's requests.
#[derive(Default)]
struct Scans {
    /// When open connections may be listed again.
    next: Option<Instant>,
    /// The hash of each UDP port's backends, and when it was first seen. Each scan removes the
    /// ports that were deleted.
    backends: HashMap<u32, (u64, Instant)>,
}

/// A Service whose state is in the kernel.
struct Tracked {
    sleep: Sleep,
    /// With their ids.
    ports: Vec<(u32, Arc<ServiceSpec>)>,
}

/// The activity of each Service, given by its ports; `None` if the kernel does not track it.
/// Blocks.
///
/// # Errors
/// A map cannot be read, or the sockets of the node or of a pod cannot be listed.
pub(crate) fn observe_activity(
    sleepers: &Sleepers,
    kernel: &Inspector,
    pods: &watch::Receiver<Vec<Attachment>>,
    services: Vec<Vec<Arc<ServiceSpec>>>,
) -> Result<Vec<Option<Activity>>, Error> {
    let last_used = kernel.last_used()?;
    let tracked = services
        .into_iter()
        .map(|specs| find_tracked(kernel, specs));
    let tracked = tracked.collect::<Result<Vec<_>, _>>()?;

    // A recent connection keeps a Service awake anyway, and is much cheaper to find.
    let may_be_idle = |service: &Tracked| {
        let idle_s = service.idle_s(|id, spec| {
            if spec.protocol == Protocol::Udp {
                Duration::MAX
            } else {
                last_used.idle(id)
            }
        });
        service.sleep.phase == Phase::Draining || idle_s >= service.sleep.idle_s
    };

    let mut used = InUse::default();
    let mut undelivered = HashMap::new();
    if tracked.iter().flatten().any(may_be_idle) {
        let mut scans = sleepers.scans.lock();
        // The pause after the last scan bounds the CPU time that requests can cause.
        std::thread::sleep(
            scans
                .next
                .map(|next| next.saturating_duration_since(Instant::now()))
                .unwrap_or_default(),
        );
        let pods: Vec<_> = pods
            .borrow()
            .iter()
            .map(|pod| (pod.netns.clone(), pod.host_ifname.clone()))
            .collect();

        let began = Instant::now();
        let ports = tracked.iter().flatten().flat_map(|service| &service.ports);
        let pause_end = || Some(Instant::now().plus(began.elapsed().saturating_mul(SCAN_PAUSE)));
        let scanned = kernel.services_in_use(&pods);
        // A search that fails is followed by a pause too.
        scans.next = pause_end();
        used = scanned.inspect_err(|error| {
            let error = error as &dyn std::error::Error;
            tracing::warn!(
                error,
                "failed to list open connections; no Service scales to zero"
            );
        })?;

        // An open connection counts as use now.
        ports
            .clone()
            .filter(|(id, _)| used.open.contains(id))
            .for_each(|(id, _)| last_used.touch(*id));

        // Datagrams count only if they reached a backend, so that denied traffic keeps nothing
        // awake (ADR 358).
        let mut udp = ports
            .filter(|(_, spec)| spec.protocol == Protocol::Udp)
            .peekable();
        if udp.peek().is_some() {
            scans
                .backends
                .retain(|id, _| !matches!(kernel.service_name(*id), Ok(None)));
            let deliveries = kernel.deliveries()?;
            for (id, spec) in udp.take_while(|_| began.elapsed() < DELIVERIES_TIMEOUT) {
                let has_socket = used.open.contains(id) || used.diverted.contains(id);
                let backends: Vec<_> = spec
                    .backends
                    .iter()
                    .filter(|_| !has_socket)
                    .map(|it| it.address)
                    .collect();
                let unchanged = scans.unchanged(*id, &backends, began);
                undelivered.insert(
                    *id,
                    observe_undelivered(kernel, &deliveries, &backends)?.min(unchanged),
                );
            }
        }
        scans.next = pause_end();
    }

    let activity = |service: Tracked| {
        let is_connecting = service
            .ports
            .iter()
            .any(|(id, _)| used.connecting.contains(id));
        Activity {
            idle_s: service.idle_s(|id, _| last_used.idle(id)),
            delivered_idle_s: service.idle_s(|id, spec| match spec.protocol {
                Protocol::Udp => undelivered.get(&id).copied().unwrap_or_default(),
                _ => last_used.idle(id),
            }),
            // A connection that is still being opened holds the acknowledgment back.
            draining_since_s: (service.sleep.phase == Phase::Draining && !is_connecting)
                .then_some(service.sleep.since_s),
        }
    };
    Ok(tracked
        .into_iter()
        .map(|service| service.map(activity))
        .collect())
}

impl Tracked {
    /// The least idle time of its ports.
    fn idle_s(&self, idle: impl Fn(u32, &ServiceSpec) -> Duration) -> u32 {
        let least = self
            .ports
            .iter()
            .map(|(id, spec)| idle(*id, spec))
            .min()
            .unwrap_or_default();
        least.as_secs().try_into().unwrap_or(u32::MAX)
    }
}

impl Scans {
    /// For how long a port has been seen with these backends. Deliveries to earlier
    /// backends are not known.
    fn unchanged(&mut self, id: u32, backends: &[IpAddr], now: Instant) -> Duration {
        let hash = self.backends.hasher().hash_one(backends);
        let since = self
            .backends
            .get(&id)
            .filter(|(former, _)| *former == hash)
            .map_or(now, |(_, since)| *since);
        self.backends.insert(id, (hash, since));
        now.saturating_duration_since(since)
    }
}

/// How long ago any of the backends last received a datagram. Zero without backends.
fn observe_undelivered(
    kernel: &Inspector,
    deliveries: &Deliveries,
    backends: &[IpAddr],
) -> Result<Duration, Error> {
    let each = backends
        .iter()
        .map(|backend| kernel.undelivered(deliveries, *backend));
    Ok(each
        .collect::<Result<Vec<_>, _>>()?
        .into_iter()
        .min()
        .unwrap_or_default())
}

fn find_tracked(
    kernel: &Inspector,
    specs: Vec<Arc<ServiceSpec>>,
) -> Result<Option<Tracked>, Error> {
    let Some(sleep) = specs.first().and_then(|spec| spec.options.sleep) else {
        return Ok(None);
    };
    let ids: Option<Vec<u32>> = specs
        .iter()
        .map(|spec| kernel.id_in_phase(spec, sleep.phase))
        .collect::<Result<_, _>>()?;
    Ok(ids.map(|ids| Tracked {
        sleep,
        ports: ids.into_iter().zip(specs).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_backends_start_the_time_again() {
        let mut scans = Scans::default();
        let start = Instant::now();
        let seen = [(0, 1_u8), (5, 1), (6, 2), (9, 2)].map(|(at_s, host)| {
            scans
                .unchanged(
                    1,
                    &[[10, 0, 0, host].into()],
                    start.plus(Duration::from_secs(at_s)),
                )
                .as_secs()
        });
        assert_eq!(seen, [0, 5, 0, 3]);
    }
}
