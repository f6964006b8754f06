//! Probes the linked clusters, and takes the share of one that does not answer (ADR 425).
//!
//! Outlier detection judges single backends, and ejects at most half of them. A cluster is judged
//! as a whole, with one probe at a time however many Services it has.

mod backends;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use skep_netmodel::slice::{ClusterId, Slice};
use skep_netmodel::{BackendState, Ejection, Outages, RECOVERY_STEPS};
use skep_observe::v1;
use skep_telemetry::{Component, Sample, labels, write_metric};
use socket2::SockRef;
use tokio::net::TcpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::backends::{Backends, Target};

/// An outage is noticed within the sum of these three: the pause between rounds, the wait for the
/// backend that answered last, and the wait for a sample of all.
const INTERVAL: Duration = Duration::from_millis(500);
const FIRST_TIMEOUT: Duration = Duration::from_millis(300);
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(600);
const SAMPLE_LEN: usize = 8;
/// The rounds that a cluster must answer for each step of its recovery.
const ROUNDS_PER_STEP: u32 = 2;

/// A node's knowledge of the clusters in which Services have backends.
#[derive(Default)]
pub(crate) struct LinkedClusters {
    backends: Mutex<Backends>,
    /// Notified when a cluster gets its first slice.
    added: Notify,
    /// As [`Outages`], by name.
    outages: watch::Sender<BTreeMap<Arc<str>, u32>>,
}

/// The probes of one cluster.
#[derive(Default)]
struct Prober {
    /// The backend that answered last, while it is one.
    answered_last: Option<Target>,
    has_answered: bool,
    /// The rounds that it has answered since the last change of its share.
    passes: u32,
}

impl LinkedClusters {
    pub(crate) fn note_slice(&self, event: &Event<Arc<Slice>>) {
        if self.backends.lock().note(event) {
            self.added.notify_one();
        }
    }

    /// The cluster that has a backend with an address.
    pub(crate) fn cluster_at(&self, address: IpAddr) -> Option<Arc<str>> {
        self.backends.lock().cluster_at(address).cloned()
    }

    pub(crate) fn outages(&self) -> Outages {
        let by_name = self.outages.borrow();
        let by_id = by_name
            .iter()
            .map(|(it, steps)| (ClusterId::of(it), *steps));
        by_id.collect()
    }

    /// The names of the unreachable clusters, now and after each change of an outage.
    pub(crate) fn unreachable(&self) -> impl futures::Stream<Item = BTreeSet<Box<str>>> + use<> {
        tokio_stream::wrappers::WatchStream::new(self.outages.subscribe()).map(|outages| {
            let down = outages.iter().filter(|(_, steps)| **steps == 0);
            down.map(|(name, _)| Box::from(&**name)).collect()
        })
    }

    /// Continues the outages that an earlier daemon has left in the kernel's backends, which are
    /// read only if there is a linked cluster.
    pub(crate) fn adopt(&self, read: impl FnOnce() -> Vec<(IpAddr, BackendState)>) {
        if self.backends.lock().clusters().next().is_none() {
            return;
        }
        let mut is_down = BTreeMap::<Arc<str>, bool>::new();
        for (address, state) in read() {
            if let Some(cluster) = self.cluster_at(address)
                && state != BackendState::Terminating
            {
                *is_down.entry(cluster).or_insert(true) &=
                    state == BackendState::Ejected(Ejection::Unreachable);
            }
        }
        let down = is_down.into_iter().filter(|(_, is_down)| *is_down);
        self.outages
            .send_modify(|all| all.extend(down.map(|(cluster, _)| (cluster, 0))));
    }

    /// The rows of `skep cluster status`.
    pub(crate) fn rows(&self) -> Vec<v1::LinkedCluster> {
        let names = Vec::from_iter(self.backends.lock().clusters().cloned());
        let row = |name: Arc<str>| v1::LinkedCluster {
            share_percent: self.steps(&name).unwrap_or(RECOVERY_STEPS) * 100 / RECOVERY_STEPS,
            name: name.to_string(),
        };
        names.into_iter().map(row).collect()
    }

