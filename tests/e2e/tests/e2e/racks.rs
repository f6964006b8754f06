//! Two racks without a tunnel. The router of the first runs BIRD, and that of the second FRR. They
//! learn the pod CIDRs by BGP, and watch their nodes with BFD.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skep_e2e::{Lines, TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Family, Options};
use skep_testkit::{Netns, Process, wait_until};

use crate::fleet::{echo, wait_ready};

const GRACE: Duration = Duration::from_secs(5);
/// The shortest detection time of any side. A loaded host does not stall for so long.
const DETECTION: Duration = Duration::from_secs(6);

const BIRD: &str = "
router id 198.18.0.1;
protocol device {}
protocol bfd {}
protocol kernel { ipv4 { export all; }; }
protocol kernel { ipv6 { export all; }; }
template bgp any {
    local as 64601;
    error wait time 1, 1;
    connect delay time 1;
    ipv4 { import all; export all; };
    ipv6 { import all; export all; };
}
protocol bgp node from any { neighbor 198.18.1.1 as 64513; passive; bfd; }
protocol bgp rack from any { neighbor 198.18.0.2 as 64602; }
";

/// This rack's node peers over IPv6.
const FRR: &str = "
router bgp 64602
 bgp router-id 198.18.0.2
 no bgp ebgp-requires-policy
 neighbor fd00:18:2::1 remote-as 64513
 neighbor fd00:18:2::1 passive
 neighbor fd00:18:2::1 bfd
 neighbor 198.18.0.1 remote-as 64601
 address-family ipv6 unicast
  neighbor fd00:18:2::1 activate
  neighbor 198.18.0.1 activate
";

/// FRR's daemons need their group, and write to fixed directories.
const FRR_MOUNTS: &str = "mount --bind group /etc/group && mount --bind . /run && mount --bind . /var/tmp \
                          && mount --bind . /var/lib && exec \"$@\"";

const CLIENT: &str = "{name: client, image: 'busybox:1', command: [sleep, '3600']}";

/// The host firewall must let BFD pass.
const FIREWALL: &str = "
apiVersion: skep.io/v1alpha1
kind: NodeNetworkPolicy
metadata: {name: closed}
spec:
  tier: Admin
  priority: 1
  subject: {nodes: {}}
  ingress: [{action: Deny, from: [{networks: [0.0.0.0/0, '::/0']}]}]
---
";

/// With this hold time and restart time, only BFD can remove a route while the test waits.
fn peer(node: &str, address: &str, asn: u32, multiplier: u8) -> String {
    format!(
        "apiVersion: skep.io/v1alpha1\nkind: BGPPeer\nmetadata: {{name: {node}}}\nspec:\n  address: '{address}'\n  \
         peerASN: {asn}\n  localASN: 64513\n  nodeSelector: {{matchLabels: {{kubernetes.io/hostname: {node}}}}}\n  \
         holdTimeSeconds: 180\n  gracefulRestartSeconds: 180\n  announcePodCIDRs: true\n  bfd: \
         {{transmitIntervalMilliseconds: 500, receiveIntervalMilliseconds: 2000, \
         detectMultiplier: {multiplier}}}\n---\n"
    )
}

/// The arguments of `env` that run a binary of the unpacked package that a variable names.
fn binary(variable: &str, path: &str) -> Result<[String; 2]> {
    let root =
        std::env::var(variable).with_context(|| format!("{variable} is not set: run ./x test"))?;
    let libraries = format!("{root}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    Ok([
        format!("LD_LIBRARY_PATH={libraries}/frr:{libraries}"),
        format!("{root}/{path}"),
    ])
}

fn start_bird(router: &Netns, dir: &Path) -> Result<Process> {
    fs::write(dir.join("bird.conf"), BIRD)?;
    let mut bird = router.command("env")?;
    bird.args(binary("SKEP_BIRD", "usr/sbin/bird")?).args([
        "-f",
        "-c",
        "bird.conf",
        "-s",
        "bird.sock",
    ]);
    Process::spawn(bird.current_dir(dir), GRACE)
}

