//! Chooses the addresses of a Service. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use skep_balancing::{LOAD_BALANCER_IPS, SHARING_KEY, port_conflict};

use super::pool::LoadBalancerIPPool;
use crate::objects::{namespace, uid};

/// The addresses of a Service.
#[derive(Debug, PartialEq)]
pub(super) struct Choice {
    pub(super) given: Vec<IpAddr>,
    /// Why the Service does not have all addresses that it wants.
    pub(super) missing: Option<String>,
}

/// The addresses that a Service has.
pub(super) fn addresses(service: &Service) -> Vec<IpAddr> {
    super::ingress(service)
        .iter()
        .filter_map(|ingress| ingress.ip.as_deref()?.parse().ok())
        .collect()
}

fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    annotations
        .get(name)
        .map(String::as_str)
        .filter(|value| !value.is_empty())
}

/// The holder of an address.
pub(super) enum Holder {
    Service(Arc<Service>),
    /// A Service would take over its ports.
    Node,
}

/// Chooses an address of each of the Service's families: the one that it has, if it may keep it, or
/// else the first free one.
pub(super) fn choose(
    service: &Service,
    pools: &[Arc<LoadBalancerIPPool>],
    holders: &impl Fn(&IpAddr) -> Vec<Holder>,
) -> Choice {
    let mut fitting: Vec<_> = pools.iter().filter(|pool| pool.is_for(service)).collect();
    fitting.sort_by_key(|pool| pool.metadata.name.clone());
    let own = addresses(service);
    let is_shared_with = |address: &IpAddr, other: &str| {
        let lists =
            |pool: &&Arc<LoadBalancerIPPool>| pool.spec.namespaces.iter().any(|name| name == other);
        other == namespace(service)
            || fitting
                .iter()
                .any(|pool| lists(pool) && pool.contains(address))
    };
    let obstacle = |address: &IpAddr| {
        holders(address).iter().find_map(|holder| match holder {
            Holder::Service(other) if is_shared_with(address, namespace(other.as_ref())) => {
                conflict(service, other)
            }
            // Neither a node nor another namespace can take an address away.
            _ if own.contains(address) => None,
            Holder::Service(_) => {
                Some("a Service of another namespace, and no pool lists both in spec.namespaces")
            }
            Holder::Node => Some("a node"),
        })
    };
    let is_free = |address: &IpAddr| obstacle(address).is_none();
    let is_offered = |address: &IpAddr| fitting.iter().any(|pool| pool.contains(address));
    let spec = service.spec.clone().unwrap_or_default();
    let current: Vec<_> = addresses(service)
        .into_iter()
        .filter(|ip| is_offered(ip) && is_free(ip))
        .collect();

    let requested = annotation(service, LOAD_BALANCER_IPS)
        .or(spec.load_balancer_ip.as_deref().filter(|ip| !ip.is_empty()));
    let mut choice = Choice {
        given: Vec::new(),
        missing: None,
    };
    if let Some(requested) = requested {
        for text in requested.split(',').map(str::trim) {
            // A typo must not release the Service's address to another Service.
            let Ok(ip) = text.parse::<IpAddr>() else {
                return Choice {
                    given: current,
                    missing: Some(format!("the requested {text:?} is not an IP address")),
                };
            };
            match obstacle(&ip) {
                _ if !is_offered(&ip) => {
                    choice.missing = Some(format!(
                        "no pool for this Service has the requested address {ip}"
                    ));
                }
                Some(holder) => {
                    choice.missing =
                        Some(format!("the requested address {ip} belongs to {holder}"));
                }
                None if choice.given.contains(&ip) => {}
                None => choice.given.push(ip),
            }
        }
        limit_to_one_per_family(&mut choice, &current);
        return choice;
    }
    for family in spec.ip_families.unwrap_or_else(|| vec!["IPv4".to_owned()]) {
        let is_v4 = family == "IPv4";
        let kept = current.iter().find(|ip| ip.is_ipv4() == is_v4).copied();
        let mut all = fitting
            .iter()
            .flat_map(|pool| pool.addresses())
            .filter(|ip| ip.is_ipv4() == is_v4);
        match kept.or_else(|| all.find(|ip| is_free(ip))) {
            Some(ip) => choice.given.push(ip),
            None => {
                choice.missing = Some(format!(
                    "no pool for this Service has a free {family} address"
                ));
            }
        }
    }
    choice
}

