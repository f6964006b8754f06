//! Nodes announce the addresses of load balancers to real routers, BIRD and FRR, whose host is the
//! client.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::{Family, Options};
use skep_testkit::{Netns, Process, wait_until};

use crate::fleet::{echo, wait_ready};

const ANYWHERE: &str = "203.0.113.1";
const ANYWHERE_V6: &str = "2001:db8::1";
const LOCAL: &str = "203.0.113.2";

/// BIRD accepts only routes with the community, and installs them in the kernel.
const ROUTER: &str = "
router id 198.18.0.254;
protocol device {}
protocol kernel { ipv4 { export all; }; merge paths on; }
protocol kernel { ipv6 { export all; }; merge paths on; }
filter marked { if (64512, 7) ~ bgp_community && (4200000000, 1, 2) ~ bgp_large_community then accept; reject; }
template bgp node {
    local as 64512;
    passive;
    password \"honey\";
    error wait time 1, 1;
    graceful restart aware;
    ipv4 { import filter marked; export none; };
    ipv6 { import filter marked; export none; };
}
";

const FRR: &str = "
router bgp 64600
 bgp router-id 198.18.0.254
 no bgp ebgp-requires-policy
 neighbor nodes peer-group
 neighbor nodes remote-as 64513
 bgp listen range 198.18.0.0/24 peer-group nodes
 address-family ipv6 unicast
  neighbor nodes activate
";

const OBJECTS: &str = "
apiVersion: skep.io/v1alpha1
kind: BGPPeer
metadata: {name: frr}
spec: {address: 198.18.0.254, port: 1179, peerASN: 64600, localASN: 64513, communities: ['64512:7']}
---
apiVersion: skep.io/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: public}
spec: {addresses: [203.0.113.0/24, '2001:db8::/120']}
---
apiVersion: v1
kind: Service
metadata: {name: anywhere, annotations: {service.skep.io/load-balancer-ips: '203.0.113.1,2001:db8::1'}}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: echo}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: local, annotations: {service.skep.io/load-balancer-ips: 203.0.113.2}}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: echo}, ports: [{port: 80, targetPort: 8080}]}
";

fn peer(more: &str) -> String {
    format!(
        "apiVersion: skep.io/v1alpha1\nkind: BGPPeer\nmetadata: {{name: router}}\nspec: {{address: 198.18.0.254, \
         localASN: 4200000000, holdTimeSeconds: 6, communities: ['64512:7', '4200000000:1:2'], \
         passwordFile: key, {more}}}"
    )
}

fn start_router(test: &TestFleet, dir: &Path) -> Result<Process> {
    let root =
        PathBuf::from(std::env::var_os("SKEP_BIRD").context("SKEP_BIRD is not set: run ./x test")?);
    let mut config = ROUTER.to_owned();
    for node in test.fleet.nodes() {
        config += &format!(
            "protocol bgp from node {{ neighbor {} as 4200000000; }}\n",
            test.fleet.address(&node)?
        );
    }
    std::fs::write(dir.join("bird.conf"), config)?;
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let mut bird: Command = test
        .fleet
        .router()
        .command(&root.join("usr/sbin/bird").to_string_lossy())?;
    bird.args(["-f", "-c", "bird.conf", "-s", "bird.sock"])
        .current_dir(dir)
        .env("LD_LIBRARY_PATH", libraries);
    Process::spawn(&mut bird, Duration::from_secs(5))
}

/// FRR's BGP daemon alone, at another port than BIRD's.
fn start_frr(test: &TestFleet, dir: &Path) -> Result<Process> {
    let root =
        PathBuf::from(std::env::var_os("SKEP_FRR").context("SKEP_FRR is not set: run ./x test")?);
    std::fs::write(dir.join("bgpd.conf"), FRR)?;
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let mut bgpd = test
        .fleet
        .router()
        .command(&root.join("usr/lib/frr/bgpd").to_string_lossy())?;
    bgpd.args([
        "--no_zebra",
        "--skip_runas",
        "--bgp_port=1179",
        "--vty_port=0",
        "--vty_socket",
    ])
    .arg(dir);
    bgpd.arg("--config_file")
        .arg(dir.join("bgpd.conf"))
        .arg("--pid_file")
        .arg(dir.join("bgpd.pid"));
    Process::spawn(
        bgpd.env(
            "LD_LIBRARY_PATH",
            std::env::join_paths([libraries.join("frr"), libraries])?,
        ),
        Duration::from_secs(5),
    )
}

/// The peers from which FRR has an address, asked as vtysh does it.
fn frr_peers(dir: &Path, address: &str) -> Result<BTreeSet<String>> {
    let mut vty = UnixStream::connect(dir.join("bgpd.vty"))?;
    vty.set_read_timeout(Some(WITHIN))?;
    vty.write_all(
        format!(
            "show bgp ipv{} unicast {address} json\0",
            if address.contains(':') { 6 } else { 4 }
        )
        .as_bytes(),
    )?;
    let mut answer = Vec::new();
    BufReader::new(vty).read_until(0, &mut answer)?;
    answer.pop();
    let route: serde_json::Value = serde_json::from_slice(&answer)?;
    let paths = route["paths"].as_array().into_iter().flatten();
    let marked = paths.filter(|path| path["community"]["string"] == "64512:7");
    Ok(marked
        .filter_map(|path| Some(path["peer"]["peerId"].as_str()?.to_owned()))
        .collect())
}

