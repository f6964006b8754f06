//! NetworkPolicies and ClusterNetworkPolicies.

use skep_abi::{CtEntryFlags, CtKind, Endpoint, TcProgram};
use skep_logic::End;

use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::observe::history::note_passed;
use crate::pipeline::enforce::verdict::{evaluate_policy, is_allowed};
use crate::step::Step;

/// Applies the policies of the local pods at the packet's ends. A pod's connection to itself is not
/// subject to them.
#[inline(always)]
pub fn check(skb: Skb, cx: &mut Context) -> Step {
    let is_hairpin = cx.is_from_pod()
        && cx.conn.is(CtKind::SERVICE)
        && cx.conn.entry.flags.contains(CtEntryFlags::SNAT);
    if cx.src.ifindex == cx.dst.ifindex || is_hairpin {
        return Ok(());
    }
    if cx.is_enforced() && !is_allowed(cx) {
        let end = |pod: &Endpoint| End {
            ifindex: pod.ifindex,
            flags: pod.flags,
            netns: pod.netns,
        };
        (cx.search.src, cx.search.dst) = (end(&cx.src), end(&cx.dst));
        cx.search.is_from_stack = cx.hook == TcProgram::PodIngress;
        evaluate_policy(skb, cx)?;
    }
    note_passed(cx);
    Ok(())
}
