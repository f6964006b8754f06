use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::slice::ClusterId;

fn node() -> NodeIdentity {
    NodeIdentity {
        name: "here".to_owned(),
        zone: Some("a".to_owned()),
        addresses: own_addresses(),
        dns_addresses: vec![[10, 96, 0, 53].into()],
    }
}

fn own_addresses() -> Vec<IpAddr> {
    ["127.0.0.1", "::1", "192.0.2.1", "fd00::1"]
        .map(|text| text.parse().unwrap())
        .to_vec()
}

fn service(spec: Value) -> Service {
    skep_codec::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))
        .unwrap()
}

fn web() -> Service {
    service(json!({
        "type": "NodePort", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"],
        "ports": [
            {"name": "http", "port": 80, "nodePort": 30080},
            {"name": "dns", "port": 53, "protocol": "UDP"},
        ],
    }))
}

fn slice(name: &str, service: &str, endpoints: Value) -> Slice {
    slice_of_type("IPv4", name, service, endpoints)
}

fn slice_of_type(address_type: &str, name: &str, service: &str, endpoints: Value) -> Slice {
    skep_codec::from_value(json!({
        "metadata": {
            "namespace": "shop",
            "name": name,
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": address_type,
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": endpoints,
    }))
    .unwrap()
}

fn text(outcome: &Outcome) -> Vec<String> {
    assert_eq!(outcome.problems, []);
    outcome.changes.iter().map(ToString::to_string).collect()
}

const DNS_SET: &str = "set shop/web:dns UDP at 10.96.0.10:53 to";

#[test]
fn service_and_slice_meet_in_any_order() {
    let endpoints = json!([
        {"addresses": ["10.42.0.7"]},
        {"addresses": ["10.42.0.5"], "conditions": {"ready": true}},
    ]);
    let http =
        "set shop/web:http TCP at 10.96.0.10:80 node:30080 to [10.42.0.5:8080] [10.42.0.7:8080]";
    let mut first = Model::new(node());
    assert_eq!(
        text(&first.upsert_slice(&slice("web-1", "web", endpoints.clone()))),
        Vec::<String>::new()
    );
    assert_eq!(text(&first.upsert_service(&web())), [DNS_SET, http]);
    let mut second = Model::new(node());
    second.upsert_service(&web());
    assert_eq!(
        text(&second.upsert_slice(&slice("web-1", "web", endpoints.clone()))),
        [http]
    );
    assert_eq!(
        text(&second.upsert_slice(&slice("web-1", "web", endpoints))),
        Vec::<String>::new()
    );
    assert!(first.specs().eq(second.specs()));
    assert_eq!(
        text(&second.remove_service("shop", "web")),
        ["remove shop/web:dns", "remove shop/web:http"]
    );
}

#[test]
fn conditions_select_the_backends() {
    let endpoints = json!([
        {
            "addresses": ["10.42.0.1"],
            "conditions": {"ready": false, "serving": true, "terminating": true},
        },
        {
            "addresses": ["10.42.0.2"],
            "conditions": {"ready": false, "serving": false, "terminating": true},
        },
        {"addresses": ["10.42.0.3"], "conditions": {"ready": false}},
        {"addresses": ["10.42.0.4"], "conditions": {}},
    ]);
    let mut model = Model::new(node());
    model.upsert_service(&web());
    let outcome = model.upsert_slice(&slice("web-1", "web", endpoints));
    assert_eq!(
        text(&outcome),
        [
            "set shop/web:http TCP at 10.96.0.10:80 node:30080 to [10.42.0.4:8080] [10.42.0.1:8080 terminating]"
        ]
    );
}

#[test]
fn an_endpoint_in_two_slices_counts_once_in_its_best_state() {
    let old =
        json!([{"addresses": ["10.42.0.1"], "conditions": {"ready": false, "terminating": true}}]);
    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.upsert_slice(&slice("web-1", "web", old));
    let outcome = model.upsert_slice(&slice(
        "web-2",
        "web",
        json!([{"addresses": ["10.42.0.1"]}]),
    ));
    assert_eq!(
        text(&outcome),
        ["set shop/web:http TCP at 10.96.0.10:80 node:30080 to [10.42.0.1:8080]"]
    );
    let outcome = model.remove_slice(&Origin::local("shop", "web-2"));
    assert_eq!(
        text(&outcome),
        ["set shop/web:http TCP at 10.96.0.10:80 node:30080 to [10.42.0.1:8080 terminating]"]
    );
}

#[test]
fn only_first_addresses_of_ip_slices_are_backends() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    let several = json!([{"addresses": ["10.42.0.1", "10.42.0.2"]}]);
    model.upsert_slice(&slice("web-1", "web", several));
    let name = json!([{"addresses": ["10.42.0.3"]}]);
    model.upsert_slice(&slice_of_type("FQDN", "web-2", "web", name));

    let backends = &model.specs().last().unwrap().backends;
    assert_eq!(*backends, [Backend::active([10, 42, 0, 1].into(), 8080)]);
}

