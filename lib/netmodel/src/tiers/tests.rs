use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use proptest::prelude::*;
use serde_json::{Value, json};
use skep_balancing::{BACKUP, PREFER};
use skep_codec::from_value;

use super::*;
use crate::backups::BACKUP_USERS_MAX;
use crate::{
    Adjustments, Census, Model, NodeIdentity, ObjectName, Outcome, ServiceSpec, ZONE,
    weighted_round_robin,
};

fn service(name: &str, annotations: Value, more: Value) -> Service {
    let mut spec = json!({"clusterIP": "10.96.0.10", "ports": [{"port": 80}]});
    spec.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    from_value(json!({
        "metadata": {"namespace": "a", "name": name, "annotations": annotations},
        "spec": spec,
    }))
    .unwrap()
}

fn end(host: usize) -> SocketAddr {
    ([10, 42, 0, host as u8], 80).into()
}

fn endpoint(host: usize, node: usize) -> Value {
    json!({"addresses": [end(host).ip()], "nodeName": node.to_string()})
}

fn set_endpoints(model: &mut Model, service: &str, endpoints: &[Value]) -> Outcome {
    let metadata = json!({
        "namespace": "a",
        "name": service,
        "labels": {"kubernetes.io/service-name": service},
    });
    let ports = json!([{"port": 80}, {"port": 80, "protocol": "UDP"}]);
    let slice = json!({
        "metadata": metadata,
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": endpoints,
    });
    model.upsert_slice(&from_value(slice).unwrap())
}

/// The model of one node. `zones` has the zone of each node, and `nodes` the node of each backend.
fn near(prefer: &str, own: usize, zones: &[u8], nodes: &[usize]) -> Model {
    near_with_taints(prefer, own, (zones, &[]), nodes)
}

fn near_with_taints(
    prefer: &str,
    own: usize,
    (zones, tainted): (&[u8], &[usize]),
    nodes: &[usize],
) -> Model {
    let mut model = Model::new(NodeIdentity {
        name: own.to_string(),
        ..NodeIdentity::default()
    });
    model.upsert_service(&service("web", json!({PREFER: prefer}), json!({})));
    set_endpoints(
        &mut model,
        "web",
        &Vec::from_iter(
            nodes
                .iter()
                .enumerate()
                .map(|(at, node)| endpoint(at, *node)),
        ),
    );
    let mut census = Census::default();
    for (node, zone) in zones.iter().enumerate() {
        let metadata = json!({"name": node.to_string(), "labels": {ZONE: zone.to_string()}});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let taint = json!({"key": "reserved", "effect": "NoSchedule"});
        let spec = json!({"taints": Vec::from_iter(tainted.contains(&node).then_some(taint))});
        let node = json!({"metadata": metadata, "spec": spec, "status": status});
        census.upsert(&from_value(node).unwrap());
    }
    model.replace_census(Arc::new(census));
    model
}

/// Node 0, with the backends 1 and 2 on node 1, and the backups 8 here and 9 on node 1.
fn backed(spec: Value) -> Model {
    let mut model = Model::new(NodeIdentity {
        name: "0".to_owned(),
        ..NodeIdentity::default()
    });
    model.upsert_service(&service("web", json!({BACKUP: "spare"}), spec));
    set_endpoints(&mut model, "web", &[endpoint(1, 1), endpoint(2, 1)]);
    set_endpoints(&mut model, "spare", &[endpoint(8, 0), endpoint(9, 1)]);
    model
}

fn without(model: &Model, failed: &[usize]) -> ServiceSpec {
    let mut adjustments = Adjustments::default();
    failed.iter().for_each(|host| {
        adjustments.set_failure(end(*host), Some(Ejection::Refused), Duration::ZERO);
    });
    adjustments.apply(model.specs().next().unwrap(), Duration::ZERO)
}

fn active(model: &Model, failed: &[usize]) -> Vec<usize> {
    without(model, failed)
        .active()
        .map(|it| (0..256).find(|host| end(*host) == it.end()).unwrap())
        .collect()
}

