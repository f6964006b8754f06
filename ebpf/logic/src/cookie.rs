//! SYN cookies (RFC 4987, 3.6; ADR 384).
//!
//! A cookie is the sequence number of a SYN-ACK. From the highest bit, it has:
//!
//! | bits | content |
//! |---|---|
//! | 8 | the client's options |
//! | 1 | the lowest bit of the epoch |
//! | 23 | a keyed hash of the tuple, the options and the epoch, plus the client's sequence number |

use core::hash::Hasher as _;

use siphasher::sip::SipHasher24;
use skep_abi::{CookieKey, Tuple};

use crate::flow::SCALE_MAX;
use crate::option::Offer;

/// An epoch is 2⁷ ticks, or 34 s.
const EPOCH_BITS: u32 = 7;
/// A cookie is valid in its own epoch and the next.
pub(crate) const LIFETIME_TICKS: u32 = 2 << EPOCH_BITS;

const HASH_BITS: u32 = 23;
const HASH_MASK: u32 = (1 << HASH_BITS) - 1;
const OPTIONS_SHIFT: u32 = HASH_BITS + 1;

/// The values of MSS that a cookie can hold, four to a word, because programs index no array: the
/// minimums of both families, tunnels, PPPoE and IPv6, Ethernet, and jumbo frames.
const MSS_LOW: u64 = pack([536, 1_220, 1_300, 1_360]);
const MSS_HIGH: u64 = pack([1_400, 1_440, 1_460, 8_900]);
/// The scale of a client that has offered none.
const NO_SCALE: u8 = 15;

/// An [`Offer`] in one byte: the window scale, SACK, and the index of the MSS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PackedOffer(pub u8);

impl PackedOffer {
    /// Rounds the MSS down, except below 536, which every host must take (RFC 9293, 3.7.1).
    #[inline(always)]
    pub fn of(offer: &Offer) -> Self {
        // Without a branch for each value, the verifier has one path.
        let reaches = |index| u32::from(mss_at(index) - 1).wrapping_sub(offer.mss.into()) >> 31;
        let index = (1..8).map(reaches).sum::<u32>() as u8;
        let scale = offer.scale.map_or(NO_SCALE, |scale| scale.min(SCALE_MAX));
        Self(scale << 4 | u8::from(offer.has_sack) << 3 | index)
    }

    /// The offer.
    #[inline(always)]
    pub const fn unpack(self) -> Offer {
        Offer {
            mss: mss_at(self.0 & 7),
            scale: self.scale(),
            has_sack: self.0 & 8 != 0,
        }
    }

    /// Only its window scale.
    #[inline(always)]
    pub const fn scale(self) -> Option<u8> {
        match self.0 >> 4 {
            NO_SCALE => None,
            scale => Some(scale),
        }
    }
}

/// A SYN cookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cookie(pub u32);

impl Cookie {
    /// The cookie for a SYN with the sequence number `seq`. `hash` is [`cookie_hash`] of its tuple,
    /// with the key of the epoch that it is given.
    #[inline(always)]
    pub fn new(
        offer: PackedOffer,
        seq: u32,
        now: u32,
        hash: impl FnOnce(u32, PackedOffer) -> u32,
    ) -> Self {
        let epoch = cookie_epoch(now);
        let signed = hash(epoch, offer).wrapping_add(seq) & HASH_MASK;
        Self(u32::from(offer.0) << OPTIONS_SHIFT | (epoch & 1) << HASH_BITS | signed)
    }

    /// The client's options.
    #[inline(always)]
    pub const fn offer(self) -> PackedOffer {
        PackedOffer((self.0 >> OPTIONS_SHIFT) as u8)
    }

    /// Checks the cookie that a segment with the sequence number `seq` acknowledges. Returns the
    /// sequence number of the client's SYN.
    #[inline(always)]
    pub fn check(
        self,
        seq: u32,
        now: u32,
        hash: impl FnOnce(u32, PackedOffer) -> u32,
    ) -> Option<u32> {
        // If the client's ACK is lost, a window probe follows, which may repeat the SYN's number.
        let distance = self.distance(seq, now, hash);
        (distance <= 1).then_some(seq.wrapping_sub(distance))
    }

    /// How far `seq` lies after the SYN that got this cookie. Without one, any number below 2²³.
    #[inline(always)]
    pub fn distance(self, seq: u32, now: u32, hash: impl FnOnce(u32, PackedOffer) -> u32) -> u32 {
        let current = cookie_epoch(now);
        let epoch = current.wrapping_sub((current ^ self.0 >> HASH_BITS) & 1);
        let syn_seq = self.0.wrapping_sub(hash(epoch, self.offer()));
        seq.wrapping_sub(syn_seq) & HASH_MASK
    }
}

/// The epoch of a tick.
#[inline(always)]
pub const fn cookie_epoch(now: u32) -> u32 {
    now >> EPOCH_BITS
}

