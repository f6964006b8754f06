mod ingress;
mod tls;
mod triggers;

use std::convert::Infallible;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_httproute::{PART_KEY, Part};
use skep_informer::Informers;
use skep_reconcile::CancellationToken;

use super::GATEWAY_CONTROLLER;
use super::api::GROUP;
use super::budget::ROUTES_BYTES_MAX;
use super::caches::Caches;
use super::condition::items;
use super::key::Key;
use super::routes::RouteKind;
use super::run::plan;
use super::write::{Change, Write};
use crate::objects::{ObjectKey, Objects, Writable};

/// Caches without watches, preloaded with our class.
fn caches() -> Caches {
    let silent =
        |_| std::future::pending::<Result<http::Response<kube::client::Body>, Infallible>>();
    let informers = Informers::new(
        kube::Client::new(tower::service_fn(silent), "a"),
        CancellationToken::new(),
    );
    let caches = Caches::new(&informers, &informers);
    put(
        &caches.classes,
        "/skep",
        json!({"spec": {"controllerName": GATEWAY_CONTROLLER}}),
    );
    caches
}

fn put<K: Writable + DeserializeOwned>(objects: &Objects<K>, key: &str, mut object: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    let current = objects.get(&ObjectKey::new(namespace, name));
    let version = current.map_or(0, |it| {
        it.meta()
            .resource_version
            .as_ref()
            .unwrap()
            .parse()
            .unwrap()
    }) + 1_u32;
    for (field, value) in [
        ("namespace", namespace),
        ("name", name),
        ("resourceVersion", &version.to_string()),
    ] {
        object["metadata"][field] = value.into();
    }
    objects.informer().record(from_value(object).unwrap());
}

fn put_route(caches: &Caches, kind: RouteKind, name: &str, mut route: Value) -> Key {
    let store = caches.routes.of(kind);
    let key = ObjectKey::new("a", name);
    let version = store.get(&key).map_or(0, |it| {
        it.metadata
            .resource_version
            .as_ref()
            .unwrap()
            .parse()
            .unwrap()
    }) + 1_u32;
    route["metadata"] =
        json!({"namespace": "a", "name": name, "resourceVersion": version.to_string()});
    store.record(from_value(route).unwrap());
    Key::Route(kind, key)
}

fn status(caches: &Caches, key: &Key) -> Value {
    let found = plan(caches, key, Timestamp::UNIX_EPOCH)
        .into_iter()
        .find_map(|write| match write {
            Write::GatewayStatus(_, status)
            | Write::SetStatus(_, status)
            | Write::RouteStatus(_, _, status)
            | Write::PolicyStatus(_, status) => Some(status),
            _ => None,
        });
    found.unwrap()
}

fn reasons(status: &Value) -> String {
    items(&status["conditions"])
        .map(|one| one["reason"].as_str().unwrap())
        .collect::<Vec<_>>()
        .join(" ")
}

fn grant(from: &str, to: &str, name: &str) -> Value {
    json!({
        "spec": {
            "from": [{"group": GROUP, "kind": from, "namespace": "a"}],
            "to": [{"kind": to, "name": name}],
        },
    })
}