#[test]
fn a_slice_of_another_cluster_keeps_its_origin_and_is_never_local() {
    let on_this_node = |address: &str| json!([{"addresses": [address], "nodeName": "here"}]);
    let own = slice("web-1", "web", on_this_node("10.42.0.1"));
    let mut remote = slice("web-1", "web", on_this_node("10.43.0.1"));
    remote.cluster = ClusterId(1);
    let clusters = |model: &Model| {
        let backends = &model.specs().last().unwrap().backends;
        Vec::from_iter(backends.iter().map(|backend| backend.cluster))
    };

    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.upsert_slice(&own);
    model.upsert_slice(&remote);
    assert_eq!(clusters(&model), [ClusterId::LOCAL, ClusterId(1)]);
    assert!(model.local().eq([IpAddr::from([10, 42, 0, 1])]));

    model.remove_slice(&own.origin());
    assert_eq!(clusters(&model), [ClusterId(1)]);
}

#[test]
fn a_relabeled_slice_leaves_its_former_service() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.upsert_slice(&slice(
        "web-1",
        "web",
        json!([{"addresses": ["10.42.0.1"]}]),
    ));
    let outcome = model.upsert_slice(&slice(
        "web-1",
        "other",
        json!([{"addresses": ["10.42.0.1"]}]),
    ));
    assert_eq!(
        text(&outcome),
        ["set shop/web:http TCP at 10.96.0.10:80 node:30080 to"]
    );
}

#[test]
fn headless_external_and_foreign_services_have_no_tables() {
    let mut foreign = web();
    let labels = [(
        "service.kubernetes.io/service-proxy-name".to_owned(),
        "other".to_owned(),
    )];
    foreign.metadata.labels = Some(labels.into());
    let headless =
        service(json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": [{"port": 80}]}));
    let external = service(
        json!({"type": "ExternalName", "externalName": "a.example", "ports": [{"port": 80}]}),
    );
    let mut labelled = web();
    labelled.metadata.labels =
        Some([("service.kubernetes.io/headless".to_owned(), String::new())].into());
    for object in [foreign, headless, labelled, external] {
        let mut model = Model::new(node());
        assert_eq!(text(&model.upsert_service(&object)), Vec::<String>::new());
        model.upsert_service(&web());
        assert_eq!(
            text(&model.upsert_service(&object)),
            ["remove shop/web:dns", "remove shop/web:http"]
        );
    }
}

#[test]
fn the_node_dns_server_yields_to_a_service_with_a_selector() {
    let mut model = Model::new(node());
    let mut dns = json!({"clusterIP": "10.96.0.53", "ports": [{"port": 53, "protocol": "UDP"}]});
    assert_eq!(
        text(&model.upsert_service(&service(dns.clone()))),
        Vec::<String>::new()
    );
    dns["selector"] = json!({"k8s-app": "kube-dns"});
    assert_eq!(
        text(&model.upsert_service(&service(dns))),
        ["set shop/web UDP at 10.96.0.53:53 to"]
    );
}

#[test]
fn an_unnamed_port_goes_by_the_services_name() {
    let mut model = Model::new(node());
    let object = service(
        json!({"clusterIP": "10.96.0.9", "ports": [{"port": 80}], "sessionAffinity": "ClientIP"}),
    );
    assert_eq!(
        text(&model.upsert_service(&object)),
        ["set shop/web TCP at 10.96.0.9:80 to"]
    );
    assert_eq!(model.specs().next().unwrap().affinity_timeout_s, 10_800);
}

#[test]
fn unusable_fields_are_named_and_the_rest_is_served() {
    let mut model = Model::new(node());
    let object = service(json!({
        "clusterIPs": ["10.96.0.9", "ten"],
        "ports": [
            {"name": "a", "port": 80, "nodePort": 99999},
            {"name": "b", "port": 0},
            {"name": "c", "port": 1, "protocol": "DCCP"},
        ],
    }));
    let outcome = model.upsert_service(&object);
    let problems: Vec<String> = outcome.problems.iter().map(ToString::to_string).collect();
    assert_eq!(
        problems,
        [
            r#"Service shop/web: spec.clusterIPs[1]: invalid value "ten""#,
            r#"Service shop/web: spec.ports[0].nodePort: invalid value "99999""#,
            r#"Service shop/web: spec.ports[1].port: invalid value "0""#,
            r#"Service shop/web: spec.ports[2].protocol: invalid value "DCCP""#,
        ]
    );
    assert_eq!(outcome.changes.len(), 1);
    let outcome = model.upsert_slice(&slice(
        "s",
        "web",
        json!([{"addresses": ["nowhere"]}, {"addresses": []}]),
    ));
    assert_eq!(outcome.problems[0].field, "endpoints[0].addresses[0]");
    let nameless = Service::default();
    assert_eq!(
        model.upsert_service(&nameless).problems[0].field,
        "metadata.namespace"
    );
}

#[test]
fn annotations_override_the_defaults() {
    let mut model = Model::new(node());
    let mut annotated = |algorithm: &str, removed: &str| {
        let mut object = web();
        let texts = [
            ("service.skep.io/lb-algorithm", algorithm),
            ("service.skep.io/removed-backends", removed),
        ];
        object.metadata.annotations = Some(
            texts
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
        );
        let problems: Vec<String> = model
            .upsert_service(&object)
            .problems
            .iter()
            .map(ToString::to_string)
            .collect();
        let spec = model.specs().next().unwrap();
        (
            spec.options.algorithm.is_hashed(),
            spec.options.reset,
            problems,
        )
    };
    assert_eq!(annotated("random", "keep"), (false, false, vec![]));
    assert_eq!(annotated("maglev", "reset"), (true, true, vec![]));
    let (maglev, reset, problems) = annotated("drop", "drop");
    let expected = r#"Service shop/web: metadata.annotations[service.skep.io/removed-backends]: invalid value "drop": must be one of keep, reset"#;
    assert_eq!(
        (maglev, reset, problems.len(), problems[1].as_str()),
        (false, false, 2, expected)
    );
}

#[test]
fn weights_come_from_the_slice() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    let mut weighted = |weights: &str| {
        let mut slice = slice(
            "web-1",
            "web",
            json!([{"addresses": ["10.42.0.1"]}, {"addresses": ["10.42.0.2"]}]),
        );
        slice.set_endpoints(slice.endpoints().to_vec(), weights);
        let problems = model.upsert_slice(&slice).problems.len();
        let spec = model.specs().last().unwrap();
        (
            spec.backends
                .iter()
                .map(|backend| backend.weight)
                .collect::<Vec<_>>(),
            spec.slots().max(),
            problems,
        )
    };
    assert_eq!(
        weighted("10.42.0.2=300,10.9.9.9=1"),
        (vec![100, 300], Some(4), 0)
    );
    assert_eq!(
        weighted("10.42.0.1=7,10.42.0.2=7"),
        (vec![7, 7], Some(0), 0),
        "equal weights need no table"
    );
    assert_eq!(
        weighted("10.42.0.1=1,10.42.0.2=1000"),
        (vec![1, 1_000], Some(251), 0)
    );
    assert_eq!(weighted("10.42.0.2=0"), (vec![100, 100], Some(0), 1));
}