fn start_frr(router: &Netns, dir: &Path) -> Result<Vec<Process>> {
    fs::write(dir.join("group"), "root:x:0:\nfrrvty:x:0:root\n")?;
    fs::create_dir(dir.join("frr"))?;
    let start = |(daemon, config): (&str, &str)| {
        fs::write(dir.join(format!("{daemon}.conf")), config)?;
        let mut command = router.command("unshare")?;
        command.args(["--mount", "sh", "-c", FRR_MOUNTS, "sh", "env"]);
        command
            .args(binary("SKEP_FRR", &format!("usr/lib/frr/{daemon}"))?)
            .current_dir(dir);
        command.args([
            "--user=root",
            "--group=root",
            "--vty_port=0",
            &format!("--config_file=/run/{daemon}.conf"),
        ]);
        let process = Process::spawn(&mut command, GRACE)?;
        wait_until(&format!("{daemon} to start"), WITHIN, || {
            Ok(dir.join(format!("frr/{daemon}.vty")).exists())
        })?;
        Ok(process)
    };
    [("zebra", ""), ("bfdd", ""), ("bgpd", FRR)]
        .into_iter()
        .map(start)
        .collect()
}

/// A node with its router and its pod.
struct Rack {
    node: String,
    router: Netns,
    pod: String,
    pod_cidrs: Vec<String>,
    pod_ips: Vec<String>,
}

impl Rack {
    fn observe(test: &TestFleet, node: &str, pod: &str) -> Result<Self> {
        wait_ready(test, &[pod])?;
        let both = |kind, name, path: &str| {
            let text =
                test.fleet
                    .kubectl(&["get", kind, name, "-o", &format!("jsonpath={path}")])?;
            ensure!(
                text.split(' ').count() == 2,
                "{path} has not both families: {text}"
            );
            Ok(text.split(' ').map(str::to_owned).collect())
        };
        Ok(Self {
            node: node.to_owned(),
            router: test.fleet.rack_router(node),
            pod: pod.to_owned(),
            pod_cidrs: both("node", node, "{.spec.podCIDRs[*]}")?,
            pod_ips: both("pod", pod, "{.status.podIPs[*].ip}")?,
        })
    }

    /// Waits until the router has, or lacks, the routes to the pods of a rack.
    fn wait_for_routes(&self, to: &Rack, has: bool) -> Result<()> {
        to.pod_cidrs.iter().try_for_each(|prefix| {
            let family = if prefix.contains(':') { "-6" } else { "-4" };
            wait_until(
                &format!("the router of {} to have {prefix}: {has}", self.node),
                WITHIN,
                || {
                    Ok(read(
                        self.router
                            .command("ip")?
                            .args([family, "route", "show", prefix]),
                    )?
                    .contains("via")
                        == has)
                },
            )
        })
    }

    fn wait_for_sessions(&self, test: &TestFleet) -> Result<()> {
        let mut rows = String::new();
        let waited = wait_until(&format!("BGP and BFD on {}", self.node), WITHIN, || {
            rows = test
                .fleet
                .net(&self.node, &["bgp", "list"])
                .unwrap_or_default();
            Ok(rows.contains(" Established ") && rows.contains(" Up "))
        });
        waited.context(rows)
    }

    /// The pod of the other rack sees this pod's own addresses.
    fn reach(&self, test: &TestFleet, to: &Rack) -> Result<()> {
        self.pod_ips
            .iter()
            .zip(&to.pod_ips)
            .try_for_each(|(own, other)| {
                let url = format!("http://{}/", SocketAddr::new(other.parse()?, 8080));
                let exec = [
                    "exec", &self.pod, "-c", "client", "--", "timeout", "5", "wget", "-qO-", &url,
                ];
                let mut answer = String::new();
                let waited = wait_until(&format!("{url} to answer {own}"), WITHIN, || {
                    answer = test
                        .fleet
                        .kubectl(&exec)
                        .unwrap_or_else(|error| format!("{error:#}"));
                    Ok(answer.starts_with('{') && answer.contains(own))
                });
                waited.context(answer)
            })
    }
}

