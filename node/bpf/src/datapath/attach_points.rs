//! The cgroup and the devices to which a node's programs are attached.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::error::Error;
use crate::kernel::pin::Pins;
use crate::loader::load::Programs;
use crate::loader::xdp::Xdp;
use crate::loader::{attach, uplink};

use crate::datapath::state::State;

/// Attach points, except for interfaces that come and go.
#[derive(Debug)]
pub(super) struct AttachPoints {
    pub(super) cgroup: PathBuf,
    pub(super) overlay: Option<u32>,
    pub(super) wireguard: Vec<u32>,
    pub(super) xdp: Xdp,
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
        uplink::attach(
            pins,
            &state.programs,
            &state.interfaces,
            self.xdp,
            self.overlay.is_some(),
        )
    }
}
