use std::net::SocketAddr;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use skep_balancing::{BACKUP, PREFER};
use skep_codec::from_value;

use super::*;
use crate::slice::Slice;
use crate::{Adjustments, Census, Ejection, NodeIdentity, WEIGHTS, ZONE};

/// The Service `web`, with slow start, on node 0 of `nodes` in the zones a and b.
fn model(nodes: u32, mut annotations: Value, [external, internal]: [&str; 2]) -> Model {
    let node = NodeIdentity {
        name: "0".to_owned(),
        zone: Some("a".to_owned()),
        ..NodeIdentity::default()
    };
    let mut model = Model::new(node);
    let mut census = Census::default();
    for (node, zone) in (0..nodes).zip(["a", "b"].into_iter().cycle()) {
        let meta = json!({"name": node.to_string(), "labels": {ZONE: zone}});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        census.upsert(&from_value(json!({"metadata": meta, "status": status})).unwrap());
    }
    model.replace_census(Arc::new(census));
    let spec = json!({
        "type": "LoadBalancer",
        "clusterIP": "10.96.0.10",
        "clusterIPs": ["10.96.0.10", "fd00:96::10"],
        "healthCheckNodePort": 30_000,
        "externalTrafficPolicy": external,
        "internalTrafficPolicy": internal,
        "ports": [
            {"name": "http", "port": 80, "nodePort": 30_080},
            {"name": "dns", "port": 53, "protocol": "UDP"},
        ],
    });
    annotations["service.skep.io/slow-start-seconds"] = json!("10");
    let service = json!({
        "metadata": {"namespace": "a", "name": "web", "annotations": annotations},
        "spec": spec,
    });
    assert_eq!(
        model.upsert_service(&from_value(service).unwrap()).problems,
        []
    );
    model
}

fn all_annotations() -> Vec<Value> {
    vec![
        json!({}),
        json!({BACKUP: "spare"}),
        json!({PREFER: "zone"}),
        json!({PREFER: "node", BACKUP: "spare"}),
    ]
}

fn end(v6: bool, net: u8, host: u8) -> SocketAddr {
    if v6 {
        ([0xfd00, 0, 0, 0, 0, 0, u16::from(net), u16::from(host)], 80).into()
    } else {
        ([10, 42, net, host], 80).into()
    }
}

/// Its first endpoint has three times the weight.
fn slice(service: &str, number: u8, port: &str, endpoints: impl Iterator<Item = Value>) -> Slice {
    let endpoints = Vec::from_iter(endpoints);
    let first = endpoints
        .first()
        .map_or("::1", |it| it["addresses"][0].as_str().unwrap());
    let meta = json!({
        "namespace": "a",
        "name": number.to_string(),
        "labels": {"kubernetes.io/service-name": service},
        "annotations": {WEIGHTS: format!("{first}=300")},
    });
    let ports = json!([{"name": port, "port": 80}, {"name": port, "port": 80, "protocol": "UDP"}]);
    let family = if first.contains(':') { "IPv6" } else { "IPv4" };
    from_value(
        json!({"metadata": meta, "addressType": family, "ports": ports, "endpoints": endpoints}),
    )
    .unwrap()
}

/// Without `traits`: ready, and hinted for another zone.
fn endpoint(end: SocketAddr, node: u32, traits: u8) -> Value {
    let zones = [json!([{"name": "b"}]), json!([{"name": "a"}]), json!([])];
    json!({
        "addresses": [end.ip()],
        "nodeName": node.to_string(),
        "hints": {"forZones": zones[usize::from(traits / 4)]},
        "conditions": {"ready": traits & 3 != 3, "terminating": true},
    })
}

fn assert_complete(
    Edit {
        former,
        next,
        removed,
        added,
    }: &Edit,
) {
    let mut backends = BTreeSet::from_iter(&former.backends);
    assert!(
        removed.iter().all(|it| backends.remove(it)) && added.iter().all(|it| backends.insert(it))
    );
    assert!(backends.into_iter().eq(&next.backends));
}

