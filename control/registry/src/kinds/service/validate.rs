//! Validation of Services.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use serde_json::json;

use super::{has_cluster_ips, has_health_check_port, is_external, is_headless, kind};
use crate::endpoint;
use crate::field::{Errors, Path, repeats};
use crate::metadata::validate_labels;
use crate::names;

const AFFINITY_SECONDS_MAX: i32 = 86_400;
const BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

pub(super) fn service(errors: &mut Errors, service: &Service) {
    let path = Path::root("spec");
    let spec = service.spec.clone().unwrap_or_default();
    validate_type(errors, &path, &spec);
    validate_ports(errors, &path, &spec);
    if let Some(selector) = &spec.selector {
        validate_labels(errors, &path.child("selector"), selector);
    }
    validate_affinity(errors, &path, &spec);
    validate_addresses(errors, &path, &spec);
    validate_balancer(errors, &path, &spec);
    validate_policies(errors, &path, &spec);
}

fn validate_type(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    match kind(spec) {
        "ClusterIP" => {}
        name @ ("NodePort" | "LoadBalancer") => {
            if is_headless(spec) {
                let detail = format!("may not be set to 'None' for {name} services");
                errors.invalid(&path.child("clusterIPs").index(0), "None", &detail);
            }
        }
        "ExternalName" => {
            let forbidden = "may not be set for ExternalName services";
            for (field, is_set) in [
                (
                    "clusterIPs",
                    spec.cluster_ips.as_ref().is_some_and(|ips| !ips.is_empty()),
                ),
                (
                    "ipFamilies",
                    spec.ip_families
                        .as_ref()
                        .is_some_and(|families| !families.is_empty()),
                ),
                ("ipFamilyPolicy", spec.ip_family_policy.is_some()),
            ] {
                if is_set {
                    errors.forbidden(&path.child(field), forbidden);
                }
            }
            let path = path.child("externalName");
            let name = spec.external_name.as_deref().unwrap_or_default();
            errors.required_name(
                &path,
                name.strip_suffix('.').unwrap_or(name),
                names::dns1123_subdomain,
            );
        }
        "" => errors.required(&path.child("type"), ""),
        other => {
            let supported = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
            errors.not_supported(&path.child("type"), other, &supported);
        }
    }
}

fn validate_ports(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    let list = path.child("ports");
    let ports = spec.ports.as_deref().unwrap_or_default();
    if ports.is_empty() && !is_headless(spec) && kind(spec) != "ExternalName" {
        errors.required(&list, "");
    }
    let mut named = BTreeSet::new();
    let mut numbered = BTreeSet::new();
    let mut on_nodes = BTreeSet::new();
    for (i, port) in ports.iter().enumerate() {
        let path = list.index(i);
        let protocol = port.protocol.as_deref().unwrap_or_default();
        match port.name.as_deref().unwrap_or_default() {
            "" if ports.len() > 1 => errors.required(&path.child("name"), ""),
            "" => {}
            name => {
                errors.invalid_each(&path.child("name"), name, names::dns1123_label(name));
                if !named.insert(name) {
                    errors.duplicate(&path.child("name"), name);
                }
            }
        }
        errors.port_number(&path.child("port"), port.port);
        endpoint::validate_protocol(errors, &path.child("protocol"), port.protocol.as_deref());
        if let Some(target) = &port.target_port {
            endpoint::validate_target_port(errors, &path.child("targetPort"), target);
        }
        endpoint::validate_app_protocol(
            errors,
            &path.child("appProtocol"),
            port.app_protocol.as_deref(),
        );
        if !numbered.insert((protocol, port.port)) {
            errors.duplicate(&path, json!({"protocol": protocol, "port": port.port}));
        }
        let node_port = port.node_port.unwrap_or(0);
        if node_port != 0 {
            let path = path.child("nodePort");
            if kind(spec) == "ClusterIP" {
                errors.forbidden(&path, "may not be used when `type` is 'ClusterIP'");
            } else if !on_nodes.insert((protocol, node_port)) {
                errors.duplicate(&path, node_port);
            }
        }
    }
}

