//! Explains what would happen to a connection, and which table entries decide it.
//!
//! A synthetic packet runs through a side-effect-free copy of the node's programs
//! ([`trial`]). The kernel has no test run for socket programs, so the decision that they call runs
//! in user space, on the kernel's tables. Between programs, the kernel's routes decide.

mod arrival;
mod frame;
mod packet;
mod policy;
mod service;
mod socket;
mod tables;
mod trial;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;

use skep_abi::{
    BACKENDS, Backend, CONFIG, Config, ConfigFlags, EGRESS, ENDPOINTS, Endpoint, IPCACHE, Ip,
    MAGLEV, MaglevRow, NAME_ENDPOINT, NAMES, NODE_ADDRS, NODE_OWN, NameKey, PROTO_TCP, PROTO_UDP,
};
use skep_logic::Client;
use skep_tables::{MapEntry, Show};

use crate::error::Error;
use crate::explain::arrival::{Port, arrive};
use crate::explain::socket::Connected;
use crate::explain::trial::Trial;
pub use crate::explain::trial::TrialCache;
use crate::inspect::Inspector;
use crate::kernel::interface::mac_addresses;
use crate::kernel::listener::Listener;
use crate::kernel::mapped::MappedRows;
use crate::kernel::stack::{in_netns, route};

/// A connection to explain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// The client; `None` is a process in the host network.
    pub source: Option<IpAddr>,
    /// The address that it connects to.
    pub destination: IpAddr,
    /// The port; 0 for an echo request.
    pub port: u16,
    /// IANA protocol number: TCP, UDP or ICMP.
    pub proto: u8,
    /// Whether our programs see the socket. They do not see those of virtual machines and sandboxes
    /// with their own network stack.
    pub has_socket: bool,
}

/// Context that the daemon has and the kernel's tables lack.
#[derive(Default)]
pub struct ExplainContext {
    /// Paths of the network namespaces of this node's pods, by address.
    pub netns: HashMap<IpAddr, PathBuf>,
    /// Names of the policies that select a local pod: for ingress (`true`), or for egress.
    pub policies: Option<Box<dyn Fn(IpAddr, bool) -> Vec<String> + Send + Sync>>,
    /// Names the pod of another CNI that has an address.
    pub pod_at: Option<Box<dyn Fn(IpAddr) -> Option<String> + Send + Sync>>,
    /// Whether test runs get a small, empty connection table instead of a copy. They still show a
    /// share that is used up, but neither a lack of source ports nor a client's sessions.
    pub omits_connections: bool,
    /// The programs of an earlier explanation.
    pub cache: Arc<TrialCache>,
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The decisions, in their order.
    pub steps: Vec<Step>,
    /// The outcome.
    pub outcome: Outcome,
    /// Outcomes for the Service's other backends.
    pub others: Vec<Outcome>,
}

/// A decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The decider: a program and its hook, `route`, or the receiver.
    pub at: String,
    /// The decision.
    pub decision: String,
    /// The table entries behind the decision.
    pub entries: Vec<MapEntry>,
}

/// The outcome of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The verdict.
    pub verdict: Verdict,
    /// Why it is refused or dropped: the name of a counter of `skep net drops`, `not_listening`,
    /// `not_exposed` or `no_route`. Empty if it is forwarded.
    pub reason: String,
    /// The policies that do not allow it, as `namespace/name`.
    pub policies: Vec<String>,
    /// Source, as the destination sees it.
    pub source: SocketAddr,
    /// Destination after translation.
    pub destination: SocketAddr,
    /// The receiver: a pod, `node`, another node's name, or `outside`. Empty if the packet is not
    /// delivered.
    pub receiver: String,
    /// The next node on the packet's path.
    pub next: Option<String>,
    /// For `not_listening`, some of the receiver's listeners. Of a node, only those with the port.
    pub listeners: Vec<Listener>,
}

/// The verdict on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The connection reaches a process, or leaves the node.
    Forwarded,
    /// The caller gets an error at once.
    Refused,
    /// The caller gets no answer.
    Dropped,
    /// The connection waits for its Service to wake.
    Waits,
}

impl Verdict {
    /// The name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Forwarded => "forwarded",
            Self::Refused => "refused",
            Self::Dropped => "dropped",
            Self::Waits => "waits",
        }
    }
}

/// Explains connections.
pub struct Explainer<'a> {
    kernel: &'a Inspector,
    trial: Arc<Trial>,
    rows: MappedRows<Backend>,
    tables: MappedRows<MaglevRow>,
    config: Config,
    around: &'a ExplainContext,
    /// Each packet has another source port, like each connection.
    port: AtomicU16,
}

