//! Takes a node's Services from kube-proxy, and gives them back (ADR 348). One proxy stops only
//! after the other one works. The phase is in the kernel, so a new daemon continues from it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use kube::Client;
use skep_bpf::{Datapath, Moving, Phase, ServicePath};
use skep_informer::{EventType, Recorder};
use skep_observe::preflight;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::algorithm::DefaultAlgorithm;
use super::claim::{Heartbeat, KERNEL_MARGIN};
use super::objections::Objections;
use super::peer::{ask_kube_proxy, kube_proxy_has_synced};
use super::stand_in::StandIn;
use super::status::{COMPONENT, ProxyState, Status};
use super::sysctls;
use super::takeover::Takeover;
use crate::interfaces::Interfaces;
use crate::own_node::{self, NodeState};
use crate::proxy_health::{self, ProxyHealth};
use crate::settings::{Handover, Serve};

/// The interval of checks during a transition.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which kube-proxy's rules are disabled. A kube-proxy that was just starting
/// leaves them late.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How long a proxy that failed to start waits before it tries again.
const STAND_BY: Duration = Duration::from_secs(30);
/// The broken paths that the Node's condition names.
const NAMED_MAX: usize = 3;

/// The loop that changes the datapath's phase.
#[derive(Clone)]
pub(crate) struct Lifecycle {
    pub(crate) handover: Handover,
    pub(crate) datapath: Arc<Datapath>,
    /// `None` if the proxy neither serves nor ever will.
    pub(crate) takeover: Option<Arc<Takeover>>,
    pub(crate) health: Arc<ProxyHealth>,
    pub(crate) status: Arc<Status>,
    pub(crate) algorithm: Arc<DefaultAlgorithm>,
    pub(crate) interfaces: Arc<Interfaces>,
    pub(crate) objections: Objections,
    pub(crate) stand_in: Arc<StandIn>,
    /// The API server, as `HOST:PORT`.
    pub(crate) api_server: Option<String>,
    pub(crate) state_dir: PathBuf,
}

/// What one round of the loop has observed.
struct Round<'a> {
    node: &'a NodeState,
    /// Whether Skep is to serve the node, and nothing objects.
    is_wanted: bool,
    /// Whether kube-proxy is meant to stay.
    keeps_kube_proxy: bool,
    /// Whether Skep holds kube-proxy's health port.
    has_port: bool,
    /// Whether the Lease may have expired.
    has_lapsed: bool,
}

/// What the loop remembers between rounds.
#[derive(Default)]
struct Progress {
    draining_since: Option<Instant>,
    /// When kube-proxy's rules were last disabled, if Skep has held the port since.
    disabled_at: Option<Instant>,
    /// The objections that were last reported on a node without kube-proxy.
    ignored: Option<String>,
    /// The paths that worked with kube-proxy, until they have been tried without its rules.
    paths: Vec<ServicePath>,
}

impl Round<'_> {
    fn state(&self, phase: Phase, has_error: bool) -> ProxyState {
        match phase {
            Phase::Observing if has_error => ProxyState::Unfit,
            Phase::Observing => ProxyState::Observing,
            Phase::Serving if !self.is_wanted => ProxyState::HandingBack,
            Phase::Serving if self.keeps_kube_proxy => ProxyState::Alongside,
            Phase::Serving if self.has_port => ProxyState::Serving,
            Phase::Serving => ProxyState::TakingOver,
            Phase::Draining => ProxyState::Draining,
        }
    }
}

impl Handover {
    fn is_wanted(&self, node: &NodeState) -> bool {
        self.serve == Serve::Always || (self.serve == Serve::ByLabel && node.is_switched)
    }
}

impl Lifecycle {
    pub(crate) async fn run(self, client: Client, name: String, stop: CancellationToken) {
        let heartbeat = Heartbeat::new(&client, &name, self.handover.claim_timeout);
        let (watching, node_state) = own_node::watch(&client, &name, stop.clone());
        let following = self.follow(node_state, heartbeat);
        tokio::join!(watching, stop.run_until_cancelled(following));
    }