#[test]
fn a_fresh_list_removes_what_is_no_longer_there() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.upsert_slice(&slice(
        "web-1",
        "web",
        json!([{"addresses": ["10.42.0.1"]}]),
    ));
    let outcome = model.retain_slices(&[]);
    assert_eq!(
        text(&outcome),
        ["set shop/web:http TCP at 10.96.0.10:80 node:30080 to"]
    );
    assert_eq!(
        text(&model.retain_services(&[ObjectName::new("shop", "web")])),
        Vec::<String>::new()
    );
    assert_eq!(model.retain_services(&[]).changes.len(), 2);
    assert_eq!(model.specs().count(), 0);
}

proptest! {
    /// The result depends only on the last state of each object.
    #[test]
    fn only_the_last_state_matters(steps in prop::collection::vec((0u8..3, 0u8..4, prop::collection::vec(1u8..20, 0..5)), 0..30)) {
        let services = ["a", "b", "c"];
        let mut walked = Model::new(node());
        let mut last: BTreeMap<String, Slice> = BTreeMap::new();
        for name in services {
            let mut object = web();
            object.metadata.name = Some(name.to_owned());
            walked.upsert_service(&object);
        }
        for (service, number, hosts) in steps {
            let name = format!("slice-{number}");
            if hosts.is_empty() {
                walked.remove_slice(&Origin::local("shop", &name));
                last.remove(&name);
                continue;
            }
            let endpoints = hosts.iter().map(|host| json!({
                "addresses": [format!("10.42.0.{host}")],
            })).collect();
            let object = slice(&name, services[usize::from(service)], Value::Array(endpoints));
            walked.upsert_slice(&object);
            last.insert(name, object);
        }
        let mut direct = Model::new(node());
        for object in last.values() {
            direct.upsert_slice(object);
        }
        for name in services {
            let mut object = web();
            object.metadata.name = Some(name.to_owned());
            direct.upsert_service(&object);
        }
        prop_assert!(walked.specs().eq(direct.specs()));
    }
}

