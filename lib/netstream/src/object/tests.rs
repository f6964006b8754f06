use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use skep_codec::from_value;
use skep_netmodel::slice::{SERVICE_NAME, Slice, TRIGGER_TIME};
use skep_netmodel::{Model, NodeIdentity, Nodes, PolicyModel};

use super::slice::{decode_slice, slice_entry};
use super::*;

const NODE: &str = "here";

fn restored<K: Streamed>(object: &K) -> K {
    K::from_entry(
        &Entry::decode(&*object.entry().encode_to_vec()).unwrap(),
        NODE,
    )
    .unwrap()
}

fn restored_slice(slice: &EndpointSlice) -> Slice {
    decode_slice(&slice_entry(slice)).unwrap()
}

fn service(annotations: serde_json::Value, spec: serde_json::Value) -> Service {
    let ingress = json!([{"ip": "192.0.2.9"}, {"ip": "192.0.2.10", "ipMode": "Proxy"}]);
    let metadata = json!({
        "namespace": "n",
        "name": "web",
        "annotations": annotations,
        "creationTimestamp": "2026-01-01T00:00:00Z",
    });
    from_value(json!({
        "metadata": metadata,
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    }))
    .unwrap()
}

fn slice(family: &str, endpoints: serde_json::Value) -> EndpointSlice {
    let ports = json!([
        {"name": "http", "port": 8080, "protocol": "TCP"},
        {"name": "dns", "port": 53, "protocol": "UDP"},
    ]);
    let metadata = json!({"namespace": "n", "name": family, "labels": {SERVICE_NAME: "web"}});
    from_value(json!({
        "metadata": metadata,
        "addressType": family,
        "ports": ports,
        "endpoints": endpoints,
    }))
    .unwrap()
}

#[test]
fn restored_services_and_slices_give_the_same_tables() {
    let ports = json!([
        {"name": "http", "port": 80, "protocol": "TCP", "nodePort": 30_080},
        {"name": "dns", "port": 53, "protocol": "UDP"},
    ]);
    let plain = json!({
        "type": "ClusterIP",
        "clusterIP": "10.96.0.5",
        "clusterIPs": ["10.96.0.5"],
        "ports": ports,
        "sessionAffinity": "None",
        "internalTrafficPolicy": "Cluster",
        "selector": {"app": "web"},
    });
    let balanced = json!({
        "type": "LoadBalancer",
        "clusterIP": "10.96.0.5",
        "clusterIPs": ["10.96.0.5", "fd00::5"],
        "ports": ports,
        "externalIPs": ["192.0.2.1"],
        "loadBalancerSourceRanges": ["198.51.100.0/24"],
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 7}},
        "externalTrafficPolicy": "Local",
        "internalTrafficPolicy": "Local",
        "healthCheckNodePort": 30_999,
    });
    let hints = |zone: &str, node: &str| {
        json!({
            "forZones": [{"name": zone}],
            "forNodes": [{"name": node}],
        })
    };
    let slices = [
        slice(
            "IPv4",
            json!([
                {
                    "addresses": ["10.42.0.1"],
                    "nodeName": NODE,
                    "conditions": {"ready": true},
                    "hints": hints("a", NODE),
                },
                {
                    "addresses": ["10.42.1.1", "10.42.1.9"],
                    "nodeName": "there",
                    "hints": hints("b", "there"),
                },
                {
                    "addresses": ["10.42.0.2"],
                    "nodeName": NODE,
                    "conditions": {"ready": false, "terminating": true},
                },
                {
                    "addresses": ["10.42.0.3"],
                    "conditions": {"ready": false, "serving": false, "terminating": true},
                },
                {"addresses": ["10.42.0.4"], "conditions": {"ready": false, "serving": true}},
            ]),
        ),
        slice(
            "IPv6",
            json!([{"addresses": ["fd00::1"], "nodeName": NODE}, {"addresses": ["fd00::2"]}]),
        ),
    ];
    let annotations = json!({
        "service.skep.io/forwarding-mode": "dsr",
        "service.skep.io/removed-backends": "reset",
    });
    for service in [service(json!({}), plain), service(annotations, balanced)] {
        let tables = |service: &Service, slices: &[Slice]| {
            let mut model = Model::new(NodeIdentity {
                name: NODE.into(),
                zone: Some("a".into()),
                ..Default::default()
            });
            model.upsert_service(service);
            let health: Vec<_> = slices
                .iter()
                .flat_map(|slice| model.upsert_slice(slice).health)
                .collect();
            (
                model.specs().cloned().collect::<Vec<_>>(),
                model.local().collect::<Vec<_>>(),
                health,
            )
        };
        let expected = tables(&service, &slices.each_ref().map(Slice::decode));
        assert!(expected.0.iter().all(|spec| !spec.backends.is_empty()) && expected.0.len() >= 2);
        assert_eq!(
            tables(&restored(&service), &slices.each_ref().map(restored_slice)),
            expected
        );
    }
}