/// SipHash-2-4 of all that a cookie vouches for.
#[inline(always)]
pub fn cookie_hash(key: &CookieKey, tuple: &Tuple, epoch: u32, offer: PackedOffer) -> u32 {
    let join = |low: u32, high: u32| u64::from(high) << 32 | u64::from(low);
    let mut hasher = SipHasher24::new_with_keys(key.secret[0], key.secret[1]);
    let [a, b, c, d] = tuple.src.words();
    hasher.write_u64(join(a, b));
    hasher.write_u64(join(c, d));
    let [a, b, c, d] = tuple.dst.words();
    hasher.write_u64(join(a, b));
    hasher.write_u64(join(c, d));
    hasher.write_u64(join(tuple.ports(), epoch << 8 | u32::from(offer.0)));
    hasher.finish() as u32
}

#[inline(always)]
const fn mss_at(index: u8) -> u16 {
    let word = if index < 4 { MSS_LOW } else { MSS_HIGH };
    (word >> (16 * (index % 4))) as u16
}

const fn pack([a, b, c, d]: [u64; 4]) -> u64 {
    a | b << 16 | c << 32 | d << 48
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_abi::{Be16, Ip};

    use super::*;

    const KEY: CookieKey = CookieKey { secret: [1, 2] };
    const NOW: u32 = 77 << EPOCH_BITS;
    const SEQ: u32 = 1_000;

    fn tuple() -> Tuple {
        Tuple {
            src: Ip::from_words([1, 2, 3, 4]),
            dst: Ip::from_words([5, 6, 7, 8]),
            src_port: Be16::new(40_000),
            dst_port: Be16::new(80),
            ..Tuple::default()
        }
    }

    fn hash(key: CookieKey, tuple: Tuple) -> impl FnOnce(u32, PackedOffer) -> u32 {
        move |epoch, offer| cookie_hash(&key, &tuple, epoch, offer)
    }

    fn cookie() -> Cookie {
        Cookie::new(PackedOffer(0x7e), SEQ, NOW, hash(KEY, tuple()))
    }

    proptest! {
        #[test]
        fn an_ack_or_a_probe_brings_back_the_syn(offer: u8, seq: u32, now in 0_u32..1 << 30, delay in 0_u32..=128, distance in 0_u32..2) {
            let cookie = Cookie::new(PackedOffer(offer), seq, now, hash(KEY, tuple()));
            let checked = cookie.check(seq.wrapping_add(distance), now + delay, hash(KEY, tuple()));
            prop_assert_eq!((checked, cookie.offer()), (Some(seq), PackedOffer(offer)));
        }

        #[test]
        fn packing_only_lowers_the_mss(mss in 536_u16.., scale in prop::option::of(0_u8..=14), has_sack: bool) {
            let kept = PackedOffer::of(&Offer { mss, scale, has_sack }).unpack();
            prop_assert_eq!((kept.scale, kept.has_sack), (scale, has_sack));
            prop_assert_eq!(Some(kept.mss), (0..8).map(mss_at).rfind(|it| *it <= mss));
        }
    }

    #[test]
    fn usual_values_of_mss_are_kept() {
        for mss in [536, 1_220, 1_440, 1_460] {
            let offer = Offer {
                mss,
                ..Offer::default()
            };
            assert_eq!(PackedOffer::of(&offer).unpack(), offer);
        }
    }

    #[test]
    fn a_cookie_expires_and_does_not_come_back() {
        let is_valid = |now| cookie().check(SEQ + 1, now, hash(KEY, tuple())).is_some();
        assert!(is_valid(NOW + LIFETIME_TICKS - 1) && !is_valid(NOW - 1));
        assert!(!(LIFETIME_TICKS..100 * LIFETIME_TICKS).any(|delay| is_valid(NOW + delay)));
    }

    #[test]
    fn a_cookie_depends_on_every_bit_of_its_input() {
        let is_valid = |cookie: Cookie, key, tuple| cookie.check(SEQ + 1, NOW, hash(key, tuple));
        // The lowest bit tells an ACK from a probe.
        for bit in 2..32 {
            assert_eq!(is_valid(Cookie(cookie().0 ^ 1 << bit), KEY, tuple()), None);
        }
        for bit in 0..128 {
            let mut key = KEY;
            key.secret[bit / 64] ^= 1 << (bit % 64);
            let mut others = [tuple(); 4];
            others[0].src.0[bit / 8] ^= 1 << (bit % 8);
            others[1].dst.0[bit / 8] ^= 1 << (bit % 8);
            others[2].src_port = Be16::new(40_000 ^ 1 << (bit % 16));
            others[3].dst_port = Be16::new(80 ^ 1 << (bit % 16));

            assert_eq!(is_valid(cookie(), key, tuple()), None);
            for other in others {
                assert_eq!(is_valid(cookie(), KEY, other), None);
            }
        }
    }

    /// Its SYN would make the backend skip the bytes before it.
    #[test]
    fn a_later_segment_opens_nothing() {
        assert!((2..100_000).all(|sent| {
            let checked = cookie().check(SEQ + sent, NOW, hash(KEY, tuple()));
            checked.is_none()
        }));
    }
}
