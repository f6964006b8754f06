//! Removes expired connections.

use std::net::IpAddr;
use std::sync::Arc;

use skep_abi::{CT_SWEEP_ROWS, CtSweep, Ip};

use crate::datapath::Datapath;
use crate::error::Error;
use crate::loader::load::run;

impl Datapath {
    /// Removes the connections that have expired, and those with `address` at one end. Programs
    /// reuse expired rows anyway; this returns their memory, and keeps the counters exact.
    ///
    /// # Errors
    /// The program cannot be run.
    pub fn sweep_connections(&self, address: Option<IpAddr>) -> Result<(), Error> {
        let counts = self.inspect().connection_counts()?;
        let programs = Arc::clone(&self.state().programs);

        // An empty table needs no sweep.
        let rows = if counts.used == 0 { 0 } else { counts.rows };
        let sweep = |first| {
            run(
                &programs,
                "ct_sweep",
                &CtSweep {
                    first,
                    addr: address.map_or(Ip::NONE, Ip::from),
                },
            )
        };

        (0..rows)
            .step_by(CT_SWEEP_ROWS as usize)
            .try_for_each(|first| sweep(first).map(drop))
    }
}