#[test]
fn a_local_traffic_policy_makes_two_lists() {
    let mut model = Model::new(node());
    model.upsert_slice(&slice(
        "web-1",
        "web",
        json!([
            {"addresses": ["10.42.0.1"], "nodeName": "here"},
            {"addresses": ["10.42.1.1"], "nodeName": "there"},
        ]),
    ));
    let web = |internal: &str, external: &str| {
        service(json!({
            "type": "LoadBalancer", "clusterIP": "10.96.0.10", "externalIPs": ["192.0.2.9"],
            "internalTrafficPolicy": internal, "externalTrafficPolicy": external,
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}],
        }))
    };
    let all = "[10.42.0.1:8080] [10.42.1.1:8080]";
    assert_eq!(
        text(&model.upsert_service(&web("Cluster", "Cluster"))),
        [format!(
            "set shop/web:http TCP at 10.96.0.10:80 192.0.2.9:80 node:30080 to {all}"
        )]
    );
    assert_eq!(
        text(&model.upsert_service(&web("Cluster", "Local"))),
        [
            format!(
                "set shop/web:http TCP at 10.96.0.10:80 192.0.2.9:80 inside node:30080 inside to {all}"
            ),
            "set shop/web:http (external) TCP at 192.0.2.9:80 node:30080 to [10.42.0.1:8080]"
                .to_owned(),
        ]
    );
    assert_eq!(
        text(&model.upsert_service(&web("Local", "Local"))),
        [
            format!("set shop/web:http TCP at 192.0.2.9:80 inside node:30080 inside to {all}"),
            "set shop/web:http (external) TCP at 10.96.0.10:80 192.0.2.9:80 node:30080 to \
             [10.42.0.1:8080]"
                .to_owned(),
        ]
    );
    let others = "192.0.2.9:80 192.0.2.9:80 inside node:30080 node:30080 inside";
    assert_eq!(
        text(&model.upsert_service(&web("Local", "Cluster"))),
        [
            "set shop/web:http TCP at 10.96.0.10:80 to [10.42.0.1:8080]".to_owned(),
            format!("set shop/web:http (external) TCP at {others} to {all}"),
        ]
    );
    assert_eq!(
        text(&model.upsert_service(&web("Cluster", "Cluster")))[0],
        "remove shop/web:http (external)"
    );
}

#[test]
fn hints_apply_if_complete_and_one_is_local() {
    let endpoint = |host: u8, zone: &str| {
        json!({
            "addresses": [format!("10.42.0.{host}")],
            "hints": {"forZones": [{"name": zone}]},
        })
    };
    let listed = |endpoints: Value| {
        let mut model = Model::new(node());
        model.upsert_service(&web());
        text(&model.upsert_slice(&slice("web-1", "web", endpoints)))
            .concat()
            .split(" to ")
            .nth(1)
            .unwrap()
            .to_owned()
    };
    assert_eq!(
        listed(json!([endpoint(1, "a"), endpoint(2, "b")])),
        "[10.42.0.1:8080]"
    );
    assert_eq!(
        listed(json!([endpoint(1, "b"), endpoint(2, "b")])),
        "[10.42.0.1:8080] [10.42.0.2:8080]"
    );
    let bare = json!({"addresses": ["10.42.0.3"]});
    assert_eq!(
        listed(json!([endpoint(1, "a"), bare])),
        "[10.42.0.1:8080] [10.42.0.3:8080]"
    );

    let mut model = Model::new(node());
    let unready = json!({"addresses": ["10.42.0.3"], "conditions": {"ready": false}});
    model.upsert_service(&web());
    model.upsert_slice(&slice(
        "web-1",
        "web",
        json!([unready, endpoint(1, "a"), endpoint(2, "b")]),
    ));
    assert!(
        text(&model.replace_zone(Some("b".to_owned())))
            .concat()
            .ends_with(" to [10.42.0.2:8080]")
    );
    assert!(
        text(&model.replace_zone(None))
            .concat()
            .ends_with(" to [10.42.0.1:8080] [10.42.0.2:8080]")
    );
}

fn balanced(more: &Value) -> Service {
    let mut object = json!({
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.10",
            "ports": [{"name": "http", "port": 80}],
        },
        "status": {
            "loadBalancer": {
                "ingress": [{"ip": "192.0.2.7"}, {"ip": "192.0.2.8", "ipMode": "Proxy"}],
            },
        },
    });
    for (key, value) in more.as_object().unwrap() {
        object["spec"][key] = value.clone();
    }
    skep_codec::from_value(object).unwrap()
}

