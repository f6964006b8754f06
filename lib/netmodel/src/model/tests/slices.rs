//! Slices and their endpoints.

use super::*;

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
    let outcome = model.remove_slice(&ObjectName::new("shop", "web-2"));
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
    let mut remote = slice("web-2", "web", on_this_node("10.43.0.1"));
    remote.source_cluster = Some("old".into());
    remote.is_remote = true;
    let clusters = |model: &Model| {
        let backends = &model.specs().last().unwrap().backends;
        Vec::from_iter(backends.iter().map(|backend| backend.cluster))
    };

    let mut model = Model::new(node());
    model.upsert_service(&web());
    model.upsert_slice(&own);
    model.upsert_slice(&remote);
    assert_eq!(clusters(&model), [ClusterId::LOCAL, ClusterId::of("old")]);
    assert!(model.local().eq([IpAddr::from([10, 42, 0, 1])]));

    model.remove_slice(&own.name());
    assert_eq!(clusters(&model), [ClusterId::of("old")]);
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
        local(&model.remove_slice(&ObjectName::new("shop", "web-1"))),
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
                walked.remove_slice(&ObjectName::new("shop", &name));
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
