//! Time until a change of policy is in the kernel, in a cluster of this size:
//! `policy_change [PODS [POLICIES]]`. Prints results as JSON lines.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::json;
use skep_benchmark::{Row, Unit};
use skep_netmodel::{ClusterNetworkPolicy, PolicyModel};
use skep_netns::{World, take_cpu};

const NAMESPACES: usize = 100;
const APPS: usize = 10;
/// The rules of a ClusterNetworkPolicy.
const RULES: usize = 10;
const CHANGES: usize = 200;

fn main() {
    let mut args = std::env::args().skip(1).map(|text| text.parse::<usize>().expect("a number"));
    let (pods, policies) = (args.next().unwrap_or(10_000), args.next().unwrap_or(1_000));
    let world = World::new(9);
    let mut model = PolicyModel::new([]);
    model.set_complete();
    for number in 0..pods {
        model.upsert_pod(&pod(number));
    }
    for (number, local) in world.pods.iter().enumerate() {
        model.attach(IpAddr::V4(local.address), "ns0", &format!("p{}", number * NAMESPACES));
    }
    for number in 0..policies {
        model.upsert_policy(&policy(number, 80));
    }
    model.take_delta();
    world.datapath().sync_policy(model.state()).expect("the tables fit");
    take_cpu().expect("time of its own");
    report(
        "policy_change",
        [pods, policies],
        (0..CHANGES).map(|turn| {
            let object = policy((turn % 10) * NAMESPACES, 81 + (turn / 10 % 2) as u16);
            change(&world, &mut model, |model| model.upsert_policy(&object))
        }),
    );
    report(
        "pod_labels_change",
        [pods, policies],
        (0..CHANGES).map(|turn| {
            let mut object = pod(turn * 7 % pods);
            object.metadata.labels.get_or_insert_default().insert("app".to_owned(), format!("a{}", (turn + 1) % APPS));
            change(&world, &mut model, |model| model.upsert_pod(&object))
        }),
    );
    cluster_policies(&world, &mut model, [pods, policies]);
    assert_eq!(world.datapath().inspect().verify_policy(model.state()).expect("read the tables"), []);
}

/// Changes one rule of ClusterNetworkPolicies that all select all pods, in turns with nftables,
/// which loads the same rules as one ordered chain.
fn cluster_policies(world: &World, model: &mut PolicyModel, [pods, policies]: [usize; 2]) {
    model.replace_cluster_policies((0..policies).map(|number| Box::new(cluster_policy(number, 80))));
    change(world, model, |_| ());
    let rule = |number| format!("ip daddr {} tcp dport 80 {}\n", network(number), ["accept", "drop"][number % 2]);
    let rules: String = (0..policies * RULES).map(rule).collect();
    let script = format!("table ip peer\ndelete table ip peer\ntable ip peer {{\nchain rules {{\n{rules}}}\n}}\n");
    let load = || {
        let began = Instant::now();
        let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().expect("nft is installed");
        nft.stdin.take().expect("a pipe").write_all(script.as_bytes()).expect("nft reads");
        assert!(nft.wait().expect("nft runs").success());
        began.elapsed().as_secs_f64() * 1e3
    };
    let turn = |turn: usize| {
        let object = cluster_policy(turn * 37 % policies, 81 + turn as u16);
        let own = change(world, model, |model| model.upsert_cluster_policy(&object)).0.as_secs_f64() * 1e3;
        (own, world.client.enter(load).expect("the namespace exists"))
    };
    let (own, peer): (Vec<f64>, Vec<f64>) = (0..21).map(turn).unzip();
    let ratios = own.iter().zip(&peer).map(|(own, peer)| own / peer).collect();
    for (metric, unit, samples) in [
        ("cluster_rule_change", Unit::Milliseconds, own),
        ("nftables_load", Unit::Milliseconds, peer),
        ("cluster_rule_change_over_nftables", Unit::Ratio, ratios),
    ] {
        Row::new("", metric, unit, samples).with("pods", pods).with("policies", policies).print();
    }
}

fn network(number: usize) -> String {
    format!("{}/28", Ipv4Addr::from(0x6440_0000 + 16 * number as u32))
}

/// `port` is that of the first rule.
fn cluster_policy(number: usize, port: u16) -> ClusterNetworkPolicy {
    let rule = |index: usize| {
        let (action, port) = (["Accept", "Deny"][index % 2], if index == 0 { port } else { 80 });
        json!({"action": action, "to": [{"networks": [network(number * RULES + index)]}],
            "protocols": [{"tcp": {"destinationPort": {"number": port}}}]})
    };
    let egress: Vec<_> = (0..RULES).map(rule).collect();
    let spec = json!({"tier": "Admin", "priority": number % 1_000, "subject": {"namespaces": {}}, "egress": egress});
    skep_codec::from_value(json!({"metadata": {"name": format!("c{number}")}, "spec": spec})).expect("a policy")
}

fn change(world: &World, model: &mut PolicyModel, with: impl FnOnce(&mut PolicyModel)) -> (Duration, usize) {
    let began = Instant::now();
    with(model);
    let delta = model.take_delta();
    let applied = world.datapath().apply_policy(&delta, model.state()).expect("the tables take it");
    (began.elapsed(), applied.ops)
}

fn report(metric: &str, [pods, policies]: [usize; 2], changes: impl Iterator<Item = (Duration, usize)>) {
    let (mut times, ops): (Vec<Duration>, Vec<usize>) = changes.unzip();
    times.sort_unstable();
    let at = |percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e3;
    let mean = ops.iter().sum::<usize>() as f64 / ops.len() as f64;
    for (what, unit, value) in
        [("p50", Unit::Milliseconds, at(50)), ("p99", Unit::Milliseconds, at(99)), ("writes", Unit::Count, mean)]
    {
        let row = Row::new("", &format!("{metric}_{what}"), unit, vec![value]);
        row.with("pods", pods).with("policies", policies).print();
    }
}

fn pod(number: usize) -> Pod {
    let address = Ipv4Addr::from(0x0a80_0000 + number as u32);
    skep_codec::from_value(json!({
        "metadata": {"namespace": format!("ns{}", number % NAMESPACES), "name": format!("p{number}"),
            "labels": {"app": format!("a{}", number / NAMESPACES % APPS), "tier": "t"}},
        "status": {"phase": "Running", "podIPs": [{"ip": address.to_string()}]},
    }))
    .expect("a pod")
}

fn policy(number: usize, port: u16) -> NetworkPolicy {
    let app = |at: usize| json!({"matchLabels": {"app": format!("a{}", at % APPS)}});
    skep_codec::from_value(json!({
        "metadata": {"namespace": format!("ns{}", number % NAMESPACES), "name": format!("n{number}")},
        "spec": {"podSelector": app(number / NAMESPACES), "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [{"podSelector": app(number / 7), "namespaceSelector": {}}], "ports": [{"port": port}]}],
            "egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": [format!("10.{}.0.0/16", number % 200)]}}]}]},
    }))
    .expect("a policy")
}
