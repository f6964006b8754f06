use k8s_openapi::api::discovery::v1::EndpointSlice;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::NodeIdentity;

fn model(external: &str, internal: &str) -> Model {
    let node = NodeIdentity { name: "here".to_owned(), zone: Some("a".to_owned()), ..NodeIdentity::default() };
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.10", "healthCheckNodePort": 30_000,
        "externalTrafficPolicy": external, "internalTrafficPolicy": internal,
        "ports": [{"name": "http", "port": 80, "nodePort": 30_080}, {"name": "admin", "port": 81}]});
    let (mut model, service) = (Model::new(node), json!({"metadata": {"namespace": "a", "name": "web"}, "spec": spec}));
    model.upsert_service(&skep_codec::from_value(service).unwrap());
    model
}

fn slice(number: u8, port: &str, endpoints: impl Iterator<Item = Value>) -> EndpointSlice {
    let meta = json!({"namespace": "a", "name": number.to_string(), "labels": {"kubernetes.io/service-name": "web"}});
    let (ports, endpoints) = (json!([{"name": port, "port": 8080}]), Vec::from_iter(endpoints));
    skep_codec::from_value(json!({"metadata": meta, "addressType": "IPv4", "ports": ports, "endpoints": endpoints}))
        .unwrap()
}

/// Without `traits`: ready, on another node, and hinted for another zone.
fn endpoint(net: u8, host: u8, traits: u8) -> Value {
    let zones = [json!([{"name": "b"}]), json!([{"name": "a"}]), json!([])];
    json!({"addresses": [format!("10.42.{net}.{host}")], "nodeName": if traits & 1 == 0 { "there" } else { "here" },
        "conditions": {"ready": traits & 2 == 0, "terminating": true}, "hints": {"forZones": zones[usize::from(traits / 4)]}})
}

#[test]
fn a_replaced_endpoint_is_an_edit_of_two_backends_at_any_size() {
    for slices in [2, 50] {
        let mut model = model("Local", "Cluster");
        let hundred = |net, first| slice(net, "http", (first..first + 100_u8).map(|host| endpoint(net, host, 0)));
        (0..slices).for_each(|net| drop(model.upsert_slice(&hundred(net, 0))));
        let Outcome { changes, edits, .. } = model.upsert_slice(&hundred(1, 1));
        let [gone, new] = [0, 100].map(|host| [Backend::active([10, 42, 1, host].into(), 8080)]);
        assert_eq!((&edits[0].removed[..], &edits[0].added[..]), (&gone[..], &new[..]));
        assert_eq!(changes, [Change::Set(Arc::clone(&edits[0].next))]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn edits_have_the_outcome_of_the_full_computation(
        policies in prop::array::uniform2(prop::sample::select(vec!["Cluster", "Local"])),
        steps in prop::collection::vec((1..4_u8, 0..16_u8, prop::collection::vec((0..40_u8, 0..9_u8), 0..4)), 1..30),
    ) {
        let mut models = [(); 2].map(|()| model(policies[0], policies[1]));
        let large = slice(0, "http", (0..128).map(|host| endpoint(0, host, 0)));
        models.iter_mut().for_each(|model| drop(model.upsert_slice(&large)));
        for (number, action, endpoints) in steps {
            let endpoints = endpoints.into_iter().map(|(host, traits)| endpoint(1, host, traits));
            let mut slice = slice(number, if action % 4 == 0 { "admin" } else { "http" }, endpoints);
            slice.metadata.labels.take_if(|_| action == 1);
            models[1].summaries.clear();
            let [edited, full] = models.each_mut().map(|model| {
                model.defer(action > 11);
                match action {
                    2 => model.remove_slice("a", &number.to_string()),
                    3 => model.replace_zone(Some(["a", "b"][usize::from(number % 2)].to_owned())),
                    _ => model.upsert_slice(&slice),
                }
            });
            for Edit { former, next, removed, added } in &edited.edits {
                let kept = former.backends.iter().filter(|backend| !removed.contains(backend));
                prop_assert!(BTreeSet::from_iter(kept.chain(added)).into_iter().eq(&next.backends));
            }
            let edited = Outcome { edits: Vec::new(), ..edited };
            prop_assert_eq!(edited, full);
        }
    }
}