#[test]
fn addresses_of_a_load_balancer_are_served_to_the_ranges_that_it_names() {
    let web = |ranges: Value| balanced(&json!({"loadBalancerSourceRanges": ranges}));
    let mut model = Model::new(node());
    let set = "set shop/web:http TCP at 10.96.0.10:80 192.0.2.7:80 to";
    for open in [
        json!([]),
        json!(["0.0.0.0/0"]),
        json!(["0.0.0.0/0", "::/0"]),
    ] {
        model.upsert_service(&web(open));
        let spec = model.specs().next().unwrap();
        assert_eq!(
            (
                Change::Set(Arc::clone(spec)).to_string().as_str(),
                spec.sources.len()
            ),
            (set, 0)
        );
    }
    assert_eq!(
        text(&model.upsert_service(&web(json!(["192.0.2.9/24", "2001:db8::/32"])))),
        [set]
    );
    assert_eq!(
        model.specs().next().unwrap().sources,
        ["192.0.2.0/24".parse::<ipnet::IpNet>().unwrap()]
    );
    let closed = model.upsert_service(&web(json!(["192.0.2.0/24", "home"])));
    assert_eq!(closed.problems[0].field, "spec.loadBalancerSourceRanges[1]");
    assert_eq!(
        closed.changes[0].to_string(),
        "set shop/web:http TCP at 10.96.0.10:80 to"
    );
}

#[test]
fn each_family_of_a_service_has_a_list() {
    let mut model = Model::new(node());
    model.upsert_service(&service(json!({
        "type": "NodePort",
        "clusterIP": "10.96.0.10",
        "clusterIPs": ["10.96.0.10", "fd00:96::10"],
        "externalIPs": ["192.0.2.9", "2001:db8::9"],
        "ports": [{"name": "http", "port": 80, "nodePort": 30080}],
    })));
    model.upsert_slice(&slice(
        "web-4",
        "web",
        json!([{"addresses": ["10.42.0.5"]}]),
    ));
    let six = slice_of_type(
        "IPv6",
        "web-6",
        "web",
        json!([{"addresses": ["fd00:42::5"]}]),
    );
    assert_eq!(
        text(&model.upsert_slice(&six)),
        [
            "set shop/web:http (IPv6) TCP at [fd00:96::10]:80 [2001:db8::9]:80 node:30080 to [[fd00:42::5]:8080]"
        ]
    );
    let specs: Vec<String> = model
        .specs()
        .map(|spec| Change::Set(Arc::clone(spec)).to_string())
        .collect();
    assert_eq!(
        specs[0],
        "set shop/web:http TCP at 10.96.0.10:80 192.0.2.9:80 node:30080 to [10.42.0.5:8080]"
    );
}

#[test]
fn the_health_check_reports_local_backends() {
    let mut model = Model::new(node());
    let local = json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30_999});
    let told = |outcome: &Outcome| {
        outcome
            .health
            .iter()
            .map(|(_, check)| check.map(|one| (one.port, one.local)))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        told(&model.upsert_service(&balanced(&local))),
        [Some((30_999, 0))]
    );
    let endpoint =
        |host: u8, node: &str| json!({"addresses": [format!("10.42.0.{host}")], "nodeName": node});
    let there = model.upsert_slice(&slice("a", "web", json!([endpoint(1, "there")])));
    assert_eq!(told(&there), []);
    let outside = model.specs().find(|spec| spec.name.external).unwrap();
    assert!(outside.remote_only && outside.backends.is_empty());
    let both = model.upsert_slice(&slice(
        "b",
        "web",
        json!([endpoint(2, "here"), endpoint(3, "here")]),
    ));
    assert_eq!(told(&both), [Some((30_999, 2))]);
    assert!(model.specs().all(|spec| !spec.remote_only));
    assert_eq!(told(&model.upsert_service(&balanced(&json!({})))), [None]);
}

fn pod_with(addresses: &[&str], ports: &[(Option<&str>, u16, &str)]) -> HostPorts {
    let port = |&(host_ip, host_port, protocol): &(Option<&str>, u16, &str)| crate::HostPort {
        host_ip: host_ip.map(|text| text.parse().unwrap()),
        host_port,
        container_port: 80,
        protocol: protocol.to_owned(),
    };
    HostPorts {
        pod: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        ports: ports.iter().map(port).collect(),
    }
}

