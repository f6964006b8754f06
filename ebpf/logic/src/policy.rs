//! Network policy: whether a packet of a policy-enforced endpoint may pass, by its flow or by the
//! policy tables.
//!
//! Some functions are not inlined, because a program and all functions that it calls share 512
//! bytes of stack.

use skep_abi::{
    CT_DENIED, Ct, EP_EGRESS, EP_INGRESS, Ip, PEER_ANY_POD, PEER_ANYONE, POLICY_ALLOW, POLICY_DENY, POLICY_EGRESS,
    POLICY_INGRESS, Peer, PolicyKey,
};

use crate::conntrack::{
    CtLocation, CtLookup, Flows, advance, is_closing, is_expired, is_from_origin, lookup_cache, lookup_table, moment,
    open, write,
};
use crate::ct_cache::Slot;
use crate::flow::Flow;
use crate::verdict_cache::{CachedVerdict, VerdictKind};

/// Maximum number of peer ids that can match one address.
pub const NAMES_MAX: usize = 5;

/// The policy tables.
pub trait Policies: Flows {
    /// Combined verdicts, as bits, of the rows that match a key with any of these peers. Peers of 0
    /// after the first one are ignored.
    fn verdicts(&self, key: &PolicyKey, peers: &[u32; NAMES_MAX]) -> u8;
    /// Identity and namespace of the pod that has an address; zeros if there is none.
    fn peer(&self, addr: &Ip) -> Peer;
    /// The smallest address block that contains an address; 0 if there is none.
    fn block(&self, addr: &Ip) -> u32;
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
    fn evaluate(&self, flow: &Flow, src: &End, dst: &End, opened: Option<bool>) -> Verdict
    where
        Self: Sized,
    {
        evaluate(self, flow, src, dst, opened)
    }
    /// [`allows`]; tables may override it with a function that the verifier checks separately.
    #[inline(always)]
    fn allows(&self, key: &PolicyKey, own: &Ip, other: &Ip) -> bool
    where
        Self: Sized,
    {
        allows(self, key, own, other)
    }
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The packet may pass.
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
    let verdict = judge(tables, flow, src, dst, known);
    if verdict == Verdict::Pass && known.entry.location == CtLocation::Table && flow.is_steady() {
        cache_verdict(tables, flow, VerdictKind::Packet);
    }
    verdict
}

#[inline(never)]
fn is_verdict_cached<T: Policies>(tables: &T, flow: &Flow, kind: VerdictKind) -> bool {
    tables.has_verdict(&CachedVerdict::new(flow, kind, tables.epoch().generation, moment(tables.ticks())))
}

#[inline(never)]
fn cache_verdict<T: Policies>(tables: &T, flow: &Flow, kind: VerdictKind) {
    tables.put_verdict(&CachedVerdict::new(flow, kind, tables.epoch().generation, moment(tables.ticks())));
}

/// The verdict by the flow's entry. Without an entry, or after a change of policy, the policies
/// decide. They need to know which end opened the connection. For a TCP connection without an
/// entry, the pod's socket tells. If there is no such socket, the policies must allow both
/// directions.
#[inline(always)]
fn judge<T: Policies>(tables: &T, flow: &Flow, src: &End, dst: &End, lookup: &CtLookup) -> Verdict {
    let CtLookup { key, entry, from_low } = lookup;
    let (from_low, now_s, generation) = (*from_low, tables.now_s(), tables.epoch().generation);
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
            verdict = tables.evaluate(flow, src, dst, opened);
            if let (Verdict::Pass, Some(kind)) = (verdict, kind) {
                cache_verdict(tables, flow, kind);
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
pub fn evaluate<T: Policies>(tables: &T, flow: &Flow, src: &End, dst: &End, opened: Option<bool>) -> Verdict {
    let verdict = evaluate_direction(tables, flow, src, dst, opened.unwrap_or(true));
    if verdict == Verdict::Pass && opened.is_none() {
        return evaluate_direction(tables, flow, src, dst, false);
    }
    verdict
}

#[inline(always)]
fn evaluate_direction<T: Policies>(tables: &T, flow: &Flow, src: &End, dst: &End, as_sent: bool) -> Verdict {
    let (from, to, port) =
        if as_sent { (&flow.src, &flow.dst, flow.dst_port) } else { (&flow.dst, &flow.src, flow.src_port) };
    let (opener, target) = if as_sent { (src.flags, dst.flags) } else { (dst.flags, src.flags) };
    // Protocols without ports match only all-port rows. An ICMP echo id is not a port.
    let key = |direction| PolicyKey { subject: 0, peer: 0, direction, proto: flow.proto, port };
    if opener & EP_EGRESS != 0 && !tables.allows(&key(POLICY_EGRESS), from, to) {
        return Verdict::Egress;
    }
    let by_node = (!as_sent || tables.is_from_stack()) && tables.is_node(from);
    if target & EP_INGRESS != 0 && !by_node && !tables.allows(&key(POLICY_INGRESS), to, from) {
        return Verdict::Ingress;
    }
    Verdict::Pass
}

/// Whether a row allows the traffic and none denies it. The peer matches as anyone, as any pod, and
/// by its namespace, its identity and its address block.
#[inline(always)]
pub fn allows<T: Policies>(tables: &T, key: &PolicyKey, own: &Ip, other: &Ip) -> bool {
    let mut key = *key;
    key.subject = tables.peer(own).identity;
    let peer = tables.peer(other);
    let any_pod = if peer.identity == 0 { PEER_ANYONE } else { PEER_ANY_POD };
    let names = [PEER_ANYONE, any_pod, peer.namespace, peer.identity, tables.block(other)];
    tables.verdicts(&key, &names) & (POLICY_ALLOW | POLICY_DENY) == POLICY_ALLOW
}

/// The direction to report for a flow that is denied.
#[inline(always)]
const fn denied(dst: &End) -> Verdict {
    if dst.flags & EP_INGRESS != 0 { Verdict::Ingress } else { Verdict::Egress }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