    /// Exports the shares for as long as `self` lives.
    pub(crate) fn register_metrics(self: &Arc<Self>) {
        let linked = Arc::downgrade(self);
        Component::Node.registry().add_source(move |text| {
            let rows = linked.upgrade().map(|it| it.rows()).unwrap_or_default();
            write_metrics(text, &rows);
        });
    }

    /// Probes each cluster while it has backends, and calls `write` after its outage has changed.
    /// Never returns.
    pub(crate) async fn run<F: Future>(&self, write: impl Fn(ClusterId) -> F) {
        let mut probed = BTreeSet::new();
        let mut probers = FuturesUnordered::new();
        loop {
            let mut names = BTreeSet::from_iter(self.backends.lock().clusters().cloned());
            names.extend(self.outages.borrow().keys().cloned());
            for name in names.into_iter().filter(|it| probed.insert(Arc::clone(it))) {
                probers.push(self.follow(name, &write));
            }

            tokio::select! {
                () = self.added.notified() => {}
                Some(name) = probers.next() => drop(probed.remove(&name)),
            }
        }
    }

    /// Returns the cluster's name once it has no slices.
    async fn follow<F: Future>(
        &self,
        cluster: Arc<str>,
        write: &impl Fn(ClusterId) -> F,
    ) -> Arc<str> {
        let mut prober = Prober::default();
        loop {
            let exists = self.backends.lock().clusters().any(|it| *it == cluster);
            let is_gone =
                |it: &mut Target| self.cluster_at(it.address.ip()).as_ref() != Some(&cluster);
            prober.answered_last.take_if(is_gone);
            let sample = || self.backends.lock().sample(&cluster, SAMPLE_LEN);
            let answers = prober.probe(sample).await;

            let steps = self.steps(&cluster);
            let next = prober.plan(steps, answers).filter(|_| exists);
            if next != steps {
                self.set_steps(&cluster, next);
                write(ClusterId::of(&cluster)).await;
            }
            if !exists {
                return cluster;
            }
            sleep(INTERVAL).await;
        }
    }

    fn steps(&self, cluster: &str) -> Option<u32> {
        self.outages.borrow().get(cluster).copied()
    }

    fn set_steps(&self, name: &Arc<str>, steps: Option<u32>) {
        self.outages.send_modify(|all| match steps {
            Some(steps) => drop(all.insert(Arc::clone(name), steps)),
            None => drop(all.remove(name)),
        });

        let cluster = &**name;
        match steps {
            Some(0) => tracing::warn!(cluster, "linked cluster is unreachable; avoiding it"),
            Some(1) => tracing::info!(cluster, "linked cluster is reachable; restoring its share"),
            _ => {}
        }
    }
}

impl Prober {
    /// Whether the cluster answers. `None` if the probes cannot tell.
    async fn probe(&mut self, sample: impl FnOnce() -> Vec<Target>) -> Option<bool> {
        if let Some(target) = self.answered_last
            && probe(target, FIRST_TIMEOUT).await == Some(true)
        {
            return Some(true);
        }

        let targets = self.answered_last.into_iter().chain(sample());
        let attempt = |target| async move { (target, probe(target, SAMPLE_TIMEOUT).await) };
        let mut probes = FuturesUnordered::from_iter(targets.map(attempt));
        let mut has_failure = false;
        while let Some((target, answer)) = probes.next().await {
            if answer == Some(true) {
                self.answered_last = Some(target);
                self.has_answered = true;
                return answer;
            }
            // A load balancer for UDP alone may never answer TCP.
            has_failure |= answer.is_some() && (target.is_tcp || self.has_answered);
        }
        has_failure.then_some(false)
    }

    /// The next value of the cluster in [`Outages`].
    fn plan(&mut self, steps: Option<u32>, answers: Option<bool>) -> Option<u32> {
        if !answers.unwrap_or(true) {
            self.passes = 0;
            return Some(0);
        }
        let steps = steps?;
        self.passes += u32::from(answers.is_some());
        if self.passes < ROUNDS_PER_STEP {
            return Some(steps);
        }
        self.passes = 0;
        Some(steps + 1).filter(|it| *it < RECOVERY_STEPS)
    }
}

