//! Open connections while policies change, and a pod that floods the flow tables.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::json;
use skep_abi::Metric;
use skep_netmodel::{ObjectName, tombstone_name};
use skep_netns::{call_tcp, counter};

use super::Stage;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn an_open_connection_follows_the_policy() {
    let mut stage = Stage::new();
    let from_b = json!({
        "podSelector": {"matchLabels": {"pod": "a"}},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"pod": "b"}}}]}],
    });
    let nobody =
        json!({"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": ["Ingress", "Egress"]});
    let to = SocketAddrV4::new(stage.address("x", "a"), 80);
    // This connection is older than any policy.
    let (_, _, mut older) = call_tcp(&stage.world.pods[1].netns, to).unwrap();
    stage.set_policy("x", "policy", &json!({"podSelector": {}, "ingress": [{}]}));
    stage.write();
    ping(&mut older).unwrap();
    stage.set_policy("x", "policy", &from_b);
    stage.write();
    let (_, _, mut stream) = call_tcp(&stage.world.pods[1].netns, to).unwrap();
    ping(&mut stream).unwrap();
    let flows = stage.world.datapath().inspect().connections().unwrap();
    let flow = flows
        .iter()
        .find(|flow| flow.before[0].port() == stream.local_addr().unwrap().port())
        .unwrap();
    assert_eq!((flow.state, flow.before[1].port()), ("established", 80));

    stage.set_policy("x", "policy", &nobody);
    stage.write();
    let before = counter(&stage.world, Metric::DropIngressPolicy);
    stream
        .set_read_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    ping(&mut stream).unwrap_err();
    assert!(counter(&stage.world, Metric::DropIngressPolicy) > before);
    let flows = stage.world.datapath().inspect().connections().unwrap();
    assert!(
        flows.iter().any(|flow| flow.verdict == "denied"),
        "{flows:?}"
    );

    // TCP sends lost data again.
    stage.set_policy("x", "policy", &from_b);
    stage.write();
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let mut buffer = [0; 4];
    stream.read_exact(&mut buffer).unwrap();
}

/// Policies select both ends. The server's node still has its sandbox, and the client's node knows
/// only the tombstone.
#[test]
fn a_deleted_pod_can_close_its_connections_but_its_address_gets_no_new_ones() {
    let mut stage = Stage::new();
    let [server, client] = ["a", "b"].map(|pod| json!({"matchLabels": {"pod": pod}}));
    let from_client = json!({
        "podSelector": server,
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": [{"podSelector": client}]}],
    });
    let to_server = json!({
        "podSelector": client,
        "policyTypes": ["Ingress", "Egress"],
        "egress": [{"to": [{"podSelector": server}]}],
    });
    stage.set_policy("x", "server", &from_client);
    stage.set_policy("x", "client", &to_server);
    stage.write();

    let address = stage.address("x", "a");
    let listen = || TcpListener::bind((address, 0)).unwrap();
    let listener = stage.world.pods[0].netns.enter(listen).unwrap();
    let to = listener.local_addr().unwrap();
    let connect = |stage: &Stage, timeout| {
        let netns = &stage.world.pods[1].netns;
        netns
            .enter(|| TcpStream::connect_timeout(&to, timeout))
            .unwrap()
    };
    let open = |stage: &Stage| {
        (
            connect(stage, REPLY_TIMEOUT).unwrap(),
            listener.accept().unwrap().0,
        )
    };
    let close = |(mut client, mut server): (TcpStream, TcpStream)| {
        server.write_all(b"bye").unwrap();
        drop(server);
        let mut rest = String::new();
        client.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        client.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "bye");
    };
    let [first, second] = [open(&stage), open(&stage)];

    let mut tombstone = stage.cluster.pods[0].clone();
    let name = tombstone_name(&ObjectName::new("x", "a"), 1).name;
    tombstone.metadata.name = Some(name.clone());
    stage.model.upsert_pod(&tombstone);
    stage.model.remove_pod("x", "a");
    stage.write();
    close(first);

    // The model of the client's node has neither the sandbox nor its policy.
    stage.remove_policy("x", "server");
    stage.write();
    stage.model.detach(address.into());
    stage.model.remove_pod("x", &name);
    stage.model.upsert_pod(&tombstone);
    let delta = stage.model.take_delta();
    let datapath = stage.world.datapath();
    datapath.apply_policy(&delta, stage.model.state()).unwrap();

    let denials = counter(&stage.world, Metric::DropEgressPolicy);
    connect(&stage, Duration::from_millis(300)).unwrap_err();
    assert!(counter(&stage.world, Metric::DropEgressPolicy) > denials);
    close(second);
}

#[test]
fn a_pod_that_floods_takes_no_flow_of_its_neighbours() {
    let mut stage = Stage::new();
    // x/a may open no connections, so its replies pass only by their flow.
    stage.set_policy(
        "x",
        "a",
        &json!({"podSelector": {"matchLabels": {"pod": "a"}},
        "policyTypes": ["Ingress", "Egress"], "ingress": [{}]}),
    );
    stage.write();
    let to = SocketAddrV4::new(stage.address("x", "a"), 80);
    let mut streams: Vec<_> = (0..5)
        .map(|_| call_tcp(&stage.world.pods[1].netns, to).unwrap().2)
        .collect();
    // Sockets send to 60,000 ports of the same pod. Each flow is allowed, and only ICMP errors
    // answer.
    let flooder = &stage.world.pods[4].netns;
    let victim = stage.address("x", "a");
    let size = stage.world.options().sizes.connections as usize;
    let mut sent = 0usize;
    flooder
        .enter(|| {
            for _ in 0..=size / 60_000 {
                let socket = UdpSocket::bind(("0.0.0.0", 0)).unwrap();
                for port in 1_000..61_000u16 {
                    sent += usize::from(socket.send_to(b"flood", (victim, port)).is_ok());
                }
            }
        })
        .unwrap();
    assert!(sent > size, "{sent} datagrams against a table of {size}");
    streams.iter_mut().for_each(|stream| ping(stream).unwrap());
    call_tcp(&stage.world.pods[1].netns, to).unwrap();
    assert!(
        stage
            .world
            .datapath()
            .inspect()
            .connection_counts()
            .unwrap()
            .open
            > 10_000,
        "the flood was tracked"
    );
}

#[test]
fn fragments_and_errors_of_allowed_flows_pass() {
    let mut stage = Stage::new();
    stage.set_policy(
        "x",
        "a",
        &json!({
            "podSelector": {"matchLabels": {"pod": "a"}},
            "policyTypes": ["Ingress", "Egress"],
            "egress": [{
                "ports": [{"port": 80, "protocol": "UDP"}, {"port": 4242, "protocol": "UDP"}],
            }],
        }),
    );
    stage.write();
    let socket = skep_netns::udp_socket(&stage.world.pods[0].netns);
    let to = stage.address("y", "a");
    socket.send_to(&[7; 1900], (to, 80)).unwrap();
    socket.recv(&mut [0; 64]).unwrap();
    socket.send_to(&[7; 1900], (to, 81)).unwrap();
    // Nobody listens at 4242. The ICMP error must reach the pod, although policies deny all other
    // traffic to it.
    let socket = skep_netns::udp_socket(&stage.world.pods[0].netns);
    socket.connect((to, 4242)).unwrap();
    socket.send(b"who").unwrap();
    assert_eq!(
        socket.recv(&mut [0; 64]).unwrap_err().raw_os_error(),
        Some(libc::ECONNREFUSED)
    );
}

fn ping(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(b"ping")?;
    stream.read_exact(&mut [0; 4])
}
