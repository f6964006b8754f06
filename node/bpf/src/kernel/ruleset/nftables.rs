//! Reads the actions of nftables' rules, which include those of iptables-nft.
//!
//! The attributes are those of `linux/netfilter/nf_tables.h`. They are not decoded by
//! netlink-packet-netfilter, because a rule that it could not decode would go unseen.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;

use netlink_packet_core::{
    DefaultNla, Emitable as _, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable,
    NlasIterator,
};

use super::Search;
use crate::kernel::effect::Effect;
use crate::kernel::netfilter::is_unsupported;
use crate::kernel::netlink::Netlink;

/// The bytes of `nfgenmsg`, which begins with the family.
const HEADER_LEN: usize = 4;

/// In all messages. The name of a rule's chain or of an element's set has the next number.
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_DREG: u16 = 3;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_TARGET_NAME: u16 = 1;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFT_OBJECT_SYNPROXY: i32 = 10;
const NFT_TABLE_F_DORMANT: i32 = 1;

/// The families whose hooks come after tc's. Those of bridges come before.
const FAMILIES: [(i32, &str); 4] = [
    (libc::NFPROTO_NETDEV, "nft netdev"),
    (libc::NFPROTO_INET, "nft inet"),
    (libc::NFPROTO_IPV4, "nft ip"),
    (libc::NFPROTO_IPV6, "nft ip6"),
];

/// A dump request: the verb, the family, and the names of a table and of an object in it.
struct Request(i32, i32, Vec<DefaultNla>);

/// The value of an attribute, or the attributes of a message. It is empty if it is missing.
#[derive(Default)]
struct Value(Vec<u8>);

/// Adds the chains of all tables to a search.
pub(super) fn search(search: &mut Search<'_>) -> io::Result<()> {
    for (family, place) in FAMILIES {
        let mut tables = BTreeMap::new();
        dump(libc::NFT_MSG_GETTABLE, family, &[], |table| {
            let flags = table.get(NFTA_TABLE_FLAGS).number().unwrap_or(0);
            if flags & NFT_TABLE_F_DORMANT == 0 {
                tables.insert(table.get(NFTA_TABLE_NAME).text(), BTreeMap::new());
            }
        })?;

        // The chains at the hooks, each with whether its policy is to drop.
        dump(libc::NFT_MSG_GETCHAIN, family, &[], |chain| {
            let hook = chain.get(NFTA_CHAIN_HOOK).get(NFTA_HOOK_HOOKNUM).number();
            if hook.is_some_and(|hook| family == libc::NFPROTO_NETDEV || search.skips(hook))
                && let Some(roots) = tables.get_mut(&chain.get(NFTA_TABLE_NAME).text())
            {
                let drops = chain.get(NFTA_CHAIN_POLICY).number() == Some(libc::NF_DROP);
                roots.insert(chain.get(NFTA_CHAIN_NAME).text(), drops);
            }
        })?;

        for (table, roots) in tables {
            let pending: VecDeque<_> = roots.keys().cloned().collect();
            search.table(place, &table, pending, |chain| {
                let mut effects = read_chain(family, &table, chain)?;
                if roots.get(chain) == Some(&true) {
                    effects.push(Effect::Action("policy drop".to_owned()));
                }
                Ok(effects)
            })?;
        }
    }
    Ok(())
}

fn read_chain(family: i32, table: &str, chain: &str) -> io::Result<Vec<Effect>> {
    let mut effects = Vec::new();
    let mut verdict_maps = Vec::new();
    dump(libc::NFT_MSG_GETRULE, family, &[table, chain], |rule| {
        for (_, expression) in rule.get(NFTA_RULE_EXPRESSIONS).attributes() {
            let name = expression.get(NFTA_EXPR_NAME).text();
            let data = expression.get(NFTA_EXPR_DATA);
            let is_verdict = data.get(NFTA_LOOKUP_DREG).number() == Some(libc::NFT_REG_VERDICT);
            if name == "lookup" && is_verdict {
                verdict_maps.push(data.get(NFTA_LOOKUP_SET).text());
            }
            effects.extend(decode_expression(name, &data));
        }
    })?;

    for map in verdict_maps {
        dump(libc::NFT_MSG_GETSETELEM, family, &[table, &map], |list| {
            for (_, element) in list.get(NFTA_SET_ELEM_LIST_ELEMENTS).attributes() {
                effects.extend(decode_verdict(&element.get(NFTA_SET_ELEM_DATA)));
            }
        })?;
    }
    Ok(effects)
}

