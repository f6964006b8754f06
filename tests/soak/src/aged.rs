//! An aged node: its tables and ranges are small, and its counters are moved to their end.
//!
//! Three new daemons each wrap the policy ids and outgrow their maps. The last one then lives
//! through three rounds in which all else fills or wraps. An end counts only once it is observed.

mod objects;
mod observe;
mod outside;
mod rings;
mod round;
mod traffic;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use skep_bpf::Wrapping;
use skep_testkit::Netns;
use skep_testkit::fleet::{Family, Options};

use self::outside::{OUTSIDE, Outside};
use crate::census::Census;
use crate::connections::{self, Route};
use crate::daemon::{Daemon, Role};
use crate::report::Check;
use crate::run::Run;
use crate::trend::Trend;
use crate::workload::{self, PORT, apply, kubectl};

/// How often each resource must be seen at its end.
const TIMES: u8 = 3;
/// The numbers of objects that outgrow the maps. A map grows to at most twice what is needed.
const SCALES: [u8; TIMES as usize] = [12, 36, 96];
/// Maps that grow, with their first sizes.
const GROWING: &str =
    "SVC=24,BACKENDS=16,MAGLEV=512,SOURCES=8,NAMES=32,IPCACHE=6,IDENTITIES=5,BLOCKS=8,POLICY=12";
/// Maps that refuse entries.
const REFUSING: &str = "ENDPOINTS=12,POD_NETNS=6,CONNECTIONS=8,ROUND_ROBIN=8,SVC_STATS=8,POLICY_HITS=8,ANNOUNCED=2,\
    EGRESS=2,NODE_ADDRS=16,ROUTE_MTU=8,INTERFACES=3";
/// Maps that evict entries.
const EVICTING: &str = "AFFINITY=64,UDP_ORIGIN=64,FRAGMENTS=64,RECENT=64,RESOLVED=64";
/// Allowances for memory: the allocator's free lists, the stacks of idle threads, and the entries
/// of a few connections.
const HEAP_SLACK_KIB: f64 = 3_072.0;
const STACKS_SLACK_KIB: f64 = 4_096.0;
const MAPS_SLACK_KIB: f64 = 8.0;

/// The node under test.
struct Node<'a> {
    run: &'a Run,
    name: &'a str,
    address: IpAddr,
    outside: Outside,
}

/// One dual-stack node with room for 6 pods, 30 cluster IPs, 32 SNAT ports and 256 connections.
pub(crate) fn options() -> Options {
    let node_args = [
        "--keep",
        "--conntrack-max=256",
        "--conntrack-timeouts=udp=2s,udp-stream=2s,tcp-syn-sent=5s,tcp-time-wait=2s,tcp-close=2s",
        "--snat-port-range=20000-20031",
        "--fqdn-min-ttl=2h",
        &format!("--bpf-map-sizes={GROWING},{REFUSING},{EVICTING}"),
        &format!("--stub-domain=test={OUTSIDE}"),
    ];
    let server_args = [
        "--node-cidr-mask-size-ipv4=29",
        "--node-cidr-mask-size-ipv6=125",
        "--ingress=false",
    ]
    .map(str::to_owned)
    .into();
    let node_args = node_args.map(str::to_owned).into();
    Options {
        nodes: 1,
        node_args,
        server_args,
        service_prefix_len: 27,
        pod_prefix_len_v6: 112,
        family: Family::Dual,
        ..Options::default()
    }
}

