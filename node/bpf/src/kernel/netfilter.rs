//! kube-proxy's flows and rules in the calling thread's network namespace (ADR 349).

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_netfilter::conntrack::{
    self, ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple,
};
use netlink_packet_netfilter::nftables::{NfTablesMessage, RuleAttribute, RuleMessage};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use skep_abi::{Be16, Ip, PROTO_TCP, Tuple};

use crate::error::{Context as _, Error};
use crate::kernel::genetlink::Attributes;
use crate::kernel::netlink::Netlink;
use crate::kernel::{ipvs, xtables};

/// The table and chain that lead to kube-proxy's translations, in nftables and in iptables mode.
/// In IPVS mode, the latter only marks packets for masquerading, and is the last step of a sync.
const TRANSLATING: [(&str, &str); 2] = [("kube-proxy", "services"), ("nat", "KUBE-SERVICES")];
/// Its chains that reject or drop.
const FILTERING: [(&str, &str); 8] = [
    ("kube-proxy", "cluster-ips-check"),
    ("kube-proxy", "firewall-check"),
    ("kube-proxy", "nodeport-endpoints-check"),
    ("kube-proxy", "service-endpoints-check"),
    ("filter", "KUBE-EXTERNAL-SERVICES"),
    ("filter", "KUBE-IPVS-OUT-FILTER"),
    ("filter", "KUBE-PROXY-FIREWALL"),
    ("filter", "KUBE-SERVICES"),
];
/// The chain that keeps the host's own ports closed at the addresses of `kube-ipvs0`.
const IPVS_FILTER: (&str, &str) = ("filter", "KUBE-IPVS-FILTER");

// From `linux/netfilter/nfnetlink_conntrack.h`, for which the library has no types.
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_NAT_SRC: u16 = 6;
const CTA_NAT_DST: u16 = 13;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
/// `IPS_SEEN_REPLY`, `IPS_ASSURED` and `IPS_CONFIRMED`.
const STATUS_ESTABLISHED: u32 = 0b1110;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x08;
/// The timeouts of added flows until their next packet: kube-proxy's default, and netfilter's.
const TCP_TIMEOUT_S: u32 = 86_400;
const UDP_TIMEOUT_S: u32 = 120;

/// A socket for single flows of netfilter's connection table.
pub(crate) struct Conntrack(Netlink);

/// A flow in netfilter's connection table.
#[derive(Default)]
pub(crate) struct Flow {
    pub(crate) original: Tuple,
    pub(crate) reply: Tuple,
    pub(crate) expires_s: u32,
}

impl Conntrack {
    pub(crate) fn open() -> io::Result<Self> {
        Netlink::netfilter().map(Self)
    }

    /// The flow that has this tuple in either direction.
    pub(crate) fn get(&mut self, tuple: &Tuple) -> io::Result<Option<Flow>> {
        let key = vec![ConntrackAttribute::CtaTupleOrig(encode_tuple(tuple))];
        match self.call(tuple, ConntrackMessage::Get(key), 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            reply => Ok(reply?.and_then(decode_flow)),
        }
    }

    pub(crate) fn delete(&mut self, tuple: &Tuple) -> io::Result<()> {
        let key = vec![ConntrackAttribute::CtaTupleOrig(encode_tuple(tuple))];
        self.call(tuple, ConntrackMessage::Delete(key), 0).map(drop)
    }

