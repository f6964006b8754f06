//! `LoadBalancerIPPool`, a custom resource: addresses that the network routes to the nodes.

use std::borrow::Cow;
use std::net::IpAddr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::Resource;
use kube::core::ClusterResourceScope;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_kubernetes::selector::matches;

use crate::objects::namespace;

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
    /// All addresses, in order. The network and broadcast addresses of an IPv4 prefix are left out.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.spec
            .addresses
            .iter()
            .filter_map(|text| range(text))
            .flatten()
    }

    pub(super) fn contains(&self, address: &IpAddr) -> bool {
        self.spec.addresses.iter().any(|text| match bounds(text) {
            Some((first, last)) => (first..=last).contains(address),
            None => text.parse::<IpNet>().is_ok_and(|net| net.contains(address)),
        })
    }

    /// The fraction of the pool's addresses that are among `used`, in the fuller address family.
    pub(super) fn pressure(&self, used: &[IpAddr]) -> f64 {
        let of_family = |is_v4: bool| {
            let ranges = self.spec.addresses.iter().filter_map(|text| range(text));
            let own = ranges.filter(|range| matches!(range, IpAddrRange::V4(_)) == is_v4);
            let size: f64 = own.map(|range| range.size_hint().0 as f64).sum();
            used.iter()
                .filter(|ip| ip.is_ipv4() == is_v4 && self.contains(ip))
                .count() as f64
                / size.max(1.0)
        };
        of_family(true).max(of_family(false)).min(1.0)
    }

    /// Whether a Service may use the pool.
    pub(crate) fn is_for(&self, service: &Service) -> bool {
        let Spec {
            service_selector,
            namespaces,
            ..
        } = &self.spec;
        service_selector
            .as_ref()
            .is_none_or(|selector| matches(selector, service.metadata.labels.as_ref()))
            && (namespaces.is_empty() || namespaces.iter().any(|name| name == namespace(service)))
    }
}

/// The bounds of a range, the lower one first.
fn bounds(text: &str) -> Option<(IpAddr, IpAddr)> {
    let (a, b) = text.split_once('-')?;
    let a: IpAddr = a.trim().parse().ok()?;
    let b: IpAddr = b.trim().parse().ok()?;
    (a.is_ipv4() == b.is_ipv4()).then(|| (a.min(b), a.max(b)))
}

fn range(text: &str) -> Option<IpAddrRange> {
    match bounds(text) {
        Some((IpAddr::V4(first), IpAddr::V4(last))) => {
            Some(IpAddrRange::V4(Ipv4AddrRange::new(first, last)))
        }
        Some((IpAddr::V6(first), IpAddr::V6(last))) => {
            Some(IpAddrRange::V6(Ipv6AddrRange::new(first, last)))
        }
        _ => text.parse::<IpNet>().ok().map(|net| net.hosts()),
    }
}

/// The CustomResourceDefinition.
///
/// # Errors
/// Never fails: the definition is a constant.
pub fn definition() -> serde_json::Result<CustomResourceDefinition> {
    let valid = "isCIDR(self) || (self.contains('-') && size(self.split('-')) == 2 && \
                 self.split('-').all(part, isIP(part.trim())) && \
                 ip(self.split('-')[0].trim()).family() == ip(self.split('-')[1].trim()).family())";
    let unicast = "self.split('/')[0].split('-').all(part, !isIP(part.trim()) || ip(part.trim()).isGlobalUnicast())";
    let message = "must be a prefix such as 192.0.2.0/24, or a range such as 192.0.2.10-192.0.2.20";
    let address = json!({
        "type": "string",
        "maxLength": 80,
        "x-kubernetes-validations": [
            {"rule": valid, "message": message},
            {
                "rule": unicast,
                "message": "must be unicast addresses, and neither loopback nor link-local ones",
            },
        ],
    });
    let requirement = json!({
        "type": "object",
        "required": ["key", "operator"],
        "properties": {
            "key": {"type": "string"},
            "operator": {"type": "string", "enum": ["In", "NotIn", "Exists", "DoesNotExist"]},
            "values": {"type": "array", "items": {"type": "string"}},
        },
    });
    let selector = json!({"type": "object", "properties": {
        "matchLabels": {"type": "object", "additionalProperties": {"type": "string"}},
        "matchExpressions": {"type": "array", "items": requirement}},
        "description": "The labels of the Services that may use the pool. All may by default."});
    let spec = json!({
        "type": "object",
        "required": ["addresses"],
        "properties": {
            "addresses": {
                "type": "array",
                "minItems": 1,
                "maxItems": 64,
                "items": address,
                "description": "Prefixes, and ranges of addresses, that the network routes to \
                 the nodes.",
            },
            "serviceSelector": selector,
            "namespaces": {
                "type": "array",
                "maxItems": 64,
                "items": {"type": "string"},
                "description": "The namespaces of these Services. All by default.",
            },
        },
    });
    let schema = json!({"type": "object", "required": ["spec"], "properties": {"spec": spec},
        "description": "Addresses for Services of type LoadBalancer."});
    skep_codec::from_value(json!({
        "metadata": {"name": format!("{PLURAL}.{GROUP}")},
        "spec": {
            "group": GROUP,
            "scope": "Cluster",
            "names": {
                "kind": KIND,
                "plural": PLURAL,
                "singular": "loadbalancerippool",
                "shortNames": ["lbpool"],
            },
            "versions": [{
                "name": VERSION,
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": schema},
                "additionalPrinterColumns": [
                    {"name": "Addresses", "type": "string", "jsonPath": ".spec.addresses"},
                    {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
                ],
            }],
        },
    }))
}
