//! Traffic policies, topology hints and health checks.

use super::*;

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
