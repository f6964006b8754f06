//! Broken nodes: `verify` and `explain` find each fault, and `verify --repair` fixes it. The guide
//! `docs/guides/troubleshooting/verify.md` shows the commands' output.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use skep_abi::{
    BACKENDS, Backend, BackendFlags, Be16, ENDPOINTS, Endpoint, IPCACHE, Ip, PROTO_TCP, PrefixKey,
    SCOPE_EXTERNAL, SVC, SvcKey,
};
use skep_bpf::{ExplainContext, Explainer, Explanation, Question, Verdict};
use skep_netmodel::{Change, Protocol, ServiceSpec};
use skep_netns::{
    Cluster, POD_PORT, Setup, World, backend, call_tcp, cluster_ip, delete_element, detach,
    drop_all, let_all_connect, service, write_element,
};

const GUIDE: &str = concat!(
    include_str!("../../../../docs/guides/troubleshooting/verify.md"),
    include_str!("../../../../docs/tutorials/debug-a-connection.md")
);

const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

/// A node with a client (pod 0) and the Service `test/web`, whose backend is pod 1.
struct Stage {
    world: World,
    web: Arc<ServiceSpec>,
    around: ExplainContext,
}

impl Stage {
    fn new() -> Self {
        let world = World::new(2);
        let netns = world
            .pods
            .iter()
            .map(|pod| (pod.address.into(), pod.netns.path()))
            .collect();
        let around = ExplainContext {
            netns,
            ..ExplainContext::default()
        };
        let web = spec(&[backend(world.pods[1].address, POD_PORT)]);
        let stage = Self { world, web, around };
        stage.set(&stage.web);
        stage.works();
        assert_eq!(stage.verify(), Vec::<String>::new());
        stage
    }

    fn set(&self, web: &Arc<ServiceSpec>) {
        self.world
            .datapath()
            .apply_services(&[Change::Set(Arc::clone(web))])
            .unwrap();
    }

    fn works(&self) {
        let (name, _, _) = call_tcp(&self.world.pods[0].netns, SocketAddrV4::new(VIP, 80)).unwrap();
        assert_eq!(name, "pod1");
        assert_eq!(self.explain().outcome.verdict, Verdict::Forwarded);
    }

    /// As `skep net explain test/pod0 test/web`.
    fn explain(&self) -> Explanation {
        let source = Some(IpAddr::V4(self.world.pods[0].address));
        let question = Question {
            source,
            destination: VIP.into(),
            port: 80,
            proto: PROTO_TCP,
            has_socket: true,
        };
        let inspector = self.world.datapath().inspect();
        let explain = || {
            Explainer::open(&inspector, &self.around)
                .unwrap()
                .explain(&question)
                .unwrap()
        };
        self.world.node.enter(explain).unwrap()
    }

    /// Tables and keys that `skep net verify` shows.
    fn verify(&self) -> Vec<String> {
        let kernel = self.world.datapath().inspect();
        let mut found = kernel.verify_services([self.web.as_ref()]).unwrap();
        found.extend(
            self.world
                .node
                .enter(|| kernel.verify_programs().unwrap())
                .unwrap(),
        );
        found.extend(self.world.datapath().verify_sockets().unwrap());
        found
            .into_iter()
            .map(|one| {
                format!(
                    "{} {} [{}] [{}]",
                    one.table, one.key, one.desired, one.actual
                )
            })
            .collect()
    }

    fn repair(&self) {
        let datapath = self.world.datapath();
        self.world
            .node
            .enter(|| datapath.repair_services([self.web.as_ref()]).unwrap())
            .unwrap();
        self.world
            .node
            .enter(|| datapath.repair_programs().unwrap())
            .unwrap();
        assert_eq!(self.verify(), Vec::<String>::new());
        self.works();
    }

    /// Checks that both commands find a fault. The guide must have both texts.
    fn finds(&self, verified: &str, decision: &str) -> Explanation {
        let found = self.verify();
        assert!(
            found.iter().any(|text| text.contains(verified)),
            "{found:?}"
        );
        let answer = self.explain();
        assert!(
            answer
                .steps
                .iter()
                .any(|step| step.decision.contains(decision)),
            "{answer:#?}"
        );
        guide_has(verified);
        guide_has(decision);
        answer
    }
}

