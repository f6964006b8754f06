//! Real server processes that outlive their daemon and take over from each other. Needs root.
#![allow(clippy::unwrap_used)]

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{RData, Record, RecordType};
use libtest_mimic::{Arguments, Failed, Trial};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use serde_json::json;
use skep_dns::{Change, Options, PORT, PodInterface, Process, Request, Stub, Verb};
use skep_guard::{Netns, VethEnd, connect, wait_until};
use tokio::runtime::Runtime;

const SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const WITHIN: Duration = Duration::from_secs(30);
const WEB: &str = "web.shop.svc.cluster.local.";
/// A stub domain whose server never answers.
const SILENT: &str = "silent.example.";

/// A node with one pod. Its server ends with it.
struct Node {
    pod: Netns,
    dir: tempfile::TempDir,
    runtime: Runtime,
    silent: UdpSocket,
}

fn main() -> ExitCode {
    if skep_dns::is_server(&std::env::args_os().next().unwrap_or_default()) {
        return skep_dns::server_main();
    }
    let tests: [(&str, fn(&Node)); 5] = [
        (
            "the_cache_and_the_upstream_health_are_reported",
            the_cache_and_the_upstream_health_are_reported,
        ),
        (
            "no_query_is_lost_when_servers_take_over",
            no_query_is_lost_when_servers_take_over,
        ),
        (
            "a_replaced_server_answers_what_it_has_read",
            a_replaced_server_answers_what_it_has_read,
        ),
        (
            "the_zone_outlives_the_daemon_and_the_server",
            the_zone_outlives_the_daemon_and_the_server,
        ),
        (
            "a_server_that_hangs_is_killed",
            a_server_that_hangs_is_killed,
        ),
    ];
    let trials = tests
        .into_iter()
        .enumerate()
        .map(|(at, (name, test))| Trial::test(name, move || on_node(at, test)));
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code()
}

fn no_query_is_lost_when_servers_take_over(node: &Node) {
    let mut server = node.start_with_web("10.96.0.1");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _done = SetOnDrop(&done);
        for ask in [over_udp, over_tcp, over_udp] {
            let done = &done;
            let asks = move || {
                while !done.load(Ordering::Relaxed) {
                    assert!(ask(WEB).unwrap().starts_with("NoError 10.96.0."));
                }
            };
            scope.spawn(move || node.pod.enter(asks).unwrap());
        }
        for round in 2..12 {
            // The change is too new for the file, so only the last server knows it.
            let address = format!("10.96.0.{round}");
            node.set_web(&mut server, &address);
            let mut former = std::mem::replace(&mut server, node.start());
            assert!(node.runtime.block_on(former.exited()).unwrap().success());
            assert_eq!(node.ask(WEB).unwrap(), format!("NoError {address}"));
        }
    });
}

fn a_replaced_server_answers_what_it_has_read(node: &Node) {
    let _former = node.start_with_web("10.96.0.1");
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| node.ask(SILENT).unwrap());
        node.silent.recv(&mut [0; 512]).unwrap();
        let _server = node.start();
        assert_eq!(asked.join().unwrap(), "ServFail ");
    });
}

fn the_zone_outlives_the_daemon_and_the_server(node: &Node) {
    let file = node.dir.path().join("zone.json");
    std::fs::write(&file, "[{\"Service\"").unwrap();
    let mut server = node.start();
    node.wait_for(WEB, "ServFail ");
    node.runtime
        .block_on(server.apply(Change::complete()))
        .unwrap();
    node.set_web(&mut server, "10.96.0.2");
    drop(server);
    wait_until("the file", WITHIN, || {
        Ok(std::fs::read_to_string(&file)?.contains("10.96.0.2"))
    })
    .unwrap();
    assert_eq!(node.ask(WEB).unwrap(), "NoError 10.96.0.2");

    skep_dns::stop(node.dir.path()).unwrap();
    wait_until("the server to exit", WITHIN, || {
        Ok(TcpStream::connect((SERVER, PORT)).is_err())
    })
    .unwrap();
    let mut server = node.start();
    node.wait_for(WEB, "NoError 10.96.0.2");
    assert_eq!(
        node.ask("web.shop.other.svc.cluster.local.").unwrap(),
        "NXDomain "
    );
    node.runtime
        .block_on(server.apply(Change::retain_services([].into())))
        .unwrap();
    node.wait_for(WEB, "NXDomain ");
}

