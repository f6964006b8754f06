//! The parts of the node's daemon that decide about XDP.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use skep_bpf::{Datapath, Metric, Options, Xdp};
use skep_netmodel::{Change, Frontend, FrontendAddress, Protocol, Scope};
use skep_netns::{POD_PORT, backend, service};
use skep_network::{Interfaces, XdpIntervals, XdpLoop};
use skep_observe::v1;
use skep_testkit::wait_until;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::network::{Subnet, TAGGED, UNTAGGED};

/// The bound of every wait.
pub(crate) const PATIENCE: Duration = Duration::from_mins(1);
/// The port of all Services.
pub(crate) const PORT: u16 = 80;

const INTERVALS: XdpIntervals = XdpIntervals {
    check: Duration::from_millis(250),
    hold: Duration::from_secs(3),
    window: Duration::from_secs(3),
};

/// The daemon's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flags {
    /// `--xdp native`
    Native,
    /// `--xdp-drivers virtio_net`
    AutoWithVirtio,
    /// None.
    Default,
}

/// A datapath and its loops. The programs stay when this is dropped.
pub(crate) struct Daemon {
    pub(crate) flags: Flags,
    /// Dropping it ends the loops.
    _runtime: Runtime,
    datapath: Arc<Datapath>,
    status: watch::Receiver<v1::Xdp>,
    /// The Node's Events, as `REASON: MESSAGE`.
    events: Arc<Mutex<Vec<String>>>,
}

impl Daemon {
    /// Starts a daemon with Services in both subnets.
    pub(crate) fn start(flags: Flags) -> Result<Self> {
        let mut options = Options::new(skep_bpf::pin_dir("node"), "/sys/fs/cgroup/node");
        match flags {
            Flags::Native => options.xdp = Xdp::Native,
            Flags::AutoWithVirtio => options.xdp_drivers = vec!["virtio_net".to_owned()],
            Flags::Default => {}
        }
        options.addresses = UNTAGGED.node().into();
        options.sizes.connections = 4_096;
        std::fs::create_dir_all(&options.cgroup)?;
        let datapath = Arc::new(Datapath::open(&options)?);
        datapath.sync_remotes(&[])?;

        let runtime = Runtime::new()?;
        let names = [UNTAGGED, TAGGED].map(|subnet| subnet.interface("uplink"));
        let interfaces = Interfaces::open(&datapath, &names, &options.addresses, &[]);
        let interfaces = Arc::new(runtime.block_on(interfaces)?);
        let (sender, status) = watch::channel(v1::Xdp::default());
        let xdp = XdpLoop::new(Arc::clone(&datapath), &interfaces, sender, INTERVALS);

        let events = Arc::<Mutex<Vec<String>>>::default();
        let recorded = Arc::clone(&events);
        let warn = move |reason, message| recorded.lock().push(format!("{reason}: {message}"));
        runtime.spawn(interfaces.run(CancellationToken::new()));
        runtime.spawn(xdp.run(warn, CancellationToken::new()));

        let daemon = Self {
            flags,
            _runtime: runtime,
            datapath,
            status,
            events,
        };
        daemon.add_services()?;
        Ok(daemon)
    }

    pub(crate) fn add_services(&self) -> Result<()> {
        let changes = [services(UNTAGGED), services(TAGGED)].concat();
        Ok(self.datapath.apply_services(&changes).map(drop)?)
    }

    pub(crate) fn remove_services(&self) -> Result<()> {
        Ok(self.datapath.sync_services([]).map(drop)?)
    }

    pub(crate) fn counter(&self, metric: Metric) -> Result<u64> {
        let rows = self.datapath.inspect().counters()?;
        let row = rows.iter().find(|row| row.metric == metric);
        Ok(row.map_or(0, |row| row.packets))
    }

    /// Waits until `skep net status` has a device whose state begins with this text.
    pub(crate) fn await_state(&self, device: &str, state: &str) -> Result<()> {
        self.await_status(state, |status| {
            let mut devices = status.devices.iter();
            Ok(devices.any(|it| it.name == device && it.state.starts_with(state)))
        })
    }

    /// Waits until the program forwards for a subnet at exactly these ports of its bond.
    pub(crate) fn await_active_ports(&self, subnet: Subnet, ports: &[&str]) -> Result<()> {
        let interface = subnet.interface("uplink");
        self.await_status("the active ports", |status| {
            let active = status.devices.iter().filter(|it| {
                it.attached && it.interfaces.contains(&interface) && !it.state.contains("idle")
            });
            Ok(active.map(|it| it.name.as_str()).eq(ports.iter().copied()))
        })
    }

    pub(crate) fn await_status(
        &self,
        what: &str,
        is_reached: impl Fn(&v1::Xdp) -> Result<bool>,
    ) -> Result<()> {
        let status = || self.status.borrow().clone();
        wait_until(what, PATIENCE, || is_reached(&status()))
            .with_context(|| format!("{:?}", status()))
    }

    /// Removes and returns the Events so far.
    pub(crate) fn take_events(&self) -> Vec<String> {
        std::mem::take(&mut self.events.lock())
    }
}

/// A Service for each family and protocol.
fn services(subnet: Subnet) -> Vec<Change> {
    let mut changes = Vec::new();
    for (address, to) in subnet.frontend().into_iter().zip(subnet.backend()) {
        let frontend = Frontend {
            address: FrontendAddress::External(address),
            port: PORT,
            scope: Scope::External,
        };
        for (name, protocol) in [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)] {
            let name = subnet.interface(name);
            let backends = [backend(to, POD_PORT)];
            changes.push(service(&name, protocol, &[frontend], &backends));
        }
    }
    changes
}