#[tokio::test]
async fn neither_a_tenant_nor_a_node_removes_the_address_of_ingresses() {
    let caches = caches();
    put(
        &caches.ingress_classes,
        "/skep",
        json!({"spec": {"controller": GATEWAY_CONTROLLER}}),
    );
    put(
        &caches.ingresses,
        "a/web",
        json!({"spec": {"ingressClassName": "skep", "tls": [{"secretName": "s"}]}}),
    );
    let nodes = [
        ("a", "192.0.2.1", None),
        ("b", "192.0.2.2", Some("test://b")),
        ("c", "127.0.0.1", None),
    ];
    for (name, ip, provider) in nodes {
        let report = json!({"ingresses:80": [format!("{ip}:62000")]}).to_string();
        let node = json!({
            "metadata": {"annotations": {skep_httproute::REPORT_ANNOTATION: report}},
            "spec": {"providerID": provider},
            "status": {
                "addresses": [{"type": "InternalIP", "address": ip}],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        put(&caches.nodes, &format!("/{name}"), node);
    }
    let subjects =
        nodes.map(|(name, ..)| json!({"kind": "User", "name": format!("system:node:{name}")}));
    put(
        &caches.bindings,
        "skep-ingress/skep:ingress-proxy",
        json!({"subjects": subjects}),
    );
    for (service, source, ip, port, expected) in [
        (
            "skep-ingress/ingress",
            "ingresses",
            "192.0.2.9",
            80,
            ("192.0.2.1", 2),
        ),
        ("a/s", "gateway/a/g", "198.51.100.1", 80, ("192.0.2.1", 2)),
        ("a/s", "gateway/b/g", "192.0.2.1", 80, ("192.0.2.1", 2)),
        // Only the controller can write these.
        ("a/s", "gateway/a/g", "192.0.2.1", 443, ("192.0.2.1", 1)),
        ("a/s", "gateway/a/g", "192.0.2.1", 80, ("", 2)),
    ] {
        let object = json!({"metadata": {"annotations": {"ingress.skep.io/source": source}},
            "spec": {"externalIPs": [ip], "ports": [{"port": port}]}});
        put(&caches.services, service, object);
        let Some(Write::Service(change)) =
            plan(&caches, &Key::Ingresses, Timestamp::UNIX_EPOCH).pop()
        else {
            panic!()
        };
        let Change::Replace(written) = *change else {
            panic!()
        };
        let addresses = super::exposure::external_ips(&written).join(" ");
        assert_eq!(
            (
                addresses.as_str(),
                written.spec.unwrap().ports.unwrap().len()
            ),
            expected,
            "{source} {ip}"
        );
    }
}

#[tokio::test]
async fn invalid_listeners_report_conditions() {
    let caches = caches();
    let [own, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap());
    for (key, signer) in [
        ("a/good", &own),
        ("a/odd", &other),
        ("b/far", &own),
        ("b/granted", &own),
    ] {
        let [chain, private] =
            [own.cert.pem(), signer.signing_key.serialize_pem()].map(|it| ByteString(it.into()));
        put(
            &caches.certificates,
            key,
            json!({"data": {"tls.crt": chain, "tls.key": private}}),
        );
    }
    put(
        &caches.grants,
        "b/grant",
        grant("Gateway", "Secret", "granted"),
    );
    put(&caches.grants, "b/routes", grant("HTTPRoute", "Secret", ""));
    let https = |port: u16, namespace: &str, name: &str| {
        let secret = json!({"kind": "Secret", "namespace": namespace, "name": name});
        json!({"port": port, "protocol": "HTTPS", "tls": {"certificateRefs": [secret]}})
    };
    let kinds = json!({"kinds": [{"group": GROUP, "kind": "TCPRoute"}]});
    let cases = [
        (
            https(1, "a", "good"),
            "Accepted NoConflicts ResolvedRefs Pending",
        ),
        (
            https(2, "b", "granted"),
            "Accepted NoConflicts ResolvedRefs Pending",
        ),
        (
            https(3, "b", "far"),
            "Accepted NoConflicts RefNotPermitted Invalid",
        ),
        (
            https(4, "a", "odd"),
            "Accepted NoConflicts InvalidCertificateRef Invalid",
        ),
        (
            https(5, "a", "none"),
            "Accepted NoConflicts InvalidCertificateRef Invalid",
        ),
        (
            https(6, "a", "good"),
            "ProtocolConflict ProtocolConflict ResolvedRefs ProtocolConflict",
        ),
        (
            json!({"port": 6, "protocol": "HTTP"}),
            "ProtocolConflict ProtocolConflict ResolvedRefs ProtocolConflict",
        ),
        (
            json!({"port": 7, "protocol": "SCTP"}),
            "UnsupportedProtocol NoConflicts ResolvedRefs Invalid",
        ),
        (
            json!({"port": 1, "protocol": "UDP"}),
            "Accepted NoConflicts ResolvedRefs Programmed",
        ),
        (
            json!({"port": 8, "protocol": "HTTP", "allowedRoutes": kinds}),
            "Accepted NoConflicts InvalidRouteKinds Pending",
        ),
    ];
    let mut listeners = cases.clone().map(|(listener, _)| listener);
    listeners
        .iter_mut()
        .enumerate()
        .for_each(|(index, listener)| listener["name"] = json!(index.to_string()));
    let mut gateway = json!({"spec": {"gatewayClassName": "skep", "listeners": listeners}});
    put(&caches.gateways, "a/front", gateway.clone());
    let key = Key::Gateway(ObjectKey::new("a", "front"));
    let written = status(&caches, &key);
    assert_eq!(
        items(&written["listeners"])
            .map(reasons)
            .collect::<Vec<_>>(),
        cases.map(|(_, expected)| expected)
    );
    assert_eq!(
        reasons(&written),
        "ListenersNotValid Pending ListenersNotResolved"
    );

    gateway["status"] = written;
    put(&caches.gateways, "a/front", gateway.clone());
    let later = plan(&caches, &key, Timestamp::MAX);
    let [Write::Namespace, Write::Secret(_), Write::Service(service)] = &later[..] else {
        panic!("other writes")
    };
    let Change::Create(service) = service.as_ref() else {
        panic!("there is no Service yet")
    };
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    assert_eq!(
        ports.map(|port| port.port).collect::<Vec<_>>(),
        [1, 2, 8, 1]
    );

    // A listener that must validate client certificates is not served without a CA.
    let validation = json!({"caCertificateRefs": [{"kind": "ConfigMap", "name": "none"}]});
    gateway["spec"]["tls"] =
        json!({"frontend": {"default": {"validation": validation}, "perPort": [{"port": 2}]}});
    put(&caches.gateways, "a/front", gateway);
    let listeners = &status(&caches, &key)["listeners"];
    assert_eq!(
        reasons(&listeners[0]),
        "NoValidCACertificate NoConflicts InvalidCACertificateRef Invalid"
    );
    assert_eq!(
        reasons(&listeners[1]),
        "Accepted NoConflicts ResolvedRefs Pending"
    );
}

#[tokio::test]
async fn routes_say_why_they_are_not_served() {
    const UNSUPPORTED: &str = "UnsupportedValue ResolvedRefs";
    let caches = caches();
    let all = json!({"namespaces": {"from": "All"}});
    let selected =
        json!({"namespaces": {"from": "Selector", "selector": {"matchLabels": {"a": "b"}}}});
    let listeners = json!([
        {
            "name": "all",
            "port": 80,
            "protocol": "HTTP",
            "hostname": "*.test",
            "allowedRoutes": all,
        },
        {
            "name": "other",
            "port": 80,
            "protocol": "HTTP",
            "hostname": "b.example",
            "allowedRoutes": all,
        },
        {"name": "same", "port": 81, "protocol": "HTTP"},
        {"name": "selected", "port": 82, "protocol": "HTTP", "allowedRoutes": selected},
    ]);
    put(
        &caches.gateways,
        "b/front",
        json!({"spec": {"gatewayClassName": "skep", "listeners": listeners}}),
    );
    put(&caches.namespaces, "/a", json!({}));
    put(&caches.grants, "b/grant", grant("HTTPRoute", "Service", ""));
    for key in ["a/web", "b/web", "c/web"] {
        put(
            &caches.services,
            key,
            json!({"spec": {"ports": [{"port": 80}]}}),
        );
    }
    let to = |kind: &str, namespace: &str, port: u16| {
        json!({
            "backendRefs": [{"kind": kind, "namespace": namespace, "name": "web", "port": port}],
        })
    };
    let good = to("Service", "a", 80);
    let foreign = json!({"controllerName": "other.example/c"});
    let rewrite =
        json!({"type": "URLRewrite", "urlRewrite": {"path": {"replacePrefixMatch": "/b"}}});
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {}});
    for (section, rule, expected) in [
        ("all", good.clone(), "Accepted ResolvedRefs"),
        ("none", good.clone(), "NoMatchingParent ResolvedRefs"),
        ("same", good.clone(), "NotAllowedByListeners ResolvedRefs"),
        (
            "selected",
            good.clone(),
            "NotAllowedByListeners ResolvedRefs",
        ),
        ("other", good, "NoMatchingListenerHostname ResolvedRefs"),
        ("all", to("Service", "b", 80), "Accepted ResolvedRefs"),
        ("all", to("Service", "c", 80), "Accepted RefNotPermitted"),
        ("all", to("Service", "a", 81), "Accepted BackendNotFound"),
        ("all", to("Bucket", "a", 80), "Accepted InvalidKind"),
        (
            "all",
            json!({"filters": [{"type": "ExtensionRef"}]}),
            "Accepted InvalidKind",
        ),
        (
            "all",
            json!({"filters": [{"type": "RequestMirror"}]}),
            UNSUPPORTED,
        ),
        (
            "all",
            json!([{"filters": [{"type": "RequestMirror"}]}, {}]),
            "Accepted ResolvedRefs UnsupportedValue",
        ),
        (
            "all",
            json!({"matches": [{"path": {"type": "Exact", "value": "/a"}}], "filters": [rewrite]}),
            UNSUPPORTED,
        ),
        (
            "all",
            json!({"filters": [rewrite]}),
            "Accepted ResolvedRefs",
        ),
        (
            "all",
            json!({"filters": [redirect], "backendRefs": to("Service", "a", 80)["backendRefs"]}),
            UNSUPPORTED,
        ),
        (
            "all",
            json!({"timeouts": {"request": "1m30s", "backendRequest": "500ms"}}),
            "Accepted ResolvedRefs",
        ),
    ] {
        let parent = json!({
            "group": GROUP,
            "kind": "Gateway",
            "namespace": "b",
            "name": "front",
            "sectionName": section,
        });
        let rules = if rule.is_array() { rule } else { json!([rule]) };
        let spec = json!({"parentRefs": [parent], "hostnames": ["a.test"], "rules": rules});
        let key = put_route(
            &caches,
            RouteKind::Http,
            "route",
            json!({"spec": spec, "status": {"parents": [foreign]}}),
        );
        let parents = &status(&caches, &key)["parents"];
        assert_eq!((&parents[0], &parents[1]["parentRef"]), (&foreign, &parent));
        assert_eq!(reasons(&parents[1]), expected, "{spec}");
        let is_served = plan(&caches, &key, Timestamp::MAX)
            .iter()
            .any(|write| matches!(write, Write::Secret(_)));
        assert_eq!(is_served, expected.starts_with("Accepted"), "{spec}");
    }
}

/// The part that an Ingress is translated to, and its warnings.
fn translated(caches: &Caches, spec: &Value) -> (Part, Vec<String>) {
    annotated(caches, spec, &[])
}

/// With annotations of ingress-nginx.
fn annotated(caches: &Caches, spec: &Value, annotations: &[(&str, &str)]) -> (Part, Vec<String>) {
    put(
        &caches.ingress_classes,
        "/skep",
        json!({"spec": {"controller": GATEWAY_CONTROLLER}}),
    );
    let all: Value = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), *value))
        .collect();
    put(
        &caches.ingresses,
        "a/web",
        json!({"metadata": {"annotations": all}, "spec": spec}),
    );
    let mut part = None;
    let mut warnings = Vec::new();
    for write in plan(
        caches,
        &Key::Ingress(ObjectKey::new("a", "web")),
        Timestamp::UNIX_EPOCH,
    ) {
        match write {
            Write::Secret(change) => {
                let Change::Create(secret) = *change else {
                    panic!("there is no part yet")
                };
                let json = &secret.data.unwrap()[PART_KEY].0;
                assert!(json.len() < 1 << 20, "it must fit into a Secret");
                part = Some(serde_json::from_slice(json).unwrap());
            }
            Write::Warning(_, problem) if problem.reason != "AddressNotAssigned" => {
                warnings.push(problem.message);
            }
            _ => {}
        }
    }
    (part.unwrap(), warnings)
}

