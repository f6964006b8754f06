//! The owners that a new connection is charged to (ADR 327, 407).

use core::ops::Range;

use skep_abi::{
    CT_COUNTERS, OWNER_HOST, OWNER_OTHER_NODES, OWNER_OUTSIDE_OTHER, OWNER_OUTSIDE_TCP,
    OWNER_RESERVE, OWNER_RESERVE_OTHER, OWNER_RESERVE_TCP, PROTO_TCP, RemoteFlags,
};
use skep_global::global;

use crate::context::Context;
use crate::maps::seed;
use crate::table::conntrack::has_room;
use crate::table::policy::peer;

// The counters that owners are hashed to. Each kind has its own, so that a busy owner of one kind
// does not use up the small share of another.
const GROUPS: Range<u16> = OWNER_RESERVE_OTHER + 1..3_072;
const MEMBERS: Range<u16> = GROUPS.end..6_144;
const RESERVE_INSIDE: Range<u16> = MEMBERS.end..7_168;
const RESERVE_OUTSIDE: Range<u16> = RESERVE_INSIDE.end..CT_COUNTERS as u16;

/// A salt, which keeps the clients of a namespace from using up the share of its own pods.
const CALLED: u32 = 0x5bd1_e995;

/// Charges a pod and its namespace for their connections. Other senders are too many, so each of
/// their destinations has a share. `from` has the flags of the sender's prefix, and `called` is the
/// namespace of the destination if that is a frontend, or else 0.
#[global]
pub fn choose_owners(cx: &mut Context, from: RemoteFlags, dst_port: u32, called: u32) {
    let tuple = &cx.flow.tuple;
    let seed = seed();
    let by_target = |group: u16| {
        let target = tuple.dst.words()[3] ^ dst_port;
        (group, target.wrapping_add(u32::from(group) << 8))
    };

    let (group, member) = if cx.is_from_pod() {
        (counter(cx.src.namespace ^ seed, GROUPS), cx.src.ifindex)
    } else if from.contains(RemoteFlags::PODS) {
        let source = tuple.src.words()[3];
        // A node knows the namespace of a remote pod only if a policy names the pod.
        let group = match peer(&tuple.src, u64::MAX).namespace {
            0 if called != 0 => called ^ CALLED,
            0 if cx.is_to_pod() => cx.dst.namespace ^ CALLED,
            0 => source,
            namespace => namespace,
        };
        (counter(group ^ seed, GROUPS), source)
    } else if cx.is_from_host {
        by_target(OWNER_HOST)
    } else if !from.is_empty() {
        by_target(OWNER_OTHER_NODES)
    } else if tuple.proto == PROTO_TCP {
        by_target(OWNER_OUTSIDE_TCP)
    } else {
        by_target(OWNER_OUTSIDE_OTHER)
    };
    cx.new.owners = [group, counter(member ^ seed, MEMBERS)];
}

/// Charges a connection whose share is used up to the reserve, where its sender has a small share
/// of its own. Returns `false` if the connection has a share, and has only found no free row.
#[global]
pub(super) fn move_to_reserve(cx: &mut Context) -> bool {
    if has_room(&cx.new) {
        return false;
    }

    let tuple = &cx.flow.tuple;
    let seed = seed();
    let inside = |owner: u32| [OWNER_RESERVE, counter(owner ^ seed, RESERVE_INSIDE)];
    let outside = |group: u16| {
        let owner = tuple.src.subscriber().wrapping_add(group.into());
        [group, counter(owner ^ seed, RESERVE_OUTSIDE)]
    };
    cx.new.owners = match cx.new.owners[0] {
        OWNER_OUTSIDE_TCP => outside(OWNER_RESERVE_TCP),
        OWNER_OUTSIDE_OTHER => outside(OWNER_RESERVE_OTHER),
        // Nodes probe and forward for all tenants, whom only the destination tells apart.
        OWNER_HOST | OWNER_OTHER_NODES => match cx.conn.entry.service {
            0 => inside(tuple.dst.words()[3] ^ CALLED),
            _ => inside(cx.query.frontend.namespace ^ CALLED),
        },
        _ if cx.is_from_pod() => inside(cx.src.namespace),
        _ => match peer(&tuple.src, u64::MAX).namespace {
            0 => inside(tuple.src.words()[3]),
            namespace => inside(namespace),
        },
    };
    true
}

/// Hashes an owner to one of these counters.
#[inline(always)]
fn counter(owner: u32, counters: Range<u16>) -> u16 {
    let hash = (u64::from(owner).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u32;
    counters.start + ((hash * u32::from(counters.end - counters.start)) >> 16) as u16
}
