//! The messages of a session. Pure.

use std::net::IpAddr;

use bytes::{Buf as _, BytesMut};
use ipnet::IpNet;
use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::capabilities::{
    BgpCapability, FourOctetAsCapability, GracefulRestartAddressFamily, GracefulRestartCapability,
    MultiProtocolExtensionsCapability,
};
use netgauze_bgp_pkt::codec::{BgpCodec, BgpCodecDecoderError};
use netgauze_bgp_pkt::community::{Community as Standard, LargeCommunity};
use netgauze_bgp_pkt::nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress};
use netgauze_bgp_pkt::notification::OpenMessageError;
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_bgp_pkt::path_attribute::{
    As2PathSegment, As4PathSegment, AsPath, AsPathSegmentType, Communities, LargeCommunities,
    LocalPreference, MpReach, MpUnreach, NextHop, Origin, PathAttribute,
    PathAttributeValue as Value,
};
use netgauze_bgp_pkt::update::BgpUpdateMessage;
use netgauze_iana::address_family::AddressType;
use tokio_util::codec::Decoder;

use crate::settings::{Community, Settings};

/// Stands for an AS number that needs four octets (RFC 6793).
const AS_TRANS: u16 = 23_456;
const LOCAL_PREFERENCE: u32 = 100;
/// The number of IPv6 routes that fit into a 4,096-byte message with 100 large communities.
const ROUTES_MAX: usize = 150;
const HEADER_LEN: usize = 19;
const UPDATE: u8 = 2;

/// The negotiated session parameters.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Agreement {
    /// 0 disables keepalives.
    pub(crate) hold_time_s: u16,
    /// One for each address family that both sides support.
    pub(crate) next_hops: Vec<IpAddr>,
    has_four_octets: bool,
}

/// Why the router's OPEN is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("the router is in AS {actual}, not in {expected}")]
    PeerAs { actual: u32, expected: u32 },
    #[error("the router requests a hold time below 3 s")]
    HoldTime,
    #[error("the router does not support 4-octet AS numbers")]
    NoFourOctetAs,
}

impl OpenError {
    /// The error code for the NOTIFICATION.
    pub(crate) fn code(&self) -> OpenMessageError {
        let value = Box::default();
        match self {
            Self::PeerAs { .. } => OpenMessageError::BadPeerAs { value },
            Self::HoldTime => OpenMessageError::UnacceptableHoldTime { value },
            Self::NoFourOctetAs => OpenMessageError::Unspecific { value },
        }
    }
}

/// Decodes messages. An UPDATE counts as a KEEPALIVE, because the speaker learns no routes.
#[derive(Default)]
pub(crate) struct Reader(BgpCodec);

impl Decoder for Reader {
    type Item = BgpMessage;
    type Error = BgpCodecDecoderError;

    fn decode(&mut self, bytes: &mut BytesMut) -> Result<Option<BgpMessage>, Self::Error> {
        let Some(&[.., high, low, kind]) = bytes.first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };
        let len = usize::from(u16::from_be_bytes([high, low]));
        // An UPDATE is skipped without parsing, so that no route of the router's can end the
        // session.
        if kind == UPDATE && (HEADER_LEN..=bytes.len()).contains(&len) {
            bytes.advance(len);
            return Ok(Some(BgpMessage::KeepAlive));
        }
        Ok(self.0.decode(bytes)?.map(|(message, _)| message))
    }
}

fn family(address: &IpAddr) -> AddressType {
    if address.is_ipv4() {
        AddressType::Ipv4Unicast
    } else {
        AddressType::Ipv6Unicast
    }
}

/// `is_restarting` asks the router not to wait for our routes before it sends its own.
pub(crate) fn open(settings: &Settings, next_hops: &[IpAddr], is_restarting: bool) -> BgpMessage {
    let families = || next_hops.iter().map(family);
    let mut capabilities: Vec<_> = families()
        .map(|family| {
            BgpCapability::MultiProtocolExtensions(MultiProtocolExtensionsCapability::new(family))
        })
        .collect();
    capabilities.push(BgpCapability::RouteRefresh);
    capabilities.push(BgpCapability::FourOctetAs(FourOctetAsCapability::new(
        settings.local_asn,
    )));
    if settings.restart_time_s > 0 {
        // The kernel keeps forwarding while the daemon is down.
        let kept: Vec<_> = families()
            .map(|family| GracefulRestartAddressFamily::new(true, family))
            .collect();
        let restart =
            GracefulRestartCapability::new(is_restarting, false, settings.restart_time_s, kept);
        capabilities.push(BgpCapability::GracefulRestartCapability(restart));
    }

    let asn = u16::try_from(settings.local_asn).unwrap_or(AS_TRANS);
    let parameters = [BgpOpenMessageParameter::new_capabilities(capabilities)];
    BgpMessage::Open(BgpOpenMessage::new(
        asn,
        settings.hold_time_s,
        settings.router_id,
        parameters,
    ))
}