#[test]
fn a_replaced_endpoint_is_an_edit_of_two_backends_at_any_size() {
    for (annotations, slices) in all_annotations()
        .iter()
        .flat_map(|it| [(it, 2_u8), (it, 50)])
    {
        let mut model = model(u32::from(slices) * 10, annotations.clone(), ["Cluster"; 2]);
        // Each node has ten endpoints.
        let hundred = |service, net: u8, last: u8| {
            let one = |host: u8| {
                endpoint(
                    end(false, net, host),
                    u32::from(net) * 10 + u32::from(host % 10),
                    0,
                )
            };
            slice(service, net, "http", (0..99).chain([last]).map(one))
        };
        (0..slices).for_each(|net| drop(model.upsert_slice(&hundred("web", net, 99))));
        model.upsert_slice(&hundred("spare", 99, 99));
        for (service, net) in [("web", 1)]
            .into_iter()
            .chain(annotations.get(BACKUP).map(|_| ("spare", 99)))
        {
            let Outcome { changes, edits, .. } = model.upsert_slice(&hundred(service, net, 109));
            let edit = &edits[0];
            let none = Overlay::default();
            assert_eq!(
                Vec::from_iter(edit.ends()),
                [99, 109].map(|host| end(false, net, host))
            );
            let edited = edits.iter().map(|it| Change::Set(Arc::clone(&it.next)));
            assert_eq!(changes, Vec::from_iter(edited));
            if let Some((former, next)) =
                edit.former.tiers.as_deref().zip(edit.next.tiers.as_deref())
            {
                let computed =
                    Tiers::compare([(former, &none), (next, &none)], edit.ends().collect());
                assert!(
                    computed.iter().all(|part| part.len() <= 10),
                    "{annotations}"
                );
            }
        }
    }
}

/// The adjustments of a port, once by edits and once computed whole.
struct Adjusted {
    spec: Arc<ServiceSpec>,
    written: Arc<ServiceSpec>,
    both: [Adjustments; 2],
}

impl Adjusted {
    fn follow(&mut self, spec: &Arc<ServiceSpec>, edit: Option<&Edit>, now: Duration) {
        let [edited, whole] = &mut self.both;
        whole.follow(&self.spec, spec, now);
        self.written = if let Some(edit) = edit {
            edited.follow_edit(edit, now);
            let edit = edited.apply_edit(edit, &self.written, now);
            assert_complete(&edit);
            edit.next
        } else {
            edited.follow(&self.spec, spec, now);
            Arc::new(edited.apply(spec, now))
        };
        assert_eq!(*self.written, whole.apply(spec, now));
        assert_eq!(edited, whole);
        self.spec = Arc::clone(spec);
    }

    fn set_failures(&mut self, count: usize, failure: Option<Ejection>, now: Duration) {
        let spec = Arc::clone(&self.spec);
        for backend in spec
            .healthy()
            .iter()
            .filter(|it| !it.is_backup())
            .rev()
            .take(count)
        {
            self.both
                .iter_mut()
                .for_each(|it| it.set_failure(backend.end(), failure, now));
        }
        self.follow(&spec, Edit::unchanged(&spec).as_ref(), now);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn edits_have_the_outcome_of_the_full_computation(
        (annotations, v6, owner) in (select(all_annotations()), any::<bool>(), select(vec!["web", "web", "spare"])),
        policies in prop::array::uniform2(select(vec!["Cluster", "Local"])),
        steps in prop::collection::vec(
            (1..4_u8, 0..16_u8, 0..16_usize, prop::collection::vec((0..40_u8, 0..6_u32, 0..9_u8), 0..4)),
            1..30,
        ),
    ) {
        let mut models = [(); 2].map(|()| model(5, annotations.clone(), policies));
        let mut ports = BTreeMap::new();
        let large = slice(owner, 0, "http", (0..128).map(|host| endpoint(end(v6, 0, host), u32::from(host % 7), 0)));
        models.iter_mut().for_each(|model| drop(model.upsert_slice(&large)));
        for (now, (number, action, failing, endpoints)) in (0..).step_by(3).map(Duration::from_secs).zip(steps) {
            let endpoints = endpoints.into_iter().map(|(host, node, traits)| endpoint(end(v6, 1, host), node, traits));
            let service = if action % 3 == 0 { "spare" } else { "web" };
            let mut slice = slice(service, number, if action % 4 == 0 { "dns" } else { "http" }, endpoints);
            slice.service.take_if(|_| action == 1);
            models[1].summaries.clear();
            let [mut edited, full] = models.each_mut().map(|model| {
                model.defer(action > 11);
                match action {
                    2 => model.remove_slice(&ObjectName::new("a", number.to_string())),
                    3 => model.replace_zone(Some(["a", "b"][usize::from(number % 2)].to_owned())),
                    _ => model.upsert_slice(&slice),
                }
            });
            let edits = std::mem::take(&mut edited.edits);
            edits.iter().for_each(assert_complete);
            prop_assert_eq!(&edited, &full);
            for change in &edited.changes {
                let Change::Set(spec) = change else { continue };
                let new = || Adjusted { spec: Arc::clone(spec), written: Arc::clone(spec), both: Default::default() };
                let port = ports.entry(spec.name.clone()).or_insert_with(new);
                let edit = edits.iter().find(|edit| Arc::ptr_eq(&edit.former, &port.spec));
                port.follow(spec, edit, now);
                port.set_failures([1, 3, 66, 200][failing % 4], (failing < 6).then_some(Ejection::Refused), now);
            }
        }
    }
}
