//! The lab's addresses in each IP family. They are the same for all subjects.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) use skep_lab_args::Family;

/// The /96 of IPv6 cluster IPs and unused endpoints.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, 0);

pub(crate) trait FamilyExt: Copy {
    /// The value for this family.
    fn pick<T>(self, ipv4: T, ipv6: T) -> T;

    /// The server on the client's node, or on the other node.
    fn server(self, far: bool) -> IpAddr {
        let (node, pod) = if far { (2, 1) } else { (1, 2) };
        self.pod(node, pod)
    }

    /// The client's node, as clients outside see it.
    fn node(self) -> IpAddr {
        self.pick(
            [192, 168, 77, 11].into(),
            [0xfd00, 0x77, 0, 0, 0, 0, 0, 0x11].into(),
        )
    }

    /// The node of the remote servers.
    fn other_node(self) -> IpAddr {
        self.pick(
            [192, 168, 77, 12].into(),
            [0xfd00, 0x77, 0, 0, 0, 0, 0, 0x12].into(),
        )
    }

    /// An address in a node's pod CIDR. The numbers of nodes and pods start at 1.
    fn pod(self, node: u8, pod: u8) -> IpAddr {
        self.pick(
            [10, 42, node, pod].into(),
            [0xfd00, 0x42, node.into(), 0, 0, 0, 0, pod.into()].into(),
        )
    }

    /// A Service's address for clients outside.
    fn external_ip(self) -> IpAddr {
        self.pick(
            [203, 0, 113, 1].into(),
            [0xfd00, 0x203, 0, 0, 0, 0, 0, 1].into(),
        )
    }

    /// The pods' addresses. Other clients of a Service are masqueraded.
    fn cluster_cidr(self) -> &'static str {
        self.pick("10.42.0.0/16", "fd00:42::/32")
    }

    fn service_cidr(self) -> &'static str {
        self.pick("10.96.0.0/12", "fd00:96::a60:0/108")
    }

    /// The cluster IP or unused endpoint with these [`low_bits`].
    fn address(self, bits: u32) -> IpAddr {
        self.pick(
            Ipv4Addr::from(bits).into(),
            Ipv6Addr::from(PREFIX.to_bits() | u128::from(bits)).into(),
        )
    }
}

impl FamilyExt for Family {
    fn pick<T>(self, ipv4: T, ipv6: T) -> T {
        match self {
            Family::Ipv4 => ipv4,
            Family::Ipv6 => ipv6,
        }
    }
}

pub(crate) fn family_of(address: IpAddr) -> Family {
    if address.is_ipv4() {
        Family::Ipv4
    } else {
        Family::Ipv6
    }
}

/// The last 32 bits of an address.
pub(crate) fn low_bits(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => address.to_bits() as u32,
    }
}
