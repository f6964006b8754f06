//! The cgroup and the devices to which a node's programs are attached.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::error::Error;
use crate::kernel::pin::Pins;
use crate::loader::load::Programs;
use crate::loader::xdp::plan::XdpPolicy;
use crate::loader::xdp::verdict::XdpRow;
use crate::loader::{attach, uplink, xdp};

use crate::datapath::state::State;
use crate::datapath::xdp::xdp_interfaces;

/// Attach points, except for interfaces that come and go.
#[derive(Debug)]
pub(super) struct AttachPoints {
    pub(super) cgroup: PathBuf,
    pub(super) overlay: Option<u32>,
    pub(super) wireguard: Vec<u32>,
    pub(super) xdp_policy: Mutex<XdpPolicy>,
    /// The outcome of the last [`AttachPoints::attach_xdp`].
    pub(super) xdp_rows: Mutex<Vec<XdpRow>>,
    /// Whether the datapath only observes, so that nothing is attached.
    pub(super) is_detached: AtomicBool,
}

impl AttachPoints {
    /// Attaches all programs, or replaces those that are attached.
    pub(super) fn attach(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        self.attach_sockets(pins, programs)?;
        self.attach_interfaces(pins, programs)
    }

    pub(super) fn attach_sockets(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        if self.is_detached.load(Relaxed) {
            Ok(())
        } else {
            attach::attach_cgroup(pins, programs, &self.cgroup)
        }
    }

    pub(super) fn attach_interfaces(&self, pins: &Pins, programs: &Programs) -> Result<(), Error> {
        attach::adopt_links(pins, programs)?;
        self.wireguard
            .iter()
            .try_for_each(|&ifindex| attach::attach_wireguard(pins, programs, ifindex))?;
        attach::attach_overlay(pins, programs, self.overlay)
    }

    pub(super) fn attach_uplinks(&self, pins: &Pins, state: &State) -> Result<(), Error> {
        if self.is_detached.load(Relaxed) {
            return Ok(());
        }
        // The XDP program leaves some packets to the tc programs, so these come first.
        let at_tc = uplink::attach(pins, &state.programs, &state.interfaces);
        at_tc.and(self.attach_xdp(pins, state))
    }

    pub(super) fn attach_xdp(&self, pins: &Pins, state: &State) -> Result<(), Error> {
        if self.is_detached.load(Relaxed) {
            return Ok(());
        }
        let policy = self.xdp_policy.lock().clone();
        let previous = self.xdp_rows.lock().clone();
        let interfaces = xdp_interfaces(state);

        let rows = xdp::sync(pins, &state.programs, &policy, &interfaces, &previous)?;
        *self.xdp_rows.lock() = rows;
        Ok(())
    }

    /// Lets the next [`AttachPoints::attach_xdp`] try the drivers again that have failed.
    pub(super) fn forget_xdp_failures(&self) {
        self.xdp_rows.lock().retain(|row| !row.verdict.has_failed());
    }
}
