//! The Leases by which nodes elect the holder of an address (ADR 276, 408). Other nodes send their
//! pods' packets to the holder, so only a node that the administrator selected may become one. And
//! they must be able to see such a Lease and to replace it, so it has a fixed shape.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};
use serde::Deserialize;
use skep_netmodel::election::{ADDRESS_PREFIX, HEARTBEAT_PREFIX, LABEL, VIA, lease_address};
use skep_shares::CHARGED_TO;

use super::Admission;
use crate::cache::Cache;
use crate::object::Served;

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

/// Why a node may not write a Lease. `None` if it may, or if it is not one of an election.
pub(super) fn refusal(admission: &Admission, node: &str, lease: &Lease) -> Option<String> {
    let name = lease.metadata.name.as_deref().unwrap_or_default();
    if !name.starts_with(ADDRESS_PREFIX) && !name.starts_with(HEARTBEAT_PREFIX) {
        return None;
    }
    let Some(claims) = admission.holders.nodes.get(node) else {
        return Some(format!("node \"{node}\" is not registered"));
    };
    if let Some(why) = shape_error(lease, node, &claims.pod_cidrs) {
        return Some(why);
    }

    match lease_address(name) {
        Some(address) => selector_error(&admission.storage.cache, node, address),
        None if name.starts_with(HEARTBEAT_PREFIX) => None,
        None => Some(format!(
            "metadata.name must be like {ADDRESS_PREFIX}192.0.2.1 or \
             {ADDRESS_PREFIX}2001-db8-0-0-0-0-0-1"
        )),
    }
}

fn shape_error(lease: &Lease, node: &str, pod_cidrs: &[IpNet]) -> Option<String> {
    let spec = lease.spec.clone().unwrap_or_default();
    let allowed = LeaseSpec {
        holder_identity: Some(node.to_owned()),
        renew_time: spec.renew_time.clone(),
        ..LeaseSpec::default()
    };
    if spec != allowed {
        return Some(format!(
            "spec.holderIdentity must be \"{node}\", and renewTime the only other field"
        ));
    }

    if *lease.labels() != [(LABEL.to_owned(), String::new())].into() {
        return Some(format!(
            "metadata.labels must be only {LABEL}, with an empty value"
        ));
    }

    let annotations = lease.annotations();
    let is_own = |text: &str| {
        let via = text.parse::<IpAddr>();
        via.is_ok_and(|via| pod_cidrs.iter().any(|cidr| cidr.contains(&via)))
    };
    let has_via = annotations.get(VIA).is_some_and(|list| {
        let mut all = list.split_terminator(',');
        all.clone().count() <= pod_cidrs.len() && all.all(is_own)
    });
    let has_others = annotations
        .keys()
        .any(|key| key != VIA && key != CHARGED_TO);
    (!has_via || has_others).then(|| {
        format!("metadata.annotations must be only {VIA}, with addresses of the node's pod CIDRs")
    })
}

fn selector_error(cache: &Cache, node: &str, address: IpAddr) -> Option<String> {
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
