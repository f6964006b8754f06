//! Datapath counters: drops by reason, and handled packets and connections.

use crate::map::maps;
use crate::plain::layout;

maps! {
    mod metric;

    /// Counters.
    METRICS: PerCpuArray<u32, Counter> by Programs {
        entries: Metric::ROWS,
        kept_or_else: Some("counters start at 0"),
    }

    /// Debug lines of the programs. The logging library sets its name.
    AYA_LOGS: RingBuf<(), ()> by Programs {
        entries: 1 << 17,
        kept_or_else: Some("debug lines are lost"),
    }
}

/// Index into `METRICS`. The numbers are stable; those below 64 are drop reasons.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    /// A connection or datagram to a service without a backend was refused.
    DropNoBackend = 1,
    /// Backend selection raced with table updates on every attempt.
    DropBackendRace = 2,
    /// A packet's headers could not be read or written.
    DropMalformed = 3,
    /// A new connection was refused, because the connection table or its sender's share is full.
    DropTableFull = 4,
    /// A pod sent a packet with a spoofed source IP or MAC address.
    DropSpoofed = 5,
    /// A pod sent to a multicast or broadcast address, or something other than IP.
    DropNotUnicast = 6,
    /// No source port was free for a flow that is masqueraded, or goes to a Service's backend.
    DropNatPorts = 7,
    /// A packet cannot be masqueraded: it is DCCP, UDP-Lite, or ICMP other than echoes and errors.
    DropNatProtocol = 8,
    /// The client is not in `loadBalancerSourceRanges`.
    DropSource = 10,
    /// All backends are on other nodes, and the traffic policy is `Local`.
    DropNoLocalBackend = 11,
    /// There is no route to a backend on another node, or back to its client.
    DropNoRoute = 12,
    /// A pod has an egress IP, but no gateway node with that IP is reachable.
    DropNoGateway = 13,
    /// A tunnel packet has the wrong VXLAN network identifier.
    DropTunnelId = 9,
    /// A tunnel packet came from a host that is not a node, or has the source address of another
    /// node or its pods.
    DropTunnelSource = 14,
    /// A pod, or a client of a Service, sent to the tunnel's UDP port of a node or another host.
    DropTunnelPort = 15,
    /// A packet on an external interface has a spoofed pod source address: that of a local pod or,
    /// in VXLAN mode, of any pod.
    DropPodSource = 19,
    /// Denied by the destination's ingress policy.
    DropIngressPolicy = 16,
    /// Denied by the source's egress policy.
    DropEgressPolicy = 17,
    /// A later fragment came without the first one, which has the ports, and could not wait for it.
    DropFragment = 18,
    /// Denied by an ingress rule of a NodeNetworkPolicy.
    DropNodeIngressPolicy = 20,
    /// Denied by an egress rule of a NodeNetworkPolicy.
    DropNodeEgressPolicy = 21,
    /// Encryption is required, and a tunnel packet arrived or would have left outside WireGuard.
    DropUnencrypted = 22,
    /// Too many packets for sleeping Services came at once. TCP retransmits them.
    DropWaitFull = 23,
    /// A segment to a Service under a SYN flood has no connection, and is neither a plain SYN nor
    /// an ACK. Or it does not fit the handshake of a connection that began with a SYN cookie.
    DropSynCookie = 28,
    /// A host process was denied binding a port that a Service uses.
    BindRefused = 32,
    /// No source port was free, so a connection got one that was closed within the last minute. The
    /// packet is sent, but the server may ignore it until the client repeats its SYN.
    NatPortReused = 33,
    /// A `connect` was translated.
    Connect = 64,
    /// A datagram of an unconnected socket was translated.
    SendMsg = 65,
    /// A packet of a pod was redirected to a local pod.
    LocalDelivery = 66,
    /// A packet of a pod was passed to the host stack.
    PodToStack = 67,
    /// A packet from outside to a service was translated.
    NodePortForward = 68,
    /// A reply of a service's backend was translated.
    NodePortReverse = 69,
    /// A pod's packet was redirected to an external interface, bypassing the host stack.
    PodToLink = 70,
    /// A packet of a pod went into the tunnel.
    PodToTunnel = 71,
    /// A packet from outside the node was delivered to its pod, bypassing the host stack.
    RemoteDelivery = 72,
    /// A packet left the cluster with the node's address (SNAT).
    MasqueradeForward = 73,
    /// A reply to such a packet came back to the pod.
    MasqueradeReverse = 74,
    /// A packet of a pod to a service was translated, because no socket hook had done so.
    ServiceForward = 75,
    /// A packet was rejected with a TCP RST or an ICMP error.
    Rejected = 76,
    /// An echo request to a service's address was answered.
    Echo = 77,
    /// The XDP program forwarded a packet.
    XdpForward = 78,
    /// A packet from outside went unchanged to the node of its backend (direct server return).
    DsrForward = 79,
    /// A flow was looked up in the policy tables.
    PolicyLookup = 80,
    /// A flow event was lost because watchers read too slowly.
    FlowEventLost = 81,
    /// An ARP request or a neighbor solicitation for an announced address was answered.
    NeighborReply = 82,
    /// A fragment came before the first one of its datagram, and was held until that arrives.
    FragmentHeld = 83,
    /// A connection passed that policies in audit mode deny.
    PolicyAudited = 84,
    /// A flow was left out of the flow history, because its sender has too many different ones.
    FlowNotKept = 85,
    /// A connection that was not established yet was evicted for a new one.
    CtEvicted = 86,
    /// A map's value changed while a program read it, and was read again.
    MapReread = 87,
    /// The bytes of a connection were not counted, because `TRAFFIC` had no room for its owner.
    TrafficNotKept = 88,
    /// The XDP program left a packet between a client and a remote backend to tc, because of its
    /// route, its next hop, its size or an incomplete checksum.
    XdpFallback = 89,
    /// A drop by the kernel was not sent to flow watchers, because its pod has too many.
    KernelDropNotReported = 90,
    /// A packet went to the daemon, to wait for its Service to wake.
    Waiting = 91,
    /// An affinity, a session, a socket's translation, a fragment or a backend's connection count
    /// was evicted while it was still needed, because its map is full and its owner has the most.
    LruEvicted = 92,
    /// A connection that was closed within the last minute was evicted, because the table is nearly
    /// full. Its source port may be reused too early.
    TimeWaitEvicted = 100,
    /// A segment did not change its connection's state, because its receiver would discard it. It
    /// was still forwarded.
    CtOutOfWindow = 110,
    /// A SYN to a flooded Service was answered with a cookie.
    SynCookieSent = 120,
    /// A client has answered a SYN cookie, and its connection goes on to a backend.
    SynCookieAccepted = 121,
    /// A next hop was stored in the hop cache, for the packets that follow.
    HopCached = 125,
}