pub(crate) fn soak(run: &Run) -> Result<()> {
    run.tally().ends.extend(
        [GROWING, REFUSING, EVICTING]
            .into_iter()
            .flat_map(names)
            .map(|map| (map.to_owned(), 0)),
    );
    let name = &run.nodes[0];
    let netns = run.fleet().router();
    let node = Node {
        run,
        name,
        address: run.fleet().address(name)?,
        outside: Outside::start(netns)?,
    };
    let mut server = Daemon::adopt(run, Role::Server, 0)?;
    let mut daemon = Daemon::adopt(run, Role::Node, 0)?;
    workload::create_servers(run)?;
    apply(run, &objects::lasting())?;
    let mut routes = connections::routes(run)?;
    let description = "echo-1 to the outside, masqueraded".to_owned();
    let netns = node.pod("echo-1")?;
    let target = SocketAddr::new(OUTSIDE.into(), PORT);
    routes.push(Route {
        description,
        netns,
        hooked_by: None,
        target,
        pod: node.address.to_string(),
    });
    let description = "echo-1 to echo-2 over IPv6".to_owned();
    let netns = node.pod("echo-1")?;
    let target = SocketAddr::new(node.pod_ipv6("echo-2")?.into(), PORT);
    routes.push(Route {
        description,
        netns,
        hooked_by: None,
        target,
        pod: "echo-2".to_owned(),
    });
    let idle = connections::open(run, &routes)?;
    let census = Census::take(run)?;

    for scale in SCALES {
        node.outgrow(&mut daemon, scale)?;
        census.check(run)?;
    }
    let maps_kib = node.maps_kib()?;
    let [heap_kib, stacks_kib] = node.daemon_kib()?;
    for round in 0..TIMES {
        node.round(round)?;
        census.check(run)?;
        let [heap, stacks] = node.daemon_kib()?;
        eprintln!(
            "soak: after round {}, the daemon has {heap} KiB of heap and {stacks} KiB of stacks",
            round + 1
        );
    }
    let [late_heap_kib, late_stacks_kib] = node.daemon_kib()?;
    for (name, early, late, slack) in [
        ("maps (KiB)", maps_kib, node.maps_kib()?, MAPS_SLACK_KIB),
        (
            "daemon's heap (KiB)",
            heap_kib,
            late_heap_kib,
            HEAP_SLACK_KIB,
        ),
        (
            "daemon's stacks (KiB)",
            stacks_kib,
            late_stacks_kib,
            STACKS_SLACK_KIB,
        ),
    ] {
        run.tally().memory.push(Trend {
            name: name.to_owned(),
            early,
            late,
            limit: early + slack,
        });
    }
    // This makes maps grow, so it follows the comparison of memory.
    for round in 0..TIMES {
        node.exceed_domain_limit(round)?;
        census.check(run)?;
    }
    // The first Service that scales to zero adds the wait device, which stays.
    node.sleep_and_wake()?;
    let census = Census::take(run)?;
    for _ in 1..TIMES {
        node.sleep_and_wake()?;
        census.check(run)?;
    }
    for (mut connection, route) in idle.into_iter().zip(&routes) {
        match connection.request(run) {
            Ok(()) => run.tally().connections += 1,
            Err(error) => run.violation(
                Check::Connections,
                format!("{}: {error:#}", route.description),
            ),
        }
    }
    connections::open(run, &routes).context("new connections")?;
    let ends = run.tally().ends.clone();
    for (resource, times) in ends.into_iter().filter(|(_, times)| *times < TIMES) {
        run.violation(
            Check::Ends,
            format!("{resource} filled or wrapped only {times} times"),
        );
    }
    server.poll().and(daemon.poll())
}

