//! Sets which flow events programs report.

use aya::maps::{MapData, RingBuf};
use skep_abi::{
    CONFIG, ConfigFlags, FLOW_EVENTS, FlowEvent, FlowVerdict, FlowWatch, WATCHES, WATCHES_MAX,
};

use crate::datapath::Datapath;
use crate::datapath::reported::Reports;
use crate::error::Error;
use crate::kernel::ring::{next_item, open_ring};

/// Reads the events. There must be only one reader.
pub struct FlowEvents {
    ring: RingBuf<MapData>,
    reports: Reports,
}

impl std::fmt::Debug for FlowEvents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FlowEvents").finish_non_exhaustive()
    }
}

impl FlowEvents {
    /// The next event, if there is one. Programs do not wake the reader.
    pub fn next_event(&mut self) -> Option<FlowEvent> {
        self.reports
            .lock()
            .events
            .pop_front()
            .or_else(|| next_item(&mut self.ring))
    }

    /// The daemon's own events that were lost since the last call.
    pub fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.reports.lock().lost)
    }
}

impl Datapath {
    /// Sets which events programs report. Free rows are zero; without a watcher, programs report
    /// nothing.
    ///
    /// # Errors
    /// A map cannot be written.
    pub fn set_watches(&self, watches: &[FlowWatch; WATCHES_MAX]) -> Result<(), Error> {
        let mut state = self.state();
        let maps = self.inspect();
        for (row, watch) in (0..).zip(watches) {
            maps.maps[WATCHES].put(&row, watch)?;
        }

        self.reports.lock().watches = *watches;
        let verdicts: FlowVerdict = watches.iter().map(|watch| watch.verdicts.get()).collect();
        let mut flags = state.config.flags;
        flags.set(ConfigFlags::WATCHED, !verdicts.is_empty());
        flags.set(
            ConfigFlags::FOLLOWED,
            verdicts.contains(FlowVerdict::DECIDED),
        );

        if state.config.flags != flags {
            state.config.flags = flags;
            maps.maps[CONFIG].put(&0, &state.config)?;
        }
        Ok(())
    }

    /// Opens the events. Those of earlier watchers are skipped.
    ///
    /// # Errors
    /// The buffer cannot be mapped.
    pub fn flow_events(&self) -> Result<FlowEvents, Error> {
        let mut events = FlowEvents {
            ring: open_ring(&self.pins, &FLOW_EVENTS)?,
            reports: self.reports.clone(),
        };
        while events.next_event().is_some() {}
        events.take_lost();
        Ok(events)
    }
}
