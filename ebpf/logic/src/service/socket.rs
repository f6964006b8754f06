//! The decision for a socket call: [`decide`], and what the call does with its result (ADR 298).

use skep_abi::{
    Be16, Config, ConfigFlags, Ip, PARKING_PORT, PROTO_TCP, PROTO_UDP, PodNetns, SvcFlags, Tuple,
};

use super::{Caller, Client, Decision, FrontendTables, Query, Tables, Waited, decide};

/// A `connect` or a `sendmsg`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Call {
    /// The destination. The source is [`Ip::of_cookie`] of the socket's network namespace.
    pub flow: Tuple,
    /// The decision's inputs and results.
    pub query: Query,
}

/// What a call does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The call keeps its destination, because of this decision.
    Pass(Decision),
    /// The call goes to the query's backend.
    Translate,
    /// The call goes to the wait address, which is in the query's backend. `host_wait` translates
    /// its packets, because of this decision.
    Divert(Decision),
    /// The call goes to the node's [`PARKING_PORT`], which is in the query's backend, and refuses
    /// datagrams. The Service has no backend.
    Park,
    /// The call fails, because of this decision.
    Refuse(Decision),
}

/// Why a call to a Service is left to the programs or rules that see its packets.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deferral {
    /// The call is translated at the socket.
    None,
    /// The node is handing its Services back to kube-proxy (ADR 349).
    Draining,
    /// kube-proxy translated the flow before Skep took over.
    Inherited,
    /// The socket is in a network namespace inside a pod, which has its own addresses and routes.
    NestedNetns,
    /// The pod has a sidecar or its own kernel.
    PerPacketPod,
    /// It is a UDP socket of one of Skep's pods.
    PodDatagrams,
    /// The connection must get the same backend as the pod's datagrams, which have no socket hook.
    ServiceAffinity,
    /// A server on the node is bound to the cluster IP and port, and gets the call (ADR 395).
    LocalServer,
}

/// The socket of a call, and its process.
pub trait Socket: Sized {
    /// The cookie of its network namespace.
    fn netns(&self) -> u64;
    /// The entry of that namespace in `POD_NETNS`; zeros if there is none.
    fn pod(&self, netns: u64) -> PodNetns;
    /// Whether the process is in the cgroup with this id, at any depth.
    fn is_in_cgroup(&self, id: u64) -> bool;
    /// Whether the process is one of Skep's daemons, or containerd.
    fn is_daemon(&self) -> bool;
    /// Whether an earlier call on the socket was translated.
    fn was_translated(&self) -> bool;
    /// Whether the socket has a flow to this destination that kube-proxy translated.
    fn is_inherited(&self, flow: &Tuple) -> bool;
    /// Whether the destination is in `LOCAL_SERVERS`.
    fn has_local_server(&self, flow: &Tuple) -> bool;
    /// Whether `LOCAL_SERVERS` has any port of an address.
    fn has_local_server_at(&self, addr: &Ip) -> bool;
    /// [`Caller::recall`], for a UDP socket.
    fn recall(&self, call: &mut Call);

    /// See [`deferral`]. Programs override it with a global function.
    #[inline(always)]
    fn deferral<T: FrontendTables>(&self, tables: &T, call: &Call, connects: bool) -> Deferral {
        deferral(tables, self, call, connects)
    }
}

/// Decides a `connect`, or else a `sendmsg`. `call` has the destination, and is otherwise zero.
#[inline(always)]
pub fn decide_call<T: Tables, S: Socket>(
    tables: &T,
    socket: &S,
    call: &mut Call,
    connects: bool,
) -> Action {
    let netns = socket.netns();
    let is_host = |config: &Config| config.netns_cookie == netns;
    call.flow.src = Ip::of_cookie(netns);
    call.query.client = if tables.config().is_some_and(is_host) {
        Client::HostSocket
    } else {
        Client::PodSocket
    };

    let mut caller = SocketCaller {
        tables,
        socket,
        call,
        connects,
    };
    let decision = decide(tables, &mut caller);

    let proto = call.flow.proto;
    match decision {
        Decision::Serve => Action::Translate,
        Decision::Pass => Action::Pass(decision),
        // The host may have no route to a cluster IP, and loopback has no program.
        Decision::Wait | Decision::PerPacket if call.query.client == Client::HostSocket => {
            divert(call);
            Action::Divert(decision)
        }
        // The program at the pod's interface decides again.
        Decision::Wait | Decision::PerPacket => Action::Pass(decision),
        // Applications connect UDP sockets to learn their source address, and ping sockets have no
        // ports. Datagrams are refused when they are sent.
        Decision::ClosedPort if connects && proto != PROTO_TCP => Action::Pass(decision),
        // The node's own clients of a local server have its address too, and must get its replies.
        Decision::ClosedPort
            if !connects
                && call.query.client == Client::HostSocket
                && socket.has_local_server_at(&call.flow.dst) =>
        {
            Action::Pass(decision)
        }
        Decision::NoBackend if connects && proto == PROTO_UDP => park(tables, call),
        _ => Action::Refuse(decision),
    }
}

