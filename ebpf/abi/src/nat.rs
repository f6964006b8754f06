//! NAT entries, for masqueraded pod traffic and for service clients.

use crate::{Be16, Ip};

/// Direction of [`NatKey::dir`]: packets of the end that opened the flow.
pub const NAT_FORWARD: u8 = 0;
/// Direction of [`NatKey::dir`]: replies. An entry of this direction reserves a port, because it is
/// only added if its key is free.
pub const NAT_REVERSE: u8 = 1;

/// Value of [`NatFlow::row`]: the backend was removed, and the flow's packets are rejected.
pub const NAT_ENDED: u32 = u32::MAX;

/// Key of `NAT`: direction of a packet, and its tuple before the translation. For ICMP echoes, the
/// identifier is the port of the end that sent the request, and the other port is 0.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NatKey {
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Source port.
    pub src_port: Be16,
    /// Destination port.
    pub dst_port: Be16,
    /// IANA protocol number.
    pub proto: u8,
    /// [`NAT_FORWARD`] or [`NAT_REVERSE`].
    pub dir: u8,
    /// Zero.
    pub pad: [u8; 2],
}

/// Value of `NAT`: the tuple after the translation. The two entries of a flow mirror each other.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NatFlow {
    /// When the flow's other entry was last seen, in nanoseconds since boot. Packets of either
    /// direction renew it, every two seconds at most.
    pub checked_ns: u64,
    /// Source address.
    pub src: Ip,
    /// Destination address.
    pub dst: Ip,
    /// Source port.
    pub src_port: Be16,
    /// Destination port.
    pub dst_port: Be16,
    /// The flow's service; 0 for flows of pods that leave the cluster.
    pub service: u32,
    /// Last known row of the backend, or [`NAT_ENDED`].
    pub row: u32,
    /// Ingress interface of the client's packets; 0 for a local pod.
    pub ifindex: u32,
    /// 1 from the client's SYN until the server accepts the connection. This field and the next
    /// three are only kept in the entry for replies, which reserves the port (ADR 222).
    pub is_opening: u8,
    /// 1 after a FIN of the client.
    pub client_closed: u8,
    /// 1 after a FIN of the server.
    pub server_closed: u8,
    /// 1 after a RST.
    pub is_reset: u8,
    /// 1 for direct server return: packets are not translated here, but on the backend's node.
    pub is_direct: u8,
    /// 1 if the service chooses backends by their connections.
    pub has_count: u8,
    /// 1 while the connection counts in `CONNECTIONS`. Only kept in the entry for replies.
    pub is_counted: u8,
    /// Zero.
    pub pad: u8,
}