#[tokio::test]
async fn the_oldest_tcp_route_becomes_weighted_endpoints() {
    let caches = caches();
    let listeners = json!([{"name": "db", "port": 5432, "protocol": "TCP"}]);
    put(
        &caches.gateways,
        "a/front",
        json!({
            "metadata": {"uid": "1"},
            "spec": {"gatewayClassName": "skep", "listeners": listeners},
        }),
    );
    for (name, ips) in [
        ("old", &["10.0.0.1", "10.0.0.2"][..]),
        ("new", &["10.0.0.3"]),
        ("off", &["10.0.0.4"]),
    ] {
        put(
            &caches.services,
            &format!("a/{name}"),
            json!({"spec": {"ports": [{"port": 80}]}}),
        );
        let endpoints: Value = ips.iter().map(|ip| json!({"addresses": [ip]})).collect();
        let metadata = json!({"labels": {"kubernetes.io/service-name": name}});
        let slice = json!({
            "metadata": metadata,
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": [{"port": 8080}],
        });
        put(&caches.slices, &format!("a/{name}"), slice);
    }
    for (name, weights) in [("first", [8, 2, 0]), ("second", [0, 0, 1])] {
        let backend =
            |(name, weight)| json!({"kind": "Service", "name": name, "port": 80, "weight": weight});
        let backends: Value = ["old", "new", "off"]
            .into_iter()
            .zip(weights)
            .map(backend)
            .collect();
        let spec = json!({
            "parentRefs": [{"group": GROUP, "kind": "Gateway", "name": "front"}],
            "rules": [{"backendRefs": backends}],
        });
        let key = put_route(&caches, RouteKind::Tcp, name, json!({"spec": spec}));
        put_route(
            &caches,
            RouteKind::Tcp,
            name,
            json!({"spec": spec, "status": status(&caches, &key)}),
        );
    }
    let writes = || {
        plan(
            &caches,
            &Key::Gateway(ObjectKey::new("a", "front")),
            Timestamp::UNIX_EPOCH,
        )
    };
    let [Write::GatewayStatus(_, status), Write::Service(service)] = &writes()[..] else {
        panic!("other writes")
    };
    let Change::Create(service) = &**service else {
        panic!("there is no Service yet")
    };
    assert_eq!(
        (
            &status["listeners"][0]["attachedRoutes"],
            &json!(service)["spec"]["externalTrafficPolicy"]
        ),
        (&json!(2), &json!("Cluster"))
    );
    put(
        &caches.services,
        &ObjectKey::of(service).to_string(),
        json!(service),
    );
    let [_, Write::Slice(slice)] = &writes()[..] else {
        panic!("other writes")
    };
    let Change::Create(slice) = &**slice else {
        panic!("there is no slice yet")
    };
    assert_eq!(
        json!(slice)["metadata"]["annotations"][skep_balancing::WEIGHTS],
        "10.0.0.1=1000,10.0.0.2=1000,10.0.0.3=500"
    );
    assert_eq!(
        json!(slice.ports),
        json!([{"name": "port-5432", "port": 8080, "protocol": "TCP"}])
    );
}