/// The next hops that the router's kernel has for an address.
fn hops(router: &Netns, address: &str) -> Result<BTreeSet<String>> {
    let family = if address.contains(':') { "-6" } else { "-4" };
    let text = String::from_utf8(
        router
            .command("ip")?
            .args([family, "route", "show", address])
            .output()?
            .stdout,
    )?;
    Ok(text
        .split("via ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next())
        .map(str::to_owned)
        .collect())
}

pub(crate) fn ask(router: &Netns, address: &str, path: &str) -> Result<String> {
    let to = SocketAddr::new(address.parse()?, 80);
    let mut stream =
        router.enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(300)))??;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn a_router_learns_and_loses_the_addresses_of_load_balancers() -> Result<()> {
    let mut test = TestFleet::start(
        "e2e-bgp",
        Options {
            family: Family::Dual,
            ..Options::default()
        },
    )?;
    let [one, two] = [1, 2].map(|number| format!("e2e-bgp-{number}"));
    let router = test.fleet.router();
    let [first, second] = [
        test.fleet.address(&one)?.to_string(),
        test.fleet.address(&two)?.to_string(),
    ];
    let dir = tempfile::tempdir()?;
    let _bird = start_router(&test, dir.path())?;
    let _frr = start_frr(&test, dir.path())?;
    let frr_has = |address: &str, nodes: &[&String]| {
        wait_until(
            &format!("FRR to have {address} from {nodes:?}"),
            WITHIN,
            || {
                Ok(frr_peers(dir.path(), address)
                    .is_ok_and(|peers| peers.iter().eq(nodes.iter().copied())))
            },
        )
    };
    let leads = |address: &str, nodes: &[&String]| {
        wait_until(&format!("{address} to lead to {nodes:?}"), WITHIN, || {
            Ok(hops(&router, address)?.iter().eq(nodes.iter().copied()))
        })
    };
    let answers = |address: &str, pod: &str| {
        wait_until(&format!("{pod} to answer at {address}"), WITHIN, || {
            Ok(ask(&router, address, "/name").is_ok_and(|answer| answer.contains(pod)))
        })
    };
    let shows = |test: &TestFleet, what: &str| {
        wait_until(what, WITHIN, || {
            Ok(test
                .fleet
                .net(&one, &["bgp", "list"])
                .is_ok_and(|rows| rows.contains(what)))
        })
    };
    test.apply(&[&echo("echo-one", &one, ""), OBJECTS].concat())?;
    test.apply(&peer("peerASN: 1"))?;
    shows(&test, "read the password in")?;
    for dir in [&one, &two].map(|node| test.fleet.node_dir(node).join("bgp")) {
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("key"), "honey\n")?;
    }
    shows(&test, "the router is in AS 64512, not in 1")?;
    test.apply(&peer("peerASN: 64512, gracefulRestartSeconds: 120"))?;
    wait_ready(&test, &["echo-one"])?;
    leads(ANYWHERE, &[&first, &second])?;
    leads(LOCAL, &[&first])?;
    frr_has(ANYWHERE_V6, &[&first, &second])?;
    frr_has(LOCAL, &[&first])?;
    [ANYWHERE, ANYWHERE_V6, LOCAL]
        .into_iter()
        .try_for_each(|address| answers(address, "echo-one"))?;

    // The route follows the endpoints.
    test.apply(&echo("echo-two", &two, ""))?;
    test.fleet.kubectl(&["delete", "pod", "echo-one"])?;
    leads(LOCAL, &[&second])?;
    frr_has(LOCAL, &[&second])?;
    answers(LOCAL, "echo-two")?;

    // The routes outlast a daemon, and the next one withdraws what is gone.
    test.fleet.kill_node(&two)?;
    test.fleet.kubectl(&["delete", "service", "local"])?;
    assert_eq!(hops(&router, LOCAL)?, BTreeSet::from([second.clone()]));
    test.fleet.start_node(&two, &[])?;
    leads(LOCAL, &[])?;
    frr_has(LOCAL, &[])?;

    // Without graceful restart, they go with it.
    test.apply(&peer("peerASN: 64512"))?;
    test.fleet.kubectl(&[
        "label",
        "node",
        &one,
        "node.kubernetes.io/exclude-from-external-load-balancers=",
    ])?;
    leads(ANYWHERE, &[&second])?;
    test.fleet.kubectl(&[
        "label",
        "node",
        &one,
        "node.kubernetes.io/exclude-from-external-load-balancers-",
    ])?;
    leads(ANYWHERE, &[&first, &second])?;
    let killed = Instant::now();
    test.fleet.kill_node(&one)?;
    leads(ANYWHERE, &[&second])?;
    println!(
        "the router has forgotten a killed daemon after at most {:?}",
        killed.elapsed()
    );
    answers(ANYWHERE, "echo-two")?;
    frr_has(ANYWHERE, &[&second])?;

    test.fleet.kubectl(&["delete", "bgppeer", "router"])?;
    leads(ANYWHERE, &[])?;
    leads(ANYWHERE_V6, &[])
}