impl Node<'_> {
    /// Starts a daemon whose policy ids are at their end, and gives it more than its maps hold.
    fn outgrow(&self, daemon: &mut Daemon<'_>, scale: u8) -> Result<()> {
        daemon.kill()?;
        daemon.reap()?;
        let ids = self.age(Wrapping::PolicyIds)?;
        daemon.start()?;
        self.run.eventually("the new daemon", || {
            self.run.fleet().net(self.name, &["verify"])
        })?;
        let pods = objects::remote_pods(scale / 4);
        apply(self.run, &[objects::large(scale), pods.clone()].concat())?;
        workload::apply_with(
            self.run,
            &pods,
            &["--server-side", "--force-conflicts", "--subresource=status"],
        )?;
        for (map, first) in GROWING.split(',').filter_map(|pair| pair.split_once('=')) {
            // A map may grow twice in one step, and then not in the next.
            let times = self.run.tally().ends[map] + 1;
            let line = format!("resized full map map={map:?}");
            let logged = || self.run.fleet().node_log(self.name).matches(&line).count();
            self.observe(map, || {
                Ok(logged() >= times.into() && self.size(map)? >= first.parse::<u32>()? << times)
            })?;
        }
        self.wraps(&ids)?;
        self.run.eventually("correct maps", || {
            self.run.fleet().net(self.name, &["verify"])
        })?;
        self.check_isolation()?;
        kubectl(
            self.run,
            &[
                "delete",
                "pods",
                "--namespace=churn",
                "--all",
                "--force",
                "--wait=false",
            ],
        )?;
        self.delete("nodes,services,endpointslices,networkpolicies")
    }

    /// The limit on peers keeps half of `DOMAINS` free for the next change. Beyond it, the largest
    /// policy loses its names.
    fn exceed_domain_limit(&self, round: u8) -> Result<()> {
        let add = |name, rules| {
            workload::apply_with(
                self.run,
                &[objects::domains(&format!("{name}{round}"), rules)],
                &["--server-side"],
            )
        };
        let holds = |rules: usize| {
            anyhow::Ok(self.kernel()?.keys("DOMAINS")?.len() == rules * objects::LIST_LEN.pow(2))
        };
        add("a", 14)?;
        add("b", 12)?;
        self.observe("DOMAINS", || {
            Ok(holds(26)? && self.pressure("DOMAINS")? > 0.49)
        })?;
        add("c", 1)?;
        self.observe("limit on peers", || holds(13))?;
        self.check_isolation()?;
        self.delete("clusternetworkpolicies")
    }

    /// The policy of the lasting pods allows one port. Without it, another one would be refused.
    fn check_isolation(&self) -> Result<()> {
        let target = SocketAddr::new(self.pod_ip("echo-2")?, 1);
        let before = self.drops("ingress_policy")?;
        let error = self
            .pod("echo-1")?
            .enter(|| traffic::connect(target).err().map(|error| error.kind()))?;
        let is_dropped =
            error == Some(std::io::ErrorKind::TimedOut) && self.drops("ingress_policy")? > before;
        ensure!(
            is_dropped,
            "the policy of echo-2 is not enforced: {error:?}"
        );
        Ok(())
    }

    /// Deletes the churn of some resources.
    fn delete(&self, resources: &str) -> Result<()> {
        kubectl(
            self.run,
            &[
                "delete",
                resources,
                "--all-namespaces",
                "--selector=app=churn",
                "--wait=false",
            ],
        )
        .map(drop)
    }

    fn pod(&self, name: &str) -> Result<Netns> {
        connections::pod_netns(&self.run.fleet().node_dir(self.name), name)
    }

    fn host(&self) -> Netns {
        self.run.fleet().netns(self.name)
    }

    /// The daemon's anonymous resident memory: all but its stacks, and its stacks. A stack keeps
    /// the pages of the deepest call that its thread has made, and glibc caches unused stacks.
    fn daemon_kib(&self) -> Result<[f64; 2]> {
        let smaps = std::fs::read_to_string(format!(
            "/proc/{}/smaps",
            self.run.fleet().node_pid(self.name)?
        ))?;
        let mut kib = [0.0; 2];
        let mut is_stack = false;
        let mut is_guard = false;
        for line in smaps.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["Anonymous:", size, _] => kib[usize::from(is_stack)] += size.parse::<f64>()?,
                // A thread's stack follows its guard page.
                [range, mode, ..] if range.contains('-') => {
                    (is_stack, is_guard) = (is_guard || line.ends_with("[stack]"), mode == "---p");
                }
                _ => {}
            }
        }
        Ok(kib)
    }
}

/// The maps in a list of sizes.
fn names(sizes: &str) -> impl Iterator<Item = &str> {
    sizes.split([',', '=']).step_by(2)
}
