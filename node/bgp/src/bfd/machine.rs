//! The state machine of a BFD session in asynchronous mode (RFC 5880, 6). Pure.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use skep_clock::{InstantExt as _, fraction};

use super::packet::BfdState::{self, AdminDown, Down, Init, Up};
use super::packet::{Intervals, Packet};

/// The shortest interval between the packets of a session that is not up.
const SLOW_US: u32 = 1_000_000;
/// How long a new session listens before it sends, plus its receive interval. The router may still
/// have a session with the previous daemon, and a packet in state Down would end that.
const LISTEN: Duration = Duration::from_secs(5);

/// The timers of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BfdTimers {
    /// The interval between our packets, unless the router requires a longer one. Not 0.
    pub transmit_ms: u32,
    /// The shortest interval between the router's packets. Not 0.
    pub receive_ms: u32,
    /// The router declares us down after this many intervals without a packet. At least 2.
    pub multiplier: u8,
}

/// Why the session last went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Diagnostic {
    None = 0,
    Expired = 1,
    NeighborDown = 3,
    Disabled = 7,
}

pub(super) struct Machine {
    /// The desired timers. The router learns of a change by a Poll Sequence.
    pub(super) timers: BfdTimers,
    state: BfdState,
    diagnostic: Diagnostic,
    discriminator: u32,
    advertised: Intervals,
    /// During a Poll Sequence, the intervals that the router has confirmed before.
    confirmed: Option<Intervals>,
    /// The router's last packet with its time, until the detection time has passed.
    heard: Option<(Packet, Instant)>,
    /// No packet has arrived yet, so the router may know us by an earlier discriminator.
    is_new: bool,
    owes_final: bool,
    /// The last periodic packet, its time, and the percentage of the interval until the next.
    sent: Option<(Packet, Instant, u32)>,
    listens_until: Instant,
}

impl Machine {
    pub(super) fn new(timers: BfdTimers, discriminator: NonZeroU32, now: Instant) -> Self {
        Self {
            timers,
            state: Down,
            diagnostic: Diagnostic::None,
            discriminator: discriminator.get(),
            advertised: desired(timers, Down),
            confirmed: None,
            heard: None,
            is_new: true,
            owes_final: false,
            sent: None,
            listens_until: now
                .plus(LISTEN)
                .plus(Duration::from_millis(timers.receive_ms.into())),
        }
    }

    pub(super) fn state(&self) -> BfdState {
        self.state
    }

    /// The router's state, if it is heard.
    pub(super) fn remote_state(&self) -> Option<BfdState> {
        self.heard.map(|(packet, _)| packet.state)
    }

    /// Asks the router to wait at least this long for our next packet.
    pub(super) fn pause(&mut self, silence: Duration) {
        let interval_ms = silence
            .as_millis()
            .div_ceil(self.timers.multiplier.max(1).into());
        self.timers.transmit_ms = self
            .timers
            .transmit_ms
            .max(interval_ms.try_into().unwrap_or(u32::MAX));
    }

    pub(super) fn disable(&mut self) {
        self.enter(AdminDown, Diagnostic::Disabled);
    }

    fn enter(&mut self, state: BfdState, diagnostic: Diagnostic) {
        self.state = state;
        self.diagnostic = diagnostic;
    }

    /// Whether the router has acknowledged a pause, the end, or the current timers.
    pub(super) fn is_settled(&self) -> bool {
        match self.state {
            Up => self.confirmed.is_none() && self.advertised == desired(self.timers, Up),
            AdminDown => !matches!(self.remote_state(), Some(Init | Up)),
            Down | Init => true,
        }
    }

    /// Handles a packet from the router (6.8.6).
    pub(super) fn receive(&mut self, packet: Packet, now: Instant) {
        if std::mem::take(&mut self.is_new) && packet.your_discriminator != 0 {
            // The session of the previous daemon continues. A Poll Sequence ends its pause.
            self.discriminator = packet.your_discriminator;
            if (self.state, packet.state) == (Down, Up) {
                self.state = Up;
                self.advertised.transmit_us = u32::MAX;
            }
        }

        // The packet belongs to another session.
        if ![0, self.discriminator].contains(&packet.your_discriminator) {
            return;
        }

        self.heard = Some((packet, now));
        self.owes_final |= packet.is_poll && self.state != AdminDown;
        if packet.is_final {
            self.confirmed = None;
        }

        match (self.state, packet.state) {
            (Init | Up, AdminDown) | (Up, Down) => self.enter(Down, Diagnostic::NeighborDown),
            (Down, Down) => self.state = Init,
            (Down, Init) | (Init, Init | Up) => self.enter(Up, Diagnostic::None),
            _ => {}
        }
    }

