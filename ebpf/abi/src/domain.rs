//! Domain names as peers of policies: the addresses that pods have resolved.

use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, Name};

maps! {
    mod domain;

    /// Peer ids of the `domainNames` in policies, by their lower-case text without a final dot.
    /// Only the DNS server reads it.
    DOMAINS: Hash<Name, u32> by Daemon {
        entries: 32_768,
        value_name: "peer",
        kept_or_else: Some("answers briefly allow no address"),
    }

    /// The addresses that pods have got for names in `DOMAINS`. The DNS server writes it.
    RESOLVED: Hash<ResolvedKey, Resolved> by Daemon {
        entries: 131_072,
        kept_or_else: Some("pods must resolve the domain names of their policies again"),
    }
}

/// Patterns for which a pod may have resolved one address. A further one replaces the pattern whose
/// TTL ends first.
#[doc(alias = "limit")]
pub const RESOLVED_PATTERNS_MAX: usize = 6;

/// Key of `RESOLVED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResolvedKey {
    /// [`crate::Endpoint::ifindex`] of the pod that asked.
    pub ifindex: u32,
    /// An address in the answer.
    pub addr: Ip,
}

/// Value of `RESOLVED`. Times are seconds of the monotonic clock.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resolved {
    /// Peer ids of the patterns that the names matched; 0 for none.
    pub patterns: [u32; RESOLVED_PATTERNS_MAX],
    /// For each pattern, the end of the TTL. Later, it matches only open connections.
    pub expires_s: [u32; RESOLVED_PATTERNS_MAX],
    /// When a connection was last evaluated with it. Programs write this field.
    pub used_s: u32,
    /// The last name that had the address.
    pub name: Name,
}

impl Resolved {
    /// The patterns whose TTL has not ended at `now_s`, and 0 for the others.
    #[inline(always)]
    pub fn patterns_at(&self, now_s: u32) -> [u32; RESOLVED_PATTERNS_MAX] {
        // Without branches, which the verifier would check in all combinations.
        let mask = |expires_s: u32| (u64::from(now_s).wrapping_sub(expires_s.into()) >> 32) as u32;
        core::array::from_fn(|index| self.patterns[index] & mask(self.expires_s[index]))
    }
}

layout! {
    ResolvedKey = 20,
    Resolved = 308,
}