#[tokio::test]
async fn listener_sets_get_only_what_is_allowed_and_free() {
    let caches = caches();
    let listener = |protocol: &str, hostname: &str| {
        json!({
            "name": hostname,
            "port": 80,
            "protocol": protocol,
            "hostname": hostname,
        })
    };
    let spec = json!({
        "gatewayClassName": "skep",
        "listeners": [listener("HTTP", "own")],
        "allowedListeners": {"namespaces": {"from": "Same"}},
    });
    put(&caches.gateways, "b/front", json!({"spec": spec}));
    let parent = json!({"group": GROUP, "kind": "Gateway", "namespace": "b", "name": "front"});
    for (key, listeners, expected) in [
        (
            "a/stranger",
            vec![listener("HTTP", "x")],
            "NotAllowed: Accepted",
        ),
        (
            "b/1",
            vec![
                listener("TCP", "tcp"),
                listener("HTTP", "x"),
                listener("HTTP", "own"),
            ],
            "ListenersNotValid: ProtocolConflict Accepted HostnameConflict",
        ),
        (
            "b/2",
            vec![listener("HTTP", "x"), listener("HTTP", "y")],
            "ListenersNotValid: HostnameConflict Accepted",
        ),
    ] {
        put(
            &caches.sets,
            key,
            json!({"spec": {"parentRef": parent, "listeners": listeners}}),
        );
        let (namespace, name) = key.split_once('/').unwrap();
        let key = Key::ListenerSet(ObjectKey::new(namespace, name));
        caches.precedence.invalidate(&ObjectKey::new("b", "front"));
        caches.precedence.observe(&caches, &key);
        let status = status(&caches, &key);
        let accepted = |it: &Value| it["conditions"][0]["reason"].as_str().unwrap().to_owned();
        let listeners = Vec::from_iter(items(&status["listeners"]).map(accepted));
        assert_eq!(
            format!("{}: {}", accepted(&status), listeners.join(" ")),
            expected
        );
        let is_served = plan(&caches, &key, Timestamp::MAX)
            .iter()
            .any(|write| matches!(write, Write::Secret(_)));
        assert_eq!(is_served, namespace == "b");
    }
}

