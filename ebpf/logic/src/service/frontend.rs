//! Frontend lookup: cluster IPs, node ports, port ranges, traffic policies and source ranges.

use skep_abi::{
    Config, ConfigFlags, Ip, Map, PORT_RANGES, PortPrefix, RemoteFlags, SCOPE_EXTERNAL,
    SCOPE_INTERNAL, SOURCES, Source, SourcePrefix, Svc, SvcFlags, SvcKey, Tuple,
};

use super::{Client, Decision, Query};
use crate::copy;

/// Read access to an LPM trie. The programs and `explain` have it for every declared one.
pub trait Trie<M: Map> {
    /// The value of the longest prefix that contains the key.
    fn longest_prefix(&self, map: M, key: &M::Key) -> Option<M::Value>;
}

/// The tables that frontend lookup reads.
pub trait FrontendTables: Trie<PORT_RANGES> + Trie<SOURCES> + Sized {
    /// The node's settings.
    fn config(&self) -> Option<&Config>;
    /// Copies a frontend. Returns `false` if there is none; `into` may then hold anything.
    fn frontend(&self, key: &SvcKey, into: &mut Svc) -> bool;
    /// Whether a frontend exists.
    fn has_frontend(&self, key: &SvcKey) -> bool;
    /// Whether an address is the node's own, on an interface that serves node ports.
    fn is_node(&self, addr: &Ip) -> bool;
    /// Whether the host stack delivers to an address.
    fn is_host_local(&self, addr: &Ip) -> bool;
    /// The flags of the cluster prefix that contains an address.
    fn remote_flags(&self, addr: &Ip) -> RemoteFlags;
}

/// Finds the frontend of a flow, and checks that its client may use it.
#[inline(always)]
pub fn lookup<T: FrontendTables>(tables: &T, flow: &Tuple, query: &mut Query) -> Decision {
    copy(&mut query.key.addr, &flow.dst);
    query.key.port = flow.dst_port;
    query.key.proto = flow.proto;
    query.key.scope = SCOPE_EXTERNAL;
    if !find(tables, query.client, &mut query.key, &mut query.frontend) {
        return if is_service_address(tables, flow.dst) {
            Decision::ClosedPort
        } else {
            Decision::Pass
        };
    }
    if query.client.is_internal() {
        return Decision::Serve;
    }

    // A pod is an internal client even if its own node has not translated the node port.
    let has_two_lists = SvcFlags::NODE_PORT | SvcFlags::TWO_SCOPES;
    if query.frontend.flags.contains(has_two_lists)
        && tables.remote_flags(&flow.src).contains(RemoteFlags::PODS)
        && !find_internal(tables, &mut query.key, &mut query.frontend)
    {
        return Decision::Raced;
    }

    let flags = query.frontend.flags;
    if flags.is_cluster_ip() && !serves_cluster_ips(tables, &flow.src) {
        return Decision::NotExposed;
    }
    if flags.contains(SvcFlags::SOURCES) && !allows_source(tables, &query.frontend, &flow.src) {
        return Decision::SourceDenied;
    }
    Decision::Serve
}

/// Finds a frontend by its own address, as a node port, or through a port range.
///
/// `key` has the destination and [`SCOPE_EXTERNAL`], and becomes the key of the frontend. Its port
/// changes only for a range.
#[inline(always)]
pub fn find<T: FrontendTables>(
    tables: &T,
    client: Client,
    key: &mut SvcKey,
    frontend: &mut Svc,
) -> bool {
    // Each network namespace has its own loopback, and only the node's serves node ports.
    if key.addr.is_loopback() && client != Client::HostSocket {
        return false;
    }

    if !tables.frontend(key, frontend) {
        let is_found = if is_node_port(tables, client, key) {
            key.addr = key.addr.any();
            tables.frontend(key, frontend)
        } else {
            find_in_range(tables, key, frontend)
        };
        if !is_found {
            return false;
        }
    }

    let has_internal_list = frontend.flags.contains(SvcFlags::TWO_SCOPES);
    !(has_internal_list && client.is_internal()) || find_internal(tables, key, frontend)
}

/// Whether an address is a cluster IP. Packets to its unknown ports are rejected.
#[inline(always)]
pub fn is_service_address<T: FrontendTables>(tables: &T, addr: Ip) -> bool {
    tables.has_frontend(&SvcKey::address(addr))
}

/// Whether an address belongs to this node, on any interface, or to another node.
#[inline(always)]
pub fn is_any_node<T: FrontendTables>(tables: &T, addr: &Ip) -> bool {
    tables.is_host_local(addr) || tables.remote_flags(addr).contains(RemoteFlags::NODE)
}

/// Whether a client is in the source ranges of a frontend's Service.
#[inline(always)]
fn allows_source<T: FrontendTables>(tables: &T, frontend: &Svc, client: &Ip) -> bool {
    let prefix = SourcePrefix {
        bits: Source::BITS,
        key: Source {
            service: frontend.service,
            addr: *client,
        },
    };
    tables.longest_prefix(SOURCES, &prefix).is_some()
}

/// Whether the node serves cluster IPs to a client on another host (ADR 378).
#[inline(always)]
fn serves_cluster_ips<T: FrontendTables>(tables: &T, client: &Ip) -> bool {
    let is_on = |config: &Config| config.flags.contains(ConfigFlags::ROUTED_CLUSTER_IPS);
    // Only a pod's own node may translate for it, so that its egress policies see the backend.
    tables.config().is_some_and(is_on) && !tables.remote_flags(client).contains(RemoteFlags::PODS)
}

/// Whether a destination is a node port that this node translates for the client.
#[inline(always)]
fn is_node_port<T: FrontendTables>(tables: &T, client: Client, key: &SvcKey) -> bool {
    let port = key.port.get();
    let is_in_range =
        |config: &Config| config.node_port_min <= port && port <= config.node_port_max;
    if !tables.config().is_some_and(is_in_range) {
        return false;
    }
    if key.addr.is_loopback() || tables.is_node(&key.addr) {
        return true;
    }

    // A pod's own node translates all node ports, so that policies see both pods (ADR 333).
    matches!(client, Client::Local | Client::PodSocket)
        && tables.remote_flags(&key.addr).contains(RemoteFlags::NODE)
}

#[inline(always)]
fn find_in_range<T: FrontendTables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    let Some(target) = tables.longest_prefix(PORT_RANGES, &PortPrefix::of(key)) else {
        return false;
    };
    // At a node's address, a range would take the ports of the host's servers, and the replies to
    // its clients.
    if key.port.get() == 0 || is_any_node(tables, &key.addr) {
        return false;
    }

    key.port = target.port;
    // During an update, the listed port may already belong to another Service.
    tables.frontend(key, frontend) && frontend.service == target.service
}

/// Replaces a frontend by the one for internal clients.
#[inline(always)]
fn find_internal<T: FrontendTables>(tables: &T, key: &mut SvcKey, frontend: &mut Svc) -> bool {
    // While both entries are being written, only one may exist.
    [SCOPE_INTERNAL, SCOPE_EXTERNAL].into_iter().any(|scope| {
        key.scope = scope;
        tables.frontend(key, frontend)
    })
}