/// The origin of a connection.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// A process in the node's own network.
    Node,
    /// A local pod.
    Pod(Endpoint, IpAddr),
    /// A local pod managed by another CNI.
    ForeignPod(IpAddr),
    /// Another host, whose packets arrive on this interface.
    Outside(u32, IpAddr),
}

impl Origin {
    /// The client that the Service decision sees in its packets.
    const fn client(&self) -> Client {
        match self {
            Self::Outside(..) => Client::External,
            Self::Node | Self::Pod(..) | Self::ForeignPod(_) => Client::Local,
        }
    }
}

impl<'a> Explainer<'a> {
    /// Prepares the copy of the programs. Call it, and [`Explainer::explain`], in the node's
    /// network namespace.
    ///
    /// # Errors
    /// The calling thread is in another network namespace, or the kernel rejects a program.
    pub fn open(kernel: &'a Inspector, around: &'a ExplainContext) -> Result<Self, Error> {
        kernel.require_node_netns()?;
        let config = kernel.maps[CONFIG].get(&0)?.unwrap_or_default();
        let rows = MappedRows::open(&kernel.pins, &BACKENDS, false)?;
        let tables = MappedRows::open(&kernel.pins, &MAGLEV, false)?;
        Ok(Self {
            kernel,
            trial: around.cache.get(kernel, around.omits_connections)?,
            rows,
            tables,
            config,
            around,
            port: AtomicU16::new(FIRST_PORT),
        })
    }

    /// Follows a new connection.
    ///
    /// # Errors
    /// A map cannot be read, or a program cannot be run.
    pub fn explain(&self, question: &Question) -> Result<Explanation, Error> {
        let mut steps = Vec::new();
        let asked = SocketAddr::new(question.destination, question.port);
        let origin = match self.origin(question)? {
            Ok(origin) => origin,
            Err(elsewhere) => return Ok(elsewhere),
        };
        let client = origin.client();
        steps.extend(self.service_steps(asked, question.proto, client));

        let has_socket = matches!(question.proto, PROTO_TCP | PROTO_UDP)
            && question.has_socket
            && client.is_internal();
        let connected = if has_socket && self.has_socket_program(question, &mut steps)? {
            self.connect(question, &origin, &mut steps)?
        } else {
            Connected::PerPacket
        };

        let (outcome, others) = match connected {
            Connected::Ended(outcome) => (outcome, Vec::new()),
            Connected::PerPacket => {
                if let Some((frontend, _)) = self.service_entry(asked, question.proto, client) {
                    self.renew_affinity(question, &frontend)?;
                }
                let outcome = self.follow(question, &origin, asked, &mut steps)?;
                let others = self.other_backends(question, &origin, asked, &outcome)?;
                (outcome, others)
            }
            // Only the steps to the first backend are shown.
            Connected::To(targets) => {
                let outcome = self.follow(question, &origin, targets[0], &mut steps)?;
                let follow = |to: &SocketAddr| self.follow(question, &origin, *to, &mut Vec::new());
                let others = targets[1..].iter().map(follow).collect::<Result<_, _>>()?;
                (outcome, others)
            }
        };
        Ok(Explanation {
            steps,
            outcome,
            others,
        })
    }

    /// Whether the socket program is attached. If not, adds a step; the tc programs then translate.
    fn has_socket_program(
        &self,
        question: &Question,
        steps: &mut Vec<Step>,
    ) -> Result<bool, Error> {
        let program = socket::program(question.destination);
        let is_attached = self.kernel.is_at_sockets(program)?;
        if !is_attached {
            let decision = format!("{program} is not attached: see skep net verify");
            steps.push(step("socket", &decision, Vec::new()));
        }
        Ok(is_attached)
    }

    /// Where the connection starts. If that is another node, the explanation says so.
    fn origin(&self, question: &Question) -> Result<Result<Origin, Explanation>, Error> {
        let Some(address) = question.source else {
            return Ok(Ok(Origin::Node));
        };
        if let Some(endpoint) = self.endpoint(address)? {
            return Ok(Ok(Origin::Pod(endpoint, address)));
        }
        match self.kernel.maps[NODE_ADDRS].get(&address.into())? {
            Some(NODE_OWN) => return Ok(Ok(Origin::Node)),
            Some(_) => return Ok(Ok(Origin::ForeignPod(address))),
            None if self.is_foreign() && self.around.netns.contains_key(&address) => {
                return Ok(Ok(Origin::ForeignPod(address)));
            }
            None => {}
        }
        let is_gateway = self.kernel.maps[EGRESS].get(&address.into())?.is_some();
        if let Some((entry, node)) = self.remote(address)?
            && !(is_gateway && self.remote(question.destination)?.is_none())
            && !self.is_here(question.destination)?
        {
            return Ok(Err(starts_elsewhere(question, address, entry, &node)));
        }
        if self.config.overlay != 0 && self.is_tunneled(address)? {
            return Ok(Ok(Origin::Outside(self.config.overlay, address)));
        }
        let ifindex = route((address, 0).into(), 0, None)?.map_or(0, |route| route.ifindex);
        Ok(Ok(Origin::Outside(ifindex, address)))
    }