fn validate_affinity(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    match spec.session_affinity.as_deref().unwrap_or_default() {
        "None" => {
            if spec.session_affinity_config.is_some() {
                let detail = "must not be set when session affinity is None";
                errors.forbidden(&path.child("sessionAffinityConfig"), detail);
            }
        }
        "ClientIP" => {
            let client = spec
                .session_affinity_config
                .as_ref()
                .and_then(|config| config.client_ip.as_ref());
            let path = path.child("sessionAffinityConfig.clientIP.timeoutSeconds");
            match client.and_then(|client| client.timeout_seconds) {
                None => errors.required(&path, "when session affinity is ClientIP"),
                Some(1..=AFFINITY_SECONDS_MAX) => {}
                Some(other) => {
                    let detail =
                        format!("must be greater than 0 and less than {AFFINITY_SECONDS_MAX}");
                    errors.invalid(&path, other, &detail);
                }
            }
        }
        "" => errors.required(&path.child("sessionAffinity"), ""),
        other => errors.not_supported(&path.child("sessionAffinity"), other, &["ClientIP", "None"]),
    }
}

fn validate_addresses(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let at = path.child("ipFamilies");
    let repeated = repeats(families.iter(), |family| family);
    for (i, family) in families.iter().enumerate() {
        let path = at.index(i);
        errors.one_of(&path, family.as_str(), &["IPv4", "IPv6"]);
        if repeated.contains(&i) {
            errors.duplicate(&path, family.as_str());
        }
    }
    let supported = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    errors.one_of(
        &path.child("ipFamilyPolicy"),
        spec.ip_family_policy.as_deref(),
        &supported,
    );
    let ips = spec.cluster_ips.as_deref().unwrap_or_default();
    let at = path.child("clusterIPs");
    let first = spec.cluster_ip.as_deref().unwrap_or_default();
    if first.is_empty() && !ips.is_empty() {
        errors.invalid(
            &at,
            ips.to_vec(),
            "must be empty when `clusterIP` is not specified",
        );
    } else if ips.first().is_some_and(|ip| ip != first) {
        errors.invalid(&at, ips.to_vec(), "first value must match `clusterIP`");
    }
    if ips.len() > 2 {
        errors.invalid(&at, ips.to_vec(), "may only hold up to 2 values");
    }
    for (i, ip) in ips.iter().enumerate() {
        let path = at.index(i);
        if ip == "None" {
            if ips.len() > 1 {
                errors.invalid(&path, "None", "'None' must be the first and only value");
            }
            continue;
        }
        match (names::ip(ip), families.get(i).map(String::as_str)) {
            (Err(detail), _) => errors.invalid(&path, ip.as_str(), detail),
            (Ok(address), Some(family)) if (family == "IPv4") != address.is_ipv4() => {
                let detail =
                    format!("expected an {family} value as indicated by `ipFamilies[{i}]`");
                errors.invalid(&path, ip.as_str(), &detail);
            }
            (Ok(_), _) => {}
        }
    }
    for (i, ip) in spec.external_ips.iter().flatten().enumerate() {
        endpoint::validate_ip(errors, &path.child("externalIPs").index(i), ip);
    }
}

fn validate_balancer(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    let balanced = kind(spec) == "LoadBalancer";
    let ranges = path.child("loadBalancerSourceRanges");
    let list = spec
        .load_balancer_source_ranges
        .as_deref()
        .unwrap_or_default();
    if !list.is_empty() && !balanced {
        errors.forbidden(&ranges, BALANCER_ONLY);
    }
    for (i, range) in list.iter().enumerate() {
        if let Err(detail) = names::subnet(range.trim()) {
            errors.invalid(&ranges.index(i), range.as_str(), detail);
        }
    }
    let at = path.child("allocateLoadBalancerNodePorts");
    match (balanced, spec.allocate_load_balancer_node_ports) {
        (true, None) => errors.required(&at, ""),
        (false, Some(_)) => errors.forbidden(&at, BALANCER_ONLY),
        _ => {}
    }
    if let Some(class) = &spec.load_balancer_class {
        let path = path.child("loadBalancerClass");
        if !balanced {
            errors.forbidden(&path, BALANCER_ONLY);
        }
        errors.invalid_each(&path, class, names::qualified_name(class));
    }
}

