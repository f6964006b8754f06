//! The flow events that the daemon reports instead of a program: those of waiting packets.

use skep_abi::{Be16, FlowEvent, FlowVerdict, Metric, RECENT, Recent, RecentKey};

use crate::datapath::Datapath;
use crate::error::Error;
use crate::inspect::waiting::WaitingPacket;
use crate::kernel::clock::now_ns;
use crate::kernel::drop_reasons::REASON_WAKE_DENIED;
use crate::kernel::table::Table;

/// What the daemon has done with a packet for a sleeping Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEvent {
    /// The packet is queued.
    Kept,
    /// The packet was dropped because of a policy.
    Denied,
    /// The packet was dropped because the queue was full.
    Full,
}

impl Datapath {
    /// Reports packets to the flow watchers, and keeps them in the flow history.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn report_waiting(&self, packets: &[(WaitingPacket, WaitEvent)]) -> Result<(), Error> {
        let history = Table::open(&self.pins, RECENT)?;
        for (packet, what) in packets {
            let event = event(packet, *what);
            self.reports.lock().push(event);

            let key = RecentKey {
                src: event.src,
                dst: event.dst,
                netns: event.netns,
                reason: event.reason,
                port: event.dst_port,
                proto: event.proto,
                verdict: event.verdict,
            };
            let count = history
                .get(&key)?
                .map(|recent| recent.count.saturating_add(1));
            // Only a new entry can evict another, so only new ones are limited.
            if count.is_some()
                || self
                    .reports
                    .lock()
                    .may_add(packet.sender, event.service, event.time_ns)
            {
                let recent = Recent {
                    time_ns: event.time_ns,
                    count: count.unwrap_or(1),
                    service: event.service,
                };
                history.put(&key, &recent)?;
            }
        }
        Ok(())
    }
}

fn event(packet: &WaitingPacket, what: WaitEvent) -> FlowEvent {
    let (verdict, reason) = match what {
        WaitEvent::Kept => (FlowVerdict::WAITING, 0),
        WaitEvent::Denied => (FlowVerdict::DROPPED, REASON_WAKE_DENIED),
        WaitEvent::Full => (FlowVerdict::DROPPED, Metric::DropWaitFull as u32),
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