    /// Follows a packet to one destination.
    fn follow(
        &self,
        question: &Question,
        origin: &Origin,
        target: SocketAddr,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        let proto = question.proto;
        match *origin {
            Origin::Pod(own, address) => {
                let source = SocketAddr::new(address, self.free_port(address, target, proto));
                let is_own = self
                    .endpoint(target.ip())?
                    .is_some_and(|peer| peer.ifindex == own.ifindex);
                if is_own || target.ip().is_loopback() {
                    return Ok(self.arrive_at_pod(source, target, proto, address, steps));
                }
                let mut packet = frame::make([own.host_mac, own.pod_mac], source, target, proto);
                self.run_from("pod_egress", own.ifindex, &mut packet, steps)
            }
            Origin::Node => self.send_from_node(target, proto, steps),
            Origin::ForeignPod(address) => {
                let source = SocketAddr::new(address, self.free_port(address, target, proto));
                Ok(self.enter_pod_network(source, target, proto, steps))
            }
            Origin::Outside(ifindex, address) => {
                let source = SocketAddr::new(address, self.free_port(address, target, proto));
                let mac = mac_addresses()?.get(&ifindex).copied().unwrap_or_default();
                let mut packet = frame::make([mac, [0; 6]], source, target, proto);
                let outcome = self.run_from(trial::XDP_PROGRAM, ifindex, &mut packet, steps)?;
                match self.service_entry(target, proto, Client::External) {
                    // The node's routes lead out of the cluster, where no host has the address.
                    Some((frontend, entry))
                        if frontend.flags.is_cluster_ip()
                            && outcome.receiver == "outside"
                            && !self.config.flags.contains(ConfigFlags::ROUTED_CLUSTER_IPS) =>
                    {
                        let name = self.service_name(&frontend);
                        let decision = format!(
                            "the cluster IP of Service {name} is not served to clients outside, \
                             because the node runs without --routed-cluster-ips"
                        );
                        steps.push(step("route", &decision, vec![entry]));
                        Ok(stopped(source, target, "not_exposed"))
                    }
                    _ => Ok(outcome),
                }
            }
        }
    }

    /// A process of the node sends the packet, by the host stack.
    fn send_from_node(
        &self,
        target: SocketAddr,
        proto: u8,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        let any = if target.is_ipv4() {
            self.config.node_v4
        } else {
            self.config.node_v6
        };
        let Ok(route) = route(target, proto, None)? else {
            steps.push(step(
                "route",
                &format!("the node has no route to {}", target.ip()),
                Vec::new(),
            ));
            let source = SocketAddr::new(any.into(), 0);
            return Ok(Outcome {
                verdict: Verdict::Refused,
                ..stopped(source, target, "no_route")
            });
        };
        let address = route.source.unwrap_or_else(|| any.into());
        let source = SocketAddr::new(address, self.free_port(address, target, proto));
        if route.is_local {
            return Ok(self.arrive_at_node(source, target, proto, steps));
        }
        self.send_by_interface(
            frame::make([[0; 6]; 2], source, target, proto),
            target,
            route.ifindex,
            steps,
        )
    }

    /// The host stack sends a packet to a pod, or out of an interface.
    fn send_by_interface(
        &self,
        mut packet: Vec<u8>,
        target: SocketAddr,
        ifindex: u32,
        steps: &mut Vec<Step>,
    ) -> Result<Outcome, Error> {
        match self.endpoint(target.ip())? {
            Some(endpoint) => {
                frame::set_macs(&mut packet, [endpoint.pod_mac, endpoint.host_mac]);
                self.run_from("pod_ingress", endpoint.ifindex, &mut packet, steps)
            }
            None => self.run_from("host_egress", ifindex, &mut packet, steps),
        }
    }

    /// Whether another CNI manages the pod network.
    fn is_foreign(&self) -> bool {
        self.config.flags.contains(ConfigFlags::FOREIGN)
    }

    /// Another CNI takes the packet. Only a local pod's listeners can be examined.
    fn enter_pod_network(
        &self,
        source: SocketAddr,
        target: SocketAddr,
        proto: u8,
        steps: &mut Vec<Step>,
    ) -> Outcome {
        let decision = "another CNI carries the packet; its routes and policies are not examined";
        steps.push(step("pod network", decision, Vec::new()));
        if self.around.netns.contains_key(&target.ip()) {
            self.arrive_at_pod(source, target, proto, target.ip(), steps)
        } else {
            forwarded(source, target, "pod network")
        }
    }