fn decode_expression(name: String, data: &Value) -> Option<Effect> {
    match name.as_str() {
        "immediate" => decode_verdict(&data.get(NFTA_IMMEDIATE_DATA)),
        "target" => Effect::of_target(&data.get(NFTA_TARGET_NAME).text()),
        "nat" if data.get(NFTA_NAT_TYPE).number() == Some(libc::NFT_NAT_DNAT) => {
            Some(Effect::Action("dnat".to_owned()))
        }
        "objref" if data.get(NFTA_OBJREF_IMM_TYPE).number() == Some(NFT_OBJECT_SYNPROXY) => {
            Some(Effect::Action("synproxy".to_owned()))
        }
        "fwd" | "queue" | "redir" | "reject" | "synproxy" | "tproxy" => Some(Effect::Action(name)),
        _ => None,
    }
}

fn decode_verdict(data: &Value) -> Option<Effect> {
    let verdict = data.get(NFTA_DATA_VERDICT);
    match verdict.get(NFTA_VERDICT_CODE).number()? {
        libc::NFT_JUMP | libc::NFT_GOTO => {
            Some(Effect::Jump(verdict.get(NFTA_VERDICT_CHAIN).text()))
        }
        libc::NF_ACCEPT | libc::NFT_CONTINUE | libc::NFT_BREAK | libc::NFT_RETURN => None,
        libc::NF_DROP => Some(Effect::Action("drop".to_owned())),
        _ => Some(Effect::Action("queue".to_owned())),
    }
}

fn dump(verb: i32, family: i32, names: &[&str], visit: impl FnMut(Value)) -> io::Result<()> {
    let name = |(kind, name): (u16, &&str)| DefaultNla::new(kind, format!("{name}\0").into_bytes());
    let names = (NFTA_TABLE_NAME..).zip(names).map(name).collect();
    let request = Request(verb, family, names);
    match Netlink::netfilter().and_then(|mut netlink| netlink.dump(request, visit)) {
        // The kernel has no nftables, or the object was just deleted.
        Err(error) if is_unsupported(&error) || error.kind() == io::ErrorKind::NotFound => Ok(()),
        dumped => dumped,
    }
}

impl Value {
    fn attributes(&self) -> impl Iterator<Item = (u16, Self)> {
        let attributes = NlasIterator::new(self.0.as_slice()).map_while(Result::ok);
        attributes.map(|attribute| (attribute.kind(), Self(attribute.value().to_vec())))
    }

    fn get(&self, kind: u16) -> Self {
        let found = self.attributes().find(|(own, _)| *own == kind);
        found.map(|(_, value)| value).unwrap_or_default()
    }

    fn number(&self) -> Option<i32> {
        Some(i32::from_be_bytes(*self.0.first_chunk()?))
    }

    fn text(&self) -> String {
        let text = self.0.strip_suffix(&[0]).unwrap_or(&self.0);
        String::from_utf8_lossy(text).into_owned()
    }
}

impl NetlinkSerializable for Request {
    fn message_type(&self) -> u16 {
        (libc::NFNL_SUBSYS_NFTABLES << 8 | self.0) as u16
    }

    fn buffer_len(&self) -> usize {
        HEADER_LEN + self.2.as_slice().buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (header, attributes) = buffer.split_at_mut(HEADER_LEN);
        header.copy_from_slice(&[self.1 as u8, 0, 0, 0]);
        self.2.as_slice().emit(attributes);
    }
}

impl NetlinkDeserializable for Value {
    type Error = Infallible;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self(payload.get(HEADER_LEN..).unwrap_or_default().to_vec()))
    }
}