fn percents(model: &Model, failed: &[usize]) -> String {
    let shares = BackendTier::shares(without(model, failed).backends);
    Vec::from_iter(
        shares
            .iter()
            .map(|(tier, share)| format!("{} {:.0}", tier.name(), share * 100.0)),
    )
    .join(", ")
}

#[test]
fn only_the_excess_spills_and_an_ejection_lowers_the_capacity() {
    let model = |own| near("zone", own, &[0, 1, 2], &[0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2]);
    assert_eq!(percents(&model(0), &[]), "zone 100, cluster 0");
    assert_eq!(percents(&model(2), &[]), "zone 82, cluster 18");
    assert_eq!(percents(&model(0), &[0]), "zone 90, cluster 10");
    assert_eq!(
        active(&model(0), &[0]),
        [1, 2, 3, 4, 5, 6, 7],
        "the third zone has no capacity to spare"
    );
    assert_eq!(percents(&model(0), &[0, 1, 2, 3]), "zone 0, cluster 100");
    assert_eq!(
        active(&model(7), &[]).len(),
        11,
        "a node that is not ready prefers nothing"
    );
    assert_eq!(
        percents(&model(0), &[4, 5, 6, 7, 8, 0]),
        "zone 67, cluster 33",
        "too many have failed"
    );
    let uneven = near(
        "node",
        0,
        &[0, 0, 1, 1],
        &[0, 1, 1, 1, 1, 2, 2, 2, 3, 3, 3, 3],
    );
    assert_eq!(percents(&uneven, &[]), "node 33, zone 33, cluster 33");
}

#[test]
fn only_nodes_that_run_clients_have_demand() {
    let shares = |own, tainted: &[usize]| {
        percents(
            &near_with_taints("zone", own, (&[0, 1, 0], tainted), &[0, 1]),
            &[],
        )
    };
    assert_eq!(shares(0, &[]), "zone 75, cluster 25");
    assert_eq!(shares(0, &[2]), "zone 100, cluster 0");
    assert_eq!(shares(1, &[2]), "zone 100, cluster 0");
    assert_eq!(shares(2, &[2]), "cluster 100");
    assert_eq!(shares(0, &[0, 1, 2]), shares(0, &[]));
}

#[test]
fn clients_outside_get_all_backends_alike() {
    let mut model = near("zone", 0, &[0, 1], &[0, 1]);
    let exposed = json!({
        "type": "NodePort",
        "externalIPs": ["192.0.2.1"],
        "ports": [{"port": 80, "nodePort": 30_080}],
    });
    model.upsert_service(&service("web", json!({PREFER: "zone"}), exposed));

    let mut lists = Vec::new();
    for spec in model.specs() {
        let frontends = Vec::from_iter(spec.frontends.iter().map(ToString::to_string));
        let weights = Vec::from_iter(spec.active().map(|it| it.weight));
        lists.push(format!("{}: {weights:?}", frontends.join(", ")));
    }
    let expected = [
        "10.96.0.10:80, 192.0.2.1:80 inside, node:30080 inside: [200]",
        "192.0.2.1:80, node:30080: [100, 100]",
    ];
    assert_eq!(lists, expected);
}

