//! Random policies of all tiers: `pod_egress` gives the verdicts of the reference, also while the
//! tables change.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, Ordering};

use etherparse::PacketBuilder;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use skep_bpf::{EndpointRow, Inspector};
use skep_netns::{CLIENT, Try, World, write_sysctl};

use super::{NAMESPACES, PODS, Stage};

const DROP: i32 = 2;

/// Draws objects from a seed.
pub(super) struct Draw(pub(super) StdRng);

impl Draw {
    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        *of.choose(&mut self.0).unwrap()
    }

    fn list(
        &mut self,
        min: usize,
        max: usize,
        mut item: impl FnMut(&mut Self) -> Value,
    ) -> Vec<Value> {
        (0..self.0.random_range(min..=max))
            .map(|_| item(self))
            .collect()
    }

    fn selector(&mut self, key: &str, values: &[&str]) -> Value {
        match self.one(&["", "In", "NotIn"]) {
            "" => json!({}),
            operator => {
                json!({
                    "matchExpressions": [{
                        "key": key,
                        "operator": operator,
                        "values": [self.one(values)],
                    }],
                })
            }
        }
    }

    fn pods(&mut self) -> Value {
        json!({
            "namespaceSelector": self.selector("ns", &NAMESPACES),
            "podSelector": self.selector("pod", &PODS),
        })
    }

    fn network(&mut self) -> String {
        format!(
            "10.42.0.{}/{}",
            self.0.random_range(0..16),
            self.one(&[0, 24, 29, 30, 31, 32])
        )
    }

    /// The `spec` of a ClusterNetworkPolicy.
    pub(super) fn cluster_policy(&mut self, with_networks: bool) -> Value {
        json!({"tier": self.one(&["Admin", "Baseline"]), "priority": self.one(&[0, 1, 1_000]),
            "subject": {"pods": self.pods()},
            "ingress": self.list(0, 3, |it| it.cluster_rule("from", false)),
            "egress": self.list(0, 3, |it| it.cluster_rule("to", with_networks))})
    }

    fn cluster_rule(&mut self, peers: &str, with_networks: bool) -> Value {
        let has_networks = with_networks && self.0.random();
        let peer = |draw: &mut Self| match has_networks && draw.0.random() {
            true => json!({"networks": [draw.network()]}),
            false => json!({"pods": draw.pods()}),
        };
        let protocol = |draw: &mut Self| {
            let name = draw.one(&["tcp", "udp"]);
            let start = draw.one(&[1, 64, 79, 80, 81]);
            match draw.0.random_range(0..4) {
                0 if !has_networks => {
                    json!({"destinationNamedPort": draw.one(&["serve-80-tcp", "serve-81-udp"])})
                }
                0 | 1 => json!({name: {"destinationPort": {"number": start}}}),
                _ => {
                    json!({
                        name: {
                            "destinationPort": {
                                "range": {"start": start, "end": draw.one(&[82, 95, 65_535])},
                            },
                        }
                    })
                }
            }
        };
        let action = self.one(&["Accept", "Deny", "Pass"]);
        json!({
            "action": action,
            peers: self.list(1, 2, peer),
            "protocols": self.list(0, 2, protocol),
        })
    }

    fn rule(&mut self, peers: &str) -> Value {
        let peer = |draw: &mut Self| match draw.0.random() {
            true => {
                json!({
                    "ipBlock": {
                        "cidr": draw.network(),
                        "except": draw.list(0, 1, |it| it.network().into()),
                    },
                })
            }
            false => draw.pods(),
        };
        let port = |draw: &mut Self| {
            json!({
                "protocol": draw.one(&["TCP", "UDP"]),
                "port": draw.one(&[64, 80]),
                "endPort": draw.one(&[80, 95]),
            })
        };
        json!({peers: self.list(0, 2, peer), "ports": self.list(0, 2, port)})
    }
}

/// A stage without IPv6, whose timers would send router solicitations. On Linux 6.1, a real packet
/// can interrupt a test run, and overwrite its per-CPU context.
fn silent_stage() -> Stage {
    let stage = Stage::new();
    let World {
        pods, node, client, ..
    } = &stage.world;
    for netns in pods.iter().map(|pod| &pod.netns).chain([node, client]) {
        write_sysctl(netns, "net/ipv6/conf/all/disable_ipv6", "1").unwrap();
    }
    stage
}

/// Replaces all labels and policies in the model.
fn draw(stage: &mut Stage, seed: u64) {
    let draw = &mut Draw(StdRng::seed_from_u64(seed));
    stage.clear();
    for namespace in NAMESPACES {
        stage.set_namespace(namespace, json!({"ns": draw.one(&NAMESPACES)}));
        PODS.into_iter()
            .for_each(|pod| stage.set_pod(namespace, pod, json!({"pod": draw.one(&PODS)})));
    }
    for name in 0..draw.0.random_range(0..4) {
        let spec = json!({
            "podSelector": draw.selector("pod", &PODS),
            "ingress": draw.list(0, 2, |it| it.rule("from")),
            "egress": draw.list(0, 2, |it| it.rule("to")),
        });
        stage.set_policy(draw.one(&NAMESPACES), &name.to_string(), &spec);
    }
    for name in 0..draw.0.random_range(0..6) {
        let spec = draw.cluster_policy(true);
        stage.set_cluster_policy(&name.to_string(), &spec);
    }
}