/// Both daemons stop for longer than the detection time, and no router removes a route.
fn restart_daemons(test: &mut TestFleet, racks: &[Rack; 2]) -> Result<()> {
    let monitor = |rack: &Rack| Lines::of(rack.router.command("ip")?.args(["monitor", "route"]));
    let monitors = racks.iter().map(monitor).collect::<Result<Vec<_>>>()?;
    racks
        .iter()
        .try_for_each(|rack| test.fleet.stop_node(&rack.node))?;
    let stopped = Instant::now();
    wait_until("the detection time to pass", WITHIN, || {
        let url = format!("http://{}:8080/name", racks[1].pod_ips[0]);
        assert_eq!(
            crate::wget(test.fleet.on_node(&racks[0].node, "busybox")?, &url)?,
            racks[1].pod
        );
        Ok(stopped.elapsed() > DETECTION)
    })?;
    racks
        .iter()
        .try_for_each(|rack| test.fleet.start_node(&rack.node, &[]))?;
    racks
        .iter()
        .try_for_each(|rack| rack.wait_for_sessions(test))?;
    racks[0].reach(test, &racks[1])?;
    let is_loss = |line: &str| {
        line.starts_with("Deleted")
            && racks
                .iter()
                .flat_map(|rack| &rack.pod_cidrs)
                .any(|prefix| line.contains(prefix))
    };
    assert_eq!(
        monitors
            .iter()
            .map(|lines| lines.any(is_loss))
            .collect::<Vec<_>>(),
        [false, false]
    );
    Ok(())
}

/// Both nodes fall silent while their links stay up, and then return.
fn silence_nodes(test: &TestFleet, racks: &[Rack; 2]) -> Result<()> {
    let nft = |rules| {
        racks
            .iter()
            .try_for_each(|rack| read(rack.router.command("nft")?.arg(rules)).map(drop))
    };
    nft("table inet dead {
        chain from { type filter hook prerouting priority 0; iifname rack0 drop; }
        chain towards { type filter hook postrouting priority 0; oifname rack0 drop; }
    }")?;
    racks
        .iter()
        .try_for_each(|rack| rack.wait_for_routes(rack, false))?;
    nft("delete table inet dead")?;
    for rack in racks {
        rack.wait_for_sessions(test)?;
        rack.wait_for_routes(rack, true)?;
        let path = format!("/api/v1/nodes/{}/proxy/metrics", rack.node);
        let downs = format!("skep_bfd_session_downs_total{{peer=\"{}\"}} ", rack.node);
        wait_until(&downs, WITHIN, || {
            let metrics = test
                .fleet
                .kubectl(&["get", "--raw", &path])
                .unwrap_or_default();
            Ok(metrics
                .lines()
                .any(|line| line.strip_prefix(&downs).is_some_and(|count| count != "0")))
        })?;
    }
    Ok(())
}

#[test]
fn pod_routes_span_racks_outlast_daemons_and_go_with_a_dead_node() -> Result<()> {
    let options = Options {
        family: Family::Dual,
        racks: true,
        node_args: vec!["--keep".to_owned()],
        ..Options::default()
    };
    let mut test = TestFleet::start("e2e-racks", options)?;
    let [one, two] = [1, 2].map(|number| format!("e2e-racks-{number}"));
    let dir = tempfile::tempdir()?;
    let _bird = start_bird(&test.fleet.rack_router(&one), dir.path())?;
    let _frr = start_frr(&test.fleet.rack_router(&two), dir.path())?;
    let refused = test
        .apply(&peer(&one, "198.18.1.254", 64601, 1))
        .unwrap_err();
    assert!(
        format!("{refused:#}").contains("spec.bfd.detectMultiplier"),
        "{refused:#}"
    );
    let peers = peer(&one, "198.18.1.254", 64601, 12) + &peer(&two, "fd00:18:2::fe", 64602, 12);
    let pod = |name, node| echo(name, node, "").replace("\n---", &format!("\n  - {CLIENT}\n---"));
    test.apply(&[FIREWALL, &peers, &pod("one", &one), &pod("two", &two)].concat())?;

    let racks = [
        Rack::observe(&test, &one, "one")?,
        Rack::observe(&test, &two, "two")?,
    ];
    for (rack, other) in [(&racks[0], &racks[1]), (&racks[1], &racks[0])] {
        rack.wait_for_sessions(&test)?;
        rack.wait_for_routes(other, true)?;
        rack.reach(&test, other)?;
    }
    restart_daemons(&mut test, &racks)?;
    silence_nodes(&test, &racks)?;
    racks[0].reach(&test, &racks[1])
}
