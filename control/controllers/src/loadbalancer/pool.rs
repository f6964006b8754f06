//! `LoadBalancerIPPool`, a custom resource: addresses that the network leads to the nodes.

use std::borrow::Cow;
use std::net::IpAddr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::Resource;
use kube::core::ClusterResourceScope;
use serde::{Deserialize, Serialize};
use serde_json::json;

const GROUP: &str = "skep.io";
const VERSION: &str = "v1alpha1";
const KIND: &str = "LoadBalancerIPPool";
const PLURAL: &str = "loadbalancerippools";

/// A pool of addresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoadBalancerIPPool {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Spec,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Spec {
    /// Prefixes, and ranges such as `192.0.2.10-192.0.2.20`.
    pub(super) addresses: Vec<String>,
    /// The labels of the Services that may use the pool. All may by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) service_selector: Option<LabelSelector>,
    /// The namespaces of these Services. All by default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) namespaces: Vec<String>,
}

impl Resource for LoadBalancerIPPool {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        KIND.into()
    }

    fn group((): &()) -> Cow<'_, str> {
        GROUP.into()
    }

    fn version((): &()) -> Cow<'_, str> {
        VERSION.into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        PLURAL.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl LoadBalancerIPPool {
    /// All addresses, in order. Of an IPv4 prefix, the first and the last one are left out, because
    /// they name the network and everybody in it.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.spec.addresses.iter().filter_map(|text| range(text)).flatten()
    }

    pub(super) fn contains(&self, address: &IpAddr) -> bool {
        self.spec.addresses.iter().any(|text| match (text.parse::<IpNet>(), text.split_once('-')) {
            (Ok(net), _) => net.contains(address),
            (Err(_), Some((first, last))) => {
                let bounds = (first.trim().parse::<IpAddr>(), last.trim().parse::<IpAddr>());
                matches!(bounds, (Ok(first), Ok(last)) if first.is_ipv4() == address.is_ipv4() && (first..=last).contains(address))
            }
            (Err(_), None) => false,
        })
    }
}

fn range(text: &str) -> Option<IpAddrRange> {
    let Some((first, last)) = text.split_once('-') else { return text.parse::<IpNet>().ok().map(|net| net.hosts()) };
    match (first.trim().parse().ok()?, last.trim().parse().ok()?) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(IpAddrRange::V4(Ipv4AddrRange::new(first, last))),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(IpAddrRange::V6(Ipv6AddrRange::new(first, last))),
        _ => None,
    }
}

/// The definition of the custom resource.
///
/// # Errors
/// Never: it is a constant.
pub fn definition() -> serde_json::Result<CustomResourceDefinition> {
    let valid = "isCIDR(self) || (self.contains('-') && size(self.split('-')) == 2 && \
                 self.split('-').all(part, isIP(part.trim())) && \
                 ip(self.split('-')[0].trim()).family() == ip(self.split('-')[1].trim()).family())";
    let message = "must be a prefix such as 192.0.2.0/24, or a range such as 192.0.2.10-192.0.2.20";
    let address = json!({"type": "string", "maxLength": 80,
        "x-kubernetes-validations": [{"rule": valid, "message": message}]});
    let requirement = json!({"type": "object", "required": ["key", "operator"], "properties": {
        "key": {"type": "string"}, "operator": {"type": "string"}, "values": {"type": "array", "items": {"type": "string"}}}});
    let selector = json!({"type": "object", "properties": {
        "matchLabels": {"type": "object", "additionalProperties": {"type": "string"}},
        "matchExpressions": {"type": "array", "items": requirement}},
        "description": "The labels of the Services that may use the pool. All may by default."});
    let spec = json!({"type": "object", "required": ["addresses"], "properties": {
        "addresses": {"type": "array", "minItems": 1, "maxItems": 64, "items": address,
            "description": "Prefixes, and ranges of addresses, that the network leads to the nodes."},
        "serviceSelector": selector,
        "namespaces": {"type": "array", "maxItems": 64, "items": {"type": "string"},
            "description": "The namespaces of these Services. All by default."}}});
    let schema = json!({"type": "object", "required": ["spec"], "properties": {"spec": spec},
        "description": "Addresses for Services of type LoadBalancer."});
    serde_json::from_value(json!({
        "metadata": {"name": format!("{PLURAL}.{GROUP}")},
        "spec": {
            "group": GROUP,
            "scope": "Cluster",
            "names": {"kind": KIND, "plural": PLURAL, "singular": "loadbalancerippool", "shortNames": ["lbpool"]},
            "versions": [{
                "name": VERSION, "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
                "additionalPrinterColumns": [
                    {"name": "Addresses", "type": "string", "jsonPath": ".spec.addresses"},
                    {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
                ],
            }],
        },
    }))
}
