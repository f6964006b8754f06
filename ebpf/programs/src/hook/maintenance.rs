//! Programs that the daemon runs with `BPF_PROG_TEST_RUN`, so that only one implementation changes
//! the connection table. Their input follows an empty Ethernet header.

use core::slice::from_raw_parts_mut;

use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{CT_SWEEP_ROWS, CtKind, CtSweep, Plain, RemoteFlags};
use skep_global::global;
use skep_logic::{ETH_LEN, Packet as _, copy};

use crate::context::{Context, Destination, MAINTENANCE_ROW};
use crate::kernel::now;
use crate::kernel::skb::Skb;
use crate::pipeline::track::{self, Evict};
use crate::step::encode;
use crate::table::address::{find_endpoint, is_node, remote_flags};
use crate::table::conntrack::{collect_row, find_connection, generation, release_by_address};

/// Removes garbage from a range of rows. New connections do the same where they look for a row, so
/// the table also works without this.
#[classifier]
fn ct_sweep(ctx: TcContext) -> i32 {
    let Ok(sweep) = ctx.load::<CtSweep>(ETH_LEN) else {
        return -1;
    };
    let now = now();
    for offset in 0..CT_SWEEP_ROWS {
        sweep_row(&sweep, offset, now);
    }
    0
}

#[global]
fn sweep_row(sweep: &CtSweep, offset: u32, now: u32) {
    let row = sweep.first.wrapping_add(offset);
    if !collect_row(row, now) && !sweep.addr.is_none() && !release_by_address(row, &sweep.addr) {
        // A packet has changed the status meanwhile.
        release_by_address(row, &sweep.addr);
    }
}

/// Adds a connection from its row in an earlier table. It gets a new row, serial number and owners,
/// and its verdict counts as outdated. Returns 0, or the number of a drop reason.
#[classifier]
fn ct_import(ctx: TcContext) -> i32 {
    let import = |cx: &mut Context| {
        if !read_import(Skb::of(&ctx), cx) {
            return -1;
        }
        cx.flow.tuple.set(&cx.new.original);
        cx.now = now();
        cx.generation = generation().wrapping_sub(1);

        // The earlier table is still in use, and may have given the tuple or the port away again.
        let replaces = |cx: &Context| !cx.conn.is(CtKind::PLAIN) || cx.clash.is(CtKind::PLAIN);
        if find_connection(&cx.flow.tuple, &mut cx.clash, cx.now) && replaces(cx) {
            cx.clash.release();
        }
        if track::has_clash(cx, Destination::Translated, Evict::Closed) && replaces(cx) {
            cx.clash.release();
        }
        let from = remote_flags(&cx.flow.tuple.src);
        if find_endpoint(&cx.flow.tuple.src, &mut cx.src) || from.contains(RemoteFlags::PODS) {
            cx.conn.entry.ifindex = 0;
        }
        cx.is_from_host = is_node(&cx.flow.tuple.src);
        find_endpoint(&cx.flow.tuple.dst, &mut cx.dst);
        // A row does not have its Service's namespace, so the Service stands for it.
        cx.query.frontend.namespace = cx.conn.entry.service;
        let port = cx.flow.tuple.dst_port.to_ne();
        track::choose_owners(cx, from, port, cx.query.frontend.namespace);
        encode(track::add_as_is(cx)).cast_signed()
    };
    // SAFETY: the daemon runs one import at a time.
    unsafe { Context::with(MAINTENANCE_ROW, import) }.unwrap_or(-1)
}

#[global]
fn read_import(skb: Skb, cx: &mut Context) -> bool {
    let is_read = read_into(skb, ETH_LEN, &mut cx.new);
    copy(&mut cx.conn.entry, &cx.new.entry);
    is_read
}

/// Reads a value without a copy on the stack.
#[inline(always)]
fn read_into<T: Plain>(skb: Skb, offset: usize, value: &mut T) -> bool {
    // SAFETY: the slice covers the value, for which any bytes are valid.
    let bytes = unsafe { from_raw_parts_mut(core::ptr::from_mut(value).cast(), size_of::<T>()) };
    skb.read(offset, bytes)
}
