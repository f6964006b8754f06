//! Services forward ranges of ports.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::wait_until;

use crate::clients::tool;

const EXAMPLE: &str = include_str!("../../../../deploy/examples/port-ranges.yaml");
const BALANCER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 201);
const ROUTER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);
const POOL: &str = "---
{apiVersion: skep.io/v1alpha1, kind: LoadBalancerIPPool, metadata: {name: turn}, spec: {addresses: \
                    [198.18.0.201/32]}}
---
{apiVersion: skep.io/v1alpha1, kind: L2Announcement, metadata: {name: turn}, spec: {}}";

// Of TURN (RFC 8656).
const COOKIE: u32 = 0x2112_a442;
const ALLOCATE: u8 = 3;
const CHANNEL_BIND: u8 = 9;
const TRANSPORT_UDP: [u8; 8] = [0, 0x19, 0, 4, 17, 0, 0, 0];
const FIRST_CHANNEL: [u8; 8] = [0, 0x0c, 0, 4, 0x40, 0, 0, 0];
const PEER_ADDRESS: [u8; 6] = [0, 0x12, 0, 8, 0, 1];
const RELAYED_ADDRESS: [u8; 6] = [0, 0x16, 0, 8, 0, 1];

/// Sends a datagram until `receiver` gets one with a prefix, and returns that.
fn exchange(
    sender: &UdpSocket,
    datagram: &[u8],
    receiver: &UdpSocket,
    prefix: &[u8],
) -> Result<Vec<u8>> {
    let mut buffer = vec![0; 512];
    receiver.set_read_timeout(Some(Duration::from_secs(1)))?;
    wait_until(&format!("a datagram with {prefix:?}"), WITHIN, || {
        Ok(sender
            .send(datagram)
            .and_then(|_| receiver.recv(&mut buffer))
            .is_ok()
            && buffer.starts_with(prefix))
    })?;
    Ok(buffer)
}

fn request(client: &UdpSocket, method: u8, attributes: &[u8]) -> Result<Vec<u8>> {
    let message = [
        &[0, method, 0, attributes.len() as u8][..],
        &COOKIE.to_be_bytes(),
        &[method; 12],
        attributes,
    ];
    exchange(client, &message.concat(), client, &[1, method])
}

fn xor(ip: Ipv4Addr, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new((ip.to_bits() ^ COOKIE).into(), port ^ (COOKIE >> 16) as u16)
}

/// Allocates a relay port with a channel to a peer on the router.
fn allocate(client: &UdpSocket, peer_port: u16) -> Result<SocketAddrV4> {
    let answer = request(client, ALLOCATE, &TRANSPORT_UDP)?;
    let peer = xor(ROUTER, peer_port);
    let channel = [
        &FIRST_CHANNEL[..],
        &PEER_ADDRESS,
        &peer.port().to_be_bytes(),
        &peer.ip().octets(),
    ]
    .concat();
    request(client, CHANNEL_BIND, &channel)?;
    let relay = answer
        .windows(12)
        .find(|it| it.starts_with(&RELAYED_ADDRESS))
        .context("no relayed address")?;
    Ok(xor(
        Ipv4Addr::new(relay[8], relay[9], relay[10], relay[11]),
        u16::from_be_bytes([relay[6], relay[7]]),
    ))
}

