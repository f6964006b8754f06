//! Load balancing for Services that scale to zero (ADR 353).

use skep_abi::{CtEntryFlags, CtKind, PROTO_UDP};
use skep_global::global;

use super::{Lookup, find_service, pick_backend, prepare_connection, refuse};
use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::kernel::socket::find_called_address;
use crate::pipeline::track;
use crate::step::{Step, Stop};
use crate::table::address::is_of_stack;
use crate::table::backend::note_use;

/// Whether a packet for the frontend `cx.picked` goes on, waits, or has waited in vain.
#[global]
pub(super) fn admit_to_sleeper(skb: Skb, cx: &Context) -> Lookup {
    if !cx.flow.opens {
        Lookup::Found
    } else if !cx.picked.frontend.makes_wait() {
        // A SYN counts when it is answered, since a policy may drop it. Datagrams need no answer.
        if cx.ip.proto == PROTO_UDP {
            note_use(cx.picked.frontend.service);
        }
        Lookup::Found
    } else if skb.is_wait_expired() {
        Lookup::NoBackend
    } else {
        Lookup::Waits
    }
}

/// Gives a packet from the host to the wait address a connection to a backend. Its socket knows
/// the Service.
#[global]
pub fn connect_for_host(skb: Skb, cx: &mut Context) -> Step {
    cx.arrived.set(&cx.flow.tuple);
    if !restore_call(skb, cx) {
        return if cx.conn.is(CtKind::NONE) {
            Err(Stop::CONSUMED)
        } else {
            Ok(())
        };
    }
    if find_service(cx) != Lookup::Found {
        return refuse(skb, cx, Lookup::OtherPort);
    }
    let mut found = admit_to_sleeper(skb, cx);
    if found == Lookup::Found {
        found = pick_backend(skb, cx);
    }
    if !matches!(found, Lookup::Found | Lookup::Unchanged) {
        return refuse(skb, cx, found);
    }
    cx.flow.tuple.set(&cx.arrived);
    if found == Lookup::Unchanged {
        return Ok(());
    }
    if !cx.conn.is(CtKind::NONE) {
        cx.conn.release();
    }
    prepare_connection(skb, cx);
    choose_host_source(skb, cx);
    track::add(skb, cx)
}

/// Replaces the flow's destination by the one that its socket has called.
#[global]
fn restore_call(skb: Skb, cx: &mut Context) -> bool {
    cx.key = cx.flow.tuple.reversed();
    let is_found = find_called_address(skb, &cx.key, &mut cx.flow.tuple);
    if cx.flow.tuple.dst.is_loopback() {
        cx.flow.tuple.dst = cx.ip.src;
    }
    is_found
}

/// The host keeps its address, and gets a port that none of its sockets has. A backend in the host
/// network must reply to the wait address, since loopback has no program.
#[global]
fn choose_host_source(skb: Skb, cx: &mut Context) {
    let entry = &mut cx.conn.entry;
    entry.to.src = *if is_of_stack(&entry.to.dst) {
        &cx.ip.dst
    } else {
        &cx.ip.src
    };
    (entry.flags, entry.ifindex) = (CtEntryFlags::SNAT | CtEntryFlags::SLEEPS, skb.ifindex());
}
