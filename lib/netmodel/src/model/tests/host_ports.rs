//! Host ports of pods.

use super::*;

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