#[test]
fn a_write_that_changes_no_traffic_changes_no_entry() {
    let ready = json!({"addresses": ["10.42.0.1"], "conditions": {"ready": true, "serving": true}});
    let starting =
        json!({"addresses": ["10.42.0.2"], "conditions": {"ready": false, "serving": false}});
    let mut later = slice("IPv4", json!([ready, starting]));
    later.annotations_mut().insert(
        TRIGGER_TIME.to_owned(),
        "2026-01-01T00:00:00.000001Z".to_owned(),
    );
    assert_eq!(
        slice_entry(&later).hash,
        slice_entry(&slice("IPv4", json!([ready]))).hash
    );
    let triggered_at = restored_slice(&later).triggered_at.unwrap();
    assert_eq!(triggered_at.to_string(), later.annotations()[TRIGGER_TIME]);
}

#[test]
fn the_stream_and_the_api_give_the_same_endpoints() {
    let endpoints = json!([
        {"addresses": ["10.42.0.1", "10.42.0.2", "bad"], "hostname": "db-0"},
        {"addresses": ["example.org"], "hostname": "", "hints": {"forZones": [{"name": "a"}]}},
        {"addresses": ["fd00::1"], "conditions": {"ready": false, "terminating": true}},
        {"addresses": []},
    ]);
    for address_type in ["IPv4", "IPv6", "FQDN"] {
        let mut object = slice(address_type, endpoints.clone());
        let weights = "10.42.0.1=7".to_owned();
        object
            .annotations_mut()
            .insert(skep_netmodel::WEIGHTS.to_owned(), weights);

        let mut restored = restored_slice(&object);
        restored.metadata.uid = None;
        restored.metadata.resource_version = None;
        assert_eq!(restored, Slice::decode(&object));
    }
}

#[test]
fn a_restored_pod_has_its_identity_and_nothing_of_its_spec() {
    let container = |name: &str, port: u16| {
        json!({
            "name": name,
            "image": "private",
            "env": [{"name": "PASSWORD", "value": "private"}],
            "ports": [
                {"name": name, "containerPort": port, "protocol": "UDP"},
                {"containerPort": 1},
            ],
        })
    };
    let mut sidecar = container("proxy", 81);
    sidecar["restartPolicy"] = json!("Always");
    let pod: Pod = from_value(json!({
        "metadata": {
            "namespace": "n",
            "name": "p",
            "labels": {"app": "web"},
            "annotations": {"note": "private"},
        },
        "spec": {
            "nodeName": NODE,
            "containers": [container("main", 80)],
            "initContainers": [container("init", 82), sidecar],
        },
        "status": {"podIPs": [{"ip": "10.42.0.1"}, {"ip": "fd00::1"}]},
    }))
    .unwrap();
    let state = |pod: &Pod| {
        let mut model = PolicyModel::new([]);
        model.upsert_pod(pod);
        format!("{:?}", model.state())
    };
    assert!(state(&pod).contains("proxy=81/17"));
    assert_eq!(state(&restored(&pod)), state(&pod));
    assert!(!String::from_utf8_lossy(&pod.value().unwrap()).contains("private"));
}

