//! Overflows the ring buffers that the daemon reads, while it is stopped.

use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_abi::ConfigFlags;

use super::Node;
use crate::connections::hooked;

const RINGS: [&str; 3] = ["AYA_LOGS", "FLOW_EVENTS", "SUSPECTS"];
/// The flags with which programs write to all rings.
const FLAGS: ConfigFlags = ConfigFlags::DEBUG.union(ConfigFlags::WATCHED);

/// A `skep net` command that runs until it is dropped.
struct Watcher(Child);

impl Drop for Watcher {
    fn drop(&mut self) {
        let _already_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Node<'_> {
    /// Connects to the Service `rows`, whose backends accept nothing. The daemon must catch up.
    pub(super) fn fill_rings(&self) -> Result<()> {
        let watch = |what| {
            let mut command = self.run.fleet().on_node(self.name, "skep")?;
            anyhow::Ok(Watcher(
                command
                    .args(["net", what])
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()?,
            ))
        };
        let watchers = [watch("flows")?, watch("debug")?];
        self.wait_for_flags(FLAGS)?;
        let host = self.host();
        let targets = self.frontends("churn/rows")?;
        let load = || {
            for target in targets.iter().cycle().take(512) {
                let _refused = TcpStream::connect_timeout(target, Duration::from_millis(1));
            }
        };
        let overflows = |ring| {
            // One sender can fill only half of the buffer of flow events.
            let full = if ring == "FLOW_EVENTS" { 0.5 } else { 0.998 };
            let is_full = self
                .kernel()?
                .buffer_pressure()?
                .iter()
                .any(|(name, used)| *name == ring && *used > full);
            hooked(self.name, || host.enter(load)).map(|()| is_full)
        };
        let daemon = Pid::from_raw(self.run.fleet().node_pid(self.name)?);
        let lost = self.drops("flow_event_lost")?;
        kill(daemon, Signal::SIGSTOP)?;
        let filled = RINGS
            .into_iter()
            .try_for_each(|ring| self.observe(ring, || overflows(ring)));
        kill(daemon, Signal::SIGCONT)?;
        filled?;
        ensure!(
            self.drops("flow_event_lost")? > lost,
            "no flow event was counted as lost"
        );
        for ring in RINGS {
            self.run.eventually(ring, || {
                ensure!(self.pressure(ring)? < 0.1, "the daemon has not read it");
                Ok(())
            })?;
        }
        drop(watchers);
        self.wait_for_flags(ConfigFlags::empty())
    }

    fn wait_for_flags(&self, wanted: ConfigFlags) -> Result<()> {
        self.run.eventually("the watchers", || {
            let flags = self.kernel()?.config()?.flags & FLAGS;
            ensure!(
                flags == wanted,
                "the flags are {flags:#x} instead of {wanted:#x}"
            );
            Ok(())
        })
    }
}
