//! Ejects the backends that accept no connection from this node, and restores them (ADR 318).
//!
//! The programs' reports are only hints, because a client whose SYNs a policy drops causes them
//! too. The daemon's own probes decide.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rand::seq::IndexedRandom as _;
use skep_bpf::{BackendKey, Drift, Location};
use skep_netmodel::{Backend, Ejection, NodeId, ObjectName};
use skep_netstream::pause_after;
use skep_telemetry::{Component, Counter, Family, Labels};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::services::ServiceTables;

/// The timeout of a probe, and the time after which other backends are probed for comparison.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const COMPARE_AFTER: Duration = Duration::from_millis(100);
/// The pause between two probes of a backend.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A silent backend is compared with this many on other nodes, from a random sample of this size.
const PEERS: usize = 3;
const PEER_SAMPLE: usize = 16;
/// The port at which a node is probed. It is the kubelet's, which firewalls of nodes allow.
const NODE_PORT: u16 = 10_250;
/// Probes in a row that a backend must pass to return. The number doubles with each ejection that
/// follows the last one's end within [`RELAPSE_WITHIN`].
const PASSES: u32 = 2;
const PASSES_MAX: u32 = 64;
const RELAPSE_WITHIN: Duration = Duration::from_mins(5);
/// A silent backend returns after this time, because a policy may drop only the probes.
const SILENT_EJECTION_MAX: Duration = Duration::from_mins(5);
/// Backends that one node probes or keeps ejected at a time. Further ones stay in use.
#[doc(alias = "limit")]
const PROBED_BACKENDS_MAX: usize = 1_024;
/// Backends of one namespace that one node probes or keeps ejected at a time. Once half of the
/// node's limit is in use, it is 1/32 of this.
#[doc(alias = "limit")]
const NAMESPACE_PROBED_BACKENDS_MAX: usize = 256;
/// The pause after a batch of reports, which bounds the work that clients can cause.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// The intervals at which weights rise, and at which the counts of connections are corrected.
const SLOW_START_INTERVAL: Duration = Duration::from_secs(1);
const CORRECTION_INTERVAL: Duration = Duration::from_secs(15);

static FAILURES: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node.registry().counters(
        "skep_service_backend_failures",
        "Backends that failed this node's probes",
    )
});

/// A backend of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Suspect {
    service: ObjectName,
    backend: SocketAddr,
}

/// The result of one connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Accepted,
    Refused,
    Silent,
    /// A local error, such as a lack of file descriptors.
    Unknown,
}

/// A backend's location, and healthy backends with theirs.
struct Comparison {
    own: Location,
    is_external: bool,
    /// Of its own Service: one on its node, and others elsewhere.
    peers: Vec<(SocketAddr, Location)>,
    /// Of the backup, or of the Service that it is a backup for. They may have other policies, so
    /// they only show that this node is not cut off.
    witnesses: Vec<(SocketAddr, Location)>,
}

/// Observations of a backend that does not answer.
#[derive(Clone, Copy, Debug, Default)]
struct Evidence {
    /// Whether it is on this node, whose probes no policy drops.
    is_local: bool,
    /// Whether its node is known and silent.
    is_node_silent: bool,
    /// Whether another remote backend has answered. The same policies probably apply to it.
    has_remote_peer: bool,
    /// Whether the node of another backend is this one, or has answered.
    has_other_node: bool,
    /// Whether it is outside the cluster, where no policy selects it.
    is_external: bool,
    /// Whether the host of a witness is this node, or has answered.
    has_witness: bool,
}

impl Evidence {
    /// `None` if a policy or this node's own connection may be the cause.
    fn failure(self) -> Option<Ejection> {
        if self.is_node_silent && (self.has_other_node || self.has_witness) {
            return Some(Ejection::Unreachable);
        }
        (self.is_local || self.has_remote_peer || (self.is_external && self.has_witness))
            .then_some(Ejection::Unanswered)
    }
}