#[test]
fn host_ports_stand_beside_services() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    let one = ObjectName::new("shop", "web");
    let both = pod_with(&["10.42.0.5", "fd00:42::5"], &[(None, 8080, "TCP")]);
    let first = BTreeMap::from([(one.clone(), both)]);
    assert_eq!(
        text(&model.replace_host_ports(&first)),
        [
            "set shop/pod/web:8080-tcp TCP at 127.0.0.1:8080 192.0.2.1:8080 to [10.42.0.5:80]",
            "set shop/pod/web:8080-tcp (IPv6) TCP at [::1]:8080 [fd00::1]:8080 to [[fd00:42::5]:80]",
        ]
    );
    assert_eq!(
        text(&model.replace_host_ports(&first)),
        Vec::<String>::new()
    );
    let at = pod_with(
        &["10.42.0.6"],
        &[
            (Some("127.0.0.1"), 53, "udp"),
            (Some("192.0.2.1"), 53, "udp"),
        ],
    );
    assert_eq!(
        text(&model.replace_host_ports(&BTreeMap::from([(one, at)]))),
        [
            "remove shop/pod/web:8080-tcp",
            "remove shop/pod/web:8080-tcp (IPv6)",
            "set shop/pod/web:53-udp@127.0.0.1 UDP at 127.0.0.1:53 to [10.42.0.6:80]",
            "set shop/pod/web:53-udp@192.0.2.1 UDP at 192.0.2.1:53 to [10.42.0.6:80]",
        ]
    );
    assert_eq!(model.replace_host_ports(&BTreeMap::new()).changes.len(), 2);
    assert_eq!(model.specs().count(), 2, "the Service stays");
}

#[test]
fn sctp_is_served_for_services_and_host_ports() {
    let mut model = Model::new(node());
    let ports = json!([{"name": "http", "port": 80, "protocol": "SCTP"}]);
    model.upsert_service(&service(
        json!({"clusterIPs": ["10.96.0.9"], "ports": ports}),
    ));
    let mut endpoints = slice("web-1", "web", json!([{"addresses": ["10.42.0.7"]}]));
    endpoints.set_ports([(Some("http"), Some("SCTP"), Some(8080))].into_iter());
    assert_eq!(
        text(&model.upsert_slice(&endpoints)),
        ["set shop/web:http SCTP at 10.96.0.9:80 to [10.42.0.7:8080]"]
    );
    let pod = pod_with(&["10.42.0.5"], &[(Some("192.0.2.1"), 81, "sctp")]);
    assert_eq!(
        text(&model.replace_host_ports(&BTreeMap::from([(ObjectName::new("a", "b"), pod)]))),
        ["set a/pod/b:81-sctp@192.0.2.1 SCTP at 192.0.2.1:81 to [10.42.0.5:80]"]
    );
}

#[test]
fn invalid_host_ports_are_reported() {
    let mut model = Model::new(node());
    let odd = pod_with(
        &["10.42.0.5"],
        &[
            (Some("198.51.100.9"), 80, "tcp"),
            (None, 81, "dccp"),
            (Some("::1"), 82, "tcp"),
        ],
    );
    let outcome = model.replace_host_ports(&BTreeMap::from([(ObjectName::new("a", "b"), odd)]));
    assert_eq!(
        outcome.changes,
        [],
        "a pod without IPv6 has nothing to answer at ::1"
    );
    let told: Vec<String> = outcome.problems.iter().map(ToString::to_string).collect();
    assert_eq!(
        told,
        [
            "Pod a/b: host ports[0].hostIP: invalid value \"198.51.100.9\"",
            "Pod a/b: host ports[1].protocol: invalid value \"dccp\"",
        ]
    );
}

#[test]
fn local_addresses_are_reported_once() {
    let local = |outcome: &Outcome| outcome.local.clone();
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let here = |addresses: &[&str]| {
        let endpoints: Vec<Value> = addresses
            .iter()
            .map(|address| json!({"addresses": [address], "nodeName": "here"}))
            .collect();
        json!(endpoints)
    };
    let mut model = Model::new(node());
    let five = ip("10.42.0.5");
    let six = ip("10.42.0.6");
    assert_eq!(
        local(&model.upsert_slice(&slice("web-1", "web", here(&["10.42.0.5"])))),
        [(five, true)]
    );
    assert_eq!(
        local(&model.upsert_slice(&slice("web-2", "web", here(&["10.42.0.5"])))),
        []
    );
    let moved = model.upsert_slice(&slice("web-1", "web", here(&["10.42.0.5", "10.42.0.6"])));
    assert_eq!(
        local(&moved),
        [(six, true)],
        "the one that stays is not told again"
    );
    assert_eq!(model.local().collect::<Vec<_>>(), [five, six]);
    assert_eq!(
        local(&model.remove_slice(&Origin::local("shop", "web-1"))),
        [(six, false)],
        "the other is in the second slice"
    );
    let elsewhere = json!([{"addresses": ["10.42.0.5"], "nodeName": "there"}]);
    assert_eq!(
        local(&model.upsert_slice(&slice("web-2", "web", elsewhere))),
        [(five, false)]
    );
    assert_eq!(model.local().count(), 0);
}

/// A Service of a namespace with a number of ports, and more fields of its spec.
fn wide(namespace: &str, name: &str, ports: usize, mut spec: Value) -> Service {
    spec["clusterIP"] = json!("10.96.0.10");
    spec["ports"] = (1..=ports)
        .map(|port| json!({"name": format!("p{port}"), "port": port}))
        .collect();
    skep_codec::from_value(
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
    )
    .unwrap()
}