/// Validates the router's OPEN against ours, and returns the negotiated parameters.
pub(crate) fn agree(
    settings: &Settings,
    mut next_hops: Vec<IpAddr>,
    theirs: &BgpOpenMessage,
) -> Result<Agreement, OpenError> {
    let capabilities = theirs.capabilities();
    let has_four_octets = capabilities
        .iter()
        .any(|capability| matches!(capability, BgpCapability::FourOctetAs(_)));
    if theirs.my_asn4() != settings.peer_asn {
        return Err(OpenError::PeerAs {
            actual: theirs.my_asn4(),
            expected: settings.peer_asn,
        });
    }
    // The hold time is either 0 or at least 3 s (RFC 4271, 4.2).
    if matches!(theirs.hold_time(), 1 | 2) {
        return Err(OpenError::HoldTime);
    }
    if !has_four_octets && u16::try_from(settings.local_asn).is_err() {
        return Err(OpenError::NoFourOctetAs);
    }

    let families = capabilities
        .iter()
        .filter_map(|capability| match capability {
            BgpCapability::MultiProtocolExtensions(capability) => Some(capability.address_type()),
            _ => None,
        });
    let mut families: Vec<_> = families.collect();
    // A peer that announces no address family supports IPv4.
    if families.is_empty() {
        families.push(AddressType::Ipv4Unicast);
    }
    next_hops.retain(|hop| families.contains(&family(hop)));
    Ok(Agreement {
        hold_time_s: theirs.hold_time().min(settings.hold_time_s),
        next_hops,
        has_four_octets,
    })
}

/// The updates that announce prefixes with a next hop. Those of another family are left out.
pub(crate) fn announce(
    settings: &Settings,
    agreed: &Agreement,
    hop: IpAddr,
    prefixes: &[IpNet],
) -> Vec<BgpMessage> {
    let update = |chunk: &[IpNet]| {
        // IPv4 routes have fields of their own in an UPDATE. IPv6 routes go in an attribute (RFC
        // 4760).
        let (next_hop, reach, routes) = match hop {
            IpAddr::V4(hop) => (
                Some(Value::NextHop(NextHop::new(hop))),
                None,
                routes_v4(chunk),
            ),
            IpAddr::V6(next_hop_global) => {
                let reach = MpReach::Ipv6Unicast {
                    next_hop_global,
                    next_hop_local: None,
                    nlri: routes_v6(chunk),
                };
                (None, Some(Value::MpReach(reach)), Box::default())
            }
        };

        // LOCAL_PREF is required in iBGP, and forbidden in eBGP.
        let is_internal = settings.local_asn == settings.peer_asn;
        let values = [
            reach,
            Some(Value::Origin(Origin::IGP)),
            Some(Value::AsPath(path(settings, agreed))),
            next_hop,
            is_internal.then(|| Value::LocalPreference(LocalPreference::new(LOCAL_PREFERENCE))),
        ];
        let values = values
            .into_iter()
            .flatten()
            .chain(communities(&settings.communities));
        BgpMessage::Update(BgpUpdateMessage::new(
            [],
            values.map(attribute).collect::<Vec<_>>(),
            routes,
        ))
    };
    prefixes_in_family(hop, prefixes)
        .chunks(ROUTES_MAX)
        .map(update)
        .collect()
}

/// The updates that withdraw the prefixes of a next hop's family.
pub(crate) fn withdraw(hop: IpAddr, prefixes: &[IpNet]) -> Vec<BgpMessage> {
    prefixes_in_family(hop, prefixes)
        .chunks(ROUTES_MAX)
        .map(|chunk| withdrawal(hop, chunk))
        .collect()
}

/// The End-of-RIB marker for a next hop's family (RFC 4724, 2).
pub(crate) fn end_of_rib(hop: IpAddr) -> BgpMessage {
    withdrawal(hop, &[])
}

fn withdrawal(hop: IpAddr, prefixes: &[IpNet]) -> BgpMessage {
    let unreach = || {
        attribute(Value::MpUnreach(MpUnreach::Ipv6Unicast {
            nlri: routes_v6(prefixes),
        }))
    };
    BgpMessage::Update(BgpUpdateMessage::new(
        routes_v4(prefixes),
        Vec::from_iter(hop.is_ipv6().then(unreach)),
        [],
    ))
}

fn prefixes_in_family(hop: IpAddr, prefixes: &[IpNet]) -> Vec<IpNet> {
    prefixes
        .iter()
        .copied()
        .filter(|prefix| prefix.addr().is_ipv4() == hop.is_ipv4())
        .collect()
}

