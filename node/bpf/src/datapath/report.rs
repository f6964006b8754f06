//! The flow events that the daemon reports instead of a program: those of waiting packets.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_abi::{
    Be16, FLOW_DROPPED, FlowEvent, FlowWatch, Metric, RECENT, RECENT_PER_MINUTE_MAX, Recent,
    RecentKey, WATCHES_MAX,
};

use crate::kernel::clock::now_ns;
use crate::kernel::table::Table;
use crate::{Datapath, Error, Sender, WaitingPacket};

/// Verdict of [`FlowEvent::verdict`]: the packet waits for its Service to wake. Programs use the
/// lower bits.
pub const FLOW_WAITING: u8 = 1 << 7;
/// Reason of [`FlowEvent::reason`]: policies would deny the connection, so it wakes nothing.
pub(crate) const REASON_WAKE_DENIED: u32 = 999;
/// Flow events of waiting packets that watchers have yet to read. Further ones are reported as
/// lost.
#[doc(alias = "limit")]
const WAITING_EVENTS_MAX: usize = 4_096;

/// What the daemon has done with a packet for a sleeping Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEvent {
    /// It keeps the packet.
    Kept,
    /// It has dropped the packet because of a policy.
    Denied,
    /// It had no room for the packet.
    Full,
}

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
    minute: u64,
}

impl Reports {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Reported> {
        self.0.lock()
    }
}

impl Datapath {
    /// Reports packets to the flow watchers, and keeps them in the flow history.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn report_waiting(&self, packets: &[(WaitingPacket, WaitEvent)]) -> Result<(), Error> {
        let history = Table::<RecentKey, Recent>::new(self.pins.require_map(&RECENT)?, RECENT);
        for (packet, what) in packets {
            let event @ FlowEvent {
                time_ns,
                netns,
                src,
                dst,
                service,
                reason,
                proto,
                verdict,
                ..
            } = event(packet, *what);
            self.reports.lock().push(event);
            let key = RecentKey {
                src,
                dst,
                netns,
                reason,
                port: event.dst_port,
                proto,
                verdict,
            };
            let count = history.get(&key)?.map(|it| it.count.saturating_add(1));
            if count.is_some() || self.reports.lock().may_add(packet.sender, time_ns) {
                history.put(
                    &key,
                    &Recent {
                        time_ns,
                        count: count.unwrap_or(1),
                        service,
                    },
                )?;
            }
        }
        Ok(())
    }
}

impl Reported {
    fn push(&mut self, event: FlowEvent) {
        let matching = self
            .watches
            .iter()
            .enumerate()
            .filter(|(_, watch)| skep_logic::is_wanted(watch, &event));
        match matching.fold(0_u8, |all, (row, _)| all | (1_u8 << row)) {
            0 => {}
            watches if self.events.len() < WAITING_EVENTS_MAX => {
                self.events.push_back(FlowEvent { watches, ..event })
            }
            _ => self.lost += 1,
        }
    }

    /// Keeps one sender from flushing the history.
    fn may_add(&mut self, sender: Sender, time_ns: u64) -> bool {
        let minute = Duration::from_nanos(time_ns).as_secs() / 60;
        if std::mem::replace(&mut self.minute, minute) != minute {
            self.added.clear();
        }
        let added = self.added.entry(sender).or_default();
        *added = added.saturating_add(1);
        *added <= RECENT_PER_MINUTE_MAX
    }
}

fn event(packet: &WaitingPacket, what: WaitEvent) -> FlowEvent {
    let (verdict, reason) = match what {
        WaitEvent::Kept => (FLOW_WAITING, 0),
        WaitEvent::Denied => (FLOW_DROPPED, REASON_WAKE_DENIED),
        WaitEvent::Full => (FLOW_DROPPED, Metric::DropWaitFull as u32),
    };
    FlowEvent {
        time_ns: now_ns(),
        src: packet.client.ip().into(),
        dst: packet.called.ip().into(),
        service: packet.service,
        reason,
        src_port: Be16::new(packet.client.port()),
        dst_port: Be16::new(packet.called.port()),
        proto: packet.frontend.proto,
        verdict,
        ..FlowEvent::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_bounded_for_watchers_and_in_the_history() {
        let mut reported = Reported::default();
        let event = FlowEvent {
            verdict: FLOW_WAITING,
            ..FlowEvent::default()
        };
        reported.push(event);
        reported.watches[2].verdicts = FLOW_WAITING.into();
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
            (0..5_000).find(|_| !reported.may_add(Sender::Outside, 0)),
            Some(RECENT_PER_MINUTE_MAX)
        );
        assert!(
            reported.may_add(Sender::Host, 0) && reported.may_add(Sender::Outside, 60_000_000_000)
        );
    }

    #[test]
    fn no_program_uses_the_reason_of_a_denial() {
        assert_eq!(skep_abi::reason_name(REASON_WAKE_DENIED), "");
    }
}