fn addresses(len: usize) -> impl Iterator<Item = String> {
    (0..len as u32).map(|number| std::net::Ipv4Addr::from(0xc612_0000 + number).to_string())
}

fn frontends(model: &Model) -> usize {
    model.specs().map(|spec| spec.frontends.len()).sum()
}

#[test]
fn too_many_frontends_or_source_ranges_close_only_the_external_addresses() {
    let mut model = Model::new(node());
    let most = crate::service::SERVICE_FRONTENDS_MAX / 2;
    let external = |len| {
        wide(
            "shop",
            "web",
            2,
            json!({"externalIPs": addresses(len).collect::<Vec<_>>()}),
        )
    };
    assert_eq!(model.upsert_service(&external(most)).problems, []);
    assert_eq!(frontends(&model), 2 * most + 2);
    let problems = model.upsert_service(&external(most + 1)).problems;
    assert!(
        problems[0].to_string().contains("spec.externalIPs"),
        "{problems:?}"
    );
    assert_eq!(frontends(&model), 2);

    let balanced = |len| {
        let ranges: Vec<String> = addresses(len)
            .map(|address| format!("{address}/32"))
            .collect();
        let status = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}});
        let service = wide(
            "shop",
            "web",
            2,
            json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges}),
        );
        Service {
            status: skep_codec::from_value(status).unwrap(),
            ..service
        }
    };
    assert_eq!(model.upsert_service(&balanced(most)).problems, []);
    assert_eq!(frontends(&model), 4);
    assert_eq!(
        model.upsert_service(&balanced(most + 1)).problems[0].field,
        "spec.loadBalancerSourceRanges"
    );
    assert_eq!(
        frontends(&model),
        2,
        "the load balancer's address is closed, not open to everyone"
    );
}

#[test]
fn a_namespace_that_exceeds_its_entries_loses_its_largest_service_until_there_is_room() {
    let mut model = Model::new(node());
    let names = |model: &Model| {
        model
            .specs()
            .map(|spec| spec.name.service.to_string())
            .collect::<BTreeSet<_>>()
    };
    // Each has 2 ports at this many addresses, and together they are exactly at the limit.
    let each = 8_192;
    let fitting = NAMESPACE_SERVICE_ENTRIES_MAX as usize / (2 * each * FRONTEND_ENTRIES);
    for number in 0..fitting {
        let spec = json!({
            "externalIPs": addresses(
                (number + 1) * each - 1
            ).skip(number * each).collect::<Vec<_>>(),
        });
        assert_eq!(
            model
                .upsert_service(&wide("shop", &format!("s{number}"), 2, spec))
                .problems,
            []
        );
    }
    assert_eq!(
        model
            .upsert_service(&wide("other", "web", 1, json!({})))
            .problems,
        []
    );
    let all = names(&model);
    let last = format!("shop/s{}", fitting - 1);

    let problems = model
        .upsert_service(&wide("shop", "small", 1, json!({})))
        .problems;
    assert_eq!(
        problems
            .iter()
            .map(|problem| problem.object.to_string())
            .collect::<Vec<_>>(),
        [last.as_str()]
    );
    assert!(names(&model).contains("shop/small") && names(&model).contains("other/web"));
    assert!(!names(&model).contains(&last));
    model.remove_service("shop", "small");
    assert_eq!(names(&model), all);

    // One backend is one entry too many.
    let mut backend = slice("s0-1", "s0", json!([{"addresses": ["10.42.0.7"]}]));
    backend.set_ports([(Some("p1"), None, Some(8080))].into_iter());
    assert_eq!(model.upsert_slice(&backend).problems[0].object.name, "s0");
    model.remove_slice(&Origin::local("shop", "s0-1"));
    assert_eq!(names(&model), all);
}

#[test]
fn maglev_tables_count_as_entries() {
    let mut service = web();
    let mut model = Model::new(node());
    let endpoints: Value = addresses(1_000)
        .map(|address| json!({"addresses": [address]}))
        .collect();
    model.upsert_slice(&slice("web-1", "web", endpoints));
    let mut size = |service: &Service| {
        model.upsert_service(service);
        let name = ObjectName::new("shop", "web");
        entries(&model.services[&name], model.slices[&name].iter())
    };
    let plain = size(&service);
    service.metadata.annotations = Some(
        [(
            "service.skep.io/lb-algorithm".to_owned(),
            "maglev".to_owned(),
        )]
        .into(),
    );
    assert_eq!(
        size(&service) - plain,
        u64::from(crate::maglev_size(1_000).div_ceil(4))
    );
}