fn validate_policies(errors: &mut Errors, path: &Path<'_>, spec: &ServiceSpec) {
    let at = path.child("externalTrafficPolicy");
    match (
        is_external(spec),
        spec.external_traffic_policy.as_deref().unwrap_or_default(),
    ) {
        (true, "Cluster" | "Local") | (false, "") => {}
        (true, "") => errors.required(&at, ""),
        (true, other) => errors.not_supported(&at, other, &["Cluster", "Local"]),
        (false, other) => errors.invalid(
            &at,
            other,
            "may only be set for externally-accessible services",
        ),
    }
    let health = spec.health_check_node_port.unwrap_or(0);
    if health != 0 {
        let path = path.child("healthCheckNodePort");
        if !has_health_check_port(spec) {
            let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            errors.invalid(&path, health, detail);
        } else {
            errors.port_number(&path, health);
        }
    }
    let at = path.child("internalTrafficPolicy");
    match spec.internal_traffic_policy.as_deref() {
        None if has_cluster_ips(spec) => errors.required(&at, ""),
        None | Some("Cluster" | "Local") => {}
        Some(other) => errors.not_supported(&at, other, &["Cluster", "Local"]),
    }
    let supported = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    errors.one_of(
        &path.child("trafficDistribution"),
        spec.traffic_distribution.as_deref(),
        &supported,
    );
}

pub(super) fn update(errors: &mut Errors, new: &Service, old: &Service) {
    let spec = new.spec.clone().unwrap_or_default();
    let was = old.spec.clone().unwrap_or_default();
    let once = "may not change once set";
    if has_cluster_ips(&spec) && has_cluster_ips(&was) {
        for (field, new, old) in [
            ("spec.clusterIPs", &spec.cluster_ips, &was.cluster_ips),
            ("spec.ipFamilies", &spec.ip_families, &was.ip_families),
        ] {
            let was = old.iter().flatten().next();
            if was.is_some_and(|was| !was.is_empty()) && new.iter().flatten().next() != was {
                errors.invalid(&Path::root(field).index(0), new.clone(), once);
            }
        }
    }
    if kind(&spec) == "LoadBalancer"
        && kind(&was) == "LoadBalancer"
        && spec.load_balancer_class != was.load_balancer_class
    {
        errors.invalid(
            &Path::root("spec.loadBalancerClass"),
            spec.load_balancer_class.as_deref(),
            once,
        );
    }
    if has_health_check_port(&spec)
        && has_health_check_port(&was)
        && spec.health_check_node_port != was.health_check_node_port
    {
        errors.forbidden(
            &Path::root("spec.healthCheckNodePort"),
            "field is immutable",
        );
    }
    service(errors, new);
}

pub(super) fn status(errors: &mut Errors, service: &Service) {
    let path = Path::root("status.loadBalancer.ingress");
    let status = service.status.clone().unwrap_or_default();
    let given = status
        .load_balancer
        .and_then(|balancer| balancer.ingress)
        .unwrap_or_default();
    if !given.is_empty() && service.spec.as_ref().map(kind) != Some("LoadBalancer") {
        errors.forbidden(&path, BALANCER_ONLY);
    }
    for (i, ingress) in given.iter().enumerate() {
        let path = path.index(i);
        if let Some(ip) = ingress.ip.as_deref().filter(|ip| !ip.is_empty()) {
            if let Err(detail) = names::ip(ip) {
                errors.invalid(&path.child("ip"), ip, detail);
            }
            match ingress.ip_mode.as_deref() {
                None => {
                    errors.required(&path.child("ipMode"), "must be specified when `ip` is set");
                }
                Some("VIP" | "Proxy") => {}
                Some(other) => {
                    errors.not_supported(&path.child("ipMode"), other, &["Proxy", "VIP"]);
                }
            }
        }
        if ingress.ip_mode.is_some() && ingress.ip.as_deref().unwrap_or_default().is_empty() {
            errors.forbidden(
                &path.child("ipMode"),
                "may not be specified when `ip` is not set",
            );
        }
        errors.optional_name(
            &path.child("hostname"),
            ingress.hostname.as_deref(),
            names::dns1123_subdomain,
        );
        if let Some(name) = ingress
            .hostname
            .as_deref()
            .filter(|name| names::ip(name).is_ok())
        {
            errors.invalid(
                &path.child("hostname"),
                name,
                "must be a DNS name, not an IP address",
            );
        }
    }
}

