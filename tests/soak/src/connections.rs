//! TCP connections that stay open for the whole run, and carry a request several times a second.
//!
//! This process creates the sockets in the network namespaces of pods and of the outside host, so
//! the result depends on no log and no daemon.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use skep_testkit::{Netns, cgroup2_root};

use crate::report::Check;
use crate::run::{HOSTS, RECOVERY_TIMEOUT, Run};
use crate::workload::{self, PORT, kubectl};

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// A client, and the address through which it reaches a pod.
pub(crate) struct Route {
    pub(crate) description: String,
    pub(crate) netns: Netns,
    /// The node whose socket hooks translate the address. Without one, each packet is translated.
    pub(crate) hooked_by: Option<String>,
    pub(crate) target: SocketAddr,
    pub(crate) pod: String,
}

pub(crate) struct Connection<'a> {
    route: &'a Route,
    stream: TcpStream,
}

/// Four routes for each node: from its pod to the ClusterIP of the next node's pod, translated at
/// `connect()` and per packet; and from outside to its node ports for both pods.
pub(crate) fn routes(run: &Run) -> Result<Vec<Route>> {
    let field = |pod: &str, path: &str| {
        kubectl(
            run,
            &["get", "service", pod, "-o", &format!("jsonpath={{{path}}}")],
        )
    };
    let mut routes = Vec::new();
    for (host, node) in run.nodes.iter().enumerate() {
        let local = workload::server(host);
        let remote = workload::server((host + 1) % HOSTS);
        let target = SocketAddr::new(field(&remote, ".spec.clusterIP")?.parse()?, PORT);
        for (how, hooked_by) in [("at connect", Some(node.clone())), ("per packet", None)] {
            let description = format!("{local} to the ClusterIP of {remote}, translated {how}");
            let netns = pod_netns(&run.fleet().node_dir(node), &local)?;
            routes.push(Route {
                description,
                netns,
                hooked_by,
                target,
                pod: remote.clone(),
            });
        }
        for pod in [local, remote] {
            let port = field(&pod, ".spec.ports[0].nodePort")?.parse()?;
            let fleet = run.fleet();
            let netns = fleet.router();
            let target = SocketAddr::new(fleet.address(node)?, port);
            let description = format!("outside to the node port of {pod} on {node}");
            routes.push(Route {
                description,
                netns,
                hooked_by: None,
                target,
                pod,
            });
        }
    }
    Ok(routes)
}

/// Opens a connection on each route, and checks that the right pod answers.
pub(crate) fn open<'a>(run: &Run, routes: &'a [Route]) -> Result<Vec<Connection<'a>>> {
    let open = |route: &'a Route| {
        let mut connection = Connection {
            route,
            stream: connect(route)?,
        };
        connection.stream.set_read_timeout(Some(READ_INTERVAL))?;
        connection.request(run).map(|()| connection)
    };
    routes
        .iter()
        .map(|route| run.eventually(&route.description, || open(route)))
        .collect()
}

impl Connection<'_> {
    /// Sends requests until the run is done or the connection breaks.
    pub(crate) fn hold(mut self, run: &Run) {
        run.tally().connections += 1;
        while !run.done.is_set() {
            std::thread::sleep(REQUEST_INTERVAL);
            let began = Instant::now();
            if let Err(error) = self.request(run) {
                if run.check_interrupt().is_ok() {
                    run.violation(
                        Check::Connections,
                        format!("{}: {error:#}", self.route.description),
                    );
                }
                return;
            }
            let mut tally = run.tally();
            tally.requests += 1;
            tally.longest_stall_s = tally.longest_stall_s.max(began.elapsed().as_secs_f64());
        }
    }

    pub(crate) fn request(&mut self, run: &Run) -> Result<()> {
        self.stream
            .write_all(b"GET /name HTTP/1.1\r\nHost: echo\r\n\r\n")?;
        let began = Instant::now();
        let mut response = String::new();
        let mut buffer = [0; 512];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => bail!("closed by the peer"),
                Ok(len) => response.push_str(&String::from_utf8_lossy(&buffer[..len])),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    run.check_interrupt()?;
                }
                Err(error) => return Err(error.into()),
            }
            if let Some((_, body)) = response
                .split_once("\r\n\r\n")
                .filter(|(_, body)| body.ends_with('\n'))
            {
                ensure!(body.trim() == self.route.pod, "answered by {body:?}");
                return Ok(());
            }
            ensure!(
                began.elapsed() < RECOVERY_TIMEOUT,
                "no response for {RECOVERY_TIMEOUT:?}"
            );
        }
    }
}

fn connect(route: &Route) -> Result<TcpStream> {
    let connect = || {
        Ok(route
            .netns
            .enter(|| TcpStream::connect_timeout(&route.target, CONNECT_TIMEOUT))??)
    };
    let Some(node) = &route.hooked_by else {
        return connect();
    };
    hooked(node, connect)
}

/// Calls `create`, whose sockets get the hooks of a node.
pub(crate) fn hooked<T>(node: &str, create: impl FnOnce() -> Result<T>) -> Result<T> {
    // A socket keeps the cgroup in which it was created, so the process visits the node's.
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let own = own
        .lines()
        .find_map(|line| line.strip_prefix("0::/"))
        .context("this process has no cgroup2")?;
    let enter = |cgroup: &str| -> Result<()> {
        let dir = cgroup2_root()?.join(cgroup);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("cgroup.procs"), "0").with_context(|| format!("enter {}", dir.display()))
    };
    enter(&format!("skep-{node}/host"))?;
    let created = create();
    enter(own).and(created)
}

pub(crate) fn pod_netns(node_dir: &Path, pod: &str) -> Result<Netns> {
    let file: Value = serde_json::from_slice(&fs::read(node_dir.join("cni/leases.json"))?)?;
    let lease = file["leases"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|lease| lease["podName"] == pod);
    Ok(Netns::existing(
        lease
            .and_then(|lease| lease["netns"].as_str())
            .with_context(|| format!("no lease of {pod}"))?,
    ))
}
