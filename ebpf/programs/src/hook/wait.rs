//! The programs for connections that wait for a Service to wake (ADR 353).

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::macros::classifier;
use aya_ebpf::programs::TcContext;
use skep_abi::{CtKind, CtStatusFlags, Metric, TcProgram};

use crate::context::Context;
use crate::hook::tc::{Hook, conclude, run};
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, mark};
use crate::maps::config;
use crate::pipeline::enforce::firewall::{self, Counterpart, Role};
use crate::pipeline::translate::{self, service};
use crate::pipeline::{classify, deliver, parse, route, track};
use crate::slow_path::answer::ReplyPath;
use crate::slow_path::wait::return_to_host;
use crate::step::{Step, Stop};
use crate::table::address::{clear_endpoint, is_host_local};

const HOST_WAIT: Hook = Hook {
    program: TcProgram::HostWait,
    reply_path: ReplyPath::Out,
};

/// Packets of the host to the wait address, at the far end of their veth pair.
#[classifier]
fn host_wait(ctx: TcContext) -> i32 {
    run(Skb::of(&ctx), HOST_WAIT.program, |skb, cx| {
        let sent = send(skb, cx);
        // No stack is behind this interface.
        conclude(skb, cx, HOST_WAIT, sent).and(Err(Stop::CONSUMED))
    })
}

#[inline(always)]
fn send(skb: Skb, cx: &mut Context) -> Step {
    if !parse::headers(skb, cx)? || cx.ip.dst.is_multicast() || !is_host_local(&cx.ip.src) {
        return Ok(());
    }
    clear_endpoint(&mut cx.dst);
    parse::fragment(cx);
    track::track_packet(cx);

    // A backend in the host network replies to the wait address.
    translate::after_policy(skb, cx)?;
    if cx.flow.opens {
        service::balance_diverted(skb, cx)?;
    }
    if !cx.conn.is(CtKind::SERVICE) || cx.conn.status.flags.contains(CtStatusFlags::ENDED) {
        return Err(Stop::REFUSE);
    }
    translate::before_policy(skb, cx, Metric::ServiceForward)?;

    // The node always reaches its own pods, so no policy applies.
    if cx.is_to_pod() {
        return deliver::to_pod(skb, cx);
    }
    classify::guard_tunnel(cx)?;
    if is_host_local(&cx.ip.dst) {
        return return_to_host(skb, skb.ifindex());
    }
    // The host firewall sees no replies, so it cannot follow the connection.
    if cx.flow.opens {
        firewall::check(skb, cx, Role::Sender, Counterpart::OtherHost)?;
    }
    route::route_to_backend(skb, cx)
}

/// The daemon runs this with `BPF_PROG_TEST_RUN`, so that a frame arrives at the context's
/// interface again. With a mark, the frame is refused if it would still wait.
#[classifier]
fn wait_resend(ctx: TcContext) -> i32 {
    let skb = Skb::of(&ctx);
    skb.set_waited(skb.mark() != 0);
    // The outer headers were checked when the frame first arrived.
    let is_tunneled = config().is_some_and(|config| config.overlay == skb.ifindex());
    skb.set_mark(if is_tunneled { mark::RELEASE } else { 0 });
    i32::from(
        ctx.clone_redirect(skb.ifindex(), BPF_F_INGRESS.into())
            .is_err(),
    )
}
