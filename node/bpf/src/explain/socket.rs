//! Follows a `connect`. The kernel has no test run for socket programs, so the decision that they
//! call runs in user space, on the kernel's tables.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    AFFINITY, AffinityKey, BACKENDS, Be16, Ip, LOCAL_SERVERS, Metric, POD_NETNS, PROTO_UDP,
    PodNetns, SVC, Svc, SvcFlags, SvcKey, Tuple,
};
use skep_logic::{
    Action, Call, Caller, Client, Decision, Deferral, FrontendTables, Query, Socket, Target,
    decide, decide_call, deferral, is_hashed, usable,
};
use skep_netmodel::Algorithm;
use skep_tables::decode_algorithm;

use super::tables::KernelTables;
use super::{Explainer, Origin, Outcome, Question, Step, Verdict, entry, forwarded, step, stopped};
use crate::error::Error;
use crate::kernel::probe;
use crate::kernel::stack::{in_netns, route};

/// How many backends of a Service are tried.
const BACKENDS_MAX: u32 = 64;

/// The result of a `connect`.
pub(super) enum Connected {
    /// The packets go to one of these destinations, of which there is at least one.
    To(Vec<SocketAddr>),
    /// The packets have the destination of the call, and tc programs may translate them.
    PerPacket,
    /// The explanation ends here.
    Ended(Outcome),
}

/// A socket that has made no call yet, of a process that is not a daemon.
struct NewSocket {
    netns: u64,
    pod: PodNetns,
    is_in_pods_cgroup: bool,
    local_servers: Vec<SvcKey>,
    /// The last result of [`deferral`].
    deferral: Cell<Deferral>,
}

/// The first packet of a flow, at a program that test runs do not cover.
struct NewFlow(Call);

