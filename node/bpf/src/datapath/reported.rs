//! The queue of the daemon's own flow events, and its limits.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_abi::{FlowEvent, FlowWatch, RECENT_PER_MINUTE_MAX, WATCHES_MAX};

use crate::inspect::waiting::Sender;

/// Flow events of waiting packets that watchers have yet to read. Further ones are reported as
/// lost.
#[doc(alias = "limit")]
const WAITING_EVENTS_MAX: usize = 4_096;

/// Entries a minute for each Service whose clients have used up what they share with others.
const SERVICE_PER_MINUTE_MAX: u32 = 16;

/// Shared with the reader of the events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports(Arc<Mutex<Reported>>);

#[derive(Debug, Default)]
pub(crate) struct Reported {
    pub(crate) watches: [FlowWatch; WATCHES_MAX],
    pub(crate) events: VecDeque<FlowEvent>,
    pub(crate) lost: u64,
    /// The entries that each sender has added to the history in `minute`.
    added: HashMap<Sender, u32>,
    /// The entries that each Service has added beyond those of the host or of other hosts.
    added_by_service: HashMap<u32, u32>,
    minute: u64,
}

impl Reports {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Reported> {
        self.0.lock()
    }
}

impl Reported {
    pub(super) fn push(&mut self, event: FlowEvent) {
        let matching = self
            .watches
            .iter()
            .enumerate()
            .filter(|(_, watch)| skep_logic::is_wanted(watch, &event));
        match matching.fold(0_u8, |all, (row, _)| all | (1_u8 << row)) {
            // No watcher wants the event.
            0 => {}
            watches if self.events.len() < WAITING_EVENTS_MAX => {
                self.events.push_back(FlowEvent { watches, ..event });
            }
            _ => self.lost += 1,
        }
    }

    /// Keeps one sender from flushing the history.
    pub(super) fn may_add(&mut self, sender: Sender, service: u32, time_ns: u64) -> bool {
        let minute = Duration::from_nanos(time_ns).as_secs() / 60;
        if std::mem::replace(&mut self.minute, minute) != minute {
            self.added.clear();
            self.added_by_service.clear();
        }
        let added = self.added.entry(sender).or_default();
        *added = added.saturating_add(1);
        if *added <= RECENT_PER_MINUTE_MAX {
            return true;
        }
        if matches!(sender, Sender::Namespace(_)) {
            return false;
        }

        // These senders stand for the clients of all namespaces, so the receiver is charged.
        let added = self.added_by_service.entry(service).or_default();
        *added = added.saturating_add(1);
        *added <= SERVICE_PER_MINUTE_MAX
    }
}

#[cfg(test)]
mod tests {
    use skep_abi::FlowVerdict;

    use super::*;

    #[test]
    fn a_flood_is_bounded_for_watchers_and_in_the_history() {
        let mut reported = Reported::default();
        let event = FlowEvent {
            verdict: FlowVerdict::WAITING,
            ..FlowEvent::default()
        };
        reported.push(event);
        reported.watches[2].verdicts = FlowVerdict::WAITING.into();
        (0..=WAITING_EVENTS_MAX).for_each(|_| reported.push(event));
        assert_eq!(
            (
                reported.events.len(),
                reported.events[0].watches,
                reported.lost
            ),
            (WAITING_EVENTS_MAX, 4, 1)
        );
        assert_eq!(
            (0..5_000).find(|_| !reported.may_add(Sender::Outside, 1, 0)),
            Some(RECENT_PER_MINUTE_MAX + SERVICE_PER_MINUTE_MAX)
        );
        assert!(reported.may_add(Sender::Outside, 2, 0));
        assert!(reported.may_add(Sender::Host, 1, 0));
        assert!(reported.may_add(Sender::Outside, 1, 60_000_000_000));
    }
}
