//! The MTU of pods' interfaces and of tunnel devices.

/// The smallest MTU of a link with IPv6, in bytes (RFC 8200, section 5).
pub const MTU_MIN_V6: u32 = 1_280;

/// How the MTU of an interface follows from that of the uplink through which its packets leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mtu {
    /// The MTU of the network between the nodes, in bytes, if that is less than the uplink's.
    pub underlay: Option<u32>,
    /// The bytes that tunnels add to each of the interface's packets.
    pub overhead: u32,
}

impl Mtu {
    /// The interface's MTU, for an uplink with this one.
    pub(crate) fn behind(self, uplink: u32) -> u32 {
        let outer = self.underlay.map_or(uplink, |mtu| mtu.min(uplink));
        outer.saturating_sub(self.overhead)
    }
}

#[cfg(test)]
mod tests {
    use super::Mtu;

    #[test]
    fn packets_fit_both_the_underlay_and_the_uplink() {
        let behind = |underlay, overhead| Mtu { underlay, overhead }.behind(1_500);
        assert_eq!(behind(None, 50), 1_450);
        assert_eq!(behind(Some(1_400), 50), 1_350);
        assert_eq!(behind(Some(9_000), 0), 1_500);
    }
}