#[tokio::test]
async fn a_backend_with_an_invalid_tls_policy_gets_no_requests() {
    let caches = caches();
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    put(
        &caches.gateways,
        "a/front",
        json!({"spec": {"gatewayClassName": "skep", "listeners": listeners}}),
    );
    put(
        &caches.services,
        "a/web",
        json!({"spec": {"ports": [{"name": "https", "port": 443}]}}),
    );
    let rules = json!([{"backendRefs": [{"kind": "Service", "name": "web", "port": 443}]}]);
    let spec = json!({
        "parentRefs": [{"group": GROUP, "kind": "Gateway", "name": "front"}],
        "rules": rules,
    });
    let route = put_route(&caches, RouteKind::Http, "web", json!({"spec": spec}));
    let system = json!({"hostname": "web.test", "wellKnownCACertificates": "System"});
    let missing = json!({
        "hostname": "web.test",
        "caCertificateRefs": [{"kind": "ConfigMap", "name": "none"}],
    });
    for (name, section, validation, expected) in [
        (
            "1",
            None,
            &system,
            ["Accepted ResolvedRefs", "Accepted ResolvedRefs"],
        ),
        (
            "2",
            None,
            &missing,
            [
                "Conflicted InvalidCACertificateRef",
                "Accepted ResolvedRefs",
            ],
        ),
        (
            "3",
            Some("https"),
            &missing,
            [
                "NoValidCACertificate InvalidCACertificateRef",
                "Accepted InvalidCACertificateRef",
            ],
        ),
    ] {
        let targets = json!([{"kind": "Service", "name": "web", "sectionName": section}]);
        put(
            &caches.policies,
            &format!("a/{name}"),
            json!({"spec": {"targetRefs": targets, "validation": validation}}),
        );
        let policy = status(&caches, &Key::Policy(ObjectKey::new("a", name)));
        assert_eq!(
            [
                reasons(&policy["ancestors"][0]),
                reasons(&status(&caches, &route)["parents"][0])
            ],
            expected
        );
    }
}

