//! Warnings for Services, endpoints, Ingresses and NetworkPolicies.

use std::fmt::Display;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use skep_balancing::{PREFIX, SERVICE_ANNOTATIONS};

use super::{WARNINGS_MAX, each, has_annotation, is_set, those};
use crate::names;

pub(crate) fn service(new: &Service, _: Option<&Service>) -> Vec<String> {
    let Some(spec) = &new.spec else {
        return Vec::new();
    };
    let is_headless =
        spec.type_.as_deref() == Some("ClusterIP") && spec.cluster_ip.as_deref() == Some("None");
    let is_name = spec.type_.as_deref() == Some("ExternalName");
    let has_ips = each(&spec.external_ips).next().is_some();
    let mut found = those([
        (
            has_annotation(&new.metadata, "service.kubernetes.io/topology-aware-hints"),
            "annotation service.kubernetes.io/topology-aware-hints is deprecated, please use \
             service.kubernetes.io/topology-mode instead",
        ),
        (
            is_headless && is_set(spec.load_balancer_ip.as_ref()),
            "spec.loadBalancerIP is ignored for headless services",
        ),
        (
            is_headless && has_ips,
            "spec.externalIPs is ignored for headless services",
        ),
        (
            is_headless && spec.session_affinity.as_deref() == Some("ClientIP"),
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            has_ips && !is_headless && !is_name,
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (
            is_name && has_ips,
            "spec.externalIPs is ignored when spec.type is \"ExternalName\"",
        ),
        (
            !is_name && is_set(spec.external_name.as_ref()),
            "spec.externalName is ignored when spec.type is not \"ExternalName\"",
        ),
        (
            spec.traffic_distribution.as_deref() == Some("PreferClose"),
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
        ),
    ]);
    for (field, list) in [
        ("clusterIPs", &spec.cluster_ips),
        ("externalIPs", &spec.external_ips),
    ] {
        found
            .extend(each(list).filter_map(|(i, text)| ip(format_args!("spec.{field}[{i}]"), text)));
    }
    found.extend(
        spec.load_balancer_ip
            .as_ref()
            .and_then(|text| ip("spec.loadBalancerIP", text)),
    );
    let ranges = each(&spec.load_balancer_source_ranges);
    found
        .extend(ranges.filter_map(|(i, text)| {
            cidr(format_args!("spec.loadBalancerSourceRanges[{i}]"), text)
        }));
    found.extend(unknown_annotations(new));
    found
}

/// These are not rejected, because a later release may know them.
fn unknown_annotations(service: &Service) -> impl Iterator<Item = String> {
    let keys = service
        .metadata
        .annotations
        .iter()
        .flatten()
        .map(|(key, _)| key.as_str());
    keys.filter(|key| key.starts_with(PREFIX) && !SERVICE_ANNOTATIONS.contains(key))
        .take(WARNINGS_MAX)
        .map(|key| {
            let known = SERVICE_ANNOTATIONS
                .map(|key| key.trim_start_matches(PREFIX))
                .join(", ");
            format!("metadata.annotations[{key}]: ignored; a Service's annotations are {known}")
        })
}

pub(crate) fn endpoints(new: &Endpoints, _: Option<&Endpoints>) -> Vec<String> {
    let mut found = Vec::new();
    for (i, subset) in each(&new.subsets) {
        for (field, list) in [
            ("addresses", &subset.addresses),
            ("notReadyAddresses", &subset.not_ready_addresses),
        ] {
            found.extend(
                each(list).filter_map(|(j, one)| {
                    ip(format_args!("subsets[{i}].{field}[{j}].ip"), &one.ip)
                }),
            );
        }
    }
    found
}

pub(crate) fn endpoint_slice(new: &EndpointSlice, old: Option<&EndpointSlice>) -> Vec<String> {
    let is_fqdn = old.is_none() && new.address_type == "FQDN";
    let mut found = those([(is_fqdn, "spec.addressType: FQDN endpoints are deprecated")]);
    for (i, endpoint) in each(&new.endpoints) {
        let addresses = endpoint.addresses.iter().enumerate();
        found.extend(
            addresses
                .filter_map(|(j, text)| ip(format_args!("endpoints[{i}].addresses[{j}]"), text)),
        );
    }
    found
}

pub(crate) fn ingress(new: &Ingress, old: Option<&Ingress>) -> Vec<String> {
    let has_class = new
        .spec
        .as_ref()
        .is_some_and(|spec| spec.ingress_class_name.is_some());
    those([(
        old.is_none() && !has_class && has_annotation(&new.metadata, "kubernetes.io/ingress.class"),
        "annotation \"kubernetes.io/ingress.class\" is deprecated, please use 'spec.ingressClassName' instead",
    )])
}

pub(crate) fn network_policy(new: &NetworkPolicy, _: Option<&NetworkPolicy>) -> Vec<String> {
    let Some(spec) = &new.spec else {
        return Vec::new();
    };
    let from = each(&spec.ingress).map(|(i, rule)| (format!("spec.ingress[{i}].from"), &rule.from));
    let to = each(&spec.egress).map(|(i, rule)| (format!("spec.egress[{i}].to"), &rule.to));
    let mut found = Vec::new();
    for (at, peers) in from.chain(to) {
        for (j, block) in each(peers).filter_map(|(j, peer)| Some((j, peer.ip_block.as_ref()?))) {
            found.extend(cidr(format_args!("{at}[{j}].ipBlock.cidr"), &block.cidr));
            let except = each(&block.except);
            found.extend(
                except.filter_map(|(k, text)| {
                    cidr(format_args!("{at}[{j}].ipBlock.except[{k}]"), text)
                }),
            );
        }
    }
    found
}

/// The warning for an address that is not in its canonical form.
pub(super) fn ip(path: impl Display, text: &str) -> Option<String> {
    let IpAddr::V6(address) = names::ip(text).ok()? else {
        return None;
    };
    if let Some(mapped) = address.to_ipv4_mapped() {
        return Some(format!(
            "{path}: non-standard IP address {text:?} is invalid: use \"{mapped}\""
        ));
    }
    (address.to_string() != text).then(|| {
        format!(
            "{path}: IPv6 address {text:?} should be in RFC 5952 canonical format (\"{address}\")"
        )
    })
}

/// The warning for a network that has host bits, or is not in its canonical form.
pub(super) fn cidr(path: impl Display, text: &str) -> Option<String> {
    let net = names::cidr(text).ok()?;
    if net.trunc() != net {
        let whole = net.trunc();
        let one = ipnet::IpNet::from(net.addr());
        return Some(format!(
            "{path}: CIDR value {text:?} is ambiguous in this context (should be \"{whole}\" or \"{one}\"?)"
        ));
    }
    (net.addr().is_ipv6() && net.to_string() != text).then(|| {
        format!(
            "{path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format (\"{net}\")"
        )
    })
}