fn routes_v4(prefixes: &[IpNet]) -> Box<[Ipv4UnicastAddress]> {
    let route = |prefix: &IpNet| match prefix {
        IpNet::V4(prefix) => Ipv4Unicast::from_net(*prefix).ok(),
        IpNet::V6(_) => None,
    };
    prefixes
        .iter()
        .filter_map(route)
        .map(Ipv4UnicastAddress::new_no_path_id)
        .collect()
}

fn routes_v6(prefixes: &[IpNet]) -> Box<[Ipv6UnicastAddress]> {
    let route = |prefix: &IpNet| match prefix {
        IpNet::V6(prefix) => Ipv6Unicast::from_net(*prefix).ok(),
        IpNet::V4(_) => None,
    };
    prefixes
        .iter()
        .filter_map(route)
        .map(|route| Ipv6UnicastAddress::new(None, route))
        .collect()
}

/// Within an autonomous system, the path is empty.
fn path(settings: &Settings, agreed: &Agreement) -> AsPath {
    let own = (settings.local_asn != settings.peer_asn)
        .then_some(settings.local_asn)
        .into_iter();
    let kind = AsPathSegmentType::AsSequence;
    if agreed.has_four_octets {
        return AsPath::As4PathSegments(own.map(|asn| As4PathSegment::new(kind, [asn])).collect());
    }
    AsPath::As2PathSegments(
        own.map(|asn| As2PathSegment::new(kind, [u16::try_from(asn).unwrap_or(AS_TRANS)]))
            .collect(),
    )
}

fn communities(all: &[Community]) -> impl Iterator<Item = Value> {
    let mut standard = Vec::new();
    let mut large = Vec::new();
    for community in all {
        match *community {
            Community::Standard(asn, value) => {
                standard.push(Standard::new(u32::from(asn) << 16 | u32::from(value)));
            }
            Community::Large(asn, function, value) => {
                large.push(LargeCommunity::new(asn, function, value));
            }
        }
    }

    let standard = (!standard.is_empty()).then(|| Value::Communities(Communities::new(standard)));
    standard
        .into_iter()
        .chain((!large.is_empty()).then(|| Value::LargeCommunities(LargeCommunities::new(large))))
}

/// Adds the flags that the RFCs define for the attribute.
fn attribute(value: Value) -> PathAttribute {
    let is_routes = matches!(value, Value::MpReach(_) | Value::MpUnreach(_));
    let is_optional =
        is_routes || matches!(value, Value::Communities(_) | Value::LargeCommunities(_));
    // Only optional attributes can be longer than 255 bytes.
    PathAttribute::from(is_optional, !is_routes, false, is_optional, value)
        .expect("these are the flags of the RFCs")
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use tokio_util::codec::Encoder as _;

    use super::*;

    fn settings(local_asn: u32, peer_asn: u32) -> Settings {
        Settings {
            peer: ([192, 0, 2, 1], 179).into(),
            peer_asn,
            local_asn,
            router_id: Ipv4Addr::new(192, 0, 2, 2),
            next_hops: Vec::new(),
            hold_time_s: 9,
            restart_time_s: 0,
            communities: vec![Community::Large(1, 2, 3); 100],
            password: Vec::new(),
        }
    }

    #[test]
    fn a_router_of_another_system_is_refused() {
        let hops = [IpAddr::from([192, 0, 2, 2]), Ipv6Addr::LOCALHOST.into()];
        let BgpMessage::Open(theirs) = open(&settings(4_200_000_000, 1), &hops[1..], false) else {
            unreachable!()
        };
        let agreed = agree(&settings(1, 4_200_000_000), hops.to_vec(), &theirs).unwrap();
        assert_eq!(
            agreed.next_hops,
            hops[1..],
            "only the family that both have"
        );
        assert_eq!(
            agree(&settings(1, 2), hops.to_vec(), &theirs)
                .unwrap_err()
                .to_string(),
            "the router is in AS 4200000000, not in 2"
        );
    }

    #[test]
    fn many_routes_take_several_messages() {
        let prefixes: Vec<IpNet> = (0..1000)
            .map(|host| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]).into())
            .collect();
        let agreed = Agreement {
            hold_time_s: 9,
            next_hops: Vec::new(),
            has_four_octets: true,
        };
        let messages = announce(&settings(1, 2), &agreed, prefixes[0].addr(), &prefixes);
        assert_eq!(messages.len(), 7);
        for message in messages {
            let mut bytes = BytesMut::new();
            BgpCodec::new(true).encode(message, &mut bytes).unwrap();
            assert!(bytes.len() <= 4096, "{}", bytes.len());
            assert_eq!(
                (Reader::default().decode(&mut bytes), bytes.len()),
                (Ok(Some(BgpMessage::KeepAlive)), 0)
            );
        }
    }
}
