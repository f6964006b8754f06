//! The network devices of the calling thread's namespace, and how they are stacked.

use std::io;

use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    BondMode, BondPortState, InfoBond, InfoBondPort, InfoData, InfoKind, InfoPortData, InfoVlan,
    LinkAttribute, LinkExtMask, LinkInfo, LinkLayerType, LinkMessage, LinkXdp, MiiStatus,
    VlanProtocol,
};
use skep_abi::Mac;

use crate::kernel::netlink::RouteNetlink;

/// Attempts to list the devices while none is added or removed.
const DUMPS_MAX: usize = 8;

/// A network device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Device {
    pub(crate) ifindex: u32,
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) is_ethernet: bool,
    /// Its MAC address; zero if it has none.
    pub(crate) mac: Mac,
    pub(crate) mtu: u32,
    /// The largest MTU that the kernel accepts for it.
    pub(crate) mtu_max: u32,
    /// The device below a VLAN or macvlan interface, if that is in this namespace.
    pub(crate) lower: Option<u32>,
    /// The bond, bridge or VRF that it is a port of.
    pub(crate) controller: Option<u32>,
    /// Whether it is a port whose frames its bond accepts.
    pub(crate) is_active_port: bool,
    /// The id of its XDP program, in any mode.
    pub(crate) xdp_program: Option<u32>,
}

/// The types of devices that XDP has to tell apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    Bond(BondMode),
    Vlan {
        id: u16,
        protocol: VlanProtocol,
    },
    Vrf,
    #[default]
    Other,
}

/// Lists all devices.
pub(crate) fn list_devices() -> io::Result<Vec<Device>> {
    let mut request = LinkMessage::default();
    let skip_stats = LinkAttribute::ExtMask(LinkExtMask::SkipStats);
    request.attributes.push(skip_stats);

    let mut netlink = RouteNetlink::open()?;
    let mut devices = Vec::new();
    // If a pod's interface is removed during a dump, the kernel may skip another device.
    for _ in 0..DUMPS_MAX {
        devices.clear();
        let request = RouteNetlinkMessage::GetLink(request.clone());
        let is_consistent = netlink.dump_checked(request, |reply| {
            if let RouteNetlinkMessage::NewLink(link) = reply {
                devices.push(decode_device(link));
            }
        })?;
        if is_consistent {
            break;
        }
    }
    Ok(devices)
}

/// Sets a device's MTU.
pub(crate) fn set_mtu(ifindex: u32, mtu: u32) -> io::Result<()> {
    let mut request = LinkMessage::default();
    request.header.index = ifindex;
    request.attributes.push(LinkAttribute::Mtu(mtu));
    let request = RouteNetlinkMessage::SetLink(request);
    RouteNetlink::open()?.call(request, 0).map(drop)
}

fn decode_device(link: LinkMessage) -> Device {
    let mut device = Device {
        ifindex: link.header.index,
        is_ethernet: link.header.link_layer_type == LinkLayerType::Ether,
        ..Device::default()
    };
    let mut is_lower_elsewhere = false;

    for attribute in link.attributes {
        match attribute {
            LinkAttribute::IfName(name) => device.name = name,
            LinkAttribute::Address(mac) => device.mac = mac.try_into().unwrap_or_default(),
            LinkAttribute::Mtu(mtu) => device.mtu = mtu,
            LinkAttribute::MaxMtu(mtu) => device.mtu_max = mtu,
            LinkAttribute::Link(index) => device.lower = Some(index),
            LinkAttribute::LinkNetNsId(_) => is_lower_elsewhere = true,
            LinkAttribute::Controller(index) => device.controller = Some(index),
            LinkAttribute::LinkInfo(infos) => {
                device.kind = infos.iter().find_map(decode_kind).unwrap_or_default();
                device.is_active_port = infos.iter().any(is_active_port);
            }
            LinkAttribute::Xdp(attached) => {
                device.xdp_program = attached.iter().find_map(|one| match one {
                    LinkXdp::ProgId(id) | LinkXdp::DrvProgId(id) => Some(*id),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    device.lower = device.lower.filter(|_| !is_lower_elsewhere);
    device
}

fn decode_kind(info: &LinkInfo) -> Option<Kind> {
    match info {
        LinkInfo::Kind(InfoKind::Vrf) => Some(Kind::Vrf),
        LinkInfo::Data(InfoData::Bond(options)) => options.iter().find_map(|one| match one {
            InfoBond::Mode(mode) => Some(Kind::Bond(*mode)),
            _ => None,
        }),
        LinkInfo::Data(InfoData::Vlan(options)) => {
            let id = options.iter().find_map(|one| match one {
                InfoVlan::Id(id) => Some(*id),
                _ => None,
            })?;
            let protocol = options.iter().find_map(|one| match one {
                InfoVlan::Protocol(protocol) => Some(*protocol),
                _ => None,
            })?;
            Some(Kind::Vlan { id, protocol })
        }
        _ => None,
    }
}

fn is_active_port(info: &LinkInfo) -> bool {
    let LinkInfo::PortData(InfoPortData::BondPort(port)) = info else {
        return false;
    };
    port.contains(&InfoBondPort::BondPortState(BondPortState::Active))
        && port.contains(&InfoBondPort::MiiStatus(MiiStatus::Up))
}