    fn arrive_at_pod(
        &self,
        source: SocketAddr,
        target: SocketAddr,
        proto: u8,
        pod: IpAddr,
        steps: &mut Vec<Step>,
    ) -> Outcome {
        let name = self.pod_name(pod);
        // Without the namespace path, the pod's listeners are unknown.
        let found = self.around.netns.get(&pod).and_then(|netns| {
            let at = if target.ip().is_loopback() {
                target.ip()
            } else {
                pod
            };
            in_netns(netns, || {
                Port::observe(SocketAddr::new(at, target.port()), proto)
            })
        });
        let found = found.unwrap_or(Port::Unknown);
        arrive(&name, source, target, proto, found, steps)
    }

    fn arrive_at_node(
        &self,
        source: SocketAddr,
        target: SocketAddr,
        proto: u8,
        steps: &mut Vec<Step>,
    ) -> Outcome {
        // The node's other ports say nothing about the application, and tenants must not see them.
        let found = Port::observe(target, proto).only(target.port());
        arrive("node", source, target, proto, found, steps)
    }

    /// Whether an address is on this node.
    fn is_here(&self, address: IpAddr) -> Result<bool, Error> {
        let maps = &self.kernel.maps;
        let key = address.into();
        // An address of the node's range is here even if no pod has it.
        let owner = maps[IPCACHE]
            .get(&skep_abi::PrefixKey {
                bits: 128,
                addr: key,
            })?
            .map_or(key, |range| range.node);
        let is_own = |address| maps[NODE_ADDRS].get(&address).map(|found| found.is_some());
        Ok(maps[ENDPOINTS].get(&key)?.is_some()
            || is_own(key)?
            || (!owner.is_none() && is_own(owner)?))
    }

    fn endpoint(&self, address: IpAddr) -> Result<Option<Endpoint>, Error> {
        self.kernel.maps[ENDPOINTS].get(&address.into())
    }

    fn pod_name(&self, address: IpAddr) -> String {
        let id = self
            .endpoint(address)
            .ok()
            .flatten()
            .map_or(0, |endpoint| endpoint.id);
        let name = self.name(NAME_ENDPOINT, id);
        if !name.is_empty() {
            return name;
        }
        let foreign = self.around.pod_at.as_ref().and_then(|find| find(address));
        foreign.unwrap_or_else(|| address.to_string())
    }

    /// The name of an id; empty if the tables have none.
    fn name(&self, kind: u32, id: u32) -> String {
        let name = self.kernel.maps[NAMES]
            .get(&NameKey { kind, id })
            .ok()
            .flatten();
        name.map(|name| name.as_str().to_owned())
            .unwrap_or_default()
    }

    /// The entry for the owner of a local address.
    fn owner_entry(&self, address: IpAddr) -> Option<MapEntry> {
        let key: Ip = address.into();
        let endpoint = self.kernel.maps[ENDPOINTS].get(&key).ok().flatten();
        let own = self.kernel.maps[NODE_ADDRS].get(&key).ok().flatten();
        endpoint
            .map(|value| entry(ENDPOINTS.name, &key, &value))
            .or_else(|| own.map(|value| entry(NODE_ADDRS.name, &key, &value)))
    }
}

/// The answer about a connection that another node's programs see first.
fn starts_elsewhere(
    question: &Question,
    source: IpAddr,
    entry: MapEntry,
    node: &str,
) -> Explanation {
    let decision = format!("{source} is on node {node}, and the connection starts there");
    let source = SocketAddr::new(source, 0);
    let asked = SocketAddr::new(question.destination, question.port);
    Explanation {
        steps: vec![step("route", &decision, vec![entry])],
        outcome: Outcome {
            next: Some(node.to_owned()),
            ..forwarded(source, asked, node)
        },
        others: Vec::new(),
    }
}

/// The first ephemeral port of Linux.
const FIRST_PORT: u16 = 32_768;

fn entry(map: &'static str, key: &impl Show, value: &impl Show) -> MapEntry {
    MapEntry::new(map, key, value)
}

fn step(at: &str, decision: &str, entries: Vec<MapEntry>) -> Step {
    Step {
        at: at.to_owned(),
        decision: decision.to_owned(),
        entries,
    }
}

fn forwarded(source: SocketAddr, destination: SocketAddr, receiver: &str) -> Outcome {
    Outcome {
        verdict: Verdict::Forwarded,
        reason: String::new(),
        policies: Vec::new(),
        source,
        destination,
        receiver: receiver.to_owned(),
        next: None,
        listeners: Vec::new(),
    }
}

fn stopped(source: SocketAddr, destination: SocketAddr, reason: &str) -> Outcome {
    let verdict = Verdict::Dropped;
    Outcome {
        verdict,
        reason: reason.to_owned(),
        ..forwarded(source, destination, "")
    }
}
