//! Compares what clients and backends of Services see with what they see behind kube-proxy.
//!
//! `answers.txt` has kube-proxy's answers. With the binaries in `SKEP_KUBE_PROXY` and
//! `SKEP_PORTMAP`, the test records them anew; `./x compare services` does that. Where kube-proxy's
//! modes disagree, either answer is right. `differences.txt` has the cells in which Skep differs.
//!
//! This matrix has single connections on new nodes. [`history`] compares sequences of events.

mod entry;
mod flow;
mod history;
mod layout;
mod peer;
mod probe;
mod random;
mod site;
mod stage;
mod table;
mod transfer;

use std::collections::BTreeMap;

use serde_json::Value;
use skep_abi::Metric;
use skep_codec::from_value;
use skep_netmodel::{HostPort, HostPorts, Model, NodeIdentity, ObjectName};
use skep_netns::{Cluster, Member};

use self::probe::{SILENCE, observe};
use self::stage::{BACKEND_POD, HOST_PORT, PROTOCOLS, TARGET_PORT};
use self::table::{Cell, Table, cells, decode, encode};

const ANSWERS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/netns/kube_proxy/answers.txt"
);
const DIFFERENCES: &str = include_str!("kube_proxy/differences.txt");
/// Silent cells send their datagrams this many times more, after all others have answered.
const QUIET_TICKS: u32 = 3;
/// The wrong answers for which the nodes' state is printed.
const REPORTED_MAX: usize = 3;

#[test]
fn services_differ_from_those_of_kube_proxy_only_as_listed() {
    let fresh = std::env::var_os("SKEP_KUBE_PROXY").map(|binary| peer::record(&binary));
    fresh
        .iter()
        .for_each(|answers| std::fs::write(ANSWERS, answers).unwrap());
    let recorded = decode(
        fresh
            .as_deref()
            .unwrap_or(include_str!("kube_proxy/answers.txt")),
    );
    let expected = with_differences(recorded.clone());
    let mut wrong = Table::new();
    for routing in ["native", "vxlan"] {
        let cluster = stage::cluster(routing);
        let mut models: Vec<Model> = cluster
            .nodes
            .iter()
            .map(|node| model(node, &stage::service_objects()))
            .collect();
        let mut sync_at = |time| sync(&cluster, &mut models, &stage::slice_objects(&cluster, time));
        sync_at("before");
        let is_due = |cell: &Cell| !expected[cell].contains(SILENCE);
        for (cell, answer) in observe(&cluster, routing, || sync_at("after"), is_due, QUIET_TICKS) {
            if !expected[&cell].split(" | ").any(|right| right == answer) {
                if wrong.len() < REPORTED_MAX {
                    report(&cluster, &cell);
                }
                wrong.insert(
                    cell,
                    format!(
                        "{answer}, not {} (kube-proxy: {})",
                        expected[&cell], recorded[&cell]
                    ),
                );
            }
        }
        if stage::has_xdp() && routing == "native" {
            assert!(cluster.nodes[0].counter(Metric::XdpForward) > 0);
        }
    }
    assert!(wrong.is_empty(), "unexpected answers:\n{}", encode(&wrong));
}

#[test]
fn the_documentation_has_the_same_differences() {
    let page = include_str!("../../../../docs/getting-started/migrate.md");
    let section = page
        .split("\n#")
        .find(|section| section.starts_with("## Differences from kube-proxy"))
        .unwrap();
    let documented: Vec<_> = section
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
        .collect();
    let listed: Vec<_> = DIFFERENCES
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .collect();
    assert_eq!(documented[1..], listed);
}

/// Prints the nodes' counters, and their connections to the frontend of a cell.
fn report(cluster: &Cluster, cell: &Cell) {
    let frontend = stage::frontend(cluster, cell);
    for node in &cluster.nodes {
        let datapath = node.datapath();
        let kernel = datapath.inspect();
        eprintln!("{} at {}:", cell.join(" "), node.spec.name);
        let counters = kernel.counters().unwrap();
        for row in counters.iter().filter(|row| row.packets > 0) {
            eprintln!("  {}: {}", row.metric.name(), row.packets);
        }
        let connections = kernel.connections().unwrap();
        for row in connections.iter().filter(|row| row.before[1] == frontend) {
            eprintln!("  {} {:?} => {:?}", row.proto, row.before, row.after);
        }
    }
}

/// Applies the lines of `differences.txt`. Each must change an answer.
fn with_differences(mut table: Table) -> Table {
    for line in DIFFERENCES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(['#', '~']))
    {
        let (pattern, change) = line.split_once(": ").unwrap();
        let (old, new) = change.split_once(" => ").unwrap();
        let mut differs = false;
        for cell in cells(pattern) {
            let answer = if old == "*" {
                new.to_owned()
            } else {
                table[&cell].replace(old, new)
            };
            differs |= table.insert(cell, answer.clone()) != Some(answer);
        }
        assert!(differs, "no cell has this difference: {line}");
    }
    table
}

fn model(node: &Member, services: &[Value]) -> Model {
    let name = node.spec.name.clone();
    let addresses = node.spec.addresses.clone();
    let mut model = Model::new(NodeIdentity {
        name,
        addresses,
        ..NodeIdentity::default()
    });
    for service in services {
        assert_eq!(
            model
                .upsert_service(&from_value(service.clone()).unwrap())
                .problems,
            []
        );
    }
    let port = |protocol: &str| HostPort {
        host_ip: None,
        host_port: HOST_PORT,
        container_port: TARGET_PORT,
        protocol: protocol.to_owned(),
    };
    let ports = HostPorts {
        pod: node.pods[BACKEND_POD].addresses.to_vec(),
        ports: PROTOCOLS.map(port).to_vec(),
    };
    model.replace_host_ports(&BTreeMap::from([(
        ObjectName::new("test", "backend"),
        ports,
    )]));
    model
}

/// Does what the daemons do when they get the EndpointSlices.
fn sync(cluster: &Cluster, models: &mut [Model], slices: &[Value]) {
    for (node, model) in cluster.nodes.iter().zip(models) {
        for slice in slices {
            assert_eq!(
                model
                    .upsert_slice(&from_value(slice.clone()).unwrap())
                    .problems,
                []
            );
        }
        let datapath = node.datapath();
        datapath
            .sync_services(model.specs().map(AsRef::as_ref))
            .unwrap();
        let gone = datapath.take_removed_backends();
        datapath.inspect().end_stale_flows(&gone).unwrap();
        for netns in node.pods.iter().map(|pod| &pod.netns).chain([&*node.netns]) {
            let stale = netns
                .enter(|| datapath.inspect().stale_udp_sockets(&gone).unwrap())
                .unwrap();
            skep_bpf::reconnect_udp_sockets(&stale).unwrap();
        }
    }
}
