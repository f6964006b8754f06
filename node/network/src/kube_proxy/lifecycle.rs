//! Takes a node's Services from kube-proxy, and gives them back (ADR 348). One proxy stops only
//! after the other one works. The phase is in the kernel, so a new daemon continues from it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kube::Client;
use skep_bpf::{Datapath, Phase};
use skep_informer::{EventType, Recorder};
use skep_observe::Preflight;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::status::{COMPONENT, ProxyState, Status};
use super::takeover::Takeover;
use crate::own_node::{self, NodeState};
use crate::proxy_health::{self, ProxyHealth};
use crate::settings::{Handover, Serve};

/// The interval of checks during a transition.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval of checks while serving. A kube-proxy that was just starting leaves rules late.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How long a proxy that failed to start waits before it tries again.
const STAND_BY: Duration = Duration::from_secs(30);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
const HEALTH_BYTES_MAX: u64 = 8_192;

/// The loop that changes the datapath's phase.
#[derive(Clone)]
pub(crate) struct Lifecycle {
    pub(crate) handover: Handover,
    pub(crate) datapath: Arc<Datapath>,
    /// `None` if the proxy neither serves nor ever will.
    pub(crate) takeover: Option<Arc<Takeover>>,
    pub(crate) health: Arc<ProxyHealth>,
    pub(crate) status: Arc<Status>,
}

impl Handover {
    fn is_wanted(&self, node: &NodeState) -> bool {
        self.serve == Serve::Always || (self.serve == Serve::ByLabel && node.is_switched)
    }
}

impl Lifecycle {
    pub(crate) async fn run(self, client: Client, name: String, stop: CancellationToken) {
        let (watching, node_state) = own_node::watch(&client, &name, stop.clone());
        tokio::join!(watching, stop.run_until_cancelled(self.follow(node_state)));
    }

