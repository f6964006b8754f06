mod claims;
mod host_ports;
mod limits;
mod services;
mod slices;
mod traffic;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::size::*;
use super::*;
use crate::slice::{ClusterId, Slice};
use crate::{Backend, Cause, PortName};

fn node() -> NodeIdentity {
    NodeIdentity {
        name: "here".to_owned(),
        zone: Some("a".to_owned()),
        addresses: own_addresses(),
        dns_addresses: vec![[10, 96, 0, 53].into()],
    }
}

fn own_addresses() -> Vec<IpAddr> {
    ["127.0.0.1", "::1", "192.0.2.1", "fd00::1"]
        .map(|text| text.parse().unwrap())
        .to_vec()
}

fn service(spec: Value) -> Service {
    skep_codec::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))
        .unwrap()
}

fn web() -> Service {
    service(json!({
        "type": "NodePort", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"],
        "ports": [
            {"name": "http", "port": 80, "nodePort": 30080},
            {"name": "dns", "port": 53, "protocol": "UDP"},
        ],
    }))
}

fn slice(name: &str, service: &str, endpoints: Value) -> Slice {
    slice_of_type("IPv4", name, service, endpoints)
}

fn slice_of_type(address_type: &str, name: &str, service: &str, endpoints: Value) -> Slice {
    skep_codec::from_value(json!({
        "metadata": {
            "namespace": "shop",
            "name": name,
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": address_type,
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": endpoints,
    }))
    .unwrap()
}

fn text(outcome: &Outcome) -> Vec<String> {
    assert_eq!(outcome.problems, []);
    outcome.changes.iter().map(ToString::to_string).collect()
}

const DNS_SET: &str = "set shop/web:dns UDP at 10.96.0.10:53 to";

fn balanced(more: &Value) -> Service {
    let mut object = json!({
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.10",
            "ports": [{"name": "http", "port": 80}],
        },
        "status": {
            "loadBalancer": {
                "ingress": [{"ip": "192.0.2.7"}, {"ip": "192.0.2.8", "ipMode": "Proxy"}],
            },
        },
    });
    for (key, value) in more.as_object().unwrap() {
        object["spec"][key] = value.clone();
    }
    skep_codec::from_value(object).unwrap()
}

fn pod_with(addresses: &[&str], ports: &[(Option<&str>, u16, &str)]) -> HostPorts {
    let port = |&(host_ip, host_port, protocol): &(Option<&str>, u16, &str)| crate::HostPort {
        host_ip: host_ip.map(|text| text.parse().unwrap()),
        host_port,
        container_port: 80,
        protocol: protocol.to_owned(),
    };
    HostPorts {
        pod: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        ports: ports.iter().map(port).collect(),
    }
}

/// A Service of a namespace with a number of ports, and more fields of its spec.
fn wide(namespace: &str, name: &str, ports: usize, mut spec: Value) -> Service {
    spec["clusterIP"] = json!("10.96.0.10");
    spec["ports"] = (1..=ports)
        .map(|port| json!({"name": format!("p{port}"), "port": port}))
        .collect();
    skep_codec::from_value(
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
    )
    .unwrap()
}

fn addresses(len: usize) -> impl Iterator<Item = String> {
    (0..len as u32).map(|number| std::net::Ipv4Addr::from(0xc612_0000 + number).to_string())
}

fn frontends(model: &Model) -> usize {
    model.specs().map(|spec| spec.frontends.len()).sum()
}