#[test]
fn coturn_relays_at_any_of_ten_thousand_ports() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let fleet = &test.fleet;
    let node = test.fleet.nodes().remove(0);
    fleet.load_image(Path::new(&tool("SKEP_COTURN")?))?;
    fleet.kubectl(&[
        "create",
        "secret",
        "generic",
        "turn",
        "--from-literal=password=unused",
    ])?;
    let example = EXAMPLE
        .replace("192.0.2.20", &BALANCER.to_string())
        .replace("coturn/coturn:4.6", "localhost/debian-coturn:4");
    test.apply(&(example.replace("--lt-cred-mech", "--no-auth") + POOL))?;
    fleet.kubectl(&["rollout", "status", "deployment/turn", "--timeout=120s"])?;
    let socket = |port: u16| anyhow::Ok(fleet.router().enter(|| UdpSocket::bind((ROUTER, port)))??);
    for port in 20_000..20_020 {
        let client = socket(port + 100)?;
        let peer = socket(port)?;
        client.connect((BALANCER, 3478))?;
        let relay = allocate(&client, port)?;
        assert!(
            *relay.ip() == BALANCER && (50_000..60_000).contains(&relay.port()),
            "{relay}"
        );
        // A connected socket only accepts replies from the load balancer's address and this port.
        peer.connect(relay)?;
        exchange(&peer, b"ping", &client, b"\x40\0\0\x04ping")?;
        exchange(&client, b"\x40\0\0\x04pong", &peer, b"pong")?;
    }
    fleet.skep(&["net", "wait", "service", "turn"])?;
    let entries = fleet.net(&node, &["map", "get", "PORT_RANGES"])?;
    assert_eq!(
        entries.matches(&BALANCER.to_string()).count(),
        10,
        "{entries}"
    );
    fleet.net(&node, &["verify"]).map(drop)
}

#[test]
fn policies_and_outlier_detection_apply_to_a_range() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let fleet = &test.fleet;
    let node = test.fleet.nodes().remove(1);
    let run = |name: &str, app: &str, args: &[&str]| {
        let container = json!({"name": "echo", "image": "skep-echo:v1", "args": args});
        let spec = json!({"nodeName": node, "restartPolicy": "Never", "containers": [container]});
        let metadata = json!({"name": name, "labels": {"app": app}});
        test.apply(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
                .to_string(),
        )
    };
    let shows = |args: &[&str], parts: &[&str]| {
        let mut text = String::new();
        let waited = wait_until("the output", WITHIN, || {
            text = String::from_utf8(
                fleet
                    .skep_command(&[&["net"], args].concat())
                    .output()?
                    .stdout,
            )?;
            Ok(parts.iter().all(|part| text.contains(part)))
        });
        waited.with_context(|| format!("expected {parts:?} in {text}"))
    };
    fleet.kubectl(&["create", "service", "clusterip", "echo", "--tcp=80:8080"])?;
    let annotate = |value: &str| {
        fleet.kubectl(&[
            "annotate",
            "service/echo",
            &format!("service.skep.io/port-ranges={value}"),
        ])
    };
    let error = format!("{:#}", annotate("81=all").unwrap_err());
    assert!(
        error.contains("must begin with the name or number of a port in spec.ports"),
        "{error}"
    );
    annotate("80=9000-9999")?;

    // The client's port is closed in both backends. Only one also refuses the listed port.
    run("good", "echo", &["serve", "--drain-ms", "0"])?;
    run("bad", "echo", &["pause"])?;
    let target = fleet.kubectl(&[
        "get",
        "service",
        "echo",
        "-o",
        "jsonpath={.spec.clusterIP}:9500",
    ])?;
    run(
        "client",
        "client",
        &["load", "--target", &target, "--rate", "20", "--open-loop"],
    )?;
    let bad = test.wait_for(&["pod", "bad", "-o", "jsonpath={.status.podIP}"], |ip| {
        !ip.is_empty()
    })?;
    let explain = [
        "--node",
        &node,
        "explain",
        "default/client",
        "default/echo:9500",
    ];
    shows(
        &explain,
        &[
            "in the range of port 80",
            "ejected (refused)",
            &format!("{bad}:8080/TCP"),
        ],
    )?;
    shows(
        &["--node", &node, "service", "get", &target],
        &[":80,9000-9999/TCP", "1 active, 1 ejected"],
    )?;
    let metrics = fleet.kubectl(&[
        "get",
        "--raw",
        &format!("/api/v1/nodes/{node}/proxy/metrics"),
    ])?;
    assert!(metrics.contains("skep_service_range_ports{service=\"default/echo:80-8080\"} 1000"));

    test.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: listed}, \
        spec: {podSelector: {matchLabels: {app: echo}}, ingress: [{ports: [{port: 8080}]}]}}",
    )?;
    shows(
        &[
            "--node",
            &node,
            "flows",
            "--since",
            "1m",
            "--verdict",
            "dropped",
        ],
        &[":9500", "policy"],
    )?;
    shows(&["check"], &["9000-9999/TCP"])
}