/// Whether a backend answers. `None` after a local error, such as a lack of file descriptors.
async fn probe(target: Target, within: Duration) -> Option<bool> {
    let Ok(connected) = timeout(within, handshake(target.address)).await else {
        return Some(false);
    };
    match connected.map_err(|error| error.kind()) {
        Ok(()) => Some(true),
        // At a port that should be open, the refusal may be a firewall's.
        Err(ErrorKind::ConnectionRefused) => Some(!target.is_tcp),
        Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable) => Some(false),
        Err(_) => None,
    }
}

/// Sends a SYN, and answers the SYN-ACK with a reset, so that the server accepts no connection.
/// Some log empty connections, and MySQL blocks their host.
async fn handshake(to: SocketAddr) -> io::Result<()> {
    let socket = match to {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    let options = SockRef::from(&socket);
    // The kernel then delays the handshake's last ACK, and closing replaces it.
    options.set_tcp_quickack(false)?;
    options.set_linger(Some(Duration::ZERO))?;
    socket.connect(to).await.map(drop)
}

fn write_metrics(text: &mut String, rows: &[v1::LinkedCluster]) {
    let samples = rows.iter().map(|row| {
        let cluster = labels([("cluster", row.name.as_str())]);
        Sample::new(cluster, f64::from(row.share_percent) / 100.0)
    });
    write_metric(
        text,
        "skep_linked_cluster_share_ratio",
        "gauge",
        "The part of its share that a linked cluster gets from this node; 0 if it is unreachable",
        samples,
    );
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn target(address: SocketAddr, is_tcp: bool) -> Vec<Target> {
        vec![Target { address, is_tcp }]
    }

    #[test]
    fn one_silent_round_ends_a_recovery() {
        let mut prober = Prober::default();
        let mut steps = None;
        let mut after = |rounds, answers| {
            (0..rounds).for_each(|_| steps = prober.plan(steps, answers));
            steps
        };
        assert_eq!(after(5, Some(true)), None);
        assert_eq!(after(1, Some(false)), Some(0));
        assert_eq!(after(9, None), Some(0));
        assert_eq!(after(7, Some(true)), Some(3));
        assert_eq!(after(1, Some(false)), Some(0));
        assert_eq!(after(19, Some(true)), Some(9));
        assert_eq!(after(1, Some(true)), None);
    }

    #[tokio::test]
    async fn the_server_never_sees_a_probe() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let answers = Prober::default().probe(|| target(address, true)).await;
        assert_eq!(answers, Some(true));

        let client = std::net::TcpStream::connect(address).unwrap();
        assert_eq!(server.accept().unwrap().1, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn a_reset_is_an_answer_only_where_no_tcp_is_served() {
        let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
        let closed = closed.unwrap();
        for is_tcp in [true, false] {
            let answers = Prober::default().probe(|| target(closed, is_tcp)).await;
            assert_eq!(answers, Some(!is_tcp));
        }
        assert_eq!(Prober::default().probe(Vec::new).await, None);
    }

    #[test]
    fn an_outage_is_adopted_only_if_all_backends_are_unreachable() {
        let linked = LinkedClusters::default();
        for (cluster, number) in [("dead", 1), ("alive", 2)] {
            let addresses = [1, 2].map(|host| format!("10.{number}.0.{host}"));
            let slice = backends::tests::slice("a", cluster, cluster, &addresses);
            linked.note_slice(&Event::Apply(slice));
        }

        let ejected = BackendState::Ejected(Ejection::Unreachable);
        let rows = [
            ([10, 1, 0, 1], ejected),
            ([10, 1, 0, 2], BackendState::Terminating),
            ([10, 2, 0, 1], ejected),
            ([10, 2, 0, 2], BackendState::Active),
        ];
        linked.adopt(|| rows.map(|(address, state)| (address.into(), state)).into());
        assert_eq!(linked.outages(), [(ClusterId::of("dead"), 0)].into());
    }
}
