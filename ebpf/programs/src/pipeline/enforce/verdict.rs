//! The verdict on a packet, by its connection or by the policy tables.

use skep_abi::{
    ConfigFlags, CtEntryFlags, CtKind, CtVerdict, EndpointFlags, FlowVerdict, Metric, PROTO_TCP,
    REASON_ALLOWED, ZONE_NODE,
};
use skep_global::global;
use skep_logic::{TCP_RST, Transport, Verdict, denied, evaluate, verdict_stamp};

use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::kernel::socket::{has_listener, is_connected};
use crate::maps::count;
use crate::observe::event::report_packet;
use crate::pipeline::track::{self, Opener};
use crate::step::{Step, drop_if};
use crate::table::conntrack::{demote_connection, find_connection, generation};
use crate::table::policy::Rules;

/// Whether the current policy has allowed the packet's connection. A SYN may be for a new one.
#[inline(always)]
pub fn is_allowed(cx: &Context) -> bool {
    !cx.conn.is(CtKind::NONE)
        && !cx.flow.is_syn()
        && cx.conn.verdict(generation()) == CtVerdict::ALLOWED
}

/// Evaluates the policies for the ends in `cx.search`, and keeps the verdict.
#[inline(always)]
pub fn evaluate_policy(skb: Skb, cx: &mut Context) -> Step {
    drop_if(
        cx.flow.transport == Transport::Truncated,
        Metric::DropMalformed,
    )?;
    drop_if(
        cx.flow.transport == Transport::Fragment,
        Metric::DropFragment,
    )?;
    cx.generation = generation();
    if cx.flow.transport == Transport::Error {
        return evaluate_icmp_error(cx);
    }
    let verdict = evaluate_flow(skb, cx);
    if verdict.is_err() && !cx.flow.is_syn() {
        demote_connection(&cx.conn);
    }
    verdict
}

#[global]
fn evaluate_flow(skb: Skb, cx: &mut Context) -> Step {
    let goes_on = !cx.conn.is(CtKind::NONE) && !cx.flow.is_syn();
    let current = if goes_on {
        cx.conn.verdict(cx.generation)
    } else {
        CtVerdict::empty()
    };
    drop_if(
        current == CtVerdict::DENIED,
        reason(cx, denied(&cx.search.dst)),
    )?;
    let opener = match goes_on {
        true if cx.conn.is_reply() => Opener::Destination,
        false if cx.ip.proto == PROTO_TCP && !cx.flow.opens => find_opener(skb, cx),
        _ => Opener::Source,
    };
    cx.key.set(&cx.flow.tuple);
    cx.search.is_open = current.contains(CtVerdict::ALLOWED);
    let is_picked_up = if goes_on {
        cx.conn.entry.flags.contains(CtEntryFlags::PICKED_UP)
    } else {
        cx.flow.is_midstream()
    };
    cx.search.is_guessed = is_picked_up && cx.flow.tuple.zone != ZONE_NODE;
    let verdict = evaluate_policies(cx, opener);
    let is_new_direction = cx.conn.is_reply() && !goes_on;
    if goes_on || (verdict.is_ok() && !cx.conn.is(CtKind::NONE) && !is_new_direction) {
        let stamp = verdict_stamp(cx.generation, cx.conn.entry.serial);
        let cached = if verdict.is_ok() {
            CtVerdict::ALLOWED
        } else {
            CtVerdict::DENIED
        };
        let stamped = cached.toggle_stamp(stamp);
        cx.conn.with_row(|row| row.verdict = stamped);
        return verdict;
    }
    verdict?;
    if cx.conn.is(CtKind::PLAIN) {
        cx.conn.release();
    }
    if !cx.conn.is(CtKind::NONE) || cx.flow.tcp_flags & TCP_RST != 0 {
        return Ok(());
    }
    track::prepare(skb, cx, CtKind::PLAIN.0, opener == Opener::Destination);
    cx.new.verdict = CtVerdict::ALLOWED;
    cx.conn.entry.flags |=
        CtEntryFlags::ONE_WAY.when(cx.search.dst.flags.contains(EndpointFlags::FRONTEND));
    let is_full = track::add_as_is(cx) == Err(Metric::DropTableFull.into());
    // An open connection goes on without an entry, because its socket tells who opened it.
    drop_if(is_full && !cx.flow.is_midstream(), Metric::DropTableFull)
}

