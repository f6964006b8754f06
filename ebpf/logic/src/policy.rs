//! Network policy: whether a packet of a policy-enforced endpoint may pass, by its flow or by the
//! policy tables.
//!
//! Some functions are not inlined, because a program and all functions that it calls share 512
//! bytes of stack.

use skep_abi::{
    ACTION_PASS, BLOCK_BITS_OWNER, BLOCK_OF_CLUSTER, BLOCK_OF_NAMESPACES, BlockPrefix, CT_DENIED, Ct, EP_EGRESS,
    EP_INGRESS, Ip, PEER_ANY_POD, PEER_ANYONE, POLICY_AUDIT, POLICY_BITS, POLICY_EGRESS, POLICY_INGRESS, Peer,
    PolicyPrefix, PolicyRow, PolicyRule, RESOLVED_PATTERNS_MAX, SUBJECT_NODE,
};

use crate::conntrack::{
    CtLocation, CtLookup, Flows, advance, is_closing, is_expired, is_from_origin, lookup_cache, lookup_table, moment,
    open, write,
};
use crate::ct_cache::Slot;
use crate::flow::Flow;
use crate::verdict_cache::{CachedVerdict, VerdictKind};

/// Evaluations of a flow that a commit may interrupt before its packet is dropped.
const ATTEMPTS: usize = 3;