proptest! {
    #[test]
    fn loads_are_equal_and_no_more_crosses_zones_than_must(
        prefer in "node|zone",
        zones in prop::collection::vec(0_u8..3, 1..7),
        nodes in prop::collection::vec(0_usize..7, 1..20),
        tainted in prop::collection::vec(1_usize..7, 0..3),
    ) {
        let clients = Vec::from_iter((0..zones.len()).filter(|node| !tainted.contains(node)));
        let nodes = Vec::from_iter(nodes.iter().map(|node| node % zones.len()));
        let mut loads = vec![0.0; nodes.len()];
        let mut crossing = 0.0;
        for &own in &clients {
            let model = near_with_taints(&prefer, own, (&zones, &tainted), &nodes);
            let spec = model.specs().next().unwrap();
            let hosts = active(&model, &[]);
            let slots = (spec.slots().next().unwrap() as usize).max(hosts.len());
            for slot in weighted_round_robin(&Vec::from_iter(spec.active().map(|it| it.weight))).take(slots) {
                let host = hosts[usize::from(slot)];
                let share = 1.0 / (slots * clients.len()) as f64;
                loads[host] += share * nodes.len() as f64;
                crossing += if zones[nodes[host]] == zones[own] { 0.0 } else { share };
            }
        }
        prop_assert!(loads.iter().all(|load: &f64| (load - 1.0).abs() < 0.03), "{loads:?}");
        let demand = |zone| clients.iter().filter(|it| zones[**it] == zone).count() as f64 / clients.len() as f64;
        let capacity = |zone| nodes.iter().filter(|it| zones[**it] == zone).count() as f64 / nodes.len() as f64;
        let least: f64 = (0..3_u8).map(|zone| (demand(zone) - capacity(zone)).max(0.0)).sum();
        prop_assert!(crossing < least + 0.01, "{crossing} for {least}");
    }
}

#[test]
fn a_backup_serves_only_while_no_backend_is_healthy() {
    let mut model = backed(json!({}));
    assert_eq!(
        [&[][..], &[1], &[1, 2], &[1, 2, 8]].map(|it| active(&model, it)),
        [&[1, 2][..], &[2], &[8, 9], &[9]]
    );
    assert_eq!(
        active(&model, &[1, 2, 8, 9]),
        [2],
        "without a healthy backup, half stay"
    );
    let mut terminating = endpoint(1, 1);
    terminating["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    set_endpoints(&mut model, "web", &[terminating]);
    assert_eq!(active(&model, &[]), [8, 9]);
    model.defer(true);
    assert!(
        model
            .remove_slice(&ObjectName::new("a", "spare"))
            .deferred
            .contains(&ObjectName::new("a", "web"))
    );
    model.flush();
    assert_eq!(without(&model, &[]).backends.len(), 1);
}

#[test]
fn hints_and_traffic_policies_keep_their_meaning() {
    let mut model = backed(json!({}));
    let hinted = [(1, "0"), (2, "1")].map(|(host, node)| {
        json!({
            "addresses": [end(host).ip()],
            "hints": {"forNodes": [{"name": node}]},
        })
    });
    set_endpoints(&mut model, "web", &hinted);
    assert_eq!(
        [&[][..], &[1], &[1, 2]].map(|it| active(&model, it)),
        [&[1][..], &[2], &[8, 9]]
    );

    let mut model = backed(
        json!({"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local",
        "type": "LoadBalancer", "healthCheckNodePort": 30_000}),
    );
    assert!(
        without(&model, &[]).remote_only,
        "the Service has healthy backends elsewhere"
    );
    assert_eq!(
        set_endpoints(&mut model, "web", &[]).health[0]
            .1
            .unwrap()
            .local,
        1
    );
    assert_eq!(active(&model, &[]), [8]);
}

#[test]
fn an_unused_backup_keeps_no_udp_flow() {
    let mut model = backed(json!({"ports": [{"port": 80, "protocol": "UDP"}]}));
    assert_eq!(percents(&model, &[]), "cluster 100");
    set_endpoints(&mut model, "web", &[]);
    assert_eq!(percents(&model, &[]), "backup 100");
}

#[test]
fn the_first_services_by_name_share_a_backup() {
    let mut model = backed(json!({}));
    let users = (0..BACKUP_USERS_MAX).map(|it| {
        service(
            &format!("a{it}"),
            json!({BACKUP: "spare"}),
            json!({"ports": []}),
        )
    });
    let problems = Vec::from_iter(users.flat_map(|user| model.upsert_service(&user).problems));
    assert_eq!(
        Vec::from_iter(problems.iter().map(|it| it.object.name.as_str())),
        ["web"]
    );
    assert_eq!(percents(&model, &[]), "cluster 100");
    model.remove_service("a", "a0");
    assert_eq!(percents(&model, &[]), "cluster 100, backup 0");
}
