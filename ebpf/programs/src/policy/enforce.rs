//! Checks packets of policy-enforced pods against the network policies.

use aya_ebpf::bindings::__sk_buff;
use skep_abi::{Endpoint, FLOW_AUDITED, FLOW_DECIDED, FLOW_DROPPED, FragmentPorts, Metric, REASON_ALLOWED};
use skep_logic::{End, Flow, Frame, Malformed, Part, Verdict, enforce, is_enforced, is_related, passes_by_cache};

use crate::checked::arguments;
use crate::event::report_policy;
use crate::history::note_passed;
use crate::maps::{FRAGMENTS, POLICY_CHECK, POLICY_SEARCH};
use crate::scratch::PolicyCheck;
use crate::{Kernel, Skb, count, is_followed};

/// Whether policy lets a packet pass between two ends. An end that is not a local endpoint is
/// `None`. Drops are counted by reason.
///
/// # Errors
/// The transport header is cut short.
#[inline(always)]
pub fn may_pass(skb: &Skb, frame: &Frame, src: Option<&Endpoint>, dst: Option<&Endpoint>) -> Result<bool, Malformed> {
    check_pods(skb, frame, &end(src), &end(dst), false)
}

/// As [`may_pass`], for packets that the host stack sends to a pod.
///
/// # Errors
/// The transport header is cut short.
#[inline(always)]
pub fn may_enter(skb: &Skb, frame: &Frame, src: Option<&Endpoint>, dst: Option<&Endpoint>) -> Result<bool, Malformed> {
    check_pods(skb, frame, &end(src), &end(dst), true)
}

#[inline(always)]
fn check_pods(skb: &Skb, frame: &Frame, src: &End, dst: &End, from_stack: bool) -> Result<bool, Malformed> {
    let passes = !is_enforced(src, dst) || check_policy::<false>(skb, frame, src, dst, from_stack)?;
    if passes {
        note_passed(skb, frame);
    }
    Ok(passes)
}

/// The verdict of the pods' policies, or of the node's.
#[inline(always)]
pub(super) fn check_policy<const IS_NODE: bool>(
    skb: &Skb,
    frame: &Frame,
    src: &End,
    dst: &End,
    from_stack: bool,
) -> Result<bool, Malformed> {
    let Some(check) = POLICY_CHECK.get_ptr_mut(0) else { return Ok(false) };
    // SAFETY: the row belongs to this CPU, and no other program runs on it until this one has its
    // verdict.
    let check = unsafe { &mut *check };
    (check.flow.is_node, check.reported.is_node) = (IS_NODE, IS_NODE);
    let passes = match check_cache(skb.raw(), frame, check) {
        Cached::Miss => false,
        Cached::Pass => true,
        // The node is also a router, whose errors are about flows that it does not track.
        Cached::IcmpError if IS_NODE && src.flags != 0 => true,
        Cached::IcmpError => concerns_known_flow(skb.raw(), frame, &mut check.reported),
        Cached::Malformed => return Err(Malformed),
    };
    if passes {
        return Ok(true);
    }
    (check.src, check.dst, check.from_stack) = (*src, *dst, from_stack);
    let passes = judge(skb.raw(), check);
    let audit = POLICY_SEARCH.get_ptr_mut(0).map_or(Verdict::Pass, |search| {
        // SAFETY: as above.
        core::mem::take(unsafe { &mut (*search).audit })
    });
    if passes {
        if audit != Verdict::Pass {
            note_audit(&check.flow, audit);
        }
        if is_followed() {
            report_policy(&check.flow, FLOW_DECIDED.into(), REASON_ALLOWED);
        }
        return Ok(true);
    }
    // Not in `judge`, to save stack.
    report_policy(&check.flow, FLOW_DROPPED.into(), check.reason);
    Ok(false)
}

/// Counts and reports a connection that only policies in audit mode deny.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_audit(flow: *const Flow, verdict: Verdict) -> i32 {
    arguments!(flow or 0);
    count(Metric::PolicyAudited, 0);
    report_policy(flow, FLOW_AUDITED.into(), reason(flow, verdict) as u32)
}

