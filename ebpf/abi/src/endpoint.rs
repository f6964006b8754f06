//! Endpoints: local pods, which programs reach without the host stack.

/// A MAC address.
pub type Mac = [u8; 6];

/// Flag of [`Endpoint::flags`], set by programs: packets from this endpoint were translated, so
/// packets to it may be replies that need the reverse translation.
pub const EP_TRANSLATED: u32 = 1 << 8;
/// Flag of [`Endpoint::flags`], set by programs: the endpoint has served clients that keep their
/// address and port, so their direct flows to it may collide with translated ones.
pub const EP_EXPOSED: u32 = 1 << 9;

/// Value of `ENDPOINTS`, whose key is an [`crate::Ip`]. A pod with addresses of both families has
/// two rows with the same value.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// Interface index of the host side of its veth.
    pub ifindex: u32,
    /// Endpoint id, a key of `NAMES`.
    pub id: u32,
    /// MAC address of the host side.
    pub host_mac: Mac,
    /// MAC address of the pod side.
    pub pod_mac: Mac,
    /// [`crate::EP_INGRESS`], [`crate::EP_EGRESS`], [`EP_TRANSLATED`], [`EP_EXPOSED`].
    pub flags: u32,
    /// Id of the pod's network namespace in the node's (`ip netns list-id`), plus 1; 0 if it is
    /// unknown.
    pub netns: u32,
}

/// Value of `POD_NETNS`, whose key is the cookie of an endpoint's network namespace.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodNetns {
    /// Endpoint id.
    pub endpoint: u32,
    /// 1 if the socket hooks leave all of the pod's sockets to `pod_egress`; 0 if only
    /// connected UDP sockets (ADR 298).
    pub is_per_packet: u32,
}
