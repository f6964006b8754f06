//! A node's datapath. Each module here adds the methods of one subject to [`Datapath`].

pub(crate) mod activity;
pub(crate) mod address;
pub(crate) mod announce;
mod attach_points;
pub(crate) mod balance;
mod bypass;
mod cookie;
pub(crate) mod debug;
pub(crate) mod endpoint;
mod growth;
pub(crate) mod ids;
mod local_server;
mod observer;
mod open;
pub(crate) mod orphan;
pub(crate) mod policy;
pub(crate) mod pool;
mod program;
pub(crate) mod remote;
pub(crate) mod report;
pub(crate) mod reported;
pub(crate) mod route_mtu;
mod service;
mod state;
pub(crate) mod sweep;
pub(crate) mod takeover;
pub(crate) mod wait;
pub(crate) mod watch;
pub(crate) mod xdp;

use std::fs::File;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use nix::fcntl::Flock;
use parking_lot::{Mutex, RwLock};
use skep_abi::{CONFIG, ConfigFlags, ROUTE_LEASE};

use crate::Bypass;
use crate::datapath::attach_points::AttachPoints;
use crate::datapath::reported::Reports;
use crate::datapath::state::State;
use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::clock::deadline_ns;
use crate::kernel::pin::Pins;
use crate::kernel::probe::has_multipath_bug;
use crate::loader::load::Pods;
use crate::loader::options::Sizes;

#[expect(
    clippy::disallowed_types,
    reason = "after a panic, the state is read from the kernel again"
)]
type PoisoningMutex<T> = std::sync::Mutex<T>;

/// A node's attached datapath. The programs keep running when this is dropped.
#[derive(Debug)]
pub struct Datapath {
    pins: Pins,
    attach_points: AttachPoints,
    sizes: Sizes,
    pods: Pods,
    ignored_chains: Vec<String>,
    /// Locked after `state`, if both are.
    inspector: RwLock<Arc<Inspector>>,
    state: PoisoningMutex<State>,
    /// Held during a policy transaction, and taken before `state`.
    policy_writer: Mutex<()>,
    /// The daemon's own flow events.
    reports: Reports,
    /// Whether the debug lines have a reader.
    has_debug_reader: Arc<AtomicBool>,
    /// Keeps other daemons out of the pin directory.
    _lock: Flock<File>,
}

/// Cost of a change of the tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Entries written or deleted.
    pub ops: usize,
    /// The backends among these entries.
    pub rows: usize,
    /// The frontends among these entries.
    pub frontends: usize,
    /// Time until the last service was written.
    pub took: Duration,
}

impl Datapath {
    /// Sets whether packets for pods need a route lookup, because the host has routing rules, or
    /// routes that override Skep's.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_custom_routing(&self, on: bool) -> Result<(), Error> {
        self.set_flag(ConfigFlags::CUSTOM_ROUTING, on)
    }

    /// Lets the flows to one destination share a cached next hop for `lease`, because no rule or
    /// route of the host tells them apart. `None` ends the lease. Each call empties the cache.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_uniform_routing(&self, lease: Option<Duration>) -> Result<(), Error> {
        if has_multipath_bug() {
            self.set_flag(ConfigFlags::MULTIPATH_WITHOUT_SOURCE, lease.is_none())?;
        }

        let until_ns = lease.map_or(0, deadline_ns);
        self.inspect().maps[ROUTE_LEASE].put(&0, &until_ns)
    }

    fn set_flag(&self, flag: ConfigFlags, on: bool) -> Result<(), Error> {
        let mut state = self.state();
        state.config.flags.set(flag, on);
        self.inspect().maps[CONFIG].put(&0, &state.config)
    }

    /// The chains of netfilter that the packets of Services may skip.
    pub fn ignored_chains(&self) -> &[String] {
        &self.ignored_chains
    }

    /// The kernel's maps. When a map grows, later calls return the new one.
    pub fn inspect(&self) -> Arc<Inspector> {
        Arc::clone(&self.inspector.read())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // After a panic, `with_growth` reloads the tables from the kernel before it uses them.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn bypass_flags(bypass: Bypass) -> ConfigFlags {
    ConfigFlags::BYPASS_ESTABLISHED.when(bypass != Bypass::Off)
        | ConfigFlags::BYPASS_ALL.when(bypass == Bypass::All)
}
