//! Decides again about XDP when devices or Services change, and reports the outcome (ADR 386).

mod forwarding;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use skep_bpf::{Datapath, Xdp, XdpObstacle, XdpRow, XdpState, XdpVerdict};
use skep_observe::v1;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::interfaces::Interfaces;
use crate::xdp::forwarding::{Counters, Forwarding};

/// `--xdp auto` detaches once no Service has needed XDP for this time. Many drivers reset the NIC
/// when a program comes or goes, so a Service cannot cause that more often.
#[doc(alias = "limit")]
const XDP_HOLD_TIME: Duration = Duration::from_secs(600);

/// The loop that keeps the XDP program at the right devices.
#[derive(Clone)]
pub struct XdpLoop {
    datapath: Arc<Datapath>,
    device_changes: watch::Receiver<()>,
    status: watch::Sender<v1::Xdp>,
    intervals: XdpIntervals,
}

/// The intervals of an [`XdpLoop`].
#[derive(Clone, Copy, Debug)]
pub struct XdpIntervals {
    /// Between two looks at the Services, and before a retry. It must not be zero.
    pub check: Duration,
    /// For which the program stays after the last Service that needs it.
    pub hold: Duration,
    /// Over which the counters tell whether the program forwards.
    pub window: Duration,
}

/// What one run of the loop remembers.
struct Memory {
    /// When a Service last needed XDP.
    needed_at: Option<Instant>,
    /// Whether the devices have changed since the last successful decision.
    is_outdated: bool,
    /// The devices as they were last reported.
    reported: Vec<XdpRow>,
    /// The start of the current window, while a program is attached.
    window: Option<(Instant, Counters)>,
    forwarding: Option<Forwarding>,
}

impl Default for XdpIntervals {
    fn default() -> Self {
        Self {
            check: Duration::from_secs(5),
            hold: XDP_HOLD_TIME,
            window: Duration::from_mins(1),
        }
    }
}

impl XdpLoop {
    /// A loop that publishes its state in `status`.
    #[must_use]
    pub fn new(
        datapath: Arc<Datapath>,
        interfaces: &Interfaces,
        status: watch::Sender<v1::Xdp>,
        intervals: XdpIntervals,
    ) -> Self {
        Self {
            datapath,
            device_changes: interfaces.device_changes(),
            status,
            intervals,
        }
    }

    /// Runs until `stop`. `warn` gets the reason and the message of each Event for the Node.
    pub async fn run(mut self, warn: impl Fn(&'static str, String), stop: CancellationToken) {
        let mut checks = tokio::time::interval(self.intervals.check);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut memory = Memory {
            needed_at: self.datapath.xdp_state().is_balancing.then(Instant::now),
            is_outdated: true,
            reported: Vec::new(),
            window: None,
            forwarding: None,
        };

        loop {
            let checks_services = tokio::select! {
                () = stop.cancelled() => return,
                _ = checks.tick() => true,
                Ok(()) = self.device_changes.changed() => false,
            };
            // A failover does not wait for a look at all Services.
            memory.is_outdated |= !checks_services;

            let reconciled = self.reconcile(&mut memory, checks_services).await;
            let reported = reconciled.and(self.report(&mut memory, &warn));
            if let Err(error) = reported {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to update the XDP program's devices; retrying"
                );
            }
        }
    }

    async fn reconcile(&self, memory: &mut Memory, checks_services: bool) -> Result<()> {
        let state = self.datapath.xdp_state();
        if checks_services && depends_on_services(&state) {
            let datapath = Arc::clone(&self.datapath);
            if tokio::task::spawn_blocking(move || datapath.balances_for_others()).await?? {
                memory.needed_at = Some(Instant::now());
            }
        }

        let hold = self.intervals.hold;
        let is_balancing = memory.needed_at.is_some_and(|at| at.elapsed() < hold);
        memory.is_outdated |= is_balancing != state.is_balancing;
        if memory.is_outdated {
            let datapath = Arc::clone(&self.datapath);
            tokio::task::spawn_blocking(move || datapath.sync_xdp(is_balancing)).await??;
            memory.is_outdated = false;
        }
        Ok(())
    }