/// Whether a call to a Service is translated per packet instead, and why.
#[inline(always)]
pub fn deferral<T: FrontendTables, S: Socket>(
    tables: &T,
    socket: &S,
    Call { flow, query }: &Call,
    connects: bool,
) -> Deferral {
    let Some(config) = tables.config() else {
        return Deferral::None;
    };
    let is_udp = flow.proto == PROTO_UDP;
    // An unconnected socket that was translated keeps its backends until the drain ends.
    if config.flags.contains(ConfigFlags::DRAINING) && (connects || !socket.was_translated()) {
        return Deferral::Draining;
    }
    if config.flags.contains(ConfigFlags::INHERITS) && is_udp && socket.is_inherited(flow) {
        return Deferral::Inherited;
    }
    if config.flags.contains(ConfigFlags::LOCAL_SERVERS) && socket.has_local_server(flow) {
        return Deferral::LocalServer;
    }

    let netns = socket.netns();
    if netns == config.netns_cookie {
        return Deferral::None;
    }

    // The pods of another CNI have no program at their interface, unless they ask for one.
    let manages_pods = config.pods_cgroup != 0;
    let pod = socket.pod(netns);
    if pod.endpoint == 0 {
        // Other unknown namespaces belong to the host's own containers.
        return if manages_pods && socket.is_in_cgroup(config.pods_cgroup) {
            Deferral::NestedNetns
        } else {
            Deferral::None
        };
    }
    if pod.is_per_packet != 0 {
        return Deferral::PerPacketPod;
    }

    let has_service_affinity = query.frontend.flags.contains(SvcFlags::SERVICE_AFFINITY);
    // A socket that an earlier version has translated keeps its backends.
    if is_udp && manages_pods && !socket.was_translated() {
        Deferral::PodDatagrams
    } else if !is_udp && manages_pods && has_service_affinity {
        Deferral::ServiceAffinity
    } else {
        Deferral::None
    }
}

#[inline(always)]
fn divert(call: &mut Call) {
    // The port tells the Services of one UDP socket apart.
    let mixed = call.query.frontend.service.wrapping_mul(40_507);
    let number = mixed.wrapping_add(call.flow.dst_port.get().into());
    call.query.backend.addr = call.flow.dst.wait_address();
    call.query.backend.port = Be16::new((1 + number % 65_535) as u16);
}

/// Unlike the Service's address, the node's has a route, and gives the socket a source address that
/// later backends can answer.
#[inline(always)]
fn park<T: FrontendTables>(tables: &T, call: &mut Call) -> Action {
    let node = match tables.config() {
        Some(config) if call.flow.dst.is_v4() => &config.node_v4,
        Some(config) => &config.node_v6,
        None => return Action::Refuse(Decision::NoBackend),
    };
    if node.is_none() {
        return Action::Refuse(Decision::NoBackend);
    }

    call.query.backend.addr = *node;
    call.query.backend.port = PARKING_PORT;
    call.query.backend.row = 0;
    Action::Park
}

struct SocketCaller<'a, T, S> {
    tables: &'a T,
    socket: &'a S,
    call: &'a mut Call,
    connects: bool,
}

impl<T: Tables, S: Socket> Caller for SocketCaller<'_, T, S> {
    #[inline(always)]
    fn query(&mut self) -> (&Tuple, &mut Query) {
        (&self.call.flow, &mut self.call.query)
    }

    #[inline(always)]
    fn opens(&self) -> bool {
        true
    }

    #[inline(always)]
    fn waited(&self) -> Waited {
        Waited::No
    }

    #[inline(always)]
    fn screen(&mut self, found: Decision) -> Decision {
        if found == Decision::Pass {
            return found;
        }

        // A tenant must not take the daemons' connections with an external IP. The addresses of
        // nodes need a permission of their own, and Ingresses use them.
        let Call { flow, query } = &*self.call;
        let is_exempt = found == Decision::Serve
            && query.frontend.flags.contains(SvcFlags::EXTERNAL_IP)
            && self.socket.is_daemon()
            && !self.tables.is_node(&flow.dst);
        if is_exempt
            || self.socket.deferral(self.tables, self.call, self.connects) != Deferral::None
        {
            Decision::Pass
        } else {
            found
        }
    }

    #[inline(always)]
    fn recall(&mut self) {
        // Each `connect` of a TCP socket is a new flow.
        if self.call.flow.proto == PROTO_UDP {
            self.socket.recall(self.call);
        }
    }
}
