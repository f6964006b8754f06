use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::slice::{IMPORTER, MANAGED_BY, REMOTE, SERVICE_NAME, SOURCE_CLUSTER};
use crate::{Adjustments, BackendState, Ejection, Model, NodeIdentity, Outages};

/// By the second byte of their backends' addresses.
const CLUSTERS: [&str; 3] = ["local", "old", "far"];

fn add_slice(model: &mut Model, service: &str, cluster: usize, len: usize) {
    let name = CLUSTERS[cluster];
    let mut labels = json!({SERVICE_NAME: service, SOURCE_CLUSTER: name, MANAGED_BY: IMPORTER});
    if cluster != 0 {
        labels[REMOTE] = "true".into();
    }
    let endpoint = |host| json!({"addresses": [format!("10.{cluster}.0.{host}")]});
    let slice = json!({
        "metadata": {"namespace": "a", "name": format!("{service}-{name}"), "labels": labels},
        "addressType": "IPv4",
        "ports": [{"name": "tcp", "port": 80}, {"name": "udp", "port": 80, "protocol": "UDP"}],
        "endpoints": Value::from_iter((1..=len).map(endpoint)),
    });
    model.upsert_slice(&skep_codec::from_value(slice).unwrap());
}

/// The specs for TCP and for UDP, with a number of backends in each cluster.
fn specs(annotation: &str, backends: [usize; 3]) -> [Arc<ServiceSpec>; 2] {
    let mut model = Model::new(NodeIdentity::default());
    let annotations = json!({"service.skep.io/clusters": annotation});
    let service = json!({
        "metadata": {"namespace": "a", "name": "web", "annotations": annotations},
        "spec": {"clusterIP": "10.96.0.7", "ports": [
            {"name": "tcp", "port": 80}, {"name": "udp", "port": 80, "protocol": "UDP"},
        ]},
    });
    model.upsert_service(&skep_codec::from_value(service).unwrap());
    add_slice(&mut model, "web", 0, backends[0]);
    // The import still has a copy of a local endpoint that is gone.
    add_slice(&mut model, "web-clusterset", 0, backends[0] + 1);
    add_slice(&mut model, "web-clusterset", 1, backends[1]);
    add_slice(&mut model, "web-clusterset", 2, backends[2]);
    Vec::from_iter(model.specs().cloned()).try_into().unwrap()
}

fn during(spec: &ServiceSpec, outages: &[(&str, u32)]) -> ServiceSpec {
    let outages = outages
        .iter()
        .map(|(it, steps)| (ClusterId::of(it), *steps));
    let mut adjustments = Adjustments::default();
    adjustments.set_outages(spec, &Outages::from_iter(outages));
    adjustments.apply(spec, Duration::ZERO)
}

/// Each cluster's percentage of the slots that the kernel chooses from.
fn percents(spec: &ServiceSpec) -> [u32; 3] {
    let active = Vec::from_iter(spec.active());
    let weights = Vec::from_iter(active.iter().map(|it| it.weight));
    let slots = match spec.slots().next().unwrap() {
        0 => Vec::from_iter(0..active.len() as u16),
        len => Vec::from_iter(crate::weighted_round_robin(&weights).take(len as usize)),
    };
    [0, 1, 2].map(|cluster| {
        let prefix = format!("10.{cluster}.");
        let is_own = |slot: &&u16| active[usize::from(**slot)].to_string().starts_with(&prefix);
        (100.0 * slots.iter().filter(is_own).count() as f64 / slots.len() as f64).round() as u32
    })
}

#[test]
fn clusters_get_their_shares_whatever_their_sizes() {
    for (annotation, backends, expected) in [
        ("backup", [1, 5, 0], [100, 0, 0]),
        ("backup", [0, 3, 1], [0, 75, 25]),
        ("all", [1, 3, 0], [25, 75, 0]),
        ("local=3,old=97", [40, 2, 9], [3, 97, 0]),
        ("local=99,old=1", [3, 7, 0], [99, 1, 0]),
        ("local=1,old=1,far=2", [1, 200, 3], [25, 25, 50]),
        ("local=0,old=1", [2, 1, 1], [0, 100, 0]),
        ("local=0,old=1", [1, 0, 1], [50, 0, 50]),
        ("local=10,typo=90", [2, 2, 0], [100, 0, 0]),
    ] {
        for spec in specs(annotation, backends) {
            assert_eq!(percents(&spec), expected, "{annotation} {backends:?}");
        }
    }
}

#[test]
fn an_unreachable_cluster_loses_its_share_and_recovers_in_steps() {
    for (annotation, backends, by_steps) in [
        ("all", [1, 9, 0], [0, 47, 82, 90]),
        ("local=50,old=50", [2, 2, 0], [0, 9, 33, 50]),
        ("local=0,old=100", [1, 1, 0], [0, 10, 50, 100]),
        // There is nothing better.
        ("all", [0, 2, 0], [100; 4]),
    ] {
        let [spec, _] = specs(annotation, backends);
        let old = [0, 1, 5, 10].map(|steps| percents(&during(&spec, &[("old", steps)]))[1]);
        // The table has a limited number of slots.
        let mut errors = old
            .iter()
            .zip(by_steps)
            .map(|(it, exact)| it.abs_diff(exact));
        assert!(
            old[0] == by_steps[0] && errors.all(|it| it <= 1),
            "{annotation}: {old:?}"
        );
    }
}

#[test]
fn tcp_connections_may_outlast_an_outage_and_udp_flows_move() {
    let states = specs("local=1,old=1", [1, 1, 1]).map(|spec| {
        let backends = during(&spec, &[("old", 0)]).backends;
        Vec::from_iter(backends.iter().map(|it| it.state))
    });
    let ejected = BackendState::Ejected(Ejection::Unreachable);
    let tcp = vec![BackendState::Active, BackendState::Standby, ejected];
    assert_eq!(states, [tcp, vec![BackendState::Active]]);
}

#[test]
fn an_outage_of_a_long_list_is_an_edit_with_the_same_result() {
    let [spec, _] = specs("all", [2, 200, 0]);
    let edit = crate::Edit::unchanged(&spec).unwrap();
    let mut adjustments = Adjustments::default();
    let mut written = Arc::clone(&spec);
    for steps in [0, 1, 9] {
        adjustments.set_outages(&spec, &[(ClusterId::of("old"), steps)].into());
        written = adjustments.apply_edit(&edit, &written, Duration::ZERO).next;
        assert_eq!(written.backends, during(&spec, &[("old", steps)]).backends);
    }
}
