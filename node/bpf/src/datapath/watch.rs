//! Sets which flow events programs report.

use skep_abi::{
    CONFIG_FOLLOWED, CONFIG_WATCHED, FLOW_DECIDED, FLOW_EVENTS, FlowWatch, WATCHES_MAX,
};

use crate::inspect::events::{FlowEvents, open_ring};
use crate::{Datapath, Error};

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
            maps.maps.watches.put(&row, watch)?;
        }
        self.reports.lock().watches = *watches;
        let verdicts = watches.iter().fold(0, |all, watch| all | watch.verdicts);
        let mut flags = state.config.flags & !(CONFIG_WATCHED | CONFIG_FOLLOWED);
        if verdicts != 0 {
            flags |= CONFIG_WATCHED;
        }
        if verdicts & u32::from(FLOW_DECIDED) != 0 {
            flags |= CONFIG_FOLLOWED;
        }
        if state.config.flags != flags {
            state.config.flags = flags;
            maps.maps.config.put(&0, &state.config)?;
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