/// Follows the programs' reports, raises the weights of new backends, and corrects the counts of
/// connections, until `stop`.
pub(crate) async fn run(tables: Arc<ServiceTables>, stop: CancellationToken) {
    let detect = async {
        // Nobody probes the ejected backends of an earlier run.
        blocking(&tables, ServiceTables::clear_adjustments).await;
        if let Err(error) = detect(&tables).await {
            tracing::error!(
                error = format!("{error:#}"),
                "failed to read suspect backends; none is ejected"
            );
            blocking(&tables, ServiceTables::clear_adjustments).await;
        }
    };
    let advance = async {
        loop {
            sleep(SLOW_START_INTERVAL).await;
            let began = Instant::now();
            blocking(&tables, ServiceTables::advance_slow_starts).await;
            sleep(pause_after(began.elapsed())).await;
        }
    };
    stop.run_until_cancelled(async { tokio::join!(detect, advance, correct(&tables)) })
        .await;
}

/// Corrects the connection counts that the least-connections algorithm uses.
async fn correct(tables: &Arc<ServiceTables>) {
    let mut drift = Drift::default();
    loop {
        sleep(CORRECTION_INTERVAL).await;
        let corrected = blocking(tables, move |tables| {
            tables.correct_connections(&mut drift).map(|()| drift)
        })
        .await;
        drift = corrected.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "failed to count connections; least connections may count closed ones"
            );
            Drift::default()
        });
    }
}

/// Probes the backends that the programs report. Returns only after an error.
async fn detect(tables: &Arc<ServiceTables>) -> Result<()> {
    let mut reports = pin!(futures::stream::try_unfold(
        tables.datapath().suspects()?,
        async |mut suspects| {
            sleep(REPORT_INTERVAL).await;
            let keys = suspects.next().await?;
            let named = blocking(tables, |tables| {
                keys.into_iter()
                    .filter_map(|key| name(tables, &key))
                    .collect::<Vec<_>>()
            });
            anyhow::Ok(Some((named.await, suspects)))
        }
    ));
    let mut watches = FuturesUnordered::new();
    let mut probed = Probed::default();
    loop {
        tokio::select! {
            Some(suspects) = reports.next() => for suspect in suspects? {
                let Some(passes) = probed.admit(&suspect) else {
                    continue;
                };
                watches.push(async move {
                    let has_failed = watch(tables, &suspect, passes).await;
                    (suspect, has_failed.then_some(passes))
                });
            },
            Some((suspect, passes)) = watches.next() => probed.finish(suspect, passes),
        }
    }
}

/// The backends that are being probed, and those that have recently returned.
#[derive(Default)]
struct Probed {
    by_namespace: HashMap<String, Vec<Suspect>>,
    len: usize,
    /// When each backend returned, and after how many passes.
    returned: HashMap<Suspect, (Instant, u32)>,
}

impl Probed {
    /// Returns the number of probes that the backend must pass to return. `None` if it is being
    /// probed already, or a limit is reached.
    fn admit(&mut self, suspect: &Suspect) -> Option<u32> {
        if self.len >= PROBED_BACKENDS_MAX {
            return None;
        }
        // Shares shrink as the node fills up, so that a few namespaces cannot take all the room.
        let limit = if self.len < PROBED_BACKENDS_MAX / 2 {
            NAMESPACE_PROBED_BACKENDS_MAX
        } else {
            NAMESPACE_PROBED_BACKENDS_MAX / 32
        };
        let namespace = suspect.service.namespace.clone();
        let own = self.by_namespace.entry(namespace).or_default();
        if own.len() >= limit || own.contains(suspect) {
            return None;
        }
        own.push(suspect.clone());
        self.len += 1;

        Some(match self.returned.get(suspect) {
            Some((at, passes)) if at.elapsed() < RELAPSE_WITHIN => {
                passes.saturating_mul(2).min(PASSES_MAX)
            }
            _ => PASSES,
        })
    }