/// The reason for a verdict that denies a flow.
#[inline(always)]
fn reason(flow: &Flow, verdict: Verdict) -> Metric {
    match (flow.is_node, verdict == Verdict::Egress) {
        (false, false) => Metric::DropIngressPolicy,
        (false, true) => Metric::DropEgressPolicy,
        (true, false) => Metric::DropNodeIngressPolicy,
        (true, true) => Metric::DropNodeEgressPolicy,
    }
}

#[inline(always)]
fn end(endpoint: Option<&Endpoint>) -> End {
    match endpoint {
        Some(endpoint) => End { id: endpoint.id, flags: endpoint.flags, netns: endpoint.netns },
        None => End { id: 0, flags: 0, netns: 0 },
    }
}

/// Result of [`check_cache`].
#[repr(u32)]
enum Cached {
    Miss,
    Pass,
    /// The packet is an ICMP error, which passes if the flow that it is about does.
    IcmpError,
    Malformed,
}

/// Reads a packet's flow, and looks it up in `CT_CACHE`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn check_cache(skb: *mut __sk_buff, frame: *const Frame, check: *mut PolicyCheck) -> Cached {
    arguments!(frame or Cached::Malformed);
    arguments!(mut check or Cached::Malformed);
    let flow = &mut check.flow;
    if let Err(Malformed) = flow.read(&Skb::of(skb), frame) {
        return Cached::Malformed;
    }
    if flow.reports {
        return Cached::IcmpError;
    }
    if flow.part == Part::Whole && passes_by_cache(&Kernel::at_link(), flow) { Cached::Pass } else { Cached::Miss }
}

/// Whether a packet may pass, by all tables.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn judge(skb: *mut __sk_buff, check: *mut PolicyCheck) -> bool {
    arguments!(mut check or false);
    passes(&Skb::of(skb), check)
}

#[inline(always)]
fn passes(skb: &Skb, check: &mut PolicyCheck) -> bool {
    let PolicyCheck { flow, src, dst, from_stack, reason: denied_by, .. } = check;
    let mut kernel = Kernel::at_link();
    (kernel.from_stack, kernel.packet) = (*from_stack, Some(skb.raw()));
    if flow.part == Part::Later && !load_ports(flow) {
        count(Metric::DropFragment, skb.len());
        *denied_by = Metric::DropFragment as u32;
        return false;
    }
    let reason = match enforce(&kernel, flow, src, dst) {
        Verdict::Pass => {
            if flow.part == Part::First {
                store_ports(flow);
            }
            return true;
        }
        denied => reason(flow, denied),
    };
    count(reason, skb.len());
    *denied_by = reason as u32;
    false
}

/// Whether an ICMP error is about a known flow. The flow is written to `slot`.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn concerns_known_flow(skb: *mut __sk_buff, frame: *const Frame, slot: *mut Flow) -> bool {
    arguments!(frame or false);
    arguments!(mut slot or false);
    let (skb, l4) = (Skb::of(skb), frame.ip.l4);
    let is_read =
        if frame.ip.v4 { read_reported::<true>(&skb, l4, slot) } else { read_reported::<false>(&skb, l4, slot) };
    // An error goes to the sender of the packet that it quotes.
    is_read && slot.src == frame.ip.dst && is_related(&Kernel::at_link(), slot)
}

/// Not inlined, to save stack.
#[inline(never)]
fn read_reported<const V4: bool>(skb: &Skb, l4: usize, slot: &mut Flow) -> bool {
    slot.read_reported(skb, l4, V4)
}

/// Reads the ports that the first fragment had.
#[inline(never)]
fn load_ports(flow: &mut Flow) -> bool {
    // SAFETY: the value is copied at once.
    let Some(ports) = (unsafe { FRAGMENTS.get(flow.fragment_key()) }).copied() else { return false };
    (flow.src_port, flow.dst_port) = (ports.src, ports.dst);
    true
}

#[inline(never)]
fn store_ports(flow: &Flow) {
    let _ = FRAGMENTS.insert(flow.fragment_key(), FragmentPorts { src: flow.src_port, dst: flow.dst_port }, 0);
}