/// The guide wraps lines and aligns columns.
fn guide_has(text: &str) {
    let guide = GUIDE.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(guide.contains(text), "the guide does not have {text:?}");
}

fn spec(backends: &[skep_netmodel::Backend]) -> Arc<ServiceSpec> {
    let Change::Set(spec) = service("web", Protocol::Tcp, &[cluster_ip(VIP, 80)], backends) else {
        panic!("a service is set")
    };
    spec
}

/// The row of the only backend.
fn row(stage: &Stage) -> (u32, Backend) {
    let services = stage.world.datapath().inspect().services().unwrap();
    let one = &services[0].backends[0];
    let addr = Ip::from(one.address);
    let port = Be16::new(one.port);
    let service = one.service_id;
    (
        one.row,
        Backend {
            addr,
            port,
            proto: PROTO_TCP,
            flags: Default::default(),
            service,
            weight: skep_netmodel::WEIGHT_DEFAULT,
            pad: [0; 6],
        },
    )
}

#[test]
fn a_missing_row() {
    let stage = Stage::new();
    let key = SvcKey {
        addr: VIP.into(),
        port: Be16::new(80),
        proto: PROTO_TCP,
        scope: SCOPE_EXTERNAL,
    };
    delete_element(stage.world.pin_dir(), &SVC, &key).unwrap();
    let answer = stage.finds(
        "SVC 10.96.0.10 80/TCP external",
        "the Service IP does not expose this port",
    );
    assert_eq!(
        (answer.outcome.verdict, answer.outcome.reason.as_str()),
        (Verdict::Refused, "rejected")
    );
    stage.repair();
}

#[test]
fn a_stale_row() {
    let stage = Stage::new();
    let (row, backend) = row(&stage);
    // The address of a pod that is gone.
    let gone = Backend {
        addr: Ipv4Addr::new(10, 42, 0, 99).into(),
        ..backend
    };
    write_element(stage.world.pin_dir(), &BACKENDS, &row, &gone).unwrap();
    let answer = stage.finds(
        "10.42.0.99:8080",
        "the host stack has no route from 10.42.0.2 to 10.42.0.99",
    );
    assert_eq!(answer.outcome.reason, "no_route");
    stage.repair();
    let terminating = Backend {
        flags: BackendFlags::TERMINATING,
        ..backend
    };
    write_element(
        stage.world.pin_dir(),
        &BACKENDS,
        &self::row(&stage).0,
        &terminating,
    )
    .unwrap();
    assert!(stage.verify()[0].contains("10.42.0.3:8080 terminating"));
    stage.repair();
}

#[test]
fn a_wrong_row() {
    let stage = Stage::new();
    let (row, backend) = row(&stage);
    write_element(
        stage.world.pin_dir(),
        &BACKENDS,
        &row,
        &Backend {
            port: Be16::new(81),
            ..backend
        },
    )
    .unwrap();
    let answer = stage.finds(
        "10.42.0.3:81",
        "no process listens on port 81/TCP, so the connection is refused",
    );
    assert_eq!(
        (answer.outcome.verdict, answer.outcome.reason.as_str()),
        (Verdict::Refused, "not_listening")
    );
    stage.repair();
}

#[test]
fn a_pod_behind_another_interface() {
    let stage = Stage::new();
    let kernel = stage.world.datapath().inspect();
    let current = kernel
        .endpoints()
        .unwrap()
        .into_iter()
        .find(|row| row.address == stage.world.pods[0].address)
        .unwrap();
    let host_mac = current.host_mac;
    let pod_mac = current.pod_mac;
    let wrong = Endpoint {
        namespace: 0,
        ifindex: current.ifindex + 100,
        id: current.id,
        host_mac,
        pod_mac,
        flags: Default::default(),
        netns: 0,
    };
    write_element(
        stage.world.pin_dir(),
        &ENDPOINTS,
        &Ip::from(current.address),
        &wrong,
    )
    .unwrap();
    assert!(
        stage
            .verify()
            .iter()
            .any(|text| text.starts_with("PROGRAMS tc")),
        "{:?}",
        stage.verify()
    );
    stage.world.adopt_pod(0).unwrap();
    stage.repair();
}