/// An ICMP error passes if the connection that it is about does, or else like any ICMP packet.
#[global]
fn evaluate_icmp_error(cx: &mut Context) -> Step {
    // The host stack sees a packet before it is masqueraded, when its replies have no key.
    (cx.key, cx.clash) = (cx.flow.tuple.reversed(), cx.conn);
    if (!cx.clash.is(CtKind::NONE)
        || (cx.search.is_from_stack && find_connection(&cx.key, &mut cx.clash, cx.now)))
        && cx.clash.verdict(cx.generation).contains(CtVerdict::ALLOWED)
    {
        return Ok(());
    }
    (cx.key.src, cx.key.dst, cx.key.proto) = (cx.ip.src, cx.ip.dst, cx.ip.proto);
    (cx.search.is_open, cx.search.is_guessed) = (false, false);
    evaluate_policies(cx, Opener::Source)
}

/// The verdict on a packet with the tuple `cx.key`.
#[global]
fn evaluate_policies(cx: &mut Context, opener: Opener) -> Step {
    let by_source = (opener != Opener::Unknown).then_some(opener == Opener::Source);
    let verdict = evaluate(&Rules, &cx.key, by_source, &mut cx.search);
    drop_if(verdict != Verdict::Pass, reason(cx, verdict))?;
    if cx.search.audit != Verdict::Pass {
        count(Metric::PolicyAudited);
        report_packet(cx, FlowVerdict::AUDITED, reason(cx, cx.search.audit) as u32);
    }
    if cx.is_on(ConfigFlags::FOLLOWED) {
        report_packet(cx, FlowVerdict::DECIDED, REASON_ALLOWED);
    }
    Ok(())
}

#[inline(always)]
fn reason(cx: &Context, verdict: Verdict) -> Metric {
    match (cx.flow.tuple.zone == ZONE_NODE, verdict == Verdict::Egress) {
        (false, false) => Metric::DropIngressPolicy,
        (false, true) => Metric::DropEgressPolicy,
        (true, false) => Metric::DropNodeIngressPolicy,
        (true, true) => Metric::DropNodeEgressPolicy,
    }
}

/// Guesses who opened a TCP connection that is older than the policies. Each selected local end
/// is asked, and two must agree, so that no pod decides which of another's rules apply.
#[global]
fn find_opener(skb: Skb, cx: &mut Context) -> Opener {
    if cx.search.dst.flags.contains(EndpointFlags::FRONTEND) {
        return Opener::Source;
    }
    if cx.search.src.netns == 0 || cx.search.src.flags.is_empty() {
        return ask_sockets(skb, cx, false);
    }
    let opener = ask_sockets(skb, cx, true);
    if cx.search.dst.flags.is_empty() || ask_sockets(skb, cx, false) == opener {
        opener
    } else {
        Opener::Unknown
    }
}

/// An end has accepted the connection if a socket still listens at its port.
#[inline(always)]
fn ask_sockets(skb: Skb, cx: &mut Context, is_source: bool) -> Opener {
    let netns = if is_source {
        cx.search.src.netns
    } else {
        cx.search.dst.netns
    };
    cx.key = if is_source {
        cx.flow.tuple.reversed()
    } else {
        cx.flow.tuple
    };
    if netns == 0 || !is_connected(skb, netns, &cx.key) {
        return Opener::Unknown;
    }
    if has_listener(skb, netns, &mut cx.key) == is_source {
        Opener::Destination
    } else {
        Opener::Source
    }
}