    /// Ends the probing of an admitted backend. `passes` is set if it had failed.
    fn finish(&mut self, suspect: Suspect, passes: Option<u32>) {
        if let Some(own) = self.by_namespace.get_mut(&suspect.service.namespace) {
            own.retain(|other| *other != suspect);
        }
        self.by_namespace.retain(|_, own| !own.is_empty());
        self.len -= 1;

        let Some(passes) = passes else { return };
        self.returned
            .retain(|_, (at, _)| at.elapsed() < RELAPSE_WITHIN);
        if self.returned.len() < PROBED_BACKENDS_MAX {
            self.returned.insert(suspect, (Instant::now(), passes));
        }
    }
}

/// Finds the Service and backend of a report.
/// `None` if the backend may not be ejected.
fn name(tables: &ServiceTables, key: &BackendKey) -> Option<Suspect> {
    let port = tables
        .datapath()
        .inspect()
        .service_name(key.service)
        .ok()??;
    let (namespace, name) = port.split(':').next()?.split_once('/')?;
    let service = ObjectName::new(namespace, name);
    let backend = SocketAddr::new(key.addr.into(), key.port.get());
    tables
        .probed(&service, backend)
        .map(|backend| Suspect { service, backend })
}

/// Probes a suspect, and keeps it ejected until it has passed `passes` probes in a row, or has left
/// its Service. Returns whether it had failed.
async fn watch(tables: &Arc<ServiceTables>, suspect: &Suspect, passes: u32) -> bool {
    let set_failure = |failure| {
        let Suspect { service, backend } = suspect.clone();
        blocking(tables, move |tables| {
            tables.set_failure(&service, backend, failure);
        })
    };
    let service = suspect.service.to_string();
    let backend = suspect.backend.to_string();
    let began = Instant::now();
    let mut has_failed = false;
    let mut probes_left = 1_u32;
    while let Some(failure) = diagnose(tables, suspect).await {
        probes_left = probes_left.saturating_sub(1);
        if let Some(reason) = failure {
            if reason != Ejection::Refused && began.elapsed() > SILENT_EJECTION_MAX {
                tracing::info!(
                    service,
                    backend,
                    "backend is still silent; trying it with connections of clients"
                );
                break;
            }
            // Also if it has failed before, because it may have left the Service and returned.
            set_failure(failure).await;
            probes_left = passes;
            if !std::mem::replace(&mut has_failed, true) {
                FAILURES
                    .get_or_create(&vec![("reason", reason.name().to_owned())])
                    .inc();
                tracing::warn!(
                    service,
                    backend,
                    reason = reason.name(),
                    "backend failed a probe; avoiding it"
                );
            }
        } else if probes_left == 0 && has_failed {
            tracing::info!(service, backend, "backend recovered");
            break;
        }
        // For a healthy backend, this is the pause before a report can cause another probe.
        sleep(PROBE_INTERVAL).await;
        if probes_left == 0 {
            return false;
        }
    }
    set_failure(None).await;
    has_failed
}

/// Probes a backend. `None` if it may no longer be ejected.
async fn diagnose(tables: &Arc<ServiceTables>, suspect: &Suspect) -> Option<Option<Ejection>> {
    let suspect = suspect.clone();
    let backend = suspect.backend;
    let comparison = blocking(tables, move |tables| locate(tables, &suspect)).await?;

    // An answer ends the join early, as an `Err`. Only silence needs the comparison.
    let own = async {
        match probe(backend).await {
            Probe::Accepted | Probe::Unknown => Err(None),
            Probe::Refused => Err(Some(Ejection::Refused)),
            Probe::Silent => Ok(()),
        }
    };
    let evidence = async {
        sleep(COMPARE_AFTER).await;
        Ok(compare(comparison).await)
    };
    Some(
        tokio::try_join!(own, evidence)
            .map_or_else(|answer| answer, |((), evidence)| evidence.failure()),
    )
}