fn a_server_that_hangs_is_killed(node: &Node) {
    let mut former = node.start_with_web("10.96.0.1");
    kill(node.pid().unwrap(), Signal::SIGSTOP).unwrap();
    let mut server = node.start();
    assert!(!node.runtime.block_on(former.exited()).unwrap().success());
    node.set_web(&mut server, "10.96.0.2");
}

fn the_cache_and_the_upstream_health_are_reported(node: &Node) {
    let _server = node.start_with_web("10.96.0.1");
    let ask = |verb, namespace: &str| {
        skep_dns::ask(
            node.dir.path(),
            &Request {
                verb,
                namespace: Some(namespace.to_owned()),
            },
        )
        .unwrap()
    };
    let has = |verb, part: &str| ask(verb, "shop").contains(part);
    let resolved = || node.ask(SILENT).unwrap() == "NoError 192.0.2.9";
    let done = AtomicBool::new(false);
    node.silent
        .set_read_timeout(Some(Duration::from_millis(50)))
        .unwrap();
    std::thread::scope(|scope| {
        let _done = SetOnDrop(&done);
        scope.spawn(|| {
            let mut buffer = [0; 512];
            while !done.load(Ordering::Relaxed) {
                let Ok((len, from)) = node.silent.recv_from(&mut buffer) else {
                    continue;
                };
                let query = Message::from_vec(&buffer[..len]).unwrap();
                let mut answer = Message::response(query.id, query.op_code);
                answer.queries = query.queries;
                answer.add_answer(Record::from_rdata(
                    SILENT.parse().unwrap(),
                    600,
                    RData::A("192.0.2.9".parse().unwrap()),
                ));
                node.silent
                    .send_to(&answer.to_vec().unwrap(), from)
                    .unwrap();
            }
        });
        assert!(resolved());
    });
    assert_eq!(ask(Verb::Flush, "other"), "0\n");
    assert!(
        resolved() && has(Verb::Cache, "192.0.2.9") && has(Verb::Upstreams, r#""health":"up""#)
    );
    assert!(
        has(Verb::Names, r#""queries":2,"forwarded":1"#)
            && has(Verb::Metrics, "skep_dns_cache_hits_total 1\n")
    );
    assert_eq!(
        [Verb::Pods, Verb::Names, Verb::Queries(0), Verb::Cache].map(|verb| ask(verb, "other")),
        ["[]\n"; 4]
    );

    assert_eq!(ask(Verb::Flush, "shop"), "1\n");
    assert!(!resolved());
    wait_until("a failed health check", WITHIN, || {
        Ok(has(Verb::Upstreams, r#""health":"down""#))
    })
    .unwrap();
}

fn on_node(number: usize, test: fn(&Node)) -> Result<(), Failed> {
    let create = |role: &str| {
        Netns::create(&format!(
            "skep-test-dns-{}-{number}-{role}",
            std::process::id()
        ))
    };
    let host = create("node")?;
    let pod = create("pod")?;
    connect(
        &VethEnd {
            netns: &host,
            device: "pod",
            address: (SERVER, 24),
        },
        &VethEnd {
            netns: &pod,
            device: "eth0",
            address: ([192, 0, 2, 2].into(), 24),
        },
    )?;
    host.enter(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let silent = UdpSocket::bind("127.0.0.1:0")?;
        silent.set_read_timeout(Some(WITHIN))?;
        test(&Node {
            pod,
            dir: tempfile::tempdir()?,
            runtime,
            silent,
        });
        Ok(())
    })?
}

impl Node {
    fn start(&self) -> Process {
        let options = Options {
            addresses: vec![SERVER.into()],
            domain: "cluster.local.".parse().unwrap(),
            resolv_conf: "/dev/null".into(),
            stubs: vec![Stub {
                domain: SILENT.parse().unwrap(),
                servers: vec![self.silent.local_addr().unwrap()],
            }],
            dir: self.dir.path().to_owned(),
            pin_dir: None,
            fqdn_ttl_min_s: 60,
        };
        let interfaces = vec![PodInterface {
            name: "pod".to_owned(),
            namespace: "shop".to_owned(),
            pod: "client".to_owned(),
            search: Vec::new(),
        }];
        self.runtime
            .block_on(Process::start(options, interfaces))
            .unwrap()
    }

    fn start_with_web(&self, address: &str) -> Process {
        let mut server = self.start();
        self.runtime
            .block_on(server.apply(Change::complete()))
            .unwrap();
        self.set_web(&mut server, address);
        server
    }

    fn set_web(&self, server: &mut Process, address: &str) {
        let service = json!({
            "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"clusterIP": address},
        });
        self.runtime
            .block_on(server.apply(Change::service(&skep_codec::from_value(service).unwrap())))
            .unwrap();
        self.wait_for(WEB, &format!("NoError {address}"));
    }

    fn ask(&self, name: &str) -> io::Result<String> {
        self.pod.enter(|| over_udp(name)).unwrap()
    }

    /// Over TCP, because a refused connection is never rate limited.
    fn wait_for(&self, name: &str, expected: &str) {
        let is_answered = || {
            self.pod
                .enter(|| over_tcp(name).is_ok_and(|answer| answer == expected))
        };
        wait_until(&format!("{name} to be {expected}"), WITHIN, is_answered).unwrap();
    }

    fn pid(&self) -> Option<Pid> {
        let stream = UnixStream::connect(self.dir.path().join("server.sock")).ok()?;
        Some(Pid::from_raw(
            getsockopt(&stream, sockopt::PeerCredentials).ok()?.pid(),
        ))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ended = self.pid().map(|pid| kill(pid, Signal::SIGKILL));
    }
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends one query, without retries.
fn over_udp(name: &str) -> io::Result<String> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let mut answer = [0; 512];
    socket.set_read_timeout(Some(WITHIN))?;
    socket.connect((SERVER, PORT))?;
    socket.send(&query(name))?;
    let len = socket.recv(&mut answer)?;
    Ok(describe(&answer[..len]))
}

fn over_tcp(name: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((SERVER, PORT))?;
    let query = query(name);
    let mut len = [0; 2];
    stream.set_read_timeout(Some(WITHIN))?;
    // A reset frees the port at once.
    nix::sys::socket::setsockopt(
        &stream,
        sockopt::Linger,
        &nix::libc::linger {
            l_onoff: 1,
            l_linger: 0,
        },
    )?;
    stream.write_all(
        &[
            &u16::try_from(query.len()).unwrap().to_be_bytes()[..],
            &query,
        ]
        .concat(),
    )?;
    stream.read_exact(&mut len)?;
    let mut answer = vec![0; usize::from(u16::from_be_bytes(len))];
    stream.read_exact(&mut answer)?;
    Ok(describe(&answer))
}

fn query(name: &str) -> Vec<u8> {
    Message::query()
        .add_query(Query::query(name.parse().unwrap(), RecordType::A))
        .to_vec()
        .unwrap()
}

fn describe(answer: &[u8]) -> String {
    let answer = Message::from_vec(answer).unwrap();
    let data: Vec<String> = answer
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect();
    format!("{:?} {}", answer.response_code, data.join(" "))
}