#[test]
fn deferred_changes_are_computed_once() {
    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.defer(true);
    for (name, address) in [("web-1", "10.42.0.5"), ("web-2", "10.42.0.7")] {
        assert_eq!(
            model
                .upsert_slice(&slice(name, "web", json!([{"addresses": [address]}])))
                .changes,
            []
        );
    }
    let http =
        "set shop/web:http TCP at 10.96.0.10:80 node:30080 to [10.42.0.5:8080] [10.42.0.7:8080]";
    assert_eq!(text(&model.flush()), [http]);
    assert_eq!(model.flush(), Outcome::default());
}

/// A Service of the year `2000 + age` with port 80, an external IP and a load balancer's address.
fn claimant(name: &str, age: u8, [cluster, external, balancer]: [&str; 3]) -> Service {
    let metadata = json!({
        "namespace": "shop",
        "name": name,
        "creationTimestamp": format!("20{age:02}-01-01T00:00:00Z"),
    });
    let listed = |ip: &str| Vec::from_iter((!ip.is_empty()).then(|| ip.to_owned()));
    let spec = json!({
        "type": "LoadBalancer",
        "clusterIP": cluster,
        "externalIPs": listed(external),
        "ports": [{"port": 80}],
    });
    let ingress: Vec<Value> = listed(balancer)
        .iter()
        .map(|ip| json!({"ip": ip}))
        .collect();
    skep_codec::from_value(json!({
        "metadata": metadata,
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    }))
    .unwrap()
}

proptest! {
    #[test]
    fn a_contested_address_goes_by_precedence_and_passes_on(order in Just([0, 1, 2, 3]).prop_shuffle(), defer: bool) {
        let address = "192.0.2.1";
        let best_first = [
            claimant("z-cluster", 9, [address, "", ""]),
            claimant("y-balancer", 8, ["10.96.0.2", "", address]),
            claimant("x-older", 1, ["10.96.0.3", address, ""]),
            claimant("a-newer", 2, ["10.96.0.4", address, ""]),
        ];
        let port = crate::HostPort { host_ip: None, host_port: 80, container_port: 80, protocol: "tcp".to_owned() };
        let ports = HostPorts { pod: vec![[10, 42, 0, 1].into()], ports: vec![port] };
        let mut model = Model::new(node());
        let mut changes = model.replace_host_ports(&[(ObjectName::new("shop", "p"), ports)].into()).changes;
        model.defer(defer);
        order.iter().for_each(|index| changes.extend(model.upsert_service(&best_first[*index]).changes));
        changes.extend(model.flush().changes);
        for expected in ["z-cluster", "y-balancer", "x-older", "a-newer", "pod/p"] {
            // The last change of each port is what the kernel gets.
            let last: BTreeMap<&PortName, &Change> = changes.iter().map(|change| (change.name(), change)).collect();
            let holders = last.iter().filter(|(_, change)| change.to_string().contains("192.0.2.1:80"));
            prop_assert_eq!(holders.map(|(name, _)| name.service.name.as_str()).collect::<Vec<_>>(), [expected]);
            if expected != "pod/p" {
                changes.extend(model.remove_service("shop", expected).changes);
            }
        }
    }
}

#[test]
fn an_address_conflict_is_reported() {
    let mut model = Model::new(node());
    model.upsert_service(&claimant("first", 1, ["10.96.0.1", "198.51.100.1", ""]));
    let outcome = model.upsert_service(&claimant("second", 2, ["10.96.0.2", "198.51.100.1", ""]));
    let problems: Vec<_> = outcome
        .problems
        .iter()
        .map(|it| (it.object.name.as_str(), &it.cause))
        .collect();
    assert_eq!(
        problems,
        [("second", &Cause::Taken("198.51.100.1:80/TCP".to_owned()))]
    );
}

#[test]
fn a_service_beyond_its_own_limit_is_not_served() {
    let mut model = Model::new(node());
    let most = SERVICE_ENTRIES_MAX as usize / FRONTEND_ENTRIES;
    for (ports, served) in [(most + 1, 0), (most, most)] {
        let outcome = model.upsert_service(&wide("shop", "web", ports as _, json!({})));
        assert_eq!(
            (outcome.problems.is_empty(), frontends(&model)),
            (served > 0, served)
        );
    }
}

#[test]
fn a_deferred_service_gives_up_its_address_when_another_gets_it() {
    for [old, new] in [
        [["10.96.0.1", "", ""]; 2],
        ["10.96.0.1", "10.96.0.2"].map(|ip| [ip, "198.51.100.1", ""]),
    ] {
        let mut model = Model::new(node());
        model.upsert_service(&claimant("old", 2, old));
        model.defer(true);
        model.remove_service("shop", "old");
        let deferred = model.upsert_service(&claimant("new", 1, new)).deferred;
        assert_eq!(
            text(&model.flush_service(&deferred[0]))[1],
            "remove shop/old"
        );
        assert!(model.deferred.is_empty() && model.outdated.is_empty());
    }
}
