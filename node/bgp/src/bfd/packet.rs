//! BFD control packets (RFC 5880, 4.1). Pure.

use bytes::{Buf as _, BufMut as _};

/// The length of a packet without authentication.
const LEN: u8 = 24;
const VERSION: u8 = 1;

const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATED: u8 = 0x04;
const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

/// The states of RFC 5880, 6.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BfdState {
    /// Administratively down, which is not a failure.
    AdminDown = 0,
    /// No packets arrive from the other side.
    Down = 1,
    /// The other side is heard, but has not yet confirmed that it hears us.
    Init = 2,
    /// Both sides hear each other.
    Up = 3,
}

/// One side's Desired Min TX Interval and Required Min RX Interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Intervals {
    pub(super) transmit_us: u32,
    pub(super) receive_us: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) diagnostic: u8,
    pub(super) state: BfdState,
    pub(super) is_poll: bool,
    pub(super) is_final: bool,
    pub(super) is_demand: bool,
    pub(super) multiplier: u8,
    pub(super) my_discriminator: u32,
    pub(super) your_discriminator: u32,
    pub(super) intervals: Intervals,
}

impl Packet {
    /// `None` for a packet that RFC 5880, 6.8.6 discards in any session without authentication.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[first, flags, multiplier, len], mut words) = bytes.split_first_chunk()?;
        let mut word = || words.try_get_u32().ok();
        let packet = Self {
            diagnostic: first & 0x1f,
            state: match flags >> 6 {
                0 => BfdState::AdminDown,
                1 => BfdState::Down,
                2 => BfdState::Init,
                _ => BfdState::Up,
            },
            is_poll: flags & POLL != 0,
            is_final: flags & FINAL != 0,
            is_demand: flags & DEMAND != 0,
            multiplier,
            my_discriminator: word()?,
            your_discriminator: word()?,
            intervals: Intervals {
                transmit_us: word()?,
                receive_us: word()?,
            },
        };

        let is_valid = first >> 5 == VERSION
            && (usize::from(LEN)..=bytes.len()).contains(&len.into())
            && flags & (AUTHENTICATED | MULTIPOINT) == 0
            && multiplier != 0
            && packet.my_discriminator != 0
            && (packet.your_discriminator != 0
                || matches!(packet.state, BfdState::AdminDown | BfdState::Down));
        is_valid.then_some(packet)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let flags = [
            (self.is_poll, POLL),
            (self.is_final, FINAL),
            (self.is_demand, DEMAND),
        ];
        let flags = flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .fold((self.state as u8) << 6, |all, (_, bit)| all | bit);
        let mut bytes = vec![VERSION << 5 | self.diagnostic, flags, self.multiplier, LEN];
        let Intervals {
            transmit_us,
            receive_us,
        } = self.intervals;
        // The last word declines echo packets.
        for word in [
            self.my_discriminator,
            self.your_discriminator,
            transmit_us,
            receive_us,
            0,
        ] {
            bytes.put_u32(word);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Up with Poll, three times 300 ms.
    const VALID: &[u8; 24] =
        b"\x20\xe0\x03\x18\0\0\0\x01\0\0\0\x02\0\x04\x93\xe0\0\x04\x93\xe0\0\0\0\0";

    #[test]
    fn invalid_packets_are_discarded() {
        let packet = Packet::decode(VALID).unwrap();
        assert_eq!(
            (packet.state, packet.is_poll, packet.intervals.transmit_us),
            (BfdState::Up, true, 300_000)
        );
        assert_eq!(packet.encode(), VALID);
        for len in 0..VALID.len() {
            assert_eq!(Packet::decode(&VALID[..len]), None, "{len} bytes");
        }
        for (field, at, value) in [
            ("version", 0, 0),
            ("authentication", 1, 0xc4),
            ("multipoint", 1, 0xc1),
            ("multiplier", 2, 0),
            ("short length", 3, 23),
            ("long length", 3, 25),
            ("my discriminator", 7, 0),
            ("your discriminator", 11, 0),
        ] {
            let mut bytes = *VALID;
            bytes[at] = value;
            assert_eq!(Packet::decode(&bytes), None, "{field}");
        }
    }
}
