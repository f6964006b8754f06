//! `skep net explain` says what connections to every kind of Service do, and changes nothing.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use skep_abi::{PROTO_ICMP, PROTO_TCP, PROTO_UDP};
use skep_bpf::{ExplainContext, Explainer, Explanation, Question, Verdict};
use skep_netmodel::RoutingMode::{self, Native, Vxlan};
use skep_netmodel::{Algorithm, Change, Frontend, FrontendAddress, Protocol, Scope, ServiceSpec};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, Cluster, OUTSIDE, OUTSIDE_V6, POD_PORT, REPLY_TIMEOUT, Setup, backend,
    cluster_ip, node_port, service,
};
use skep_testkit::{Netns, wait_until};

/// Timeout for a dropped datagram.
const SILENCE: Duration = Duration::from_millis(500);
/// Timeout for a dropped connection. IPv6 sockets report that there is no route after their second
/// attempt, a second later.
const SILENCE_TCP: Duration = Duration::from_millis(1_500);

/// The client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// A pod of the first node, whose sockets the programs see.
    Pod,
    /// The same pod, with sockets that the programs do not see.
    Machine,
    /// A process of the first node.
    Node,
    /// The host outside.
    Outside,
}

const CALLERS: [Caller; 4] = [Caller::Pod, Caller::Machine, Caller::Node, Caller::Outside];

/// The outcome of a connection: the server's name, and the client address that it sees.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seen {
    Reached(String, IpAddr),
    Refused,
    Silence,
}

fn read(outcome: std::io::Result<Vec<u8>>) -> Seen {
    match outcome {
        Ok(bytes) => {
            let text = String::from_utf8(bytes).unwrap();
            let (name, peer) = text.trim().split_once(' ').unwrap();
            Seen::Reached(name.to_owned(), peer.parse::<SocketAddr>().unwrap().ip())
        }
        // A reset, an error of ICMP, or an error of the call.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ConnectionRefused
                    | ErrorKind::NetworkUnreachable
                    | ErrorKind::HostUnreachable
            ) =>
        {
            Seen::Refused
        }
        Err(error) => {
            let kinds = [ErrorKind::WouldBlock, ErrorKind::TimedOut];
            assert!(kinds.contains(&error.kind()), "{error}");
            Seen::Silence
        }
    }
}

/// Connects, and gives up after `timeout`.
fn connect(to: SocketAddr, udp: bool, timeout: Duration) -> Seen {
    use std::io::{BufRead as _, BufReader, Read as _};
    if udp {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let ask = || {
            let socket = UdpSocket::bind(any)?;
            socket.set_read_timeout(Some(timeout))?;
            socket.connect(to)?;
            socket.send(b"who")?;
            let mut buffer = vec![0; 256];
            let len = socket.recv(&mut buffer)?;
            buffer.truncate(len);
            Ok(buffer)
        };
        return read(ask());
    }
    let ask = || {
        let stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut line = Vec::new();
        BufReader::new(stream.take(256)).read_until(b'\n', &mut line)?;
        Ok(line)
    };
    read(ask())
}

/// A cluster with what `skep net explain` needs.
struct Stage {
    cluster: Cluster,
    around: ExplainContext,
}

impl Stage {
    fn new(routing: RoutingMode) -> Self {
        let cluster = Cluster::new(&Setup {
            pods: 2,
            routing,
            ..Setup::default()
        });
        // A route to the Services, as a router outside may have.
        for node in &cluster.nodes[..1] {
            for (range, family) in [("10.96.0.0/16", 0), ("fd00:96::/64", 1)] {
                cluster
                    .outside
                    .ip(&[
                        "route",
                        "add",
                        range,
                        "via",
                        &node.spec.addresses[family].to_string(),
                    ])
                    .unwrap();
            }
        }
        let pods = cluster.nodes.iter().flat_map(|node| &node.pods);
        let netns = pods
            .flat_map(|pod| pod.addresses.map(|address| (address, pod.netns.path())))
            .collect();
        Self {
            cluster,
            around: ExplainContext {
                netns,
                ..ExplainContext::default()
            },
        }
    }

