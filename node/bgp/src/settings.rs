//! Session settings.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// The settings of a session.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The router.
    pub peer: SocketAddr,
    /// The router's AS number.
    pub peer_asn: u32,
    /// The local AS number. If it equals the router's, the session is iBGP.
    pub local_asn: u32,
    /// Our BGP identifier.
    pub router_id: Ipv4Addr,
    /// Next hops for routes of the other family than the connection's. Routes of a family without
    /// one are not announced.
    pub next_hops: Vec<IpAddr>,
    /// The hold time in seconds, unless the router requests less. At least 3.
    pub hold_time_s: u16,
    /// How long the router keeps the routes after it has lost the connection, in seconds. At most
    /// 4,095; 0 switches graceful restart off.
    pub restart_time_s: u16,
    /// The communities attached to all routes.
    pub communities: Vec<Community>,
    /// The key of TCP MD5 signatures, of at most 80 bytes. Empty for none.
    pub password: Vec<u8>,
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// A BGP community, which router policies match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Community {
    /// `AS:VALUE`, of 16 bits each.
    Standard(u16, u16),
    /// `AS:FUNCTION:VALUE`, of 32 bits each.
    Large(u32, u32, u32),
}

/// The text is not a valid community.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid community {0:?}: expected two numbers below 65536 or three below 2^32, such as 64512:100"
)]
pub struct CommunityError(String);

impl FromStr for Community {
    type Err = CommunityError;

    fn from_str(text: &str) -> Result<Self, CommunityError> {
        let parse = || match text.split(':').collect::<Vec<_>>()[..] {
            [asn, value] => Some(Self::Standard(asn.parse().ok()?, value.parse().ok()?)),
            [asn, function, value] => Some(Self::Large(
                asn.parse().ok()?,
                function.parse().ok()?,
                value.parse().ok()?,
            )),
            _ => None,
        };
        parse().ok_or_else(|| CommunityError(text.to_owned()))
    }
}