/// Quotas count Services, so one Service must not take a whole pool. It keeps those that it has.
fn limit_to_one_per_family(choice: &mut Choice, current: &[IpAddr]) {
    let mut families: BTreeSet<bool> = choice
        .given
        .iter()
        .filter(|ip| current.contains(ip))
        .map(IpAddr::is_ipv4)
        .collect();
    let requested = choice.given.len();
    choice
        .given
        .retain(|ip| current.contains(ip) || families.insert(ip.is_ipv4()));
    if choice.given.len() < requested {
        choice.missing = Some("a Service can request only one address of each family".to_owned());
    }
}

/// Describes the holder and why it cannot share its address with the Service. `None` if it can.
fn conflict(service: &Service, other: &Service) -> Option<&'static str> {
    if uid(service) == uid(other) {
        return None;
    }
    let is_local = |service: &Service| {
        service
            .spec
            .as_ref()
            .and_then(|spec| spec.external_traffic_policy.as_deref())
            == Some("Local")
    };
    let key = annotation(service, SHARING_KEY);
    if key.is_none() || key != annotation(other, SHARING_KEY) {
        Some("another Service, and they do not have the same sharing key")
    } else if is_local(service) || is_local(other) {
        // Their backends may be on different nodes, and only one node can announce an address.
        Some("another Service, and one of them has the externalTrafficPolicy Local")
    } else {
        port_conflict(service, other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    const NODE: &str = "203.0.113.1";

    fn pool(name: &str, spec: Value) -> Arc<LoadBalancerIPPool> {
        Arc::new(from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn service(name: &str, address: &str, more: Value) -> Service {
        let mut service = json!({
            "metadata": {"name": name, "namespace": "n", "uid": name, "annotations": {}},
            "spec": {"ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
        });
        for (pointer, value) in more.as_object().unwrap() {
            let (parent, field) = pointer.rsplit_once('/').unwrap();
            service.pointer_mut(parent).unwrap()[field] = value.clone();
        }
        from_value(service).unwrap()
    }

    /// The addresses that a Service gets, given the other Services.
    fn given(
        pools: &[Arc<LoadBalancerIPPool>],
        others: &[Service],
        wanted: &Service,
    ) -> Result<Vec<String>, String> {
        let holders = |address: &IpAddr| -> Vec<Holder> {
            let all = others
                .iter()
                .chain([wanted])
                .filter(|other| addresses(other).contains(address));
            let node = (address.to_string() == NODE).then_some(Holder::Node);
            all.cloned()
                .map(Arc::new)
                .map(Holder::Service)
                .chain(node)
                .collect()
        };
        let choice = choose(wanted, pools, &holders);
        choice.missing.map_or(Ok(()), Err)?;
        Ok(choice.given.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn addresses_are_kept_and_never_given_twice() {
        let pools = [
            pool(
                "a",
                json!({
                    "addresses": ["192.0.2.0/30", "2001:db8::5-2001:db8::6"],
                    "namespaces": ["n"],
                }),
            ),
            pool(
                "b",
                json!({
                    "addresses": ["198.51.100.1-198.51.100.1"],
                    "serviceSelector": {"matchLabels": {"b": "1"}},
                }),
            ),
        ];
        let of =
            |others: &[Service], wanted: &Service| given(&pools, others, wanted).unwrap().join(" ");
        let one = service("1", "192.0.2.1", json!({}));
        let two = service("2", "192.0.2.2", json!({}));
        let new = service("new", "", json!({}));
        assert_eq!(of(&[], &new), "192.0.2.1", "not the address of the network");
        assert_eq!(of(&[], &two), "192.0.2.2", "it keeps its own");
        assert_eq!(of(std::slice::from_ref(&one), &new), "192.0.2.2");
        let full = [one.clone(), two];
        assert_eq!(
            given(&pools, &full, &new).unwrap_err(),
            "no pool for this Service has a free IPv4 address"
        );
        assert_eq!(
            of(
                &full,
                &service("l", "", json!({"/metadata/labels": {"b": "1"}}))
            ),
            "198.51.100.1"
        );
        let dual = service("d", "", json!({"/spec/ipFamilies": ["IPv6", "IPv4"]}));
        assert_eq!(of(&[one], &dual), "2001:db8::5 192.0.2.2");
        let foreign = service("f", "", json!({"/metadata/namespace": "other"}));
        let error = given(&pools, &[], &foreign).unwrap_err();
        assert!(error.contains("no pool for this Service"), "{error}");
    }

    #[test]
    fn no_service_gets_the_address_of_a_node() {
        let pools = [pool("a", json!({"addresses": ["203.0.113.9-203.0.113.1"]}))];
        assert_eq!(
            given(&pools, &[], &service("s", "", json!({}))).unwrap(),
            ["203.0.113.2"]
        );
        assert_eq!(
            given(&pools, &[], &service("s", NODE, json!({}))).unwrap(),
            [NODE],
            "the node came later"
        );
        let asks = service("s", "", json!({"/spec/loadBalancerIP": NODE}));
        assert_eq!(
            given(&pools, &[], &asks).unwrap_err(),
            "the requested address 203.0.113.1 belongs to a node"
        );
    }

    #[test]
    fn an_invalid_requested_address_changes_nothing() {
        let pools = [pool("a", json!({"addresses": ["192.0.2.0/29"]}))];
        let typo = service(
            "s",
            "192.0.2.4",
            json!({"/metadata/annotations": {LOAD_BALANCER_IPS: "192.0.2.4x"}}),
        );
        assert_eq!(
            choose(&typo, &pools, &|_| Vec::new()).given,
            addresses(&typo)
        );
    }

    #[test]
    fn addresses_can_be_requested_and_shared() {
        let pools = [pool("a", json!({"addresses": ["192.0.2.0/29"]}))];
        let asks = |ip: &str| {
            service(
                "a",
                "",
                json!({"/metadata/annotations": {LOAD_BALANCER_IPS: ip}}),
            )
        };
        assert_eq!(
            given(&pools, &[], &asks("192.0.2.4")).unwrap(),
            ["192.0.2.4"]
        );
        let current = service(
            "h",
            "192.0.2.4",
            json!({"/metadata/annotations": {SHARING_KEY: "k"}}),
        );
        let others = std::slice::from_ref(&current);
        for (ip, why) in [
            ("192.0.2.4", "the same sharing key"),
            ("192.0.2.9", "no pool"),
            ("x", "not an IP address"),
            ("192.0.2.1,192.0.2.2", "only one"),
        ] {
            let refusal = given(&pools, others, &asks(ip)).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
        let shares = |port: i32, policy: &str| {
            let annotations = json!({LOAD_BALANCER_IPS: "192.0.2.4", SHARING_KEY: "k"});
            let more = json!({"/metadata/annotations": annotations, "/spec/ports": [{"port": port}],
                "/spec/externalTrafficPolicy": policy});
            given(&pools, others, &service("s", "", more)).is_ok()
        };
        assert!(shares(443, "Cluster") && !shares(80, "Cluster") && !shares(443, "Local"));
    }

    #[test]
    fn namespaces_share_an_address_only_if_its_pool_lists_them() {
        let current = [service(
            "h",
            "192.0.2.4",
            json!({"/metadata/annotations": {SHARING_KEY: "k"}}),
        )];
        let more = json!({
            "/metadata/annotations": {SHARING_KEY: "k"},
            "/metadata/namespace": "m",
            "/spec/ports": [],
        });
        for (namespaces, has, shares) in [
            (json!([]), "", false),
            (json!([]), "192.0.2.4", true),
            (json!(["m", "n"]), "", true),
        ] {
            let pools = [pool(
                "a",
                json!({"addresses": ["192.0.2.4/32"], "namespaces": namespaces}),
            )];
            assert_eq!(
                given(&pools, &current, &service("s", has, more.clone())).is_ok(),
                shares
            );
        }
    }
}
