//! Endpoints: local pods, which programs reach without the host stack.

use crate::flags::flags;
use crate::map::maps;
use crate::plain::layout;
use crate::{Ip, Sealed};

maps! {
    mod endpoint;

    /// Endpoints of this node.
    ENDPOINTS: Hash<Ip, Sealed<Endpoint>> by Daemon {
        entries: 4_096,
        is_in_events: true,
    }

    /// Network namespaces of the endpoints, for the socket hooks.
    POD_NETNS: Hash<u64, Sealed<PodNetns>> by Daemon {
        entries: ENDPOINTS::SPEC.entries,
        key_name: "netns_cookie",
    }

    /// An address of each chained pod, for its packets that have other addresses.
    POD_VETHS: Hash<u32, Sealed<Ip>> by Daemon {
        entries: ENDPOINTS::SPEC.entries,
        key_name: "ifindex",
    }

    /// The network namespaces of another CNI's local pods, by address. Only reports use them.
    FOREIGN_PODS: Hash<Ip, u64> by Daemon {
        entries: ENDPOINTS::SPEC.entries,
        value_name: "netns_cookie",
    }
}

/// The rows of each CPU for flows that bypass the host stack, as a power of two (ADR 405).
pub const FORWARDED_ROW_BITS: u32 = 13;

/// A MAC address.
pub type Mac = [u8; 6];

flags! {
    /// Flags of [`Endpoint::flags`]. They also describe the node as a subject of policies.
    pub struct EndpointFlags: u32 {
        /// An ingress policy selects the endpoint.
        const INGRESS_POLICY = 1 << 0;
        /// An egress policy selects the endpoint.
        const EGRESS_POLICY = 1 << 1;
        /// The packets of a chained pod may bypass the host stack: it has neither host ports nor
        /// bandwidth limits.
        const MAY_BYPASS = 1 << 2;
        /// The end is a Service's frontend, which opens no connection. Only the host firewall sets
        /// this, and it is never stored in a map.
        const FRONTEND = 1 << 16;
    }
}

impl EndpointFlags {
    /// Both directions in which policies may select an endpoint.
    pub const POLICY: Self = Self::INGRESS_POLICY.union(Self::EGRESS_POLICY);
}

/// Value of `ENDPOINTS`, whose key is an [`crate::Ip`]. A pod with addresses of both families has
/// two rows with the same value.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// Interface index of the host side of its veth.
    pub ifindex: u32,
    /// Endpoint id, a key of `NAMES`.
    pub id: u32,
    /// MAC address of the pod side.
    pub pod_mac: Mac,
    /// MAC address of the host side.
    pub host_mac: Mac,
    /// The directions in which policies select it.
    pub flags: EndpointFlags,
    /// Id of the pod's network namespace in the node's (`ip netns list-id`), plus 1; 0 if it is
    /// unknown.
    pub netns: u32,
    /// A hash of the name of the pod's Kubernetes namespace, for its share of `CONNTRACK`.
    pub namespace: u32,
}

impl Endpoint {
    /// Both MAC addresses, as the first words of a frame to the pod.
    #[inline(always)]
    pub const fn macs(&self) -> &[u32; 3] {
        // SAFETY: the two fields are adjacent, and follow whole words.
        unsafe {
            &*core::ptr::from_ref(self)
                .byte_add(core::mem::offset_of!(Self, pod_mac))
                .cast()
        }
    }
}

/// Value of `POD_NETNS`, whose key is the cookie of an endpoint's network namespace.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodNetns {
    /// Endpoint id.
    pub endpoint: u32,
    /// 1 if the socket hooks leave all of the pod's sockets to `pod_egress`; 0 if only
    /// UDP sockets (ADR 298).
    pub is_per_packet: u32,
}

layout! {
    Endpoint = 32,
    PodNetns = 8,
}