impl Metric {
    /// Rows of `METRICS`.
    pub const ROWS: u32 = 128;

    /// Every metric, by number.
    pub const ALL: [Self; 60] = [
        Self::DropNoBackend,
        Self::DropBackendRace,
        Self::DropMalformed,
        Self::DropTableFull,
        Self::DropSpoofed,
        Self::DropNotUnicast,
        Self::DropNatPorts,
        Self::DropNatProtocol,
        Self::DropTunnelId,
        Self::DropSource,
        Self::DropNoLocalBackend,
        Self::DropNoRoute,
        Self::DropNoGateway,
        Self::DropTunnelSource,
        Self::DropTunnelPort,
        Self::DropIngressPolicy,
        Self::DropEgressPolicy,
        Self::DropFragment,
        Self::DropPodSource,
        Self::DropNodeIngressPolicy,
        Self::DropNodeEgressPolicy,
        Self::DropUnencrypted,
        Self::DropWaitFull,
        Self::DropSynCookie,
        Self::BindRefused,
        Self::NatPortReused,
        Self::Connect,
        Self::SendMsg,
        Self::LocalDelivery,
        Self::PodToStack,
        Self::NodePortForward,
        Self::NodePortReverse,
        Self::PodToLink,
        Self::PodToTunnel,
        Self::RemoteDelivery,
        Self::MasqueradeForward,
        Self::MasqueradeReverse,
        Self::ServiceForward,
        Self::Rejected,
        Self::Echo,
        Self::XdpForward,
        Self::DsrForward,
        Self::PolicyLookup,
        Self::FlowEventLost,
        Self::NeighborReply,
        Self::FragmentHeld,
        Self::PolicyAudited,
        Self::FlowNotKept,
        Self::CtEvicted,
        Self::MapReread,
        Self::TrafficNotKept,
        Self::XdpFallback,
        Self::KernelDropNotReported,
        Self::Waiting,
        Self::LruEvicted,
        Self::TimeWaitEvicted,
        Self::CtOutOfWindow,
        Self::SynCookieSent,
        Self::SynCookieAccepted,
        Self::HopCached,
    ];