    fn caller(&self, caller: Caller) -> &Netns {
        match caller {
            Caller::Pod | Caller::Machine => &self.cluster.pod(0, 0).netns,
            Caller::Node => &self.cluster.nodes[0].netns,
            Caller::Outside => &self.cluster.outside,
        }
    }

    fn source(&self, caller: Caller, v4: bool) -> Option<IpAddr> {
        match caller {
            Caller::Pod | Caller::Machine => {
                Some(self.cluster.pod(0, 0).addresses[usize::from(!v4)])
            }
            Caller::Node => None,
            Caller::Outside => Some(if v4 { OUTSIDE } else { OUTSIDE_V6 }),
        }
    }

    /// Asks a node, and the next one where the packet goes on.
    fn explain(&self, explainers: &[Explainer<'_>], question: &Question) -> Explanation {
        let ask = |node: usize, question: &Question| {
            let explain = || explainers[node].explain(question).unwrap();
            self.cluster.nodes[node].netns.enter(explain).unwrap()
        };
        let mut answer = ask(0, question);
        let others = std::mem::take(&mut answer.others);
        let go_on = |outcome: skep_bpf::Outcome| match &outcome.next {
            None => outcome,
            Some(node) => {
                assert_eq!(node, "node2");
                let source = Some(outcome.source.ip());
                let to = outcome.destination;
                let next = Question {
                    source,
                    destination: to.ip(),
                    port: to.port(),
                    ..*question
                };
                ask(1, &next).outcome
            }
        };
        Explanation {
            outcome: go_on(answer.outcome),
            others: others.into_iter().map(go_on).collect(),
            ..answer
        }
    }

    /// Runs `f` with the explainers of both nodes.
    fn with_explainers(&self, f: impl FnOnce(&[Explainer<'_>])) {
        let inspectors: Vec<_> = self
            .cluster
            .nodes
            .iter()
            .map(|node| node.datapath().inspect())
            .collect();
        let open = |(node, kernel): (&skep_netns::Member, _)| {
            let began = std::time::Instant::now();
            let explainer = node
                .netns
                .enter(|| Explainer::open(kernel, &self.around).unwrap())
                .unwrap();
            println!("opened within {:?}", began.elapsed());
            explainer
        };
        let explainers: Vec<Explainer<'_>> = self
            .cluster
            .nodes
            .iter()
            .zip(inspectors.iter().map(AsRef::as_ref))
            .map(open)
            .collect();
        f(&explainers);
    }

    /// Connects and explains, and compares both.
    fn compare(
        &self,
        explainers: &[Explainer<'_>],
        what: &str,
        caller: Caller,
        to: SocketAddr,
        udp: bool,
    ) -> Explanation {
        let node = &self.cluster.nodes[0];
        let question = Question {
            source: self.source(caller, to.is_ipv4()),
            destination: to.ip(),
            port: to.port(),
            proto: if udp { PROTO_UDP } else { PROTO_TCP },
            has_socket: caller != Caller::Machine,
        };
        let answer = self.explain(explainers, &question);

        // Only an expected drop gets a short timeout: on a busy host, a late reply looks like one.
        let may_be_dropped = std::iter::once(&answer.outcome)
            .chain(&answer.others)
            .any(|outcome| outcome.verdict == Verdict::Dropped);
        let timeout = match (may_be_dropped, udp) {
            (true, true) => SILENCE,
            (true, false) => SILENCE_TCP,
            (false, _) => REPLY_TIMEOUT,
        };
        let call = || {
            self.caller(caller)
                .enter(|| connect(to, udp, timeout))
                .unwrap()
        };
        let seen = if matches!(caller, Caller::Pod | Caller::Node) {
            node.inside(call)
        } else {
            call()
        };
        let possible = |outcome: &skep_bpf::Outcome| match (&seen, outcome.verdict) {
            (Seen::Reached(name, peer), Verdict::Forwarded) => {
                outcome.receiver.trim_start_matches("test/") == name && outcome.source.ip() == *peer
                    || outcome.receiver == "outside" && name == "outside"
            }
            (Seen::Refused, Verdict::Refused) | (Seen::Silence, Verdict::Dropped) => true,
            _ => false,
        };
        let any = std::iter::once(&answer.outcome)
            .chain(&answer.others)
            .any(possible);
        assert!(
            any,
            "{what}, {caller:?} to {to} udp={udp}: {seen:?}, but {answer:#?}"
        );
        answer
    }
}

fn by(algorithm: Algorithm) -> skep_netmodel::Options {
    skep_netmodel::Options {
        algorithm,
        ..Default::default()
    }
}

fn spec(
    name: &str,
    protocol: Protocol,
    frontends: &[Frontend],
    backends: &[skep_netmodel::Backend],
) -> ServiceSpec {
    let Change::Set(spec) = service(name, protocol, frontends, backends) else {
        panic!("a service is set")
    };
    Arc::unwrap_or_clone(spec)
}

fn vip(last: u8, v4: bool) -> IpAddr {
    if v4 {
        format!("10.96.0.{last}").parse().unwrap()
    } else {
        format!("fd00:96::{last}").parse().unwrap()
    }
}

/// Kinds of Services, each at the address with its number, and at port 80.
fn services(stage: &Stage, protocol: Protocol, v4: bool) -> Vec<(&'static str, ServiceSpec)> {
    let pod = |node, pod| {
        backend(
            stage.cluster.pod(node, pod).addresses[usize::from(!v4)],
            POD_PORT,
        )
    };
    let quiet = |node, at| backend(stage.cluster.pod(node, at).addresses[usize::from(!v4)], 9);
    let at = |last| cluster_ip(vip(last, v4), 80);
    let balancer = |last| Frontend {
        address: FrontendAddress::Balancer(vip(last, v4)),
        port: 80,
        scope: Scope::External,
    };
    let near = [pod(0, 1)];
    let far = [pod(1, 0)];
    let both = [pod(0, 1), pod(1, 0)];
    let any = |sources: &str| vec![sources.parse().unwrap()];
    let make =
        |name, frontends: &[Frontend], backends: &[_]| spec(name, protocol, frontends, backends);
    let (own, other) = if v4 {
        ("192.168.77.0/24", "192.0.2.0/24")
    } else {
        ("fd00:77::/64", "2001:db8::/32")
    };
    vec![
        ("near", make("near", &[at(1), node_port(30_001)], &near)),
        ("far", make("far", &[at(2), node_port(30_002)], &far)),
        ("two", make("two", &[at(3), node_port(30_003)], &both)),
        ("none", make("none", &[at(4), node_port(30_004)], &[])),
        (
            "itself",
            make("itself", &[at(5), node_port(30_005)], &[pod(0, 0)]),
        ),
        (
            "nobody listens",
            make("quiet", &[at(6), node_port(30_006)], &[quiet(0, 1)]),
        ),
        (
            "affinity",
            ServiceSpec {
                affinity_timeout_s: AFFINITY_TIMEOUT_MAX_S,
                ..make("sticky", &[at(7), node_port(30_007)], &both)
            },
        ),
        (
            "maglev",
            ServiceSpec {
                options: by(Algorithm::Maglev),
                ..make("table", &[at(8), node_port(30_008)], &both)
            },
        ),
        (
            "hash",
            ServiceSpec {
                options: by(Algorithm::SourceHash),
                ..make("hash", &[at(20), node_port(30_020)], &both)
            },
        ),
        (
            "turns",
            ServiceSpec {
                options: by(Algorithm::RoundRobin),
                ..make("turns", &[at(21), node_port(30_021)], &both)
            },
        ),
        (
            "balancer",
            ServiceSpec {
                sources: any(own),
                ..make("open", &[balancer(9)], &near)
            },
        ),
        (
            "other sources",
            ServiceSpec {
                sources: any(other),
                ..make("closed", &[balancer(10)], &near)
            },
        ),
        (
            "local only",
            ServiceSpec {
                remote_only: true,
                ..make("remote", &[node_port(30_011)], &[])
            },
        ),
    ]
}

/// Compares all callers of the Services that `is_chosen` takes. Returns the verdicts, and whether
/// other backends were tried too.
fn compare_all(
    stage: &Stage,
    explainers: &[Explainer<'_>],
    is_chosen: impl Fn(&str) -> bool,
) -> Vec<(bool, &'static str)> {
    let mut kinds = BTreeSet::new();
    for v4 in [true, false] {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let udp = protocol == Protocol::Udp;
            let services = services(stage, protocol, v4);
            let set = |(_, spec): &(_, ServiceSpec)| {
                let mut spec = spec.clone();
                spec.name.v6 = !v4;
                Change::Set(Arc::new(spec))
            };
            let changes: Vec<Change> = services.iter().map(set).collect();
            for node in &stage.cluster.nodes {
                node.datapath().sync_services([]).unwrap();
                node.datapath().apply_services(&changes).unwrap();
            }
            let own = stage.cluster.nodes[0].spec.addresses[usize::from(!v4)];
            for (what, spec) in services.iter().filter(|(what, _)| is_chosen(what)) {
                for frontend in &spec.frontends {
                    let to = SocketAddr::new(frontend.address.ip().unwrap_or(own), frontend.port);
                    for caller in CALLERS {
                        let answer = stage.compare(explainers, what, caller, to, udp);
                        kinds.insert((!answer.others.is_empty(), answer.outcome.verdict.name()));
                    }
                }
            }
            let other_port = SocketAddr::new(vip(1, v4), 81);
            let nobody = SocketAddr::new(stage.cluster.pod(1, 1).addresses[usize::from(!v4)], 9);
            let outside = SocketAddr::new(if v4 { OUTSIDE } else { OUTSIDE_V6 }, POD_PORT);
            for caller in [Caller::Pod, Caller::Machine] {
                stage.compare(explainers, "another port", caller, other_port, udp);
                stage.compare(explainers, "a pod without a server", caller, nobody, udp);
                stage.compare(explainers, "outside", caller, outside, udp);
            }
        }
    }
    kinds.into_iter().collect()
}

#[test]
fn every_kind_of_service_does_what_the_explanation_says() {
    let stage = Stage::new(Native);
    stage.with_explainers(|explainers| {
        let kinds = compare_all(&stage, explainers, |_| true);
        assert_eq!(
            kinds,
            [
                (false, "dropped"),
                (false, "forwarded"),
                (false, "refused"),
                (true, "forwarded")
            ]
        );
    });
}

#[test]
fn the_same_through_the_tunnel_and_without_a_copy_of_the_connections() {
    let mut stage = Stage::new(Vxlan);
    stage.around.omits_connections = true;
    stage.with_explainers(|explainers| drop(compare_all(&stage, explainers, |what| what == "far")));
}

/// Each explanation has the same source port, so a leftover connection would keep its backend.
#[test]
fn cached_programs_forget_their_test_runs_and_follow_a_map_that_has_grown() {
    let mut stage = Stage::new(Native);
    let cluster = &stage.cluster;
    let node = &cluster.nodes[0];
    let question = Question {
        source: Some(OUTSIDE),
        destination: node.spec.addresses[0],
        port: 30_001,
        proto: PROTO_TCP,
        has_socket: false,
    };
    let capacity = || {
        let maps = node.datapath().inspect().maps().unwrap();
        maps.iter().find(|it| it.name == "SVC").unwrap().max_entries
    };

    for omits_connections in [false, true] {
        stage.around.omits_connections = omits_connections;
        for (pod, grows) in [(0, false), (1, false), (0, true), (1, false)] {
            let before = capacity();
            if grows {
                let port =
                    |it: u32| cluster_ip(vip(2 + (it >> 15) as u8, true), 1 + (it as u16 & 0x7fff));
                let frontends = Vec::from_iter((0..=before).map(port));
                let large = service("large", Protocol::Tcp, &frontends, &[]);
                node.datapath().apply_services(&[large]).unwrap();
                assert!(capacity() > before);
            }
            let address = cluster.pod(0, pod).addresses[0];
            let backends = [backend(address, POD_PORT)];
            let web = service("web", Protocol::Tcp, &[node_port(30_001)], &backends);
            node.datapath().apply_services(&[web]).unwrap();

            let kernel = node.datapath().inspect();
            let explain = || Explainer::open(&kernel, &stage.around)?.explain(&question);
            let outcome = node.netns.enter(explain).unwrap().unwrap().outcome;
            assert_eq!(outcome.destination.ip(), address);
        }
    }
}

/// Counters, flows, translations, affinity: all that programs write.
#[test]
fn an_explanation_changes_nothing() {
    let stage = Stage::new(Native);
    let node = &stage.cluster.nodes[0];
    let changes: Vec<Change> = services(&stage, Protocol::Tcp, true)
        .into_iter()
        .map(|(_, spec)| Change::Set(Arc::new(spec)))
        .collect();
    node.datapath().apply_services(&changes).unwrap();
    stage.with_explainers(|explainers| {
        // Something is in the tables.
        let at_node = SocketAddr::new(node.spec.addresses[0], 30_007);
        stage.compare(explainers, "affinity", Caller::Outside, at_node, false);
        stage.compare(
            explainers,
            "affinity",
            Caller::Pod,
            SocketAddr::new(vip(7, true), 80),
            false,
        );
    });
    // The last packets of these connections.
    let are_closed = || {
        let connections = node.datapath().inspect().connections()?;
        let is_closed = |state: &str| matches!(state, "time-wait" | "close");
        Ok(connections.iter().all(|it| is_closed(it.state)))
    };
    wait_until("the connections to close", REPLY_TIMEOUT, are_closed).unwrap();
    let state = || {
        let kernel = node.datapath().inspect();
        let maps = kernel.maps().unwrap().into_iter().map(|row| row.name);
        maps.map(|map| (map, kernel.entries(map).unwrap()))
            .collect::<Vec<_>>()
    };
    let before = state();
    assert!(
        before
            .iter()
            .any(|(map, entries)| *map == "AFFINITY" && entries.as_ref().unwrap().len() > 1)
    );
    stage.with_explainers(|explainers| {
        for caller in CALLERS {
            let source = stage.source(caller, true);
            let has_socket = caller != Caller::Machine;
            for (last, port) in (1..=10).zip(30_001..) {
                for (destination, port) in [(vip(last, true), 80), (node.spec.addresses[0], port)] {
                    stage.explain(
                        explainers,
                        &Question {
                            source,
                            destination,
                            port,
                            proto: PROTO_TCP,
                            has_socket,
                        },
                    );
                }
            }
            let echo = Question {
                source,
                destination: vip(1, true),
                port: 0,
                proto: PROTO_ICMP,
                has_socket,
            };
            let answer = stage.explain(explainers, &echo);
            assert!(
                matches!(
                    answer.outcome.verdict,
                    Verdict::Forwarded | Verdict::Refused
                ),
                "{caller:?}: {answer:?}"
            );
        }
    });
    for ((map, before), (_, after)) in before.iter().zip(state()) {
        assert_eq!(*before, after, "{map}");
    }
}

/// As for a backend whose pod is gone.
#[test]
fn an_address_without_a_pod_is_refused_by_the_node_that_has_its_range() {
    let stage = Stage::new(Native);
    stage.with_explainers(|explainers| {
        let answer = stage.compare(
            explainers,
            "no pod",
            Caller::Pod,
            ([10, 42, 2, 99], 80).into(),
            false,
        );
        assert_eq!(
            (answer.outcome.reason.as_str(), answer.outcome.next),
            ("no_route", None)
        );
    });
}

/// The list of a Service with both traffic policies `Local`, on a node without its pods.
#[test]
fn a_cluster_ip_that_does_not_answer_is_explained_by_its_cause() {
    let stage = Stage::new(Native);
    let node = &stage.cluster.nodes[0];
    let to = SocketAddr::new(vip(1, true), 80);
    let mut local = spec(
        "local",
        Protocol::Tcp,
        &[cluster_ip(to.ip(), 80), node_port(30_001)],
        &[],
    );
    (local.name.external, local.remote_only) = (true, true);
    node.datapath()
        .apply_services(&[Change::Set(Arc::new(local))])
        .unwrap();
    node.netns
        .ip(&["route", "replace", "default", "via", &OUTSIDE.to_string()])
        .unwrap();
    stage.with_explainers(|explainers| {
        let inside = stage.compare(explainers, "local", Caller::Pod, to, false);
        let decision = &inside.steps.last().unwrap().decision;
        assert!(
            decision.contains("traffic policy Local") && !decision.contains("(external)"),
            "{decision}"
        );
        let outside = stage.compare(explainers, "local", Caller::Outside, to, false);
        assert_eq!(outside.outcome.reason, "not_exposed");
    });
}
