//! Domain names as peers: what the programs do with the answers that the DNS server records.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use skep_abi::Metric;
use skep_bpf::DomainRecorder;
use skep_netmodel::PolicyModel;
use skep_netns::{CLIENT, POD_PORT, Server, call, counter, there_and_back};
use skep_testkit::wait_until;

use super::Stage;

const WITHIN: Duration = Duration::from_secs(60);

/// All pods may only connect to two names.
fn stage() -> (Stage, DomainRecorder) {
    let mut stage = Stage::new();
    let names =
        json!({"action": "Accept", "to": [{"domainNames": ["example.com", "*.example.net"]}]});
    let rest = json!({"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]});
    stage.set_cluster_policy(
        "names",
        &json!({"tier": "Admin", "subject": {"namespaces": {}}, "egress": [names, rest]}),
    );
    stage.write();
    let recorder = DomainRecorder::open(stage.world.pin_dir()).unwrap();
    (stage, recorder)
}

fn assert_denied(stage: &Stage, pod: usize) {
    let drops = || counter(&stage.world, Metric::DropEgressPolicy);
    let before = drops();
    let to = SocketAddr::from((CLIENT, POD_PORT));
    stage.world.pods[pod]
        .netns
        .enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(100)))
        .unwrap()
        .unwrap_err();
    wait_until("the drop", WITHIN, || Ok(drops() > before)).unwrap();
}

#[test]
fn a_resolved_address_is_allowed_for_its_ttl_and_its_connections_stay() {
    let (mut stage, mut recorder) = stage();
    let _server = Server::start(&stage.world.client, "client", POD_PORT);
    let pod = IpAddr::V4(stage.world.pods[0].address);
    let kernel = stage.world.datapath().inspect();
    for name in [
        "www.example.com",
        "example.net",
        "myexample.net",
        "example.net.org",
    ] {
        recorder.record(pod, name, &[(CLIENT.into(), 600)]).unwrap();
    }
    assert_eq!(kernel.resolved().unwrap(), []);
    assert_denied(&stage, 0);

    recorder
        .record(pod, "a.b.example.net", &[(CLIENT.into(), 10)])
        .unwrap();
    let mut open = call(&stage.world.pods[0].netns, CLIENT.into()).unwrap().2;
    assert_denied(&stage, 1);
    let row = || kernel.resolved().unwrap().remove(0);
    assert_eq!(
        (row().name.as_str(), row().patterns.concat().as_str()),
        ("a.b.example.net", "*.example.net")
    );

    wait_until("the TTL's last second", WITHIN, || Ok(row().ttl_s <= 1)).unwrap();
    // Without a pause: what is shown as expired must be denied at once.
    let started = Instant::now();
    while row().ttl_s > 0 {
        assert!(started.elapsed() < WITHIN, "the TTL does not end");
    }
    assert_denied(&stage, 0);
    there_and_back(&mut open, 1_000);
    // Any change has the open connection evaluated again.
    stage.set_pod("z", "c", json!({"pod": "other"}));
    stage.write();
    there_and_back(&mut open, 1_000);
    recorder
        .record(pod, "example.com", &[(CLIENT.into(), 600)])
        .unwrap();
    call(&stage.world.pods[0].netns, CLIENT.into()).unwrap();
}

/// Identities, namespaces, blocks, domain names and policies share one sequence of ids (ADR 366).
#[test]
fn a_new_daemon_reuses_no_id_of_a_deleted_object() {
    let (mut stage, mut recorder) = stage();
    let _server = Server::start(&stage.world.client, "client", POD_PORT);
    let pod = IpAddr::V4(stage.world.pods[0].address);
    recorder
        .record(pod, "example.com", &[(CLIENT.into(), 600)])
        .unwrap();
    stage.set_namespace("old", json!({}));
    stage.set_pod("z", "c", json!({"pod": "old"}));
    stage.write();
    let earlier = stage.model.state().names.clone();
    stage.clear();
    stage.model.remove_namespace("old");
    stage.model.remove_pod("z", "c");
    stage.write();

    stage.world.datapath = None;
    stage.world.open().unwrap();
    let kernel = stage.world.datapath().inspect();
    stage.model = PolicyModel::new(kernel.policy_ids().unwrap())
        .with_id_sequence(kernel.policy_id_sequence().unwrap());
    stage.model.set_complete();
    stage.model.attach(pod, "x", "a");
    stage.set_namespace("new", json!({}));
    stage.set_pod("x", "a", json!({"pod": "new"}));
    let names = json!({"action": "Accept", "to": [{"domainNames": ["a.org", "b.org"]}]});
    let rest = json!({"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]});
    let spec = json!({"tier": "Admin", "subject": {"namespaces": {}}, "egress": [names, rest]});
    stage.set_cluster_policy("others", &spec);
    stage
        .world
        .datapath()
        .sync_policy(stage.model.state())
        .unwrap();

    // The address was resolved for a pattern that is gone.
    assert_denied(&stage, 0);
    for (id, text) in &stage.model.state().names {
        assert_eq!(earlier.get(id).unwrap_or(text), text, "id {id}");
    }
}

#[test]
fn a_pod_displaces_only_its_own_addresses_also_after_a_restart() {
    let (stage, mut recorder) = stage();
    let [greedy, modest] = [0, 1].map(|pod| IpAddr::V4(stage.world.pods[pod].address));
    let hosts = |from: u32| {
        (from..from + 1_000)
            .map(|it| (Ipv4Addr::from(0xc612_0000 + it).into(), 60))
            .collect::<Vec<_>>()
    };
    recorder
        .record(modest, "example.com", &[(CLIENT.into(), 1)])
        .unwrap();
    recorder
        .record(greedy, "example.com", &[(CLIENT.into(), 600)])
        .unwrap();
    recorder.record(greedy, "a.example.net", &hosts(0)).unwrap();
    DomainRecorder::open(stage.world.pin_dir())
        .unwrap()
        .record(greedy, "b.example.net", &hosts(1_000))
        .unwrap();
    let rows = stage.world.datapath().inspect().resolved().unwrap();
    assert!((897..=1_025).contains(&rows.len()), "{}", rows.len());
    assert_eq!(
        rows.iter().filter(|row| row.name == "example.com").count(),
        2
    );
}