impl Explainer<'_> {
    /// Decides a `connect` as the socket programs do.
    pub(super) fn connect(
        &self,
        question: &Question,
        origin: &Origin,
        steps: &mut Vec<Step>,
    ) -> Result<Connected, Error> {
        let at = program(question.destination);
        let asked = SocketAddr::new(question.destination, question.port);
        let socket = self.new_socket(origin)?;
        let decide = |tables: &KernelTables<'_>| {
            let mut call = new_call(question);
            let action = decide_call(tables, &socket, &mut call, true);
            (action, call)
        };
        let (action, call) = decide(&self.service_tables());

        let why_per_packet = match (action, socket.deferral.get()) {
            (Action::Translate, _) => {
                return self.choose(at, &call, |tables| decide(tables).1, steps);
            }
            (Action::Park, _) => return self.refuse(at, &call, Decision::NoBackend, steps),
            (Action::Pass(Decision::PerPacket) | Action::Divert(Decision::PerPacket), _) => {
                "the Service scales to zero and keeps clients on their backends, so its \
                 connections are translated per packet"
            }
            (_, Deferral::Draining | Deferral::Inherited) => {
                let decision =
                    "not translated here: the node has handed its Services to kube-proxy";
                steps.push(step(at, decision, Vec::new()));
                return Ok(Connected::Ended(forwarded(
                    unbound(asked),
                    asked,
                    "kube-proxy",
                )));
            }
            (_, Deferral::LocalServer) => {
                let decision = "a server on the node is bound to this address; not translated";
                steps.push(step(at, decision, Vec::new()));
                return Ok(Connected::To(vec![asked]));
            }
            (_, Deferral::PerPacketPod | Deferral::NestedNetns) => {
                "this pod's Services are translated per packet"
            }
            (_, Deferral::PodDatagrams) => "a pod's UDP sockets are translated per packet",
            (_, Deferral::ServiceAffinity) => {
                "the pod keeps one backend for TCP and UDP, so both are translated per packet"
            }
            (Action::Pass(Decision::Pass), Deferral::None) => {
                let decision = "no Service has this address and port; not translated";
                steps.push(step(at, decision, Vec::new()));
                return Ok(Connected::To(vec![asked]));
            }
            (Action::Pass(why) | Action::Divert(why) | Action::Refuse(why), Deferral::None) => {
                return self.refuse(at, &call, why, steps);
            }
        };

        let has_entry = socket.deferral.get() != Deferral::None && socket.pod.endpoint != 0;
        let entries = has_entry.then(|| entry(POD_NETNS.name, &socket.netns, &socket.pod));
        let decision = format!("not translated here: {why_per_packet}");
        steps.push(step("socket", &decision, entries.into_iter().collect()));

        match *origin {
            Origin::Pod(..) | Origin::Outside(..) => Ok(Connected::PerPacket),
            Origin::ForeignPod(address) => {
                self.decide_flow("foreign_egress", question, address, steps)
            }
            Origin::Node => {
                let wait_address = SocketAddr::new(call.query.backend.addr.into(), question.port);
                let route = route(wait_address, question.proto, None)?;
                let source = route.ok().and_then(|route| route.source);
                let source = source.unwrap_or_else(|| unbound(asked).ip());
                self.decide_flow("host_wait", question, source, steps)
            }
        }
    }

    /// Decides the first packet of a flow that starts on this node.
    fn decide_flow(
        &self,
        at: &str,
        question: &Question,
        source: IpAddr,
        steps: &mut Vec<Step>,
    ) -> Result<Connected, Error> {
        let decide = |tables: &KernelTables<'_>| {
            let mut flow = NewFlow(new_call(question));
            flow.0.flow.src = source.into();
            flow.0.query.client = Client::Local;
            let decision = decide(tables, &mut flow);
            (decision, flow.0)
        };

        match decide(&self.service_tables()) {
            (Decision::Serve, call) => self.choose(at, &call, |tables| decide(tables).1, steps),
            (Decision::Pass, call) => Ok(Connected::To(vec![destination(&call.flow)])),
            (why, call) => self.refuse(at, &call, why, steps),
        }
    }

    /// Lists the backends that a call may get. `first` is a result of `decide`.
    fn choose(
        &self,
        at: &str,
        first: &Call,
        decide: impl Fn(&KernelTables<'_>) -> Call,
        steps: &mut Vec<Step>,
    ) -> Result<Connected, Error> {
        let Call { flow, query } = first;
        let frontend = &query.frontend;
        let count = usable(frontend);
        let tables = self.service_tables();
        let mut chosen = vec![query.backend];
        for index in 1..count.min(BACKENDS_MAX) {
            tables.force(index, count);
            let other = decide(&tables).query.backend;
            // The Service may have lost its backends meanwhile.
            if !other.addr.is_none() && !chosen.contains(&other) {
                chosen.push(other);
            }
        }

        let row = query.backend.row;
        let mut entries = vec![entry(SVC.name, &query.key, frontend)];
        entries.extend(self.rows.get(row).map(|it| entry(BACKENDS.name, &row, &it)));

        let key = AffinityKey {
            client: flow.src,
            service: frontend.affinity_id,
        };
        let how = if count == 1 {
            "its only backend".to_owned()
        } else if chosen.len() > 1 {
            format!("one of {count} backends {}", method(frontend))
        } else if let Some(last) = self.kernel.maps[AFFINITY].get(&key)? {
            entries.push(entry(AFFINITY.name, &key, &last));
            "this client's previous backend".to_owned()
        } else {
            "the backend of this client's hash".to_owned()
        };

        let name = self.service_name(frontend);
        let decision = format!("Service {name}, {how}: {}", address(&query.backend));
        steps.push(step(at, &decision, entries));
        Ok(Connected::To(chosen.iter().map(address).collect()))
    }

    /// Ends the explanation of a call that gets no backend.
    fn refuse(
        &self,
        at: &str,
        call: &Call,
        why: Decision,
        steps: &mut Vec<Step>,
    ) -> Result<Connected, Error> {
        let Call { flow, query } = call;
        let asked = destination(flow);
        let frontend = &query.frontend;
        let found = entry(SVC.name, &query.key, frontend);

        let (cause, reason) = match why {
            Decision::ClosedPort => {
                let key = SvcKey::address(flow.dst);
                let value = self.kernel.maps[SVC].get(&key)?.unwrap_or_default();
                let decision = "the Service IP does not expose this port";
                steps.push(step(at, decision, vec![entry(SVC.name, &key, &value)]));
                return Ok(Connected::Ended(refused(asked, Metric::Rejected)));
            }
            Decision::Wait => {
                steps.push(self.wait_step(at, frontend, found));
                return Ok(Connected::Ended(Outcome {
                    verdict: Verdict::Waits,
                    ..refused(asked, Metric::Waiting)
                }));
            }
            Decision::NoBackend if frontend.flags.contains(SvcFlags::REMOTE_ONLY) => (
                "has the traffic policy Local and no backend on this node",
                Metric::DropNoBackend,
            ),
            Decision::NoBackend => ("has no backend", Metric::DropNoBackend),
            _ => (
                "has backend rows of another Service",
                Metric::DropBackendRace,
            ),
        };

        // The `connect` of such a socket succeeds.
        let what = if flow.proto == PROTO_UDP && why == Decision::NoBackend {
            "datagrams are"
        } else {
            "the call is"
        };
        let name = self.service_name(frontend);
        let decision = format!("Service {name} {cause}, so {what} refused");
        steps.push(step(at, &decision, vec![found]));
        Ok(Connected::Ended(refused(asked, reason)))
    }

    fn new_socket(&self, origin: &Origin) -> Result<NewSocket, Error> {
        let pods = &self.kernel.maps[POD_NETNS];
        // A namespace whose cookie is unknown counts as a new client.
        let netns = match origin {
            Origin::Pod(own, _) => {
                let mut entries = pods.dump()?.into_iter();
                let found = entries.find(|(_, pod)| pod.endpoint == own.id);
                found.map_or(0, |(cookie, _)| cookie)
            }
            Origin::ForeignPod(address) => {
                let path = self.around.netns.get(address);
                let cookie = path.and_then(|path| in_netns(path, probe::netns_cookie));
                cookie.and_then(Result::ok).unwrap_or(0)
            }
            Origin::Node | Origin::Outside(..) => self.config.netns_cookie,
        };

        let local_servers = self.kernel.maps[LOCAL_SERVERS].dump()?;
        Ok(NewSocket {
            local_servers: local_servers.into_iter().map(|(key, _)| key).collect(),
            netns,
            pod: pods.get(&netns)?.unwrap_or_default(),
            is_in_pods_cgroup: matches!(origin, Origin::Pod(..)),
            deferral: Cell::new(Deferral::None),
        })
    }
}

