//! The limits on frontends and table entries.

use super::*;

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
    model.remove_slice(&ObjectName::new("shop", "s0-1"));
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
