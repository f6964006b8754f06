//! The Leases by which nodes elect the holder of an address (ADR 276). Other nodes send their pods'
//! packets to the holder, so only a node that the administrator selected may become one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};
use serde::Deserialize;

use crate::cache::Cache;
use crate::object::Served;

/// The name prefix of an address's Lease. In IPv6 addresses, dashes replace colons.
const ADDRESS: &str = "address.skep.io.";
const HEARTBEAT: &str = "heartbeat.skep.io.";

/// The fields that EgressAddresses and L2Announcements share.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    #[serde(default)]
    addresses: Vec<String>,
    #[serde(default)]
    node_selector: LabelSelector,
}

impl Spec {
    fn covers(&self, address: IpAddr) -> bool {
        let has = |text: &String| {
            text.parse() == Ok(address)
                || text.parse().is_ok_and(|net: IpNet| net.contains(&address))
        };
        self.addresses.iter().any(has)
    }

    fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        Selector::try_from(self.node_selector.clone())
            .is_ok_and(|selector| selector.matches(labels))
    }
}

/// Why a node may not write a Lease. `None` if it may, or if it is not an address Lease.
pub(super) fn refusal(cache: &Cache, node: &str, lease: &Lease) -> Option<String> {
    let name = lease
        .metadata
        .name
        .as_deref()
        .filter(|name| name.starts_with(ADDRESS) || name.starts_with(HEARTBEAT))?;
    if lease
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.as_deref())
        .is_some_and(|holder| holder != node)
    {
        return Some(format!("spec.holderIdentity must be \"{node}\""));
    }
    let address: IpAddr = name.strip_prefix(ADDRESS)?.replace('-', ":").parse().ok()?;
    let own = cache.get(&Served::find(&cache.registry(), "", "v1", "nodes")?, node);
    let labels = own
        .and_then(|own| own.typed::<Node>()?.metadata.labels.clone())
        .unwrap_or_default();
    let is_excluded = |plural, covers: &dyn Fn(&Spec) -> bool| {
        let mut covering = specs(cache, plural).filter(covers).peekable();
        covering.peek().is_some() && !covering.any(|spec| spec.selects(&labels))
    };
    let is_excluded = is_excluded("egressaddresses", &|spec| spec.covers(address))
        || is_excluded("l2announcements", &|spec| {
            spec.addresses.is_empty() || spec.covers(address)
        });
    is_excluded.then(|| {
        format!("the nodeSelector for the address {address} does not select node \"{node}\"")
    })
}

fn specs(cache: &Cache, plural: &str) -> impl Iterator<Item = Spec> + use<> {
    let served = Served::find(&cache.registry(), "skep.io", "v1alpha1", plural);
    let objects = served
        .map(|served| cache.list(&served, "").items)
        .unwrap_or_default();
    objects
        .into_iter()
        .filter_map(|object| Spec::deserialize(object.value().get("spec")?).ok())
}