    /// Advances the timers, and returns a packet that is due (6.8.7). Must be called until it
    /// returns `None`, after any other change and at the [`Machine::deadline`].
    pub(super) fn transmit(&mut self, now: Instant, random: u32) -> Option<Packet> {
        if self.expiry().is_some_and(|at| at <= now) {
            self.heard = None;
            if matches!(self.state, Init | Up) {
                self.enter(Down, Diagnostic::Expired);
            }
        }

        let desired = desired(self.timers, self.state);
        if self.state != Up {
            // Only a session that is up needs a Poll Sequence to change its intervals (6.8.3).
            self.advertised = desired;
            self.confirmed = None;
        } else if self.confirmed.is_none() && self.advertised != desired {
            self.confirmed = Some(std::mem::replace(&mut self.advertised, desired));
        }

        let packet = Packet {
            diagnostic: self.diagnostic as u8,
            state: self.state,
            is_poll: false,
            is_final: false,
            is_demand: false,
            multiplier: self.timers.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.heard.map_or(0, |(packet, _)| packet.my_discriminator),
            intervals: self.advertised,
        };

        // A Poll is answered at once, whatever the transmit timer says.
        if std::mem::take(&mut self.owes_final) {
            return Some(Packet {
                is_final: true,
                ..packet
            });
        }

        // A change is sent at once. A new session waits until it has heard the router, or has
        // listened long enough.
        let has_changed = self.sent.map_or(!self.is_new, |(last, ..)| last != packet);
        if !has_changed && self.next_packet().is_none_or(|at| at > now) {
            return None;
        }
        // Jitter: the next packet follows after 75 to 100 % of the interval.
        self.sent = Some((packet, now, 75 + random % 26));
        Some(Packet {
            is_poll: self.confirmed.is_some(),
            ..packet
        })
    }

    /// When the next timer expires.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.expiry().into_iter().chain(self.next_packet()).min()
    }

    /// The end of the detection time (6.8.4). A shorter interval counts once it is confirmed.
    fn expiry(&self) -> Option<Instant> {
        let (packet, at) = self.heard?;
        let own_us = self
            .advertised
            .receive_us
            .max(self.confirmed.map_or(0, |old| old.receive_us));
        let interval = Duration::from_micros(own_us.max(packet.intervals.transmit_us).into());
        Some(at.plus(interval.saturating_mul(packet.multiplier.into())))
    }

    /// `None` if the router wants no periodic packets. A longer interval counts once it is
    /// confirmed.
    fn next_packet(&self) -> Option<Instant> {
        let Some((_, at, percent)) = self.sent else {
            return Some(self.listens_until);
        };
        let mut interval_us = self
            .advertised
            .transmit_us
            .min(self.confirmed.map_or(u32::MAX, |old| old.transmit_us));
        if let Some((packet, _)) = self.heard {
            // Demand mode and a Required Min RX Interval of 0 both stop periodic packets (6.8.7).
            let is_on_demand = packet.is_demand
                && (self.state, packet.state) == (Up, Up)
                && self.confirmed.is_none();
            if is_on_demand || packet.intervals.receive_us == 0 {
                return None;
            }
            interval_us = interval_us.max(packet.intervals.receive_us);
        }
        Some(at.plus(fraction(
            Duration::from_micros(interval_us.into()),
            percent,
            100,
        )))
    }
}

