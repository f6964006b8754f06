//! The fields and annotations of Services.

use super::*;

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
    let mut labeled = web();
    labeled.metadata.labels =
        Some([("service.kubernetes.io/headless".to_owned(), String::new())].into());
    for object in [foreign, headless, labeled, external] {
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