#[test]
fn a_foreign_program() {
    let stage = Stage::new();
    let ifindex = stage.world.pods[0].ifindex;
    let foreign = stage
        .world
        .node
        .enter(|| drop_all(ifindex).unwrap())
        .unwrap();
    stage.finds(
        "PROGRAMS tc ingress test/pod0",
        "is not Skep's and runs before pod_egress: it may drop anything",
    );
    let found = stage.verify();
    assert!(found[0].contains("firewall (id "), "{found:?}");
    stage.world.node.enter(foreign).unwrap().unwrap();
    // The kernel frees the bpf link a moment later.
    skep_testkit::wait_until(
        "the program is gone",
        std::time::Duration::from_secs(10),
        || Ok(stage.verify().is_empty()),
    )
    .unwrap();
    stage.works();

    let foreign = let_all_connect(stage.world.cgroup()).unwrap();
    let found = stage.verify();
    assert!(
        found.len() == 1 && found[0].starts_with("PROGRAMS cgroup connect4 [] [proxy (id "),
        "{found:?}"
    );
    guide_has("PROGRAMS cgroup connect4 - proxy (id ");
    drop(foreign);
    skep_testkit::wait_until(
        "the socket program is gone",
        std::time::Duration::from_secs(10),
        || Ok(stage.verify().is_empty()),
    )
    .unwrap();
}

#[test]
fn a_detached_link() {
    let stage = Stage::new();
    let pins = stage.world.pin_dir();
    let link = format!("pod_{}", stage.world.pods[0].ifindex);
    stage
        .world
        .node
        .enter(|| detach(pins, &link))
        .unwrap()
        .unwrap();
    stage.finds(
        "PROGRAMS tc ingress test/pod0",
        "pod_egress is not attached",
    );
    stage.repair();
    detach(stage.world.pin_dir(), "cgroup_connect4").unwrap();
    let answer = stage.finds("PROGRAMS cgroup connect4", "connect4 is not attached");
    // The program on the pod's veth serves the Service.
    assert_eq!(answer.outcome.verdict, Verdict::Forwarded, "{answer:#?}");
    stage.repair();
}

#[test]
fn a_missing_prefix_of_another_node() {
    let cluster = Cluster::new(&Setup {
        pods: 0,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    assert_eq!(node.datapath().verify_remotes().unwrap(), []);
    let key = PrefixKey {
        bits: Ip::MAPPED_BITS + 24,
        addr: Ipv4Addr::new(10, 42, 2, 0).into(),
    };
    delete_element(node.pin_dir(), &IPCACHE, &key).unwrap();
    let found = node.datapath().verify_remotes().unwrap();
    assert_eq!(
        (found.len(), found[0].key.as_str(), found[0].actual.as_str()),
        (1, "10.42.2.0/24", "")
    );
    node.datapath().repair_remotes().unwrap();
    assert_eq!(node.datapath().verify_remotes().unwrap(), []);
}

/// These are not faults of the node, so `verify` finds nothing.
#[test]
fn a_service_without_backends_and_one_with_the_wrong_port() {
    let mut stage = Stage::new();
    for (backends, decision) in [
        (
            vec![],
            "Service test/web has no backend, so the call is refused",
        ),
        (
            vec![backend(stage.world.pods[1].address, 80)],
            "no process listens on port 80/TCP, so the connection is refused",
        ),
    ] {
        stage.web = spec(&backends);
        stage.set(&stage.web);
        assert_eq!(stage.verify(), Vec::<String>::new());
        let answer = stage.explain();
        assert!(
            answer.steps.iter().any(|step| step.decision == decision),
            "{answer:#?}"
        );
        guide_has(decision.trim_start_matches("Service test/web "));
        call_tcp(&stage.world.pods[0].netns, SocketAddrV4::new(VIP, 80)).unwrap_err();
    }
}
