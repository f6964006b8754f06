//! NetworkPolicies and ClusterNetworkPolicies.

use skep_abi::{CtEntryFlags, CtKind, Endpoint};
use skep_logic::End;

use crate::context::Context;
use crate::kernel::packet::AnyPacket;
use crate::observe::history::note_passed;
use crate::pipeline::enforce::verdict::{evaluate_policy, is_allowed};
use crate::step::Step;

/// How a packet gets to its destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// From a pod or another host.
    Direct,
    /// From the host stack. Only such a packet may have one of the node's addresses.
    ThroughStack,
}

/// Applies the policies of the local pods at the packet's ends. A pod's connection to itself is not
/// subject to them.
#[inline(always)]
pub fn check(packet: impl AnyPacket, cx: &mut Context, path: Path) -> Step {
    let is_hairpin = cx.is_from_pod()
        && cx.conn.is(CtKind::SERVICE)
        && cx.conn.entry.flags.contains(CtEntryFlags::SNAT);

    // The interfaces are also equal if neither end is a local pod.
    if cx.src.ifindex == cx.dst.ifindex || is_hairpin {
        return Ok(());
    }
    if cx.is_enforced() && !is_allowed(cx) {
        let end = |pod: &Endpoint| End {
            ifindex: pod.ifindex,
            flags: pod.flags,
            netns: pod.netns,
        };
        cx.search.src = end(&cx.src);
        cx.search.dst = end(&cx.dst);
        cx.search.is_from_stack = path == Path::ThroughStack;
        evaluate_policy(packet, cx)?;
    }
    note_passed(cx);
    Ok(())
}
