//! Decides again where the XDP program is attached, and says why.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use skep_abi::{ConfigFlags, Ip, NODE_ADDRS};

use crate::datapath::Datapath;
use crate::datapath::state::State;
use crate::error::Error;
use crate::kernel::stack;
use crate::loader::xdp::verdict::XdpRow;
use crate::loader::xdp_mode::Xdp;

/// The number of remote backends whose routes tell whether XDP could forward anything.
const BACKENDS_SAMPLED: usize = 64;

/// Where the XDP program is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XdpState {
    /// The configured mode.
    pub mode: Xdp,
    /// The last argument of [`Datapath::sync_xdp`]. Before, whether the program was attached when
    /// this daemon started.
    pub is_balancing: bool,
    /// The devices below the external interfaces, by index. Empty with [`Xdp::Off`], and while the
    /// datapath only observes.
    pub devices: Vec<XdpRow>,
}

impl Datapath {
    /// Attaches and detaches the XDP program according to the devices as they are now. Call it in
    /// the node's network namespace after each change of a device, such as a bond's failover.
    /// [`Xdp::Auto`] attaches only while the node `is_balancing`.
    ///
    /// # Errors
    /// The devices cannot be listed, a program cannot be detached, or the map cannot be written.
    pub fn sync_xdp(&self, is_balancing: bool) -> Result<(), Error> {
        let state = self.state();
        self.attach_points.xdp_policy.lock().is_balancing = is_balancing;

        // During a migration, devices keep the program of the earlier version.
        if state.migration.is_some() {
            return Ok(());
        }
        self.attach_points.attach_xdp(&self.pins, &state)
    }

    /// The outcome of the last decision about XDP.
    pub fn xdp_state(&self) -> XdpState {
        let policy = self.attach_points.xdp_policy.lock().clone();
        let mut devices = self.attach_points.xdp_rows.lock().clone();
        if self.attach_points.is_detached.load(Relaxed) {
            devices.clear();
        }
        XdpState {
            mode: policy.mode,
            is_balancing: policy.is_balancing,
            devices,
        }
    }

    /// Whether a Service sends clients from outside the cluster to a backend on another host, which
    /// is reached through an external interface. Call it in the node's network namespace. Takes
    /// time in proportion to the number of Services.
    ///
    /// # Errors
    /// The node's addresses or routes cannot be read.
    pub fn balances_for_others(&self) -> Result<bool, Error> {
        let (backends, interfaces) = {
            let state = self.state();
            (self.remote_backends(&state)?, xdp_interfaces(&state))
        };

        // XDP cannot send into the tunnel of another CNI.
        for backend in backends {
            let route = stack::route(SocketAddr::new(backend.into(), 0), 0, None)?;
            if route.is_ok_and(|route| interfaces.contains(&route.ifindex)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The first [`BACKENDS_SAMPLED`] backends of external clients that are not on this node.
    fn remote_backends(&self, state: &State) -> Result<HashSet<Ip>, Error> {
        let mut backends = HashSet::new();
        // Until the node knows its pod CIDRs, its own pods would look remote.
        if state.remotes.is_none() && !state.config.flags.contains(ConfigFlags::FOREIGN) {
            return Ok(backends);
        }

        // These include the local pods of another CNI.
        let own = self.inspect().maps[NODE_ADDRS].dump()?;
        let own: HashSet<Ip> = own.into_iter().map(|(address, _)| address).collect();
        let is_remote = |address: &Ip| {
            let is_v4 = IpAddr::from(*address).is_ipv4();
            state.config.is_in_pod_cidr(address, is_v4) != Some(true) && !own.contains(address)
        };

        for backend in state.tables.external_backends().filter(is_remote) {
            backends.insert(backend);
            if backends.len() == BACKENDS_SAMPLED {
                break;
            }
        }
        Ok(backends)
    }
}

/// The indexes of the interfaces that have node ports.
pub(super) fn xdp_interfaces(state: &State) -> Vec<u32> {
    let served = state.interfaces.iter().filter(|it| !it.is_secondary);
    served.map(|interface| interface.ifindex).collect()
}
