//! The programs for connections that wait for a Service to wake (ADR 353).

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{CtKind, CtStatusFlags, TcProgram};
use skep_logic::Cause;

use crate::context::Context;
use crate::hook::tc::{conclude, run};
use crate::kernel::skb::{Skb, mark};
use crate::maps::config;
use crate::pipeline::enforce::firewall::{self, Role};
use crate::pipeline::{classify, deliver, parse, route, track, translate};
use crate::rare::answer::reject;
use crate::rare::wait::return_to_host;
use crate::step::{Step, Stop};
use crate::table::address::{clear_endpoint, is_of_stack};

/// Packets of the host to the wait address, at the far end of their veth pair.
#[classifier]
fn host_wait(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), TcProgram::HostWait, |skb, cx| {
        let sent = send(skb, cx);
        conclude(skb, cx, sent).and(Err(Stop::CONSUMED))
    })
}

#[inline(always)]
fn send(skb: Skb, cx: &mut Context) -> Step {
    if !parse::headers(skb, cx)? || cx.ip.dst.is_multicast() || !is_of_stack(&cx.ip.src) {
        return Ok(());
    }
    clear_endpoint(&mut cx.dst);
    parse::fragment(skb, cx)?;
    track::track_packet(cx);
    translate::after_policy(skb, cx)?;
    if cx.flow.opens {
        translate::service::connect_for_host(skb, cx)?;
    }
    if !cx.conn.is(CtKind::SERVICE) || cx.conn.status.flags.contains(CtStatusFlags::ENDED) {
        return reject(skb, cx, Cause::PORT);
    }
    translate::before_policy(skb, cx)?;
    if cx.is_to_pod() {
        return deliver::to_pod(skb, cx);
    }
    classify::guard_tunnel(cx)?;
    if is_of_stack(&cx.ip.dst) {
        return return_to_host(skb, skb.ifindex());
    }
    // The host firewall sees no replies, so it cannot follow the connection.
    if cx.flow.opens {
        firewall::check(skb, cx, Role::Sender)?;
    }
    route::route_to_backend(skb, cx)
}

/// The daemon runs this with `BPF_PROG_TEST_RUN`, so that a frame arrives at the context's
/// interface again. With a mark, the frame is refused if it would still wait.
#[classifier]
fn wait_resend(ctx: TcContext) -> i32 {
    let skb = Skb::of(&ctx);
    if skb.mark() != 0 {
        skb.set_wait_expired();
    }
    // The outer headers were checked when the frame first arrived.
    skb.set_mark(
        if config().is_some_and(|config| config.overlay == skb.ifindex()) {
            mark::RELEASE
        } else {
            0
        },
    );
    i32::from(
        ctx.clone_redirect(skb.ifindex(), BPF_F_INGRESS.into())
            .is_err(),
    )
}