    /// Adds an established flow, whose client's packets are rewritten to `translated`.
    pub(crate) fn add(&mut self, original: &Tuple, translated: &Tuple) -> io::Result<()> {
        let is_tcp = original.proto == PROTO_TCP;
        let status = DefaultNla::new(CTA_STATUS, STATUS_ESTABLISHED.to_be_bytes().into());
        let destination = encode_nat(translated.dst, translated.dst_port);
        let source = encode_nat(translated.src, translated.src_port);
        let mut attributes = vec![
            ConntrackAttribute::CtaTupleOrig(encode_tuple(original)),
            // The kernel derives the real one from the translations.
            ConntrackAttribute::CtaTupleReply(encode_tuple(&original.reversed())),
            ConntrackAttribute::CtaTimeout(if is_tcp { TCP_TIMEOUT_S } else { UDP_TIMEOUT_S }),
            ConntrackAttribute::Other(status),
            ConntrackAttribute::Other(destination.into_nla(CTA_NAT_DST)),
            ConntrackAttribute::Other(source.into_nla(CTA_NAT_SRC)),
        ];

        if is_tcp {
            // netfilter has not seen the handshake, so it cannot check windows.
            let flags_and_mask = [IP_CT_TCP_FLAG_BE_LIBERAL; 2];
            let tcp = Attributes::default()
                .with(CTA_PROTOINFO_TCP_STATE, &[TCP_CONNTRACK_ESTABLISHED])
                .with(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &flags_and_mask)
                .with(CTA_PROTOINFO_TCP_FLAGS_REPLY, &flags_and_mask);
            let info = Attributes::default().with_nested(CTA_PROTOINFO_TCP, &tcp);
            attributes.push(ConntrackAttribute::Other(info.into_nla(CTA_PROTOINFO)));
        }
        let message = ConntrackMessage::New(attributes);
        self.call(original, message, NLM_F_CREATE | NLM_F_EXCL)
            .map(drop)
    }

    fn call(
        &mut self,
        tuple: &Tuple,
        message: ConntrackMessage,
        flags: u16,
    ) -> io::Result<Option<NetfilterMessage>> {
        let family = if tuple.dst.is_v4() {
            NetfilterProtoFamily::IPv4
        } else {
            NetfilterProtoFamily::IPv6
        };
        let request = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message);
        self.0.call(request, flags)
    }
}

/// Visits the flows whose destination netfilter translates, or only their source port.
pub(crate) fn visit_translated(mut visit: impl FnMut(Flow)) -> io::Result<()> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let request = NetfilterMessage::new(header, ConntrackMessage::Get(Vec::new()));
    Netlink::netfilter()?.dump(request, |reply: NetfilterMessage| {
        let Some(flow) = decode_flow(reply) else {
            return;
        };
        // Without DNAT, replies come from the original destination.
        let Flow {
            original, reply, ..
        } = &flow;
        let has_dnat = (original.dst, original.dst_port) != (reply.src, reply.src_port);
        // netfilter changes only the source port if another flow has the same replies.
        let has_clashed = reply.dst == original.src && reply.dst_port != original.src_port;
        if has_dnat || has_clashed {
            visit(flow);
        }
    })
}