/// Where a backend is, and the healthy backends to compare it with.
fn locate(tables: &ServiceTables, suspect: &Suspect) -> Option<Comparison> {
    let spec = tables.ejecting(&suspect.service, suspect.backend)?;
    let kernel = tables.datapath().inspect();
    let node = |endpoint: SocketAddr| spec.tiers.as_ref()?.node_of(endpoint);
    // Beside another pod network, the kernel's tables have no other nodes.
    let listed = |endpoint| {
        node(endpoint)
            .and_then(|node| tables.census.borrow().address(node))
            .map(Location::Node)
    };
    let locate = |endpoint: SocketAddr| match kernel.locate(endpoint.ip()) {
        Ok(Location::Unknown) | Err(_) => listed(endpoint).unwrap_or(Location::Unknown),
        Ok(known) => known,
    };

    let own = locate(suspect.backend);
    let mut candidates = Cow::Borrowed(spec.healthy());
    let mut others = Vec::new();
    // Backups and other clusters may have other policies, so they are only witnesses.
    if spec.options.has_backup || spec.options.has_clusters {
        let group = |backend: &Backend| (backend.is_backup(), backend.cluster);
        let mut backends = spec.backends.iter();
        let own_group = backends.find(|it| it.end() == suspect.backend).map(group);
        others.extend(
            candidates
                .to_mut()
                .extract_if(.., |backend| Some(group(backend)) != own_group)
                .map(|backend| backend.end()),
        );
    }
    let witnesses = others
        .sample(&mut rand::rng(), PEER_SAMPLE)
        .map(|endpoint| (*endpoint, locate(*endpoint)));
    let witnesses = witnesses
        .filter(|(_, at)| *at != own || own == Location::Unknown)
        .take(PEERS)
        .collect();

    let sample = candidates
        .sample(&mut rand::rng(), PEER_SAMPLE)
        .map(Backend::end);
    let sample = sample
        .filter(|endpoint| *endpoint != suspect.backend)
        .map(|endpoint| (endpoint, locate(endpoint)));
    let (mut peers, same_node): (Vec<_>, Vec<_>) =
        sample.partition(|(_, location)| *location != own || own == Location::Unknown);
    // Remote backends tell more.
    peers.sort_by_cached_key(|(_, location)| (*location == Location::Local, rand::random::<u8>()));
    peers.truncate(PEERS);
    peers.extend(same_node.first());
    let is_external = own == Location::Unknown && node(suspect.backend) == Some(NodeId::NONE);
    Some(Comparison {
        own,
        is_external,
        peers,
        witnesses,
    })
}

/// Probes a backend's node, other backends and their nodes.
async fn compare(comparison: Comparison) -> Evidence {
    let Comparison {
        own,
        is_external,
        peers,
        witnesses,
    } = comparison;
    let node_of = |location: Location| match location {
        Location::Node(address) => Some(SocketAddr::new(address, NODE_PORT)),
        Location::Local | Location::Unknown => None,
    };
    let is_local = |location: Location| location == Location::Local;
    let has_local_witness = witnesses.iter().any(|(_, location)| is_local(*location));
    let remote = witnesses
        .into_iter()
        .filter(|(_, location)| !is_local(*location));
    let remote: Vec<_> = remote
        .map(|(endpoint, location)| node_of(location).unwrap_or(endpoint))
        .collect();

    let (is_node_silent, has_remote_peer, has_remote_node, has_remote_witness) = tokio::join!(
        OptionFuture::from(node_of(own).map(probe)).map(|probe| probe == Some(Probe::Silent)),
        any_answers(
            peers
                .iter()
                .filter(|(_, location)| !is_local(*location))
                .map(|(endpoint, _)| *endpoint)
                .collect::<Vec<_>>()
        ),
        any_answers(
            peers
                .iter()
                .filter_map(|(_, location)| node_of(*location))
                .collect::<Vec<_>>()
        ),
        any_answers(remote),
    );
    Evidence {
        is_local: is_local(own),
        is_node_silent,
        is_external,
        has_witness: has_local_witness || has_remote_witness,
        has_remote_peer,
        has_other_node: has_remote_node || peers.iter().any(|(_, location)| is_local(*location)),
    }
}

