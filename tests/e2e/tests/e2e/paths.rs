//! The probes between nodes, with a switch that loses packets.

use anyhow::Result;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Family, Options};
use skep_testkit::wait_until;

use crate::explain::explains;
use crate::fleet::{echo, wait_ready};

#[test]
fn a_black_hole_and_loss_are_named_with_native_routing() -> Result<()> {
    faults_are_named("e2e-path", Family::Ipv4, "native", 0)
}

#[test]
fn a_black_hole_and_loss_are_named_in_a_tunnel_over_ipv6() -> Result<()> {
    faults_are_named("e2e-path6", Family::Ipv6, "vxlan", 70)
}

fn faults_are_named(name: &str, family: Family, routing: &str, overhead: u32) -> Result<()> {
    let options = Options {
        family,
        node_args: vec!["--routing".to_owned(), routing.to_owned()],
        ..Options::default()
    };
    let mut test = TestFleet::start(name, options)?;
    let [one, two] = [1, 2].map(|number| format!("{name}-{number}"));
    test.apply(&[echo("near", &one, ""), echo("far", &two, "")].concat())?;
    wait_ready(&test, &["near", "far"])?;
    let question = "near pod/far:8080";
    explains(&test, question, 0, &["forwarded to default/far"])?;

    // The nodes must still reach their server.
    test.fleet
        .drop_if("meta l4proto != tcp meta length > 1400")?;
    let cause = format!("MTU black hole between {one} and {two}: packets of more than 1400 bytes");
    explains(&test, question, 1, &[&cause])?;
    let status = test.fleet.skep(&["net", "--cluster", "status"])?;
    assert!(status.contains("MTU black hole"), "{status}");
    let path = format!("/api/v1/nodes/{one}/proxy/metrics");
    let metrics = test.fleet.kubectl(&["get", "--raw", &path])?;
    let sample = format!("skep_path_mtu_bytes{{peer=\"{two}\"}} 1400");
    assert!(metrics.contains(&sample), "{metrics}");

    // The advice works, also for pods that are running.
    for node in [&one, &two] {
        test.fleet.stop_node(node)?;
        test.fleet.start_node(node, &["--mtu", "1400"])?;
    }
    test.fleet.wait_ready()?;
    wait_until("full-size probes to pass", WITHIN, || {
        let status = test.fleet.skep(&["net", "--cluster", "status"]);
        let is_fine = |line: &&str| line.contains(" 1400 ") && line.ends_with("ok");
        Ok(status.is_ok_and(|it| it.lines().filter(is_fine).count() == 2))
    })?;
    let links = read(test.fleet.on_node(&one, "ip")?.args(["-oneline", "link"]))?;
    let own: Vec<_> = links.lines().filter(|it| it.contains(": sk")).collect();
    let expected = format!(" mtu {} ", 1_400 - overhead);
    assert!(!own.is_empty(), "{links}");
    assert!(own.iter().all(|it| it.contains(&expected)), "{links}");

    test.fleet.heal()?;
    explains(&test, question, 0, &["forwarded to default/far"])?;
    test.fleet
        .drop_if("meta l4proto != tcp numgen random mod 4 == 0")?;
    let cause = format!("packet loss between {one} and {two}");
    explains(&test, question, 1, &[&cause])
}
