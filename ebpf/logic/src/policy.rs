//! Network policy: whether the policy tables allow a connection.

use skep_abi::{
    ACTION_DENY, ACTION_PASS, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, BlockPrefix, EndpointFlags, Ip,
    PEER_ANY_POD, PEER_ANYONE, POLICY_AUDIT, POLICY_BITS, POLICY_EGRESS, POLICY_INGRESS, Peer,
    PolicyPrefix, PolicyRow, PolicyRule, RESOLVED_PATTERNS_MAX, SUBJECT_NODE, Tuple, ZONE_NODE,
};

/// Evaluations of a flow that a commit may interrupt before its packet is dropped.
const ATTEMPTS: usize = 3;

/// The policy tables. Their values are read as they are at the version of a [`Search`].
pub trait Policies: Sized {
    /// The last committed version.
    fn version(&self) -> u64;
    /// Merges the row for the search's key and this peer into what it has found.
    fn add_row(&self, search: &mut Search, peer: u32);
    /// Identity and namespace of the pod that has an address; zeros if there is none.
    fn peer(&self, addr: &Ip, search: &Search) -> Peer;
    /// The peer id of an address without an identity: [`skep_abi::PEER_UNKNOWN_POD`],
    /// [`skep_abi::PEER_OTHER_NODES`], or 0.
    fn unidentified(&self, addr: &Ip) -> u32;
    /// Replaces the address in the search's `block` by its node's, if it is a SNAT address.
    fn resolve_snat_addr(&self, search: &mut Search);
    /// The smallest address block for the search's `block`; 0 if there is none.
    fn block(&self, search: &Search) -> u32;
    /// Sets the search's `domains`, for the address that its pod connects to.
    fn find_domains(&self, search: &mut Search, other: &Ip);
    /// Counts a hit of a rule.
    fn count_hit(&self, rule: PolicyRule, direction: u8);
    /// Whether an address is the node's own.
    fn is_node(&self, addr: &Ip) -> bool;

    /// [`evaluate_direction`]; programs override it with a function that is verified only once.
    #[inline(always)]
    fn evaluate_direction(&self, tuple: &Tuple, as_sent: bool, search: &mut Search) -> Verdict {
        evaluate_direction(self, tuple, as_sent, search)
    }

    /// [`allows`], likewise.
    #[inline(always)]
    fn allows(&self, search: &mut Search, own: &Ip, other: &Ip) -> bool {
        allows(self, search, own, other)
    }
}

/// The state of an evaluation. It is too large for a program's stack.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Search {
    /// The committed version.
    pub version: u64,
    /// The key for `POLICY`.
    pub row: PolicyPrefix,
    /// The key for `BLOCKS`.
    pub block: BlockPrefix,
    /// Peer ids of the domain names that the pod has resolved the address for, or zeros. Their TTL
    /// has not ended, unless the connection `is_open`.
    pub domains: [u32; RESOLVED_PATTERNS_MAX],
    /// The first rules of the rows so far.
    pub found: PolicyRow,
    /// [`End::ifindex`] of the end that opened the connection.
    pub opener: u32,
    /// Input: the packet's source.
    pub src: End,
    /// Input: its destination.
    pub dst: End,
    /// Input: whether the connection was allowed before.
    pub is_open: bool,
    /// Input: whether the packet comes from the host stack. Only that may use the node's addresses.
    pub is_from_stack: bool,
    /// Input: whether the opener is known only from sockets, which a pod controls.
    pub is_guessed: bool,
    /// Whether only a Deny of the tier Admin counts.
    pub is_admin_only: bool,
    /// Whether the node's own policies decide, instead of the pods'.
    pub is_node: bool,
    /// Result: the verdict if the policies in audit mode were enforced.
    pub audit: Verdict,
}

/// One end of a flow, if it is an endpoint of this node; else zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// [`skep_abi::Endpoint::ifindex`]
    pub ifindex: u32,
    /// The directions in which policies select it.
    pub flags: EndpointFlags,
    /// [`skep_abi::Endpoint::netns`]
    pub netns: u32,
}

/// Verdict on a packet.
#[repr(u32)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The packet may pass.
    #[default]
    Pass,
    /// Denied by the source's egress policies.
    Egress,
    /// Denied by the destination's ingress policies.
    Ingress,
}

/// The policies' verdict on a connection that the packet's source has opened, or with `Some(false)`
/// its destination. If the opener is unknown, the policies must allow both directions. If it is
/// guessed, the tier Admin must not deny the other direction.
#[inline(always)]
pub fn evaluate<T: Policies>(
    tables: &T,
    tuple: &Tuple,
    opened: Option<bool>,
    search: &mut Search,
) -> Verdict {
    search.row.bits = POLICY_BITS;
    search.row.key.proto = tuple.proto;
    search.is_node = tuple.zone == ZONE_NODE;

    for _ in 0..ATTEMPTS {
        search.version = tables.version();
        search.audit = Verdict::Pass;
        search.is_admin_only = false;
        let mut verdict = tables.evaluate_direction(tuple, opened.unwrap_or(true), search);
        if verdict == Verdict::Pass && (opened.is_none() || search.is_guessed) {
            search.is_admin_only = opened.is_some();
            verdict = tables.evaluate_direction(tuple, opened == Some(false), search);
        }

        // After a commit, the daemon deletes entries that the older version needs.
        if tables.version() == search.version {
            return verdict;
        }
    }
    // No attempt saw one consistent version, so this fails closed.
    denied(&search.dst)
}