    fn report(&self, memory: &mut Memory, warn: &impl Fn(&'static str, String)) -> Result<()> {
        let XdpState { mode, devices, .. } = self.datapath.xdp_state();
        let is_new = |device: &&XdpRow| {
            let mut reported = memory.reported.iter();
            !reported.any(|it| it.ifindex == device.ifindex && it.verdict == device.verdict)
        };
        for device in devices.iter().filter(is_new) {
            report_device(mode, device, warn);
        }
        memory.reported = devices;

        let judged = self.judge_forwarding(memory, warn);
        self.status.send_replace(v1::Xdp {
            mode: mode.to_string(),
            devices: memory.reported.iter().map(encode_device).collect(),
            forwarding: memory
                .forwarding
                .map(|it| it.to_string())
                .unwrap_or_default(),
        });
        judged
    }

    fn judge_forwarding(
        &self,
        memory: &mut Memory,
        warn: &impl Fn(&'static str, String),
    ) -> Result<()> {
        if !memory.reported.iter().any(|it| it.verdict.is_attached()) {
            memory.window = None;
            memory.forwarding = None;
            return Ok(());
        }
        let length = self.intervals.window;
        if memory.window.is_some_and(|(at, _)| at.elapsed() < length) {
            return Ok(());
        }

        let counters = Counters::observe(&self.datapath.inspect())?;
        let Some((_, before)) = memory.window.replace((Instant::now(), counters)) else {
            return Ok(());
        };
        let forwarding = Forwarding::between(before, counters);
        if memory.forwarding.replace(forwarding) == Some(forwarding) {
            return Ok(());
        }

        match forwarding {
            Forwarding::Active | Forwarding::Idle => {}
            // This is normal while clients use only this node's own backends.
            Forwarding::Bypassed => tracing::info!("XDP is {forwarding}"),
            Forwarding::FallingBack => {
                tracing::warn!("XDP is {forwarding}");
                warn("XDPNotForwarding", format!("XDP is {forwarding}"));
            }
        }
        Ok(())
    }
}

/// Whether the Services decide about any device.
fn depends_on_services(state: &XdpState) -> bool {
    let is_eligible = |device: &XdpRow| match &device.verdict {
        XdpVerdict::Attached { .. } => true,
        XdpVerdict::NotAttached(obstacle) => {
            matches!(
                obstacle,
                XdpObstacle::NotBalancing
                    | XdpObstacle::OtherProgram
                    | XdpObstacle::Unsupported
                    | XdpObstacle::Failed(_)
            )
        }
    };
    state.mode == Xdp::Auto && state.devices.iter().any(is_eligible)
}

fn report_device(mode: Xdp, device: &XdpRow, warn: &impl Fn(&'static str, String)) {
    let XdpRow {
        name,
        driver,
        verdict,
        ..
    } = device;
    match verdict {
        // With `auto`, nobody has asked for XDP, and nothing is lost.
        XdpVerdict::NotAttached(_) if mode == Xdp::Native => {
            tracing::warn!(device = name, driver, "XDP is {verdict}");
            warn("XDPNotAttached", format!("XDP on {name} is {verdict}"));
        }
        XdpVerdict::Attached {
            caveat: Some(_), ..
        } => tracing::warn!(device = name, driver, "XDP is {verdict}"),
        _ => tracing::info!(device = name, driver, "XDP is {verdict}"),
    }
}

fn encode_device(device: &XdpRow) -> v1::XdpDevice {
    v1::XdpDevice {
        name: device.name.clone(),
        driver: device.driver.clone(),
        interfaces: device.interfaces.clone(),
        attached: device.verdict.is_attached(),
        state: device.verdict.to_string(),
    }
}
