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
    /// It keeps the packet.
    Kept,
    /// It has dropped the packet because of a policy.
    Denied,
    /// It had no room for the packet.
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
