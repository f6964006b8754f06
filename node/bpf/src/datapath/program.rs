//! Verifies and repairs the attachments of programs.

use std::collections::HashSet;

use skep_tables::Difference;

use crate::error::Error;
use crate::loader::attach;
use crate::loader::load::SOCKET_OBSERVER;

use crate::datapath::Datapath;

impl Datapath {
    /// Third-party programs at our socket hooks for the node and its pods.
    ///
    /// # Errors
    /// The kernel does not list its programs.
    pub fn verify_sockets(&self) -> Result<Vec<Difference>, Error> {
        self.inspect().verify_sockets(&self.attach_points.cgroup)
    }

    /// Third-party programs at the hooks of this datapath, as `NAME at HOOK`.
    ///
    /// # Errors
    /// The kernel does not list its programs.
    pub fn other_programs(&self) -> Result<Vec<String>, Error> {
        let mut found = self.inspect().other_programs(&self.attach_points.cgroup)?;
        found.retain(|it| it.split(' ').next() != Some(SOCKET_OBSERVER));
        Ok(found)
    }

    /// Reattaches every missing program.
    ///
    /// # Errors
    /// The kernel rejects a program.
    pub fn repair_programs(&self) -> Result<(), Error> {
        let state = self.state();
        // During a migration, the programs of the earlier version stay in use.
        if state.migration.is_some() {
            return Ok(());
        }

        self.attach_points.attach(&self.pins, &state.programs)?;
        self.attach_points.forget_xdp_failures();
        self.attach_points.attach_uplinks(&self.pins, &state)?;
        let pods: HashSet<u32> = self
            .inspect()
            .endpoints()?
            .into_iter()
            .map(|row| row.ifindex)
            .collect();
        pods.into_iter()
            .try_for_each(|ifindex| attach::attach_pod(&self.pins, &state.programs, ifindex))?;
        drop(state);
        self.repair_wait_device()
    }
}
