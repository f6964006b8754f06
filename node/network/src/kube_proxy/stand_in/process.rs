//! The stand-in's process. From the end of its daemon, it answers health checks until the claim
//! expires, and leaves the node to kube-proxy once that has synced. It exits as soon as a new
//! daemon has a stand-in, or the datapath is gone.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skep_bpf::{Inspector, Moving, PinnedClaim};
use skep_netmodel::{HealthCheck, ObjectName};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{NAME, Orders, PID_FILE};
use crate::kube_proxy::claim::KERNEL_MARGIN;
use crate::kube_proxy::peer::kube_proxy_has_synced;
use crate::kube_proxy::takeover::has_rules_for;
use crate::proxy_health::{self, ProxyHealth};
use crate::service_health::HealthPorts;
use crate::stale::PodNamespaces;

const LOG_FILE: &str = "stand-in.log";
const INTERVAL: Duration = Duration::from_secs(1);
/// kube-proxy may not try a health check node port again for long, so the ports must be free by its
/// first sync. That comes at least 100 ms after it has opened its metrics port.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// A stand-in whose daemon has ended.
struct Duty {
    orders: Orders,
    kernel: Inspector,
    claim: PinnedClaim,
    log: File,
}

/// Whether a process with this name is a stand-in.
#[must_use]
pub fn is_stand_in(called_as: &OsStr) -> bool {
    called_as == NAME
}

/// The `main` of a stand-in.
pub fn stand_in_main() -> ExitCode {
    skep_handover::detach(NAME);
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The daemon, which reads this pipe, may be gone.
            let _unread = writeln!(std::io::stderr(), "the stand-in failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    // A daemon that was killed may have left half a line.
    let lines = std::io::stdin().lines().map_while(Result::ok);
    let orders = lines.filter_map(|line| serde_json::from_str::<Orders>(&line).ok());
    let Some(orders) = orders.last() else {
        return Ok(());
    };

    // The next daemon may be of another version, and move the pins.
    let duty = Duty {
        kernel: Inspector::open(&orders.pin_dir)?,
        claim: PinnedClaim::open(&orders.pin_dir)?,
        log: File::create(orders.dir.join(LOG_FILE))?,
        orders,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_name(NAME)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            () = duty.wait_for_successor() => Ok(()),
            ended = duty.perform() => ended,
        }
    });
    outcome.inspect_err(|error| duty.note(&format!("failed: {error:#}")))
}

impl Duty {
    async fn perform(&self) -> Result<()> {
        let began = Instant::now();
        let remaining = self.claim.remaining()?;
        self.note("the daemon has ended");

        // The Lease expires first, and then kube-proxy needs the ports.
        let answering = timeout(remaining.saturating_sub(KERNEL_MARGIN), self.answer());
        answering.await.unwrap_or(Ok(()))?;
        self.note("the health ports are free");

        // The programs would stand aside for any kube-proxy, also for one that never syncs.
        while began.elapsed() < remaining || !self.kube_proxy_serves().await {
            self.claim.extend(KERNEL_MARGIN)?;
            sleep(INTERVAL).await;
        }
        self.claim.drain()?;
        self.note("kube-proxy has synced, and gets new connections");

        let pods = PodNamespaces::In(self.orders.netns_dir.clone());
        let draining = Instant::now();
        let hand_back = || {
            self.kernel.hand_back_connections(Moving::Safe)?;
            self.kernel.dependent_flows(&pods.list())
        };
        while draining.elapsed() < self.orders.drain_timeout && !matches!(hand_back(), Ok(0)) {
            sleep(INTERVAL).await;
        }

        loop {
            match skep_bpf::stand_aside(&self.orders.pin_dir, &pods.list()) {
                // A daemon runs, but has not reached the API server.
                Err(skep_bpf::Error::Busy { .. }) => sleep(INTERVAL).await,
                detached => break detached?,
            }
        }
        self.note("detached the programs");
        Ok(())
    }

    /// Gives the daemon's last answers, until kube-proxy starts.
    async fn answer(&self) -> Result<()> {
        let Some(answers) = &self.orders.answers else {
            report_ready();
            return Ok(());
        };
        let health = Arc::new(ProxyHealth::with_shared_ports());
        health.synced();
        health.set_eligible(answers.is_eligible);
        let addresses = self.kernel.node_port_addresses()?;
        health.limit_checks(move |local| addresses.contains(&local));
        if answers.has_failed {
            health.sync_failed();
        }

        let address = self.orders.healthz;
        let healthz = health.listen(address).context("open the health port")?;
        let mut ports = HealthPorts::new(Arc::clone(&health));
        for (&port, check) in &answers.checks {
            let service = ObjectName::new(&check.namespace, &check.name);
            let local = check.local;
            ports.set(&service, Some(HealthCheck { port, local }));
        }
        report_ready();

        let router = proxy_health::router(Arc::clone(&health));
        let unused = std::sync::atomic::AtomicBool::default();
        tokio::select! {
            () = health.hold_port(address, Some(healthz), router, &unused) => {}
            () = self.wait_for_kube_proxy() => {}
        }
        Ok(())
    }

    /// Returns when kube-proxy has opened its metrics port, or has written rules.
    async fn wait_for_kube_proxy(&self) {
        let by_port = async {
            // Skep's daemons have that port too, and share it.
            let shared = ProxyHealth::with_shared_ports();
            loop {
                sleep(WATCH_INTERVAL).await;
                if TcpStream::connect(proxy_health::LOCAL).await.is_ok()
                    && shared.listen(proxy_health::LOCAL).is_err()
                {
                    return;
                }
            }
        };
        let by_rules = async {
            // The daemon may have ended before it could disable those of the last kube-proxy.
            for wanted in [false, true] {
                while has_rules_for(&self.kernel).ok() != Some(wanted) {
                    sleep(INTERVAL).await;
                }
            }
        };
        tokio::select! {
            () = by_port => {}
            () = by_rules => {}
        }
    }

    async fn kube_proxy_serves(&self) -> bool {
        kube_proxy_has_synced(self.orders.healthz).await
            && has_rules_for(&self.kernel).unwrap_or(false)
    }

    async fn wait_for_successor(&self) {
        let own = std::process::id().to_string();
        let file = self.orders.dir.join(PID_FILE);
        while self.orders.pin_dir.exists()
            && std::fs::read_to_string(&file).is_ok_and(|latest| latest == own)
        {
            sleep(INTERVAL).await;
        }
        self.note("a new daemon runs, or Skep was removed");
    }

    /// The pod's log has ended with the daemon.
    fn note(&self, message: &str) {
        let _lost = writeln!(&self.log, "{:.0} {message}", jiff::Timestamp::now());
    }
}

fn report_ready() {
    let _unread = writeln!(std::io::stdout());
}