    /// The name in tables and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DropNoBackend => "no_backend",
            Self::DropBackendRace => "backend_race",
            Self::DropMalformed => "malformed",
            Self::DropTableFull => "table_full",
            Self::DropSpoofed => "spoofed",
            Self::DropNotUnicast => "not_unicast",
            Self::DropNatPorts => "nat_ports",
            Self::DropNatProtocol => "nat_protocol",
            Self::DropTunnelId => "tunnel_id",
            Self::DropSource => "source",
            Self::DropNoLocalBackend => "no_local_backend",
            Self::DropNoRoute => "no_route",
            Self::DropNoGateway => "no_gateway",
            Self::DropTunnelSource => "tunnel_source",
            Self::DropTunnelPort => "tunnel_port",
            Self::DropPodSource => "pod_source",
            Self::DropIngressPolicy => "ingress_policy",
            Self::DropEgressPolicy => "egress_policy",
            Self::DropFragment => "fragment",
            Self::DropNodeIngressPolicy => "node_ingress_policy",
            Self::DropNodeEgressPolicy => "node_egress_policy",
            Self::DropUnencrypted => "unencrypted",
            Self::DropWaitFull => "wait_full",
            Self::Waiting => "waiting",
            Self::BindRefused => "bind_refused",
            Self::NatPortReused => "nat_port_reused",
            Self::Connect => "connect",
            Self::SendMsg => "sendmsg",
            Self::LocalDelivery => "local_delivery",
            Self::PodToStack => "pod_to_stack",
            Self::NodePortForward => "node_port_forward",
            Self::NodePortReverse => "node_port_reverse",
            Self::PodToLink => "pod_to_link",
            Self::PodToTunnel => "pod_to_tunnel",
            Self::RemoteDelivery => "remote_delivery",
            Self::MasqueradeForward => "masquerade_forward",
            Self::MasqueradeReverse => "masquerade_reverse",
            Self::ServiceForward => "service_forward",
            Self::Rejected => "rejected",
            Self::Echo => "echo",
            Self::XdpForward => "xdp_forward",
            Self::XdpFallback => "xdp_fallback",
            Self::DsrForward => "dsr_forward",
            Self::PolicyLookup => "policy_lookup",
            Self::FlowEventLost => "flow_event_lost",
            Self::NeighborReply => "neighbour_reply",
            Self::FragmentHeld => "fragment_held",
            Self::PolicyAudited => "policy_audited",
            Self::FlowNotKept => "flow_not_kept",
            Self::CtEvicted => "ct_evicted",
            Self::TimeWaitEvicted => "time_wait_evicted",
            Self::LruEvicted => "lru_evicted",
            Self::CtOutOfWindow => "ct_out_of_window",
            Self::DropSynCookie => "syn_cookie",
            Self::SynCookieSent => "syn_cookie_sent",
            Self::SynCookieAccepted => "syn_cookie_accepted",
            Self::HopCached => "hop_cached",
            Self::MapReread => "map_reread",
            Self::KernelDropNotReported => "kernel_drop_not_reported",
            Self::TrafficNotKept => "traffic_not_kept",
        }
    }

    /// Whether it counts drops.
    pub const fn is_drop(self) -> bool {
        (self as u32) < 64
    }
}

/// A row of `METRICS`, one per CPU.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    /// Packets, or calls where no packet exists yet.
    pub packets: u64,
    /// Bytes, where they are known.
    pub bytes: u64,
}

layout! {
    Counter = 16,
}