#[test]
fn a_restored_node_has_the_same_routes() {
    let addresses = json!([
        {"type": "Hostname", "address": "a"},
        {"type": "InternalIP", "address": "192.0.2.1"},
    ]);
    let node = json!({
        "metadata": {"name": "a"},
        "spec": {"podCIDR": "10.42.1.0/24"},
        "status": {"addresses": addresses},
    });
    let node = from_value::<Node>(node).unwrap();
    let mut nodes = Nodes::new();
    assert!(nodes.upsert(&node).0);
    assert!(!nodes.upsert(&restored(&node)).0);
}

#[test]
fn fields_that_admission_did_not_check_are_bounded() {
    let long = "x".repeat(TEXT_LEN_MAX + 1);
    let texts = [long.clone()]
        .into_iter()
        .chain((0..=LIST_LEN_MAX).map(|host| format!("fd00::{host}")));
    let addresses: Vec<_> = texts
        .map(|text| json!({"type": INTERNAL_IP, "address": text}))
        .collect();
    let node: Node =
        from_value(json!({"metadata": {}, "status": {"addresses": addresses}})).unwrap();
    let sent = restored(&node).status.unwrap().addresses.unwrap();
    assert_eq!(
        (sent.len(), sent[0].address.as_str()),
        (LIST_LEN_MAX, "fd00::0")
    );
    let service = service(
        json!({"service.skep.io/x": long}),
        json!({"loadBalancerIP": long, "externalName": long}),
    );
    let slice = slice(
        "FQDN",
        json!([{"addresses": [long], "hostname": long, "hints": {"forZones": [{"name": long}]}}]),
    );
    for value in [service.value(), slice_entry(&slice).value] {
        assert!(!String::from_utf8_lossy(&value.unwrap()).contains(&long));
    }
}

#[test]
fn a_restored_pod_has_its_host_ports_and_says_if_it_is_remote() {
    for node in [NODE, "there"] {
        let init = json!([{
            "name": "c",
            "ports": [{"name": "a", "containerPort": 80, "hostPort": 8_080}],
        }]);
        let pod = json!({
            "metadata": {},
            "spec": {"nodeName": node, "containers": [], "initContainers": init},
        });
        let pod = restored(&from_value::<Pod>(pod).unwrap());
        assert_eq!(pod.annotations().contains_key(ON_OTHER_NODE), node != NODE);
        let expected = ContainerPort {
            container_port: 80,
            host_port: Some(8_080),
            ..ContainerPort::default()
        };
        assert_eq!(pod.spec.unwrap().containers[0].ports, Some(vec![expected]));
    }
}

#[test]
fn a_restored_node_says_whether_it_runs_clients() {
    let taint = |key, effect| json!([{"key": key, "effect": effect}]);
    let control_plane = "node-role.kubernetes.io/control-plane";
    for (labels, taints, expected) in [
        (json!({}), json!([]), true),
        (json!({}), taint("gpu", "NoSchedule"), false),
        (json!({}), taint("gpu", "NoExecute"), false),
        (json!({}), taint("gpu", "PreferNoSchedule"), true),
        (
            json!({}),
            taint("node.kubernetes.io/unschedulable", "NoSchedule"),
            true,
        ),
        (json!({control_plane: ""}), json!([]), false),
        (
            json!({RUNS_CLIENTS: "true"}),
            taint("gpu", "NoSchedule"),
            true,
        ),
        (json!({RUNS_CLIENTS: "false"}), json!([]), false),
    ] {
        let node = json!({"metadata": {"labels": labels}, "spec": {"taints": taints}});
        let restored = restored::<Node>(&from_value(node.clone()).unwrap());
        assert_eq!(runs_clients(&restored), expected, "{node}");
    }
}