    async fn follow(
        &self,
        mut node_state: watch::Receiver<Option<NodeState>>,
        mut heartbeat: Heartbeat,
    ) {
        if node_state.wait_for(Option::is_some).await.is_err() {
            return;
        }
        // Skep must not take over with incomplete tables.
        self.health.first_sync().await;
        self.objections.set("server", self.check_server().await);

        let mut objections = self.objections.subscribe();
        let mut progress = Progress::default();
        loop {
            let node = node_state.borrow_and_update().clone().unwrap_or_default();
            // Read once: Serving must imply that the step saw the port too.
            let has_port = self.health.has_port();
            self.renew_claim(&node, has_port, &mut heartbeat).await;
            if !self.handover.is_wanted(&node) {
                // The label's return is a request to try again.
                self.objections.set("paths", None);
            }
            objections.mark_unchanged();
            let objection = self.objection(&mut progress);
            let round = Round {
                node: &node,
                is_wanted: self.handover.is_wanted(&node) && objection.is_none(),
                keeps_kube_proxy: self.handover.keeps_kube_proxy,
                has_port,
                has_lapsed: heartbeat.has_lapsed(),
            };

            let error = self.step(&round, &mut progress).await.err();
            // kube-proxy must not be sent away from a node that is about to go back.
            if round.is_wanted && self.objections.has("paths") {
                continue;
            }
            let has_failed = error.is_some();
            let error = error.or(objection.map(anyhow::Error::msg));
            let state = round.state(self.datapath.phase(), error.is_some());
            self.health.yield_ports(!state.is_serving());
            self.stand_in.follow(ProxyState::ATTACHED.contains(&state));

            // A claim that cannot be renewed must not be made again after it was withdrawn.
            let may_report = !(state.is_serving() && round.has_lapsed);
            let is_reported = may_report && self.status.report(&node, state, error.as_ref()).await;
            let pause = match state {
                _ if has_failed || !is_reported => RETRY_AFTER,
                ProxyState::Serving | ProxyState::Alongside => heartbeat.interval(),
                ProxyState::Unfit => RETRY_AFTER,
                _ => INTERVAL,
            };
            tokio::select! {
                // An observer has nothing to poll for. Only a change wakes it.
                () = sleep(pause.min(heartbeat.interval())),
                    if has_failed || !is_reported || state != ProxyState::Observing => {}
                _ = objections.changed() => {}
                changed = node_state.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Objects to an API server's address that this proxy would have to translate.
    async fn check_server(&self) -> Option<String> {
        let server = self.api_server.as_ref()?;
        let mut addresses = tokio::net::lookup_host(server).await.ok()?;
        let kernel = self.datapath.inspect();
        addresses.any(|it| kernel.is_cluster_ip(it)).then(|| {
            format!(
                "{server} is a cluster IP, which Skep could not reach after a reboot: \
                 set server to the API server's own address"
            )
        })
    }

    /// Renews the claim in the kernel and the Lease, while the node has a use for them.
    async fn renew_claim(&self, node: &NodeState, has_port: bool, heartbeat: &mut Heartbeat) {
        if !self.handover.is_wanted(node) && self.datapath.phase() == Phase::Observing {
            return self.objections.set("lease", None);
        }
        heartbeat.renew(node).await;

        let Handover {
            healthz,
            claim_timeout,
            ..
        } = self.handover;
        // While Skep does not yield the port, it may be Skep that answers there.
        let has_kube_proxy =
            !has_port && kube_proxy_has_synced(healthz).await && !self.health.has_port();
        let duration = claim_timeout.saturating_add(KERNEL_MARGIN);
        if let Err(error) = self
            .datapath
            .renew_claim(duration, healthz.port(), has_kube_proxy)
        {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to renew the claim in the kernel; retrying"
            );
        }

        // In an outage of the API, no kube-proxy starts. If one has written its rules again, it is
        // only this daemon that is cut off, and its tables are stale.
        let is_replaced = async || match &self.takeover {
            Some(takeover) if has_port || has_kube_proxy => {
                takeover.has_kube_proxy_rules().await.unwrap_or(false)
            }
            _ => false,
        };
        let is_with_kube_proxy = match self.datapath.phase() {
            // After a reboot, the label keeps kube-proxy away for as long as nobody can remove it.
            Phase::Observing => !node.is_serving,
            Phase::Serving => false,
            Phase::Draining => true,
        };
        let must_yield = heartbeat.has_lapsed()
            && (is_with_kube_proxy || self.objections.has("lease") || is_replaced().await);
        let message = "the daemon cannot renew its Lease in kube-node-lease";
        self.objections
            .set("lease", must_yield.then(|| message.to_owned()));
    }

    /// Why the node must be left to kube-proxy. Without one, that is only reported.
    fn objection(&self, progress: &mut Progress) -> Option<String> {
        let objection = self.objections.message();
        if self.handover.serve != Serve::Always {
            return objection;
        }
        if let Some(message) = &objection
            && objection != progress.ignored
        {
            self.status
                .event(EventType::Warning, "Degraded", message.clone());
        }
        progress.ignored = objection;
        None
    }

    /// Moves at most one phase toward the wanted one.
    async fn step(&self, round: &Round<'_>, progress: &mut Progress) -> Result<()> {
        let phase = self.datapath.phase();
        progress.draining_since = (phase == Phase::Draining)
            .then(|| progress.draining_since.unwrap_or_else(Instant::now));
        progress.disabled_at = progress.disabled_at.filter(|_| round.has_port);

        // A takeover during a drain needs the same checks as any other.
        if phase == Phase::Observing || (phase == Phase::Draining && round.is_wanted) {
            self.check_node(round).await?;
        }

        let Some(takeover) = &self.takeover else {
            return Ok(());
        };
        match (phase, round.is_wanted) {
            (_, true) => {
                self.take_over(takeover, round, progress).await?;
            }
            // Hand back only once kube-proxy runs again and has written its rules.
            (Phase::Serving, false)
                if !round.has_port
                    && kube_proxy_has_synced(self.handover.healthz).await
                    && takeover.has_kube_proxy_rules().await? =>
            {
                takeover.drain().await?;
            }
            (Phase::Draining, false) => {
                self.finish_drain(takeover, progress).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether there is no kube-proxy to leave the node to, as after a reboot.
    fn is_alone(&self, round: &Round<'_>) -> bool {
        self.handover.serve == Serve::Always || (round.is_wanted && round.node.is_serving)
    }

    /// Prepares a node that does not serve yet. Fails if it must not take over.
    async fn check_node(&self, round: &Round<'_>) -> Result<()> {
        self.algorithm.follow_kube_proxy().await?;
        self.health.first_sync().await;

        let datapath = Arc::clone(&self.datapath);
        let reasons =
            tokio::task::spawn_blocking(move || preflight::error_messages(&datapath)).await?;
        if !reasons.is_empty() {
            // Without a kube-proxy to fall back to, a degraded proxy is better than none.
            ensure!(self.is_alone(round), "{}", reasons.join("; "));
            self.status
                .event(EventType::Warning, "Degraded", reasons.join("; "));
        }
        Ok(())
    }

    async fn take_over(
        &self,
        takeover: &Takeover,
        round: &Round<'_>,
        progress: &mut Progress,
    ) -> Result<()> {
        let phase = self.datapath.phase();
        let may_refuse = phase != Phase::Serving && !self.is_alone(round);
        // Its rules could neither be disabled nor seen to return.
        ensure!(
            !may_refuse
                || ask_kube_proxy(self.handover.healthz).await.is_none()
                || takeover.has_kube_proxy_rules().await?,
            "kube-proxy runs, but has no rules for an address family of the node"
        );
        if phase != Phase::Serving
            && let Err(error) = takeover.check_room().await
        {
            if may_refuse {
                return Err(error);
            }
            self.status
                .event(EventType::Warning, "Degraded", format!("{error:#}"));
        }

        if may_refuse {
            self.interfaces.follow_kube_proxy().await?;
            sysctls::save(&self.state_dir).context("failed to save the conntrack sysctls")?;
        }
        let is_probed = may_refuse && self.handover.probes_paths;
        if is_probed {
            progress.paths = takeover.working_paths().await?;
        }
        // Also completes a takeover that was interrupted.
        takeover.serve().await?;
        if is_probed {
            self.try_paths(takeover, progress.paths.clone()).await;
        }
        // The node has rebooted. The takeover has loaded netfilter's module.
        if phase == Phase::Observing
            && !may_refuse
            && let Err(error) = sysctls::restore(&self.state_dir)
        {
            let message = format!("failed to restore kube-proxy's conntrack sysctls: {error}");
            self.status.event(EventType::Warning, "Degraded", message);
        }

        if round.keeps_kube_proxy {
            ensure!(
                ask_kube_proxy(self.handover.healthz).await.is_some(),
                "kube-proxy does not answer at {}, so health checks fail",
                self.handover.healthz
            );
            Ok(())
        } else {
            self.retire_kube_proxy(takeover, round, progress).await
        }
    }

    /// Disables the rules of a kube-proxy that has exited, and tries the paths without them.
    async fn retire_kube_proxy(
        &self,
        takeover: &Takeover,
        round: &Round<'_>,
        progress: &mut Progress,
    ) -> Result<()> {
        // kube-proxy has exited if Skep holds its health port. Before that, it would write
        // its rules again. After a lapse, they may be those of one that has returned.
        if !round.has_port || (round.has_lapsed && self.handover.serve == Serve::ByLabel) {
            return Ok(());
        }
        // One that starts later runs without the port. It would not repair its virtual servers.
        if let Some(pod) = takeover.kube_proxy_pod() {
            progress.disabled_at = None;
            bail!(
                "kube-proxy (pod {pod}) is on this node too, and cannot open its health ports: \
                 give it the node affinity again, or set takeover to alongside"
            );
        }
        if progress
            .disabled_at
            .is_some_and(|at| at.elapsed() < RESYNC_INTERVAL)
        {
            return Ok(());
        }

        takeover
            .disable_kube_proxy_rules()
            .await
            .context("failed to disable kube-proxy's rules")?;
        progress.disabled_at = Some(Instant::now());

        // The rules make no difference to a test run of the programs.
        let mut paths = std::mem::take(&mut progress.paths);
        paths.retain(|path| !path.is_inbound());
        self.try_paths(takeover, paths).await;
        Ok(())
    }

    /// Objects if one of the paths that worked with kube-proxy has stopped.
    async fn try_paths(&self, takeover: &Takeover, paths: Vec<ServicePath>) {
        if paths.is_empty() {
            return;
        }
        let tried = paths.len();
        let broken = match takeover.broken_paths(paths).await {
            Ok(broken) => broken,
            // No later round would try them.
            Err(error) => return self.objections.set("paths", Some(format!("{error:#}"))),
        };
        tracing::info!(tried, broken = broken.len(), "tried paths to Services");

        let named: Vec<_> = broken
            .iter()
            .take(NAMED_MAX)
            .map(ServicePath::to_string)
            .collect();
        if !named.is_empty() {
            let message = format!(
                "{} of {tried} paths that worked with kube-proxy failed with Skep ({}): \
                 see skep net explain, then remove and add the node's label, or set probePaths to false",
                broken.len(),
                named.join(", ")
            );
            self.objections.set("paths", Some(message));
        }
    }

    /// Detaches once no flow needs the programs, or the drain has timed out.
    async fn finish_drain(&self, takeover: &Takeover, progress: &Progress) -> Result<()> {
        let limit = self.handover.drain_timeout;
        let is_over = progress
            .draining_since
            .is_some_and(|at| at.elapsed() >= limit);
        let moving = if is_over { Moving::All } else { Moving::Safe };
        let open = takeover.hand_back(moving).await?;
        if open > 0 && !is_over {
            return Ok(());
        }

        takeover.detach().await?;
        if open > 0 {
            let message = format!(
                "{open} flows still depended on Skep after {limit:?}, and may break or change their backend"
            );
            self.status
                .event(EventType::Warning, "DrainTimeout", message);
        }
        Ok(())
    }
}

/// Reports why a service proxy cannot start, which brings kube-proxy back, and waits until it is
/// time to try again. The programs of an earlier daemon are left to its stand-in.
///
/// # Errors
/// The address for probes is in use.
pub async fn stand_by(
    name: &str,
    client: &Client,
    handover: Handover,
    probes: Option<SocketAddr>,
    error: &anyhow::Error,
) -> Result<()> {
    let stop = CancellationToken::new();
    let health = Arc::<ProxyHealth>::default();
    let _guard = stop.clone().drop_guard();
    let recorder = Recorder::spawn(client.clone(), COMPONENT, stop.clone());
    let status = Status::new(client, name, recorder);
    let (watching, mut node_state) = own_node::watch(client, name, stop.clone());
    let reporting = async {
        let node = node_state
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|node| node.clone())
            .unwrap_or_default();
        status.report(&node, ProxyState::Unfit, Some(error)).await;
        // A rollout goes on past a node that only observes, and stops at one that should serve.
        if !handover.is_wanted(&node) {
            health.synced();
        }
    };
    let probing = proxy_health::serve_probes(probes, Arc::clone(&health), stop.clone());
    let (probed, _) = tokio::join!(
        timeout(STAND_BY, probing),
        timeout(STAND_BY, futures::future::join(watching, reporting))
    );
    probed.unwrap_or(Ok(()))
}