    async fn follow(&self, mut node_state: watch::Receiver<Option<NodeState>>) {
        if node_state.wait_for(Option::is_some).await.is_err() {
            return;
        }
        // Skep must not take over with incomplete tables.
        self.health.first_sync().await;
        let mut draining_since = None;
        loop {
            let node = node_state.borrow_and_update().clone().unwrap_or_default();
            // Read once: Serving must imply that the step saw the port too.
            let is_wanted = self.handover.is_wanted(&node);
            let has_port = self.health.has_port();
            draining_since = (self.datapath.phase() == Phase::Draining)
                .then(|| draining_since.unwrap_or_else(Instant::now));
            let error = self.step(&node, has_port, draining_since).await.err();

            let state = match self.datapath.phase() {
                Phase::Observing if error.is_some() => ProxyState::Unfit,
                Phase::Observing => ProxyState::Observing,
                Phase::Serving if !is_wanted => ProxyState::HandingBack,
                Phase::Serving if has_port => ProxyState::Serving,
                Phase::Serving => ProxyState::TakingOver,
                Phase::Draining => ProxyState::Draining,
            };

            self.health.yield_ports(!matches!(
                state,
                ProxyState::TakingOver | ProxyState::Serving
            ));
            let has_failed =
                !self.status.report(&node, state, error.as_ref()).await || error.is_some();

            let pause = match state {
                _ if has_failed => RETRY_AFTER,
                ProxyState::Serving => RESYNC_INTERVAL,
                _ => INTERVAL,
            };
            tokio::select! {
                // An observer has nothing to poll for. Only a change of its Node wakes it.
                () = sleep(pause), if has_failed || state != ProxyState::Observing => {}
                changed = node_state.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Moves at most one phase toward the wanted one.
    async fn step(
        &self,
        node: &NodeState,
        has_port: bool,
        draining_since: Option<Instant>,
    ) -> Result<()> {
        let phase = self.datapath.phase();
        let is_wanted = self.handover.is_wanted(node);
        // After a reboot, there may be no kube-proxy to leave the node to.
        let is_alone = self.handover.serve == Serve::Always || (is_wanted && node.is_serving);
        if phase == Phase::Observing {
            let datapath = Arc::clone(&self.datapath);
            let reasons =
                tokio::task::spawn_blocking(move || Preflight::error_messages(&datapath)).await?;
            if !reasons.is_empty() {
                // Without a kube-proxy to fall back to, a degraded proxy is better than none.
                ensure!(is_alone, "{}", reasons.join("; "));
                self.status
                    .event(EventType::Warning, "Degraded", reasons.join("; "));
            }
        }

        let Some(takeover) = &self.takeover else {
            return Ok(());
        };
        match (phase, is_wanted) {
            (_, true) => {
                let may_refuse = phase == Phase::Observing && !is_alone;
                if may_refuse {
                    // The rules of a kube-proxy that is restarting stay in effect.
                    let expects_rules = Preflight::has_legacy_nat()
                        || !has_port && ask_kube_proxy(self.handover.healthz).await.is_some();
                    let interfaces = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
                    check_visible(
                        expects_rules && !takeover.has_kube_proxy_rules().await?,
                        &interfaces,
                    )?;
                }
                if phase != Phase::Serving
                    && let Err(error) = takeover.check_room().await
                {
                    if may_refuse {
                        return Err(error);
                    }
                    self.status
                        .event(EventType::Warning, "Degraded", format!("{error:#}"));
                }
                // Also completes a takeover that was interrupted.
                takeover.serve().await?;
                // kube-proxy has exited if Skep holds its health port. Before that, it would write
                // its rules again.
                if has_port {
                    takeover
                        .disable_kube_proxy_rules()
                        .await
                        .context("failed to disable kube-proxy's rules")?;
                }
            }
            // Hand back only once kube-proxy runs again and has written its rules.
            (Phase::Serving, false)
                if !has_port
                    && kube_proxy_has_synced(self.handover.healthz).await
                    && takeover.has_kube_proxy_rules().await? =>
            {
                takeover.drain().await?;
            }
            (Phase::Draining, false) => {
                let open = takeover.open_connections().await?;
                let limit = self.handover.drain_timeout;
                if open > 0 && draining_since.is_none_or(|since| since.elapsed() < limit) {
                    return Ok(());
                }
                takeover.detach().await?;
                // An observer's role may not allow the watch of Pods.
                if self.handover.serve == Serve::Never {
                    takeover.stop_watching();
                }
                if open > 0 {
                    let message = format!(
                        "Skep stopped translating {open} connections that were still open after {limit:?}"
                    );
                    self.status
                        .event(EventType::Warning, "DrainTimeout", message);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Stands in for a service proxy that cannot start, until it is time to try again. It reports the
/// error, which brings kube-proxy back. Programs of an earlier daemon have tables that grow stale,
/// so they are detached once the start has been `failing` for the drain timeout.
///
/// # Errors
/// The address for probes is in use.
pub async fn stand_by(
    name: &str,
    client: &Client,
    handover: Handover,
    probes: Option<SocketAddr>,
    error: &anyhow::Error,
    failing: Duration,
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
        if failing >= handover.drain_timeout
            && kube_proxy_has_synced(handover.healthz).await
            && let Err(error) = skep_bpf::detach_all(&skep_bpf::pin_dir(name))
        {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to detach an earlier daemon's programs"
            );
        }
    };
    let probing = proxy_health::serve_probes(probes, Arc::clone(&health), stop.clone());
    let (probed, _) = tokio::join!(
        timeout(STAND_BY, probing),
        timeout(STAND_BY, futures::future::join(watching, reporting))
    );
    probed.unwrap_or(Ok(()))
}

/// Fails if kube-proxy's rules could neither be disabled nor seen to return.
fn check_visible(lacks_rules: bool, interfaces: &str) -> Result<()> {
    // IPVS also has some rules in iptables.
    ensure!(
        !interfaces.contains("kube-ipvs0:"),
        "Skep cannot disable the rules of IPVS: switch kube-proxy to mode nftables, and delete the interface kube-ipvs0"
    );
    ensure!(
        !lacks_rules,
        "nftables lacks kube-proxy's rules for an address family of the node: if it uses iptables-legacy, switch it to mode nftables; without kube-proxy, set takeover=always"
    );
    Ok(())
}

async fn kube_proxy_has_synced(address: SocketAddr) -> bool {
    ask_kube_proxy(address)
        .await
        .is_some_and(|response| says_synced(&response))
}

async fn ask_kube_proxy(mut address: SocketAddr) -> Option<String> {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let ask = async {
        let mut stream = TcpStream::connect(address).await?;
        let mut response = String::new();
        stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
        stream
            .take(HEALTH_BYTES_MAX)
            .read_to_string(&mut response)
            .await?;
        std::io::Result::Ok(response)
    };
    timeout(HEALTH_TIMEOUT, ask).await.ok()?.ok()
}

/// Before its first sync, kube-proxy is healthy too, but reports Go's zero time.
fn says_synced(response: &str) -> bool {
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let body: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    head.split(' ').nth(1) == Some("200")
        && body["lastUpdated"]
            .as_str()
            .is_some_and(|time| time > "0002")
}

#[cfg(test)]
mod tests {
    #[test]
    fn hidden_rules_prevent_a_takeover() {
        let refusal = |lacks_rules, interfaces| {
            super::check_visible(lacks_rules, interfaces)
                .unwrap_err()
                .to_string()
        };
        super::check_visible(false, "eth0: 0").unwrap();
        assert!(refusal(true, "eth0: 0").contains("iptables-legacy"));
        assert!(refusal(false, "eth0: 0\nkube-ipvs0: 0").contains("IPVS"));
    }

    #[test]
    fn a_healthy_kube_proxy_may_have_no_rules_yet() {
        let says = |(code, time)| {
            super::says_synced(&format!(
                "HTTP/1.0 {code} -\r\n\r\n{{\"lastUpdated\":\"{time}\"}}"
            ))
        };
        let answers = [
            (200, "2026-01-01T00:00:00Z"),
            (200, "0001-01-01T00:00:00Z"),
            (200, ""),
            (503, "2026-01-01T00:00:00Z"),
        ];
        assert_eq!(answers.map(says), [true, false, false, false]);
    }
}
