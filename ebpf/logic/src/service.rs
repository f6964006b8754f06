//! The decision for a Service: whether a flow is for one, and which backend gets it (ADR 364).
//!
//! The socket hooks, tc, XDP and `skep net explain` all call [`decide`]. They differ only in their
//! [`Caller`], which knows what the Service tables do not: who else may own the flow, and which
//! backend it had before.
//!
//! 1. [`lookup`] finds the frontend that this client sees, and checks that the client may use it.
//! 2. [`Caller::screen`] may leave the flow to someone else.
//! 3. A Service that scales to zero may make the flow wait.
//! 4. [`choose`] keeps the flow's backend, or follows the client's affinity, or runs the algorithm.

mod backend;
#[cfg(test)]
mod fake;
mod frontend;
mod session;
mod sleep;
mod socket;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use skep_abi::{Be16, Ip, Svc, SvcKey, Tuple};

pub use self::backend::{
    BackendTables, Recalled, affinity_key, choose, follow_affinity, is_deterministic, is_in_place,
    is_same, is_sticky, keep, less_loaded, place, recall_affinity, select, store_affinity, usable,
};
pub use self::frontend::{FrontendTables, Trie, find, is_any_node, is_service_address, lookup};
pub use self::session::{
    decide_first_datagram, join_session, joins_session, liveness, session_liveness,
};
pub use self::sleep::{Waited, waits};
pub use self::socket::{Action, Call, Deferral, Socket, decide_call, deferral};

/// The kind of client, which selects the traffic policy and the addresses that serve node ports.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Client {
    /// A packet from another host.
    #[default]
    External,
    /// A packet that starts on this node.
    Local,
    /// A socket in a pod's network namespace.
    PodSocket,
    /// A socket in the node's network namespace.
    HostSocket,
}

impl Client {
    /// Whether the internal traffic policy applies.
    #[inline(always)]
    pub const fn is_internal(self) -> bool {
        !matches!(self, Self::External)
    }

    /// Whether the client is known by its network namespace, because it has no address yet.
    #[inline(always)]
    pub const fn is_socket(self) -> bool {
        matches!(self, Self::PodSocket | Self::HostSocket)
    }
}

/// Whether a flow has had a backend before.
#[repr(u8)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum History {
    /// The flow is new.
    #[default]
    New,
    /// The flow had [`Query::previous`].
    Known,
    /// Another socket had that backend, and the sender only reuses its port (ADR 363).
    OtherSocket,
}

/// How strongly a connection binds its client to its backend, in ascending order.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// The connection has expired, or one end has closed it.
    Ended,
    /// The backend has not accepted the connection yet.
    Opening,
    /// A UDP flow that has not expired, but may be a finished request.
    Recent,
    /// The connection is open, or the UDP stream is in use.
    Open,
}

/// A backend, as a flow sees it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The backend's address.
    pub addr: Ip,
    /// The port at which the backend gets the flow.
    pub port: Be16,
    /// The last known row of the backend in `BACKENDS`.
    pub row: u32,
}

/// The inputs and results of a decision. Programs have little stack, so all steps work in place.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// Result: the frontend.
    pub frontend: Svc,
    /// Result: the frontend's key.
    pub key: SvcKey,
    /// Result: the backend. Until the decision is made, this is the current candidate.
    pub backend: Target,
    /// Input: the flow's previous backend, unless `history` is [`History::New`].
    pub previous: Target,
    /// Input: whether there is a previous backend.
    pub history: History,
    /// Input: the kind of client.
    pub client: Client,
    /// Input: whether the client's address may be forged by a flood, so that it gets no affinity.
    pub is_in_flood: bool,
    /// Result: whether [`choose`] has found an affinity of the client, however old.
    pub is_recalled: bool,
}

impl Query {
    /// Whether the chosen backend is the one that the flow had.
    #[inline(always)]
    pub fn is_unchanged(&self) -> bool {
        self.history != History::New
            && self.previous.port == self.backend.port
            && self.previous.addr == self.backend.addr
    }
}

/// The result of a decision, or of one of its steps.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The flow is not for a Service, or someone else translates it.
    Pass,
    /// The Service takes the flow.
    Serve,
    /// The address is a cluster IP, but no Service has this port.
    ClosedPort,
    /// The frontend is a cluster IP, which the node does not serve to this external client.
    NotExposed,
    /// The client is not in `loadBalancerSourceRanges`.
    SourceDenied,
    /// The flow waits for its Service to wake.
    Wait,
    /// The Service may go to sleep, and this socket's packets must be translated instead.
    PerPacket,
    /// The Service has no backend for this client.
    NoBackend,
    /// The connection is already open but not tracked, and its backend cannot be determined.
    UnknownBackend,
    /// Every attempt raced with an update of the tables.
    Raced,
}

/// All tables of a decision.
///
/// The methods here and in the supertraits that have a default only call the function of the same
/// name. Programs override them with global functions, which the verifier checks once (ADR 110).
pub trait Tables: FrontendTables + BackendTables {
    /// Whether the service's time in `HOLDS` lies ahead.
    fn is_held(&self, service: u32) -> bool;

    /// See [`lookup`].
    #[inline(always)]
    fn lookup(&self, flow: &Tuple, query: &mut Query) -> Decision {
        lookup(self, flow, query)
    }

    /// See [`choose`].
    #[inline(always)]
    fn choose(&self, flow: &Tuple, query: &mut Query) -> Decision {
        choose(self, flow, query)
    }
}

/// A packet or a socket call that needs a decision.
pub trait Caller {
    /// The flow, and its query with [`Query::client`] set. The source address of a socket's flow is
    /// [`Ip::of_cookie`] of its network namespace.
    fn query(&mut self) -> (&Tuple, &mut Query);
    /// Whether the flow may be new. If not, it is a connection whose entry was lost.
    fn opens(&self) -> bool;
    /// Whether the flow has already waited for its Service.
    fn waited(&self) -> Waited;
    /// Overrules the result of [`lookup`], usually because something else owns the flow.
    fn screen(&mut self, found: Decision) -> Decision;
    /// Sets [`Query::history`] and [`Query::previous`], for the frontend that was found.
    fn recall(&mut self);
}

/// Decides where a flow goes. With [`Decision::Serve`], the caller's query has the backend.
#[inline(always)]
pub fn decide<T: Tables, C: Caller>(tables: &T, caller: &mut C) -> Decision {
    let (flow, query) = caller.query();
    let found = tables.lookup(flow, query);
    let screened = caller.screen(found);
    if screened != Decision::Serve {
        return screened;
    }

    if caller.opens() {
        let admitted = sleep::admit(tables, caller);
        if admitted != Decision::Serve {
            return admitted;
        }
    } else {
        // Any other backend would reset the connection.
        let (flow, query) = caller.query();
        if !tables.is_deterministic(flow, query) {
            return Decision::UnknownBackend;
        }
    }

    caller.recall();
    let (flow, query) = caller.query();
    tables.choose(flow, query)
}