/// 1,080 connections: from each pod to each pod and to the outside.
fn tries(stage: &Stage) -> Vec<Try> {
    let pods: Vec<Ipv4Addr> = stage.world.pods.iter().map(|pod| pod.address).collect();
    let targets = pods
        .iter()
        .chain(&[CLIENT])
        .flat_map(|&to| [63, 79, 80, 81, 95, 96].map(|port| SocketAddrV4::new(to, port)));
    targets
        .flat_map(|to| {
            pods.iter()
                .flat_map(move |&from| [false, true].map(|udp| Try { from, to, udp }))
        })
        .collect()
}

/// Whether `pod_egress` lets the first packet of a connection from `port` pass.
fn passes(kernel: &Inspector, endpoints: &[EndpointRow], one: &Try, port: u16) -> bool {
    let own = endpoints
        .iter()
        .find(|row| row.address == IpAddr::V4(one.from))
        .unwrap();
    let ip = PacketBuilder::ethernet2(own.pod_mac, own.host_mac).ipv4(
        one.from.octets(),
        one.to.ip().octets(),
        64,
    );
    let mut frame = Vec::new();
    match one.udp {
        true => ip.udp(port, one.to.port()).write(&mut frame, &[]),
        false => ip
            .tcp(port, one.to.port(), 1, 1_000)
            .syn()
            .write(&mut frame, &[]),
    }
    .unwrap();
    kernel
        .test_run(&format!("pod_{}", own.ifindex), &mut frame, own.ifindex)
        .unwrap()
        != DROP
}

/// `SKEP_POLICY_SETS=1000` compares a million verdicts.
#[test]
fn verdicts_are_those_of_the_reference() {
    let sets = std::env::var("SKEP_POLICY_SETS").map_or(100, |text| text.parse().unwrap());
    let mut stage = silent_stage();
    let kernel = stage.world.datapath().inspect();
    let tries = tries(&stage);
    let mut allowed = 0;
    let endpoints = kernel.endpoints().unwrap();
    for seed in 0..sets {
        draw(&mut stage, seed);
        stage.write();
        let run = || {
            tries
                .iter()
                .map(|one| passes(&kernel, &endpoints, one, 40_000))
                .collect::<Vec<_>>()
        };
        for (one, passes) in tries.iter().zip(stage.world.node.enter(run).unwrap()) {
            assert_eq!(passes, stage.allows(one), "seed {seed}: {one:?}");
            allowed += u64::from(passes);
        }
    }
    let all = sets * tries.len() as u64;
    println!("{allowed} of {all} allowed");
    assert!(
        (all / 4..all * 7 / 8).contains(&allowed),
        "both verdicts are common"
    );
}

#[test]
fn an_update_changes_no_verdict_that_both_states_share() {
    let mut stage = silent_stage();
    let kernel = stage.world.datapath().inspect();
    let tries = tries(&stage);
    let endpoints = kernel.endpoints().unwrap();
    let mut ports = (1_024..u16::MAX).cycle();
    // It changes no verdict, and keeps the endpoints' flags, which are not versioned.
    let all = json!([{"namespaces": {}}]);
    let last = json!({"tier": "Baseline", "priority": 1_000, "subject": all[0],
        "ingress": [{"action": "Pass", "from": all}], "egress": [{"action": "Pass", "to": all}]});
    stage.set_cluster_policy("last", &last);
    stage.write();
    let mut before = vec![true; tries.len()];
    for seed in 0..60 {
        draw(&mut stage, seed);
        stage.set_cluster_policy("last", &last);
        let after: Vec<bool> = tries.iter().map(|one| stage.allows(one)).collect();
        let shared: Vec<usize> = (0..tries.len())
            .filter(|&index| before[index] == after[index])
            .collect();
        let delta = stage.model.take_delta();
        let world = &stage.world;
        let is_written = AtomicBool::new(false);
        let datapath = world.datapath();
        let state = stage.model.state();
        std::thread::scope(|scope| {
            let write = || {
                let applied = datapath.apply_policy(&delta, state);
                is_written.store(true, Ordering::Relaxed);
                applied.unwrap();
            };
            let check = || {
                scope.spawn(write);
                // The stride mixes peers and ports, because an update is shorter than a whole
                // round.
                let mixed = shared
                    .iter()
                    .cycle()
                    .step_by(101)
                    .take_while(|_| !is_written.load(Ordering::Relaxed));
                mixed
                    .zip(&mut ports)
                    .map(|(&index, port)| (index, passes(&kernel, &endpoints, &tries[index], port)))
                    .collect::<Vec<_>>()
            };
            for (index, passes) in world.node.enter(check).unwrap() {
                assert_eq!(passes, after[index], "seed {seed}: {:?}", tries[index]);
            }
        });
        before = after;
    }
}