/// The policy tables. Their values are read as they are at the version of a [`Search`].
pub trait Policies: Flows {
    /// The last committed version.
    fn version(&self) -> u64;
    /// Lends out the scratch space for an evaluation.
    fn with_search<T>(&self, evaluate: impl FnOnce(&mut Search) -> T) -> Option<T>;
    /// Merges the row for the search's key and this peer into what it has found.
    fn add_row(&self, search: &mut Search, peer: u32);
    /// Identity and namespace of the pod that has an address; zeros if there is none.
    fn peer(&self, addr: &Ip, search: &Search) -> Peer;
    /// The smallest address block for the search's `block`; 0 if there is none.
    fn block(&self, search: &Search) -> u32;
    /// Sets the search's `domains`, for the address that the pod `own` connects to.
    fn find_domains(&self, search: &mut Search, own: &Ip, other: &Ip);
    /// Counts a hit of a rule.
    fn count_hit(&self, rule: PolicyRule, direction: u8);
    /// Whether an address is the node's own.
    fn is_node(&self, addr: &Ip) -> bool;
    /// Whether the packet comes from the host stack. Only that may use the node's addresses.
    fn is_from_stack(&self) -> bool;
    /// Whether the packet's source opened the TCP connection, according to a local pod's socket.
    /// `None` if no pod has such a socket.
    fn opened_by_source(&self, flow: &Flow, src: &End, dst: &End) -> Option<bool>;
    /// Seconds of the monotonic clock.
    fn now_s(&self) -> u32;
    /// Whether the verdict is in the cache.
    fn has_verdict(&self, verdict: &CachedVerdict) -> bool;
    /// Adds a verdict to the cache.
    fn put_verdict(&self, verdict: &CachedVerdict);
    /// [`evaluate`]; tables may override it with a function that the verifier checks separately.
    #[inline(always)]
    fn evaluate(&self, flow: &Flow, src: &End, dst: &End, opened: Option<bool>, is_open: bool) -> Verdict
    where
        Self: Sized,
    {
        evaluate(self, flow, src, dst, opened, is_open)
    }
    /// [`evaluate_direction`]; tables may override it like [`Policies::evaluate`].
    #[inline(always)]
    fn evaluate_direction(&self, flow: &Flow, src: &End, dst: &End, as_sent: bool, search: &mut Search) -> Verdict
    where
        Self: Sized,
    {
        evaluate_direction(self, flow, [src, dst], as_sent, search)
    }
    /// [`allows`]; tables may override it with a function that the verifier checks separately.
    #[inline(always)]
    fn allows(&self, search: &mut Search, own: &Ip, other: &Ip) -> bool
    where
        Self: Sized,
    {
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
    /// Whether the connection was allowed before.
    pub is_open: bool,
    /// [`Policies::is_from_stack`].
    pub is_from_stack: bool,
    /// [`Flow::is_node`]
    pub is_node: bool,
    /// Result: the verdict if the policies in audit mode were enforced. Reset it after reading.
    pub audit: Verdict,
}

/// One end of a flow, if it is an endpoint of this node; else zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct End {
    /// Endpoint id.
    pub id: u32,
    /// `EP_*` flags.
    pub flags: u32,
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

/// Whether a policy selects one of the ends. If not, no table is read.
#[inline(always)]
pub const fn is_enforced(src: &End, dst: &End) -> bool {
    (src.flags | dst.flags) & (EP_INGRESS | EP_EGRESS) != 0
}

/// Whether a packet passes by its flow's entry in `CT_CACHE`: the flow was allowed under the
/// current policy and has not timed out. Updates the entry.
#[inline(always)]
pub fn passes_by_cache<T: Policies>(tables: &T, flow: &Flow) -> bool {
    let ((key, from_low), epoch) = (flow.key(), tables.epoch());
    let slot = Slot::of(&key, epoch.seed);
    let passes = tables.with_bucket(slot.bucket, |row| {
        let Some(way) = slot.find(row, &key) else { return false };
        let ct = row.states[way];
        if flow.is_syn() || ct.flags & CT_DENIED != 0 || ct.generation != epoch.generation {
            return false;
        }
        let mut next = Ct { flags: advance(ct.flags, flow, from_low), ..ct };
        let now = tables.ticks();
        if moment(row.written[way]) != moment(now) {
            next.seen_s = tables.now_s();
            if is_expired(flow.proto, &ct, next.seen_s) {
                return false;
            }
            row.written[way] = now;
        }
        // Written as a whole, with its generation: another CPU may have denied the flow meanwhile.
        if next != ct {
            row.states[way] = next;
        }
        true
    });
    passes.unwrap_or(false)
}

/// The verdict on a packet, by all tables.
#[inline(always)]
pub fn enforce<T: Policies>(tables: &T, flow: &Flow, src: &End, dst: &End) -> Verdict {
    if flow.src == flow.dst {
        return Verdict::Pass;
    }
    // Read first, so that no verdict of older tables is stored with a newer generation.
    let generation = tables.epoch().generation;
    let known = &mut CtLookup::default();
    lookup_cache(tables, flow, known);
    // A new connection may have an old entry in `CT`. It is replaced when this one moves there.
    if !flow.is_syn() {
        if known.entry.location == CtLocation::Missing
            && flow.is_steady()
            && is_verdict_cached(tables, flow, VerdictKind::Packet)
        {
            return Verdict::Pass;
        }
        lookup_table(tables, known);
    }
    let verdict = judge(tables, flow, [src, dst], known, generation);
    if verdict == Verdict::Pass && known.entry.location == CtLocation::Table && flow.is_steady() {
        cache_verdict(tables, flow, VerdictKind::Packet, generation);
    }
    verdict
}

#[inline(never)]
fn is_verdict_cached<T: Policies>(tables: &T, flow: &Flow, kind: VerdictKind) -> bool {
    tables.has_verdict(&CachedVerdict::new(flow, kind, tables.epoch().generation, moment(tables.ticks())))
}

#[inline(never)]
fn cache_verdict<T: Policies>(tables: &T, flow: &Flow, kind: VerdictKind, generation: u32) {
    tables.put_verdict(&CachedVerdict::new(flow, kind, generation, moment(tables.ticks())));
}

/// The verdict by the flow's entry. Without an entry, or after a change of policy, the policies
/// decide. They need to know which end opened the connection. For a TCP connection without an
/// entry, the pod's socket tells. If there is no such socket, the policies must allow both
/// directions.
#[inline(always)]
fn judge<T: Policies>(tables: &T, flow: &Flow, [src, dst]: [&End; 2], lookup: &CtLookup, generation: u32) -> Verdict {
    let CtLookup { key, entry, from_low } = lookup;
    let (from_low, now_s) = (*from_low, tables.now_s());
    let known = entry.location != CtLocation::Missing && !is_expired(flow.proto, &entry.ct, now_s);
    let forward = is_from_origin(entry.ct.flags, from_low);
    let reopens = flow.is_syn() && (!forward || is_closing(entry.ct.flags) || entry.ct.flags & CT_DENIED != 0);
    let goes_on = known && !reopens;
    let current = goes_on && entry.ct.generation == generation;
    let opened = if goes_on {
        Some(forward)
    } else if flow.is_midstream() {
        tables.opened_by_source(flow, src, dst)
    } else {
        Some(true)
    };
    let by_source = opened.unwrap_or(true);
    let mut verdict = Verdict::Pass;
    if !current {
        let kind = opened.map(VerdictKind::opened);
        if !kind.is_some_and(|kind| is_verdict_cached(tables, flow, kind)) {
            verdict = tables.evaluate(flow, src, dst, opened, goes_on && entry.ct.flags & CT_DENIED == 0);
            if let (Verdict::Pass, Some(kind)) = (verdict, kind) {
                cache_verdict(tables, flow, kind, generation);
            }
        }
    }
    let next = if goes_on {
        let flags = advance(entry.ct.flags, flow, from_low);
        let flags = match (current, verdict) {
            (true, _) => flags,
            (false, Verdict::Pass) => flags & !CT_DENIED,
            (false, _) => flags | CT_DENIED,
        };
        Ct { seen_s: now_s, generation, flags, ..entry.ct }
    } else {
        let owner = if src.id != 0 { src.id } else { dst.id };
        open(flow, from_low, by_source, owner, generation, now_s)
    };
    if next != entry.ct && (goes_on || verdict == Verdict::Pass) {
        write(tables, key, entry, &next);
    }
    if current && next.flags & CT_DENIED != 0 { denied(dst) } else { verdict }
}

/// Whether an ICMP error is about a known flow that is allowed.
#[inline(never)]
pub fn is_related<T: Policies>(tables: &T, reported: &Flow) -> bool {
    let mut known = CtLookup::default();
    lookup_cache(tables, reported, &mut known);
    lookup_table(tables, &mut known);
    let entry = &known.entry;
    entry.location != CtLocation::Missing
        && entry.ct.flags & CT_DENIED == 0
        && !is_expired(reported.proto, &entry.ct, tables.now_s())
}

/// The policies' verdict on a connection that the packet's source has opened, or with `Some(false)`
/// its destination. If the opener is unknown, the policies must allow both directions.
#[inline(always)]
pub fn evaluate<T: Policies>(
    tables: &T,
    flow: &Flow,
    src: &End,
    dst: &End,
    opened: Option<bool>,
    is_open: bool,
) -> Verdict {
    let attempts = |search: &mut Search| {
        (search.is_open, search.row.bits, search.row.key.proto) = (is_open, POLICY_BITS, flow.proto);
        (search.is_from_stack, search.is_node) = (tables.is_from_stack(), flow.is_node);
        (0..ATTEMPTS).find_map(|_| {
            (search.version, search.audit) = (tables.version(), Verdict::Pass);
            let mut verdict = tables.evaluate_direction(flow, src, dst, opened.unwrap_or(true), search);
            if verdict == Verdict::Pass && opened.is_none() {
                verdict = tables.evaluate_direction(flow, src, dst, false, search);
            }
            // After a commit, the daemon deletes entries that the older version needs.
            (tables.version() == search.version).then_some(verdict)
        })
    };
    tables.with_search(attempts).flatten().unwrap_or(denied(dst))
}

/// The verdict on a connection that the packet's source has opened, or else its destination.
#[inline(always)]
pub fn evaluate_direction<T: Policies>(
    tables: &T,
    flow: &Flow,
    [src, dst]: [&End; 2],
    as_sent: bool,
    search: &mut Search,
) -> Verdict {
    let (from, to, port) =
        if as_sent { (&flow.src, &flow.dst, flow.dst_port) } else { (&flow.dst, &flow.src, flow.src_port) };
    let (opener, target) = if as_sent { (src, dst) } else { (dst, src) };
    // Protocols without ports match only all-port rows. An ICMP echo id is not a port.
    search.row.key.port = port;
    if opener.flags & EP_EGRESS != 0 && !passes(tables, search, POLICY_EGRESS, from, to) {
        return Verdict::Egress;
    }
    let by_node = (!as_sent || search.is_from_stack) && tables.is_node(from);
    if target.flags & EP_INGRESS != 0 && !by_node && !passes(tables, search, POLICY_INGRESS, to, from) {
        return Verdict::Ingress;
    }
    Verdict::Pass
}

/// Whether the enforced policies allow one direction. If so, audits it.
#[inline(always)]
fn passes<T: Policies>(tables: &T, search: &mut Search, direction: u8, own: &Ip, other: &Ip) -> bool {
    search.row.key.direction = direction;
    if !tables.allows(search, own, other) {
        return false;
    }
    (search.row.key.direction, search.found) = (direction | POLICY_AUDIT, PolicyRow::default());
    tables.add_row(search, PEER_ANYONE);
    if search.found.other.action() != 0 && !tables.allows(search, own, other) {
        search.audit = if direction == POLICY_EGRESS { Verdict::Egress } else { Verdict::Ingress };
    }
    true
}

/// Whether the first matching rules allow the traffic, whose direction, protocol and port are in
/// `search`. The peer matches as anyone, as any pod, and by its namespace, its identity, its
/// address blocks and its domain names.
#[inline(always)]
pub fn allows<T: Policies>(tables: &T, search: &mut Search, own: &Ip, other: &Ip) -> bool {
    let subject = if search.is_node { SUBJECT_NODE } else { tables.peer(own, search).identity };
    (search.row.key.subject, search.found) = (subject, PolicyRow::default());
    let peer = tables.peer(other, search);
    if peer.identity != 0 {
        [PEER_ANY_POD, peer.namespace, peer.identity].into_iter().for_each(|id| tables.add_row(search, id));
    }
    tables.add_row(search, PEER_ANYONE);
    (search.block.bits, search.block.key.addr) = (BLOCK_BITS_OWNER + 128, *other);
    add_block(tables, search, BLOCK_OF_NAMESPACES);
    if search.is_node || search.row.key.direction & POLICY_EGRESS != 0 {
        add_block(tables, search, BLOCK_OF_CLUSTER);
        tables.find_domains(search, own, other);
        for index in 0..RESOLVED_PATTERNS_MAX {
            add_peer(tables, search, search.domains[index]);
        }
    }
    if search.found.admin.action() == ACTION_PASS {
        tables.count_hit(search.found.admin, search.row.key.direction);
    }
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
    if id != 0 {
        tables.add_row(search, id);
    }
}

/// The direction to report for a flow that is denied.
#[inline(always)]
const fn denied(dst: &End) -> Verdict {
    if dst.flags & EP_INGRESS != 0 { Verdict::Ingress } else { Verdict::Egress }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