fn desired(timers: BfdTimers, state: BfdState) -> Intervals {
    let [transmit_us, receive_us] =
        [timers.transmit_ms, timers.receive_ms].map(|ms| ms.saturating_mul(1000));
    Intervals {
        transmit_us: if state == Up {
            transmit_us
        } else {
            transmit_us.max(SLOW_US)
        },
        receive_us,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TIMERS: BfdTimers = BfdTimers {
        transmit_ms: 300,
        receive_ms: 300,
        multiplier: 3,
    };

    /// Two machines on a simulated link.
    struct Link {
        node: Machine,
        router: Machine,
        now: Instant,
    }

    impl Link {
        fn up() -> Self {
            let now = Instant::now();
            let [node, router] =
                [1, 2].map(|number| Machine::new(TIMERS, number.try_into().unwrap(), now));
            let mut link = Self { node, router, now };
            link.run(7_000, true);
            assert_eq!(
                (link.node.state, link.router.state, link.node.is_settled()),
                (Up, Up, true)
            );
            link
        }

        /// Returns whether the router was up all the time. If the node is not `heard`, its packets
        /// are lost.
        fn run(&mut self, duration_ms: u32, heard: bool) -> bool {
            let mut stays_up = true;
            for ms in 0..duration_ms {
                self.now = self.now.plus(Duration::from_millis(1));
                while let Some(packet) = self.node.transmit(self.now, ms) {
                    if heard {
                        self.router
                            .receive(Packet::decode(&packet.encode()).unwrap(), self.now);
                    }
                }
                while let Some(packet) = self.router.transmit(self.now, ms) {
                    self.node
                        .receive(Packet::decode(&packet.encode()).unwrap(), self.now);
                }
                stays_up &= self.router.state == Up;
            }
            stays_up
        }
    }

    #[test]
    fn silence_is_detected_and_the_session_recovers() {
        let mut link = Link::up();
        assert!(link.run(10_000, true) && link.run(590, false));
        assert!(!link.run(310, false));
        assert_eq!(
            (link.router.diagnostic, link.node.diagnostic),
            (Diagnostic::Expired, Diagnostic::NeighborDown)
        );
        link.run(2_000, true);
        assert!(link.run(10_000, true));
    }

    #[test]
    fn a_new_machine_resumes_a_paused_session() {
        let mut link = Link::up();
        link.node.pause(Duration::from_secs(60));
        // The first Poll is lost.
        assert!(link.run(10, false) && !link.node.is_settled());
        assert!(link.run(310, true) && link.node.is_settled());
        assert!(link.run(59_000, false));
        link.node = Machine::new(TIMERS, 3.try_into().unwrap(), link.now);
        assert!(link.run(10_000, true) && link.node.is_settled());
        assert!(!link.run(900, false), "the pause has ended");
    }

    #[test]
    fn changed_timers_keep_the_session_up() {
        let mut link = Link::up();
        for (transmit_ms, receive_ms) in [(5_000, 10), (10, 5_000), (10, 10)] {
            link.node.timers = BfdTimers {
                transmit_ms,
                receive_ms,
                multiplier: 2,
            };
            assert!(link.run(20_000, true) && link.node.is_settled());
        }
        link.node.disable();
        assert!(!link.node.is_settled() && !link.run(1, true) && link.node.is_settled());
        assert_eq!(link.router.remote_state(), Some(AdminDown));
    }

    #[test]
    fn a_packet_of_another_session_is_ignored() {
        let mut link = Link::up();
        let (packet, _) = link.node.heard.unwrap();
        link.node.receive(
            Packet {
                state: Down,
                your_discriminator: 9,
                ..packet
            },
            link.now,
        );
        assert!(link.run(1_000, true));
    }

    proptest! {
        #[test]
        fn no_packet_causes_a_busy_loop(
            inputs in prop::collection::vec((any::<(u8, u8, [u32; 2])>(), 0..32_u32, 0..2_000_u64), 0..50),
        ) {
            let mut now = Instant::now();
            let mut node = Machine::new(TIMERS, NonZeroU32::MIN, now);
            for ((flags, multiplier, intervals), shift, wait_ms) in inputs {
                let words = [2, 1, intervals[0] >> shift, intervals[1] >> shift, 0].map(u32::to_be_bytes);
                let bytes = [&[0x20, flags & !5, multiplier, 24], words.as_flattened()].concat();
                if let Some(packet) = Packet::decode(&bytes) {
                    node.receive(packet, now);
                }
                now = now.plus(Duration::from_millis(wait_ms));
                prop_assert!(std::iter::from_fn(|| node.transmit(now, shift)).take(3).count() <= 2);
                prop_assert!(node.deadline().is_none_or(|at| at > now));
            }
        }
    }
}
