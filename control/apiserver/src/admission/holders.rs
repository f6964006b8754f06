//! An index of address owners for admission: Nodes, their pod CIDRs, and Services' external IPs.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service};
use parking_lot::RwLock;
use skep_netmodel::WIREGUARD_KEYS;
use skep_registry::Registry;

use crate::cache::EventHandler;
use crate::object::{Cached, Served};

/// The annotation whose addresses a cloud's controller copies into a Node's status.
const PROVIDED_IPS: &str = "alpha.kubernetes.io/provided-node-ip";

/// The addresses that a Node claims. A Service sets only `addresses`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    pub uid: String,
    /// Addresses of all types.
    pub addresses: Vec<IpAddr>,
    /// The `InternalIP` addresses, to which other nodes send pod traffic.
    pub internal: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    /// Its public keys for WireGuard, also those in an invalid annotation.
    pub keys: Vec<String>,
    pub provider_id: String,
    /// When the node last reported Ready. `None` if it is not ready.
    pub ready_at: Option<Timestamp>,
}

impl Claims {
    fn of_node(bytes: &[u8]) -> Option<Self> {
        skep_codec::from_slice(bytes).ok().as_ref().map(Self::of)
    }

    /// `None` without external IPs. Few Services have any, so most are not decoded.
    fn of_service(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes)
            .ok()
            .filter(|text| text.contains("\"externalIPs\""))?;
        let ips = serde_json::from_str::<Service>(text)
            .ok()?
            .spec?
            .external_ips?;
        Some(Self {
            addresses: ips.iter().filter_map(|ip| parse_ip(ip)).collect(),
            ..Self::default()
        })
    }

    pub(crate) fn of(node: &Node) -> Self {
        let listed = reported_addresses(node);
        let mut conditions = node
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let cidrs = node
            .spec
            .iter()
            .flat_map(|spec| spec.pod_cidrs.iter().flatten());
        let keys = WIREGUARD_KEYS
            .iter()
            .filter_map(|slot| node.metadata.annotations.as_ref()?.get(*slot));
        Self {
            uid: node.metadata.uid.clone().unwrap_or_default(),
            keys: keys
                .filter_map(|text| text.split(',').next())
                .map(str::to_owned)
                .collect(),
            addresses: listed
                .iter()
                .filter_map(|(_, text)| parse_ip(text))
                .collect(),
            internal: listed
                .iter()
                .filter(|(kind, _)| *kind == "InternalIP")
                .filter_map(|(_, text)| parse_ip(text))
                .collect(),
            provider_id: node
                .spec
                .as_ref()
                .and_then(|spec| spec.provider_id.clone())
                .unwrap_or_default(),
            pod_cidrs: cidrs.filter_map(|cidr| cidr.parse().ok()).collect(),
            ready_at: conditions
                .find(|condition| condition.type_ == "Ready" && condition.status == "True")
                .map(|ready| {
                    ready
                        .last_heartbeat_time
                        .as_ref()
                        .map_or(Timestamp::MAX, |time| time.0)
                }),
        }
    }
}

/// The type and text of each address that a Node has, or asks its cloud for.
pub(super) fn reported_addresses(node: &Node) -> BTreeSet<(&str, &str)> {
    let listed = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let provided = node
        .metadata
        .annotations
        .iter()
        .filter_map(|all| all.get(PROVIDED_IPS));
    let provided = provided
        .flat_map(|list| list.split_terminator(','))
        .map(|text| ("InternalIP", text));
    listed
        .map(|one| (one.type_.as_str(), one.address.as_str()))
        .chain(provided)
        .collect()
}

/// Parses an address as the datapath does, where `::ffff:192.0.2.1` is `192.0.2.1`.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>()
        .ok()
        .map(|address| address.to_canonical())
}

/// The watch cache keeps both indexes up to date.
#[derive(Clone)]
pub(crate) struct Holders {
    pub nodes: Arc<Index>,
    pub services: Arc<Index>,
}

/// The claims of one kind.
pub(crate) struct Index {
    decode: fn(&[u8]) -> Option<Claims>,
    tables: RwLock<Tables>,
}

#[derive(Default)]
struct Tables {
    by_key: HashMap<String, Arc<Claims>>,
    keys: HashMap<IpAddr, BTreeSet<String>>,
}

impl Default for Holders {
    fn default() -> Self {
        let index = |decode| {
            Arc::new(Index {
                decode,
                tables: RwLock::default(),
            })
        };
        Self {
            nodes: index(Claims::of_node),
            services: index(Claims::of_service),
        }
    }
}

impl Holders {
    pub(crate) fn event_handlers(
        &self,
        registry: &Registry,
    ) -> Vec<(Served, Arc<dyn EventHandler>)> {
        let all: [(_, Arc<dyn EventHandler>); 2] = [
            ("nodes", self.nodes.clone()),
            ("services", self.services.clone()),
        ];
        all.into_iter()
            .filter_map(|(plural, index)| Some((Served::find(registry, "", "v1", plural)?, index)))
            .collect()
    }
}

impl Index {
    pub(crate) fn get(&self, key: &str) -> Option<Arc<Claims>> {
        self.tables.read().by_key.get(key).cloned()
    }

    /// The objects that have an address, by their keys.
    pub(crate) fn holders(&self, address: IpAddr) -> Vec<(String, Arc<Claims>)> {
        let tables = self.tables.read();
        let keys = tables.keys.get(&address).into_iter().flatten();
        keys.filter_map(|key| Some((key.clone(), Arc::clone(tables.by_key.get(key)?))))
            .collect()
    }

    /// Searches all objects, for claims that change too rarely to need an index.
    pub(crate) fn find(&self, holds: impl Fn(&Claims) -> bool) -> Vec<(String, Arc<Claims>)> {
        let tables = self.tables.read();
        let found = tables.by_key.iter().filter(|(_, claims)| holds(claims));
        found
            .map(|(key, claims)| (key.clone(), Arc::clone(claims)))
            .collect()
    }
}

impl EventHandler for Index {
    fn reset(&self) {
        *self.tables.write() = Tables::default();
    }

    fn changed(&self, key: &str, now: Option<&Cached>) {
        let claims = now.and_then(|now| (self.decode)(now.bytes()));
        let mut tables = self.tables.write();
        for address in tables
            .by_key
            .remove(key)
            .iter()
            .flat_map(|former| &former.addresses)
        {
            if tables
                .keys
                .get_mut(address)
                .is_some_and(|keys| keys.remove(key) && keys.is_empty())
            {
                tables.keys.remove(address);
            }
        }
        let Some(claims) = claims else { return };
        for address in &claims.addresses {
            tables
                .keys
                .entry(*address)
                .or_default()
                .insert(key.to_owned());
        }
        tables.by_key.insert(key.to_owned(), Arc::new(claims));
    }
}