impl Socket for NewSocket {
    fn netns(&self) -> u64 {
        self.netns
    }

    fn pod(&self, _netns: u64) -> PodNetns {
        self.pod
    }

    fn is_in_cgroup(&self, _id: u64) -> bool {
        self.is_in_pods_cgroup
    }

    fn is_daemon(&self) -> bool {
        false
    }

    fn was_translated(&self) -> bool {
        false
    }

    fn is_inherited(&self, _flow: &Tuple) -> bool {
        false
    }

    fn has_local_server(&self, flow: &Tuple) -> bool {
        self.local_servers.contains(&SvcKey::destination(flow))
    }

    fn has_local_server_at(&self, addr: &Ip) -> bool {
        self.local_servers.contains(&SvcKey::address(*addr))
    }

    fn recall(&self, _call: &mut Call) {}

    fn deferral<T: FrontendTables>(&self, tables: &T, call: &Call, connects: bool) -> Deferral {
        self.deferral.set(deferral(tables, self, call, connects));
        self.deferral.get()
    }
}

impl Caller for NewFlow {
    fn query(&mut self) -> (&Tuple, &mut Query) {
        (&self.0.flow, &mut self.0.query)
    }

    fn opens(&self) -> bool {
        true
    }

    fn waited(&self) -> skep_logic::Waited {
        skep_logic::Waited::No
    }

    fn screen(&mut self, found: Decision) -> Decision {
        found
    }

    fn recall(&mut self) {}
}

fn new_call(question: &Question) -> Call {
    let flow = Tuple {
        dst: Ip::from(question.destination),
        dst_port: Be16::new(question.port),
        proto: question.proto,
        ..Tuple::default()
    };
    Call {
        flow,
        query: Query::default(),
    }
}

fn destination(flow: &Tuple) -> SocketAddr {
    SocketAddr::new(flow.dst.into(), flow.dst_port.get())
}

fn address(backend: &Target) -> SocketAddr {
    SocketAddr::new(backend.addr.into(), backend.port.get())
}

/// How the backend of a socket is chosen, if no hash decides.
fn method(frontend: &Svc) -> String {
    let method = match decode_algorithm(frontend) {
        Algorithm::RoundRobin => "by round robin",
        Algorithm::LeastConnections => "by least connections",
        Algorithm::Random | Algorithm::Maglev | Algorithm::SourceHash => "at random",
    };
    format!(
        "{method}{}",
        if frontend.slots == 0 || is_hashed(frontend, false) {
            ""
        } else {
            ", weighted"
        }
    )
}

/// The program that handles `connect` to an address.
pub(super) const fn program(destination: IpAddr) -> &'static str {
    if destination.is_ipv4() {
        "connect4"
    } else {
        "connect6"
    }
}

/// The source of a socket that has no address yet.
fn unbound(asked: SocketAddr) -> SocketAddr {
    let any: IpAddr = if asked.is_ipv4() {
        [0; 4].into()
    } else {
        [0; 16].into()
    };
    SocketAddr::new(any, 0)
}

/// The call fails before there is a packet.
fn refused(asked: SocketAddr, reason: Metric) -> Outcome {
    Outcome {
        verdict: Verdict::Refused,
        ..stopped(unbound(asked), asked, reason.name())
    }
}