#[test]
fn a_reference_cannot_have_the_key_of_another_object() {
    let [own, other] = [("a", "front"), ("", "a/front")]
        .map(|(namespace, name)| Key::Gateway(ObjectKey::new(namespace, name)));
    assert_eq!([own.is_valid(), other.is_valid()], [true, false]);
}

#[tokio::test]
async fn the_older_of_an_http_and_a_grpc_route_gets_a_hostname() {
    let caches = caches();
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    put(
        &caches.gateways,
        "a/front",
        json!({"spec": {"gatewayClassName": "skep", "listeners": listeners}}),
    );
    for (kind, name, hostname, expected) in [
        (RouteKind::Http, "1", "*.a.test", "Accepted"),
        (RouteKind::Grpc, "2", "x.a.test", "HostnameConflict"),
        (RouteKind::Grpc, "3", "b.test", "Accepted"),
        (RouteKind::Http, "4", "x.a.test", "Accepted"),
    ] {
        let spec = json!({
            "parentRefs": [{"group": GROUP, "kind": "Gateway", "name": "front"}],
            "hostnames": [hostname],
            "rules": [{}],
        });
        let status = status(
            &caches,
            &put_route(&caches, kind, name, json!({"spec": spec})),
        );
        assert_eq!(
            reasons(&status["parents"][0]),
            format!("{expected} ResolvedRefs")
        );
        put_route(&caches, kind, name, json!({"spec": spec, "status": status}));
    }
}