/// A refusal counts as an answer, because it shows that the host is reachable.
async fn any_answers(ends: impl IntoIterator<Item = SocketAddr>) -> bool {
    let probes: FuturesUnordered<_> = ends.into_iter().map(probe).collect();
    probes
        .any(|probe| std::future::ready(matches!(probe, Probe::Accepted | Probe::Refused)))
        .await
}

/// Opens a connection and closes it.
async fn probe(endpoint: SocketAddr) -> Probe {
    match timeout(PROBE_TIMEOUT, TcpStream::connect(endpoint))
        .await
        .map(|result| result.map_err(|error| error.kind()))
    {
        Ok(Err(ErrorKind::ConnectionRefused)) => Probe::Refused,
        Ok(Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)) | Err(_) => {
            Probe::Silent
        }
        Ok(Ok(_)) => Probe::Accepted,
        Ok(Err(_)) => Probe::Unknown,
    }
}

/// Runs a call on a thread for blocking work.
pub(crate) fn blocking<T: Send + 'static, F: FnOnce(&ServiceTables) -> T + Send + 'static>(
    tables: &Arc<ServiceTables>,
    call: F,
) -> impl Future<Output = T> + use<T, F> {
    let tables = Arc::clone(tables);
    tokio::task::spawn_blocking(move || call(&tables)).then(async |result| match result {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_that_a_policy_or_a_local_outage_explains_ejects_nothing() {
        let none = Evidence::default();
        for (evidence, failure) in [
            (
                Evidence {
                    has_other_node: true,
                    ..none
                },
                None,
            ),
            (
                Evidence {
                    is_node_silent: true,
                    ..none
                },
                None,
            ),
            (
                Evidence {
                    is_node_silent: true,
                    has_other_node: true,
                    ..none
                },
                Some(Ejection::Unreachable),
            ),
            (
                Evidence {
                    has_remote_peer: true,
                    has_other_node: true,
                    ..none
                },
                Some(Ejection::Unanswered),
            ),
            (
                Evidence {
                    has_witness: true,
                    ..none
                },
                None,
            ),
            (
                Evidence {
                    is_external: true,
                    ..none
                },
                None,
            ),
            (
                Evidence {
                    is_node_silent: true,
                    has_witness: true,
                    ..none
                },
                Some(Ejection::Unreachable),
            ),
            (
                Evidence {
                    is_external: true,
                    has_witness: true,
                    ..none
                },
                Some(Ejection::Unanswered),
            ),
            (
                Evidence {
                    is_local: true,
                    ..none
                },
                Some(Ejection::Unanswered),
            ),
        ] {
            assert_eq!(evidence.failure(), failure, "{evidence:?}");
        }
    }

    #[test]
    fn shares_shrink_and_a_relapse_doubles_the_passes() {
        let suspect = |namespace: &str, port: usize| Suspect {
            service: ObjectName::new(namespace, "web"),
            backend: ([10, 0, 0, 1], port as u16).into(),
        };
        let mut probed = Probed::default();
        let admitted = ["a", "b", "c"].map(|namespace| {
            let ports = 0..PROBED_BACKENDS_MAX;
            ports
                .filter_map(|port| probed.admit(&suspect(namespace, port)))
                .count()
        });
        assert_eq!(admitted, [256, 256, 8]);

        assert_eq!(probed.admit(&suspect("c", 0)), None);
        probed.finish(suspect("c", 0), Some(PASSES));
        assert_eq!(probed.admit(&suspect("c", 0)), Some(2 * PASSES));
        probed.finish(suspect("c", 1), None);
        assert_eq!(probed.admit(&suspect("c", 1)), Some(PASSES));
    }
}