/// Whether kube-proxy's rules translate new flows of an address family.
///
/// # Errors
/// The rules cannot be listed.
pub fn has_kube_proxy_rules(v4: bool) -> Result<bool, Error> {
    for (table, chain) in TRANSLATING {
        if has_rules(v4, (table, chain))? {
            return Ok(true);
        }
        let legacy = xtables::Table::read(v4, table).context(|| legacy_step("read", table))?;
        if legacy.is_some_and(|it| it.has_rules(chain)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Empties the chains through which a stopped kube-proxy would translate or reject new flows. Its
/// other chains stay, and keep NAT working for open flows. A new kube-proxy fills them again.
///
/// # Errors
/// The rules cannot be listed or deleted.
pub fn disable_kube_proxy_rules() -> Result<(), Error> {
    // Without the translations, the filters would reject all cluster IPs.
    let mut chains = FILTERING.to_vec();
    chains.extend((!ipvs::Interface::exists()).then_some(IPVS_FILTER));
    chains.extend(TRANSLATING);
    flush_nftables(&chains)?;

    for table in ["filter", "nat"] {
        let own = chains.iter().filter(|it| it.0 == table);
        let own: Vec<&str> = own.map(|it| it.1).collect();
        for v4 in [true, false] {
            xtables::Table::flush(v4, table, &own).context(|| legacy_step("rewrite", table))?;
        }
    }
    Ok(())
}

fn legacy_step(verb: &str, table: &str) -> String {
    format!("{verb} table {table} of iptables-legacy")
}

fn flush_nftables(chains: &[(&str, &str)]) -> Result<(), Error> {
    let header = || {
        NetfilterHeader::new(
            NetfilterProtoFamily::Unspec,
            0,
            libc::NFNL_SUBSYS_NFTABLES as u16,
        )
    };

    let control = |message: ControlMessage| (NetfilterMessage::new(header(), message), 0);
    for (chain, v4) in chains.iter().flat_map(|&it| [(it, true), (it, false)]) {
        if has_rules(v4, chain)? {
            let flush = (
                about_rules(NfTablesMessage::DeleteRule, v4, chain),
                NLM_F_ACK,
            );
            let batch = [
                control(ControlMessage::BatchBegin),
                flush,
                control(ControlMessage::BatchEnd),
            ];
            let flushed = Netlink::netfilter().and_then(|mut netlink| netlink.batch(batch));
            flushed.context(|| format!("flush chain {} of table {}", chain.1, chain.0))?;
        }
    }
    Ok(())
}

fn has_rules(v4: bool, chain: (&str, &str)) -> Result<bool, Error> {
    match Netlink::netfilter()
        .and_then(|mut netlink| netlink.count(about_rules(NfTablesMessage::GetRule, v4, chain)))
    {
        Err(error) if is_unsupported(&error) => Ok(false),
        counted => {
            Ok(counted.context(|| format!("list chain {} of table {}", chain.1, chain.0))? > 0)
        }
    }
}

/// Whether the kernel lacks this part of netfilter.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINVAL | libc::EPROTONOSUPPORT)
    )
}

fn about_rules(
    verb: fn(RuleMessage) -> NfTablesMessage,
    v4: bool,
    (table, chain): (&str, &str),
) -> NetfilterMessage {
    let family = if v4 {
        NetfilterProtoFamily::IPv4
    } else {
        NetfilterProtoFamily::IPv6
    };

    let attributes = vec![
        RuleAttribute::Table(table.to_owned()),
        RuleAttribute::Chain(chain.to_owned()),
    ];
    NetfilterMessage::new(
        NetfilterHeader::new(family, 0, 0),
        verb(RuleMessage { attributes }),
    )
}

fn encode_nat(addr: Ip, port: Be16) -> Attributes {
    let range = match IpAddr::from(addr) {
        IpAddr::V4(v4) => Attributes::default().with(CTA_NAT_V4_MINIP, &v4.octets()),
        IpAddr::V6(v6) => Attributes::default().with(CTA_NAT_V6_MINIP, &v6.octets()),
    };
    let ports = Attributes::default().with(CTA_PROTONAT_PORT_MIN, &port.get().to_be_bytes());
    range.with_nested(CTA_NAT_PROTO, &ports)
}

fn encode_tuple(tuple: &Tuple) -> Vec<conntrack::Tuple> {
    vec![
        conntrack::Tuple::Ip(vec![
            IPTuple::SourceAddress(tuple.src.into()),
            IPTuple::DestinationAddress(tuple.dst.into()),
        ]),
        conntrack::Tuple::Proto(vec![
            ProtoTuple::Protocol(tuple.proto.into()),
            ProtoTuple::SourcePort(tuple.src_port.get()),
            ProtoTuple::DestinationPort(tuple.dst_port.get()),
        ]),
    ]
}

fn decode_flow(message: NetfilterMessage) -> Option<Flow> {
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner else {
        return None;
    };
    let mut flow = Flow::default();
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(parts) => flow.original = decode_tuple(parts),
            ConntrackAttribute::CtaTupleReply(parts) => flow.reply = decode_tuple(parts),
            ConntrackAttribute::CtaTimeout(seconds) => flow.expires_s = seconds,
            _ => {}
        }
    }
    Some(flow)
}

fn decode_tuple(parts: Vec<conntrack::Tuple>) -> Tuple {
    let mut tuple = Tuple::default();
    for part in parts {
        match part {
            conntrack::Tuple::Ip(fields) => fields.into_iter().for_each(|field| match field {
                IPTuple::SourceAddress(address) => tuple.src = address.into(),
                IPTuple::DestinationAddress(address) => tuple.dst = address.into(),
                _ => {}
            }),
            conntrack::Tuple::Proto(fields) => fields.into_iter().for_each(|field| match field {
                ProtoTuple::Protocol(protocol) => tuple.proto = protocol.into(),
                ProtoTuple::SourcePort(port) => tuple.src_port = Be16::new(port),
                ProtoTuple::DestinationPort(port) => tuple.dst_port = Be16::new(port),
                _ => {}
            }),
            _ => {}
        }
    }
    tuple
}