/// The verdict on a connection that the packet's source has opened, or else its destination.
#[inline(always)]
pub fn evaluate_direction<T: Policies>(
    tables: &T,
    tuple: &Tuple,
    as_sent: bool,
    search: &mut Search,
) -> Verdict {
    let (from, to, port) = if as_sent {
        (&tuple.src, &tuple.dst, tuple.dst_port)
    } else {
        (&tuple.dst, &tuple.src, tuple.src_port)
    };
    let (opener, target) = if as_sent {
        (search.src, search.dst)
    } else {
        (search.dst, search.src)
    };
    // Protocols without ports match only all-port rows. An ICMP echo id is not a port.
    search.row.key.port = port;
    search.opener = opener.ifindex;

    if opener.flags.contains(EndpointFlags::EGRESS_POLICY)
        && !passes(tables, search, POLICY_EGRESS, from, to)
    {
        return Verdict::Egress;
    }

    // A pod's own node may always reach it, as the kubelet's probes must.
    let by_node = (!as_sent || search.is_from_stack) && tables.is_node(from);
    if target.flags.contains(EndpointFlags::INGRESS_POLICY)
        && !by_node
        && !passes(tables, search, POLICY_INGRESS, to, from)
    {
        return Verdict::Ingress;
    }
    Verdict::Pass
}

/// Whether the enforced policies allow one direction. If so, audits it.
#[inline(always)]
fn passes<T: Policies>(
    tables: &T,
    search: &mut Search,
    direction: u8,
    own: &Ip,
    other: &Ip,
) -> bool {
    search.row.key.direction = direction;
    if !tables.allows(search, own, other) {
        return false;
    }

    // Only the subject of a policy in audit mode has this row, so others cost one lookup.
    search.row.key.direction = direction | POLICY_AUDIT;
    search.found = PolicyRow::default();
    tables.add_row(search, PEER_ANYONE);
    if search.found.other.action() != 0 && !tables.allows(search, own, other) {
        search.audit = if direction == POLICY_EGRESS {
            Verdict::Egress
        } else {
            Verdict::Ingress
        };
    }
    true
}

/// Whether the first matching rules allow the traffic, whose direction, protocol and port are in
/// `search`. The peer matches as anyone, as any pod, and by its namespace, its identity, its
/// address blocks and its domain names.
#[inline(always)]
pub fn allows<T: Policies>(tables: &T, search: &mut Search, own: &Ip, other: &Ip) -> bool {
    let subject = if search.is_node {
        Peer {
            identity: SUBJECT_NODE,
            ..Peer::default()
        }
    } else {
        tables.peer(own, search)
    };
    search.row.key.subject = subject.identity;
    search.block.key.owner = subject.namespace;
    search.found = PolicyRow::default();
    search.block.key.addr = *other;

    let peer = tables.peer(other, search);
    if peer.identity != 0 {
        [PEER_ANY_POD, peer.namespace, peer.identity]
            .into_iter()
            .for_each(|id| tables.add_row(search, id));
    } else {
        // A verdict must not depend on which of its addresses a node has forwarded from.
        if search.row.key.direction & POLICY_EGRESS == 0 {
            tables.resolve_snat_addr(search);
        }
        add_peer(tables, search, tables.unidentified(&search.block.key.addr));
    }
    tables.add_row(search, PEER_ANYONE);

    search.block.bits = BLOCK_BITS_OWNER + 128;
    add_block(tables, search, search.block.key.owner);
    // The ingress rules of a ClusterNetworkPolicy have no networks or domain names.
    if search.is_node || search.row.key.direction & POLICY_EGRESS != 0 {
        add_block(tables, search, BLOCK_OF_CLUSTER);
        tables.find_domains(search, other);
        for index in 0..RESOLVED_PATTERNS_MAX {
            add_peer(tables, search, search.domains[index]);
        }
    }

    if search.is_admin_only && search.found.admin.action() != ACTION_DENY {
        return true;
    }
    // A Pass has matched too, although another rule decides.
    if search.found.admin.action() == ACTION_PASS {
        tables.count_hit(search.found.admin, search.row.key.direction);
    }
    // The default verdict belongs to no policy.
    if search.found.decider().policy != 0 {
        tables.count_hit(search.found.decider(), search.row.key.direction);
    }
    search.found.allows()
}

#[inline(always)]
fn add_block<T: Policies>(tables: &T, search: &mut Search, owner: u32) {
    search.block.key.owner = owner;
    add_peer(tables, search, tables.block(search));
}

#[inline(always)]
fn add_peer<T: Policies>(tables: &T, search: &mut Search, id: u32) {
    // The id 0 is that of `PEER_ANYONE`, whose row is added anyway.
    if id != 0 {
        tables.add_row(search, id);
    }
}

/// The direction to report for a flow that is denied.
#[inline(always)]
pub const fn denied(dst: &End) -> Verdict {
    if dst.flags.contains(EndpointFlags::INGRESS_POLICY) {
        Verdict::Ingress
    } else {
        Verdict::Egress
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
