//! Kills a daemon under load and starts its successor, of the same or a later release.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use anyhow::{Result, ensure};
use serde_json::Value;
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::cluster::netns_names;
use skep_testkit::{Netns, wait_until};

use crate::{ROLLOUT, ask, serve_echo, wait_for_agreement};

/// The clients: over HTTP and UDP, with a new connection for each request and with a persistent
/// one. The last two are translated per packet.
const LOADS: [(&str, &str); 6] = [
    ("http", ""),
    ("http-kept", ", --keep"),
    ("udp", ", --udp"),
    ("udp-kept", ", --udp, --keep"),
    ("packet", ""),
    ("packet-kept", ", --keep"),
];
/// The number of requests that each client must send between two checks.
const REQUESTS: u64 = 100;

fn load((name, more): (&str, &str)) -> String {
    let translation = if name.starts_with("packet") {
        "packet"
    } else {
        "socket"
    };
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: load-{name}, annotations: {{network.skep.io/service-translation: {translation}}}}}\n\
         spec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - name: load\n    image: skep-echo:v1\n    args: [load, --target, \"$(ECHO_SERVICE_HOST):$(ECHO_SERVICE_PORT)\", \
         --rate, \"50\", --timeout-ms, \"30000\", --progress{more}]\n---\n"
    )
}

/// Waits until a client has sent this many requests, and returns their number. Fails if a request
/// failed.
fn wait_for(test: &TestCluster, name: &str, least: u64) -> Result<u64> {
    // While an upgrade replaces the connection table, new flows are dropped. TCP repeats its SYN,
    // but this client waits for its answer.
    let may_fail = u64::from(name == "udp" && std::env::var_os("SKEP_FORMER").is_some());
    let mut sent = 0;
    wait_until(&format!("{least} requests over {name}"), WITHIN, || {
        let line = test
            .cluster
            .kubectl(&["logs", &format!("load-{name}"), "--tail=1"])
            .unwrap_or_default();
        // The client first prints after a second.
        let Ok(counts) = serde_json::from_str::<Value>(&line) else {
            return Ok(false);
        };
        let failed = counts["failed"].as_u64().unwrap_or(u64::MAX);
        ensure!(failed <= may_fail, "{name}: {counts}");
        sent = counts["requests"].as_u64().unwrap_or(0);
        Ok(sent >= least)
    })?;
    Ok(sent)
}

/// Waits until every client has made progress.
fn all_go_on(test: &TestCluster) -> Result<()> {
    let before: Vec<u64> = LOADS
        .iter()
        .map(|(name, _)| wait_for(test, name, 1))
        .collect::<Result<_>>()?;
    for ((name, _), before) in LOADS.iter().zip(before) {
        wait_for(test, name, before + REQUESTS)?;
    }
    Ok(())
}

/// Opens two connections between the outside and a pod that echoes and has a policy: one to a node
/// port, and one that is masqueraded.
fn open_idle_connections(test: &TestCluster, name: &str) -> Result<[TcpStream; 2]> {
    let outside = Netns::existing(&netns_names(name)[1]);
    let node = test.cluster.kubectl(&[
        "get",
        "nodes",
        "-o",
        "jsonpath={.items[0].status.addresses[0].address}",
    ])?;
    let connect = |port: u16| -> Result<_> {
        Ok(outside.enter(|| TcpStream::connect((node.as_str(), port)))??)
    };
    let own = connect(30_080)?.local_addr()?.ip();
    let listener = outside.enter(|| TcpListener::bind((own, 7)))??;
    test.apply(&format!(
        "---\n{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: cat}}, \
         spec: {{podSelector: {{matchLabels: {{run: cat}}}}, ingress: [{{ports: [{{port: \
         7}}]}}]}}}}\n---\n{{apiVersion: v1, kind: Service, metadata: {{name: cat}}, spec: \
         {{type: NodePort, selector: {{run: cat}}, ports: [{{port: 7, nodePort: \
         30007}}]}}}}\n---\n{{apiVersion: v1, kind: Pod, metadata: {{name: cat, labels: {{run: \
         cat}}}}, spec: {{terminationGracePeriodSeconds: 1, containers: [{{name: c, image: \
         'busybox:1', command: [sh, -c, 'nc {own} 7 -e cat & nc -ll -p 7 -e cat']}}]}}}}"
    ))?;
    test.wait_until("the node port", || connect(30_007).is_ok())?;
    let mut streams = [connect(30_007)?, listener.accept()?.0];
    streams.iter_mut().try_for_each(echo).map(|()| streams)
}

fn echo(stream: &mut TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(WITHIN))?;
    stream.write_all(b"?")?;
    Ok(stream.read_exact(&mut [0])?)
}

/// If `SKEP_FORMER` names the binary of an earlier release, the cluster starts with it and then
/// switches to the current one.
#[test]
fn killed_daemon_leaves_traffic_running_and_its_successor_adopts_all() -> Result<()> {
    let mut test = TestCluster::start_former("e2e-kill")?;
    serve_echo(&test)?;
    test.apply(&LOADS.map(load).concat())?;
    all_go_on(&test)?;
    let mut idle = open_idle_connections(&test, "e2e-kill")?;
    let containers = [
        "get",
        "pods",
        "-o",
        "jsonpath={.items[*].status.containerStatuses[*].containerID}",
    ];
    let before = test.cluster.kubectl(&containers)?;
    let address =
        test.cluster
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;

    test.cluster.kill()?;
    let url = format!("http://{address}/name");
    for _ in 0..50 {
        let output = test
            .cluster
            .on_node("busybox")?
            .args(["timeout", "10", "busybox", "wget", "-q", "-O", "-", &url])
            .output()?;
        assert!(
            output.status.success(),
            "without the daemon: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    test.upgrade()?;
    assert_eq!(
        test.cluster.kubectl(&containers)?,
        before,
        "no container was restarted"
    );
    wait_for_agreement(&test)?;
    idle.iter_mut().try_for_each(echo)?;
    all_go_on(&test)?;
    test.cluster
        .kubectl(&["scale", "deployment/echo", "--replicas=4"])?;
    test.cluster.kubectl(ROLLOUT)?;
    ask(&test)?;
    all_go_on(&test)
}