/// Validates the annotations of Skep's load balancing. An update may keep a stored invalid value.
pub(super) fn balancing(errors: &mut Errors, new: &Service, old: Option<&Service>) {
    let stored = old.map(skep_balancing::validate).unwrap_or_default();
    for invalid in skep_balancing::validate(new) {
        if !stored.contains(&invalid) {
            errors.invalid_annotation(&invalid);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::kind::Kind as _;

    fn made(spec: Value) -> Service {
        super::super::Services::defaulted(json!({"spec": spec}))
    }

    fn text(spec: Value) -> Vec<String> {
        Errors::of(|errors| service(errors, &made(spec)))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn an_update_may_keep_an_invalid_algorithm_but_not_set_one() {
        let with = |name: &str| -> Service {
            skep_codec::from_value(
                json!({"metadata": {"annotations": {skep_balancing::ALGORITHM: name}}}),
            )
            .unwrap()
        };
        let errors =
            |new, old| Errors::of(|errors| balancing(errors, &with(new), Some(&with(old)))).len();
        assert_eq!(
            [
                errors("wrr", "wrr"),
                errors("wlc", "wrr"),
                errors("maglev", "wrr")
            ],
            [0, 1, 0]
        );
    }

    #[test]
    fn valid_ones_pass() {
        for spec in [
            json!({"ports": [{"port": 80, "targetPort": "http"}], "selector": {"a": "b"}}),
            json!({"clusterIP": "None"}),
            json!({"type": "ExternalName", "externalName": "example.com."}),
            json!({
                "type": "NodePort",
                "ports": [
                    {"name": "a", "port": 53},
                    {"name": "b", "port": 53, "protocol": "UDP"},
                ],
            }),
            json!({
                "type": "LoadBalancer",
                "ports": [{"port": 80}],
                "loadBalancerSourceRanges": ["10.0.0.0/8"],
                "externalTrafficPolicy": "Local",
                "sessionAffinity": "ClientIP",
            }),
        ] {
            assert_eq!(text(spec.clone()), Vec::<String>::new(), "{spec}");
        }
    }

    #[test]
    fn errors_match_upstream() {
        let cases = [
            (json!({}), "spec.ports: Required value"),
            (
                json!({"ports": [{"port": 70_000, "targetPort": 80}]}),
                "spec.ports[0].port: Invalid value: 70000: must be between 1 and 65535, inclusive",
            ),
            (
                json!({"type": "x", "ports": [{"port": 1}]}),
                "spec.type: Unsupported value: \"x\": supported values: \"ClusterIP\", \"ExternalName\", \
                 \"LoadBalancer\", \"NodePort\"",
            ),
            (
                json!({"ports": [{"port": 1, "name": "a"}, {"port": 2}]}),
                "spec.ports[1].name: Required value",
            ),
            (
                json!({"ports": [{"port": 1, "nodePort": 30_000}]}),
                "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
            ),
            (
                json!({"ports": [{"port": 1}], "externalTrafficPolicy": "Local"}),
                "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for externally-accessible services",
            ),
            (
                json!({"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}),
                "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for NodePort services",
            ),
            (
                json!({"type": "ExternalName"}),
                "spec.externalName: Required value",
            ),
            (
                json!({"ports": [{"port": 1, "name": "a"}, {"port": 1, "name": "b"}]}),
                "spec.ports[1]: Duplicate value: {\"protocol\":\"TCP\",\"port\":1}",
            ),
        ];
        for (spec, expected) in cases {
            assert_eq!(text(spec), [expected]);
        }
    }

    #[test]
    fn cluster_ip_is_immutable() {
        let with = |ip: &str| {
            let mut service = made(json!({"ports": [{"port": 1}], "clusterIP": ip}));
            service.spec.as_mut().unwrap().cluster_ips = Some(vec![ip.to_owned()]);
            service
        };
        let from_nine = |ip| Errors::of(|errors| update(errors, &with(ip), &with("10.96.0.9")));
        assert!(from_nine("10.96.0.9").is_empty());
        let errors = from_nine("10.96.0.8");
        assert_eq!(errors[0].field, "spec.clusterIPs[0]");
        assert_eq!(
            errors[0].message,
            "Invalid value: [\"10.96.0.8\"]: may not change once set"
        );
    }
}
