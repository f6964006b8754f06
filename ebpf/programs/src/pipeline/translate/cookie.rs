//! Keeps a SYN flood from the backends and the tables, with SYN cookies (ADR 384). They also keep
//! empty connections from waking a Service (ADR 412).

use skep_abi::{ConfigFlags, CtEntryFlags, CtKind, CtState, Metric, PROTO_TCP, SvcFlags};
use skep_global::global;
use skep_logic::{
    Cookie, PackedOffer, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Waited, accepts_cookies, backend_syn,
    cookie_syn_ack, is_flooded, offered_mss,
};

use super::flood::{is_guarded, is_plain};
use super::{service, synproxy};
use crate::context::{Context, Screening};
use crate::kernel::packet::AnyPacket;
use crate::observe::stats::{COOKIE_SENT, add_stat};
use crate::step::{Step, Stop, drop_if};
use crate::table::flood::{add_excess, find_flood, hash_cookie, may_have_cookies};

/// The window of a cookie for a sleeping Service. With a closed one, a client could send no FIN,
/// and would probe whether or not it has data.
const SLEEPING_WINDOW: u16 = 8_192;

/// Screens a packet from another host before any stage adds a connection for it.
///
/// A SYN to a flooded Service stops with [`Stop::COOKIE`]. Other findings are in `cx.screening`.
#[inline(always)]
pub fn screen(packet: impl AnyPacket, cx: &mut Context) -> Step {
    let is_unproven = cx.conn.is(CtKind::NONE) || is_repeated_syn(cx);
    if is_unproven
        && cx.ip.proto == PROTO_TCP
        && (cx.is_on(ConfigFlags::ANSWERS_EMPTY) || may_have_cookies(cx.now))
    {
        screen_segment(packet, cx)
    } else {
        Ok(())
    }
}

/// Turns a SYN that has stopped with [`Stop::COOKIE`] into its answer, for the hook to route.
#[inline(always)]
pub fn answer_syn(packet: impl AnyPacket, cx: &mut Context) -> Step {
    read_offer(packet, cx);
    make_cookie(cx);
    synproxy::replace_packet(packet, cx)?;
    add_stat(cx.query.frontend.service, COOKIE_SENT, 0);
    cx.count(packet, Metric::SynCookieSent);
    Ok(())
}

#[global]
fn screen_segment(packet: impl AnyPacket, cx: &mut Context) -> Step {
    if !service::is_served(packet, cx) || !is_guarded(cx) {
        return Ok(());
    }
    if cx.query.frontend.flags.contains(SvcFlags::ANSWERS_EMPTY) && !cx.flow.opens {
        return screen_answered(packet, cx);
    }
    let Some(flood) = find_flood(cx.query.frontend.service) else {
        return Ok(());
    };

    let is_plain = is_plain(cx);
    if cx.flow.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK) == TCP_ACK {
        // Without a cookie, it may be of a connection that has moved here from another node.
        if is_plain && accepts_cookies(flood.until, cx.now) && check_cookie(cx) {
            cx.screening = Screening::Cookie;
        }
        return Ok(());
    }
    if !is_flooded(flood.until, cx.now) {
        return Ok(());
    }

    // The owners of forged addresses answer cookies with RSTs. And a flood must not get past the
    // cookies in a form that they do not answer.
    cx.service = cx.query.frontend.service;
    let is_usual = cx.flow.tcp_flags & (TCP_SYN | TCP_ACK | TCP_FIN | TCP_RST) == TCP_SYN;
    drop_if(!is_usual || !is_plain, Metric::DropSynCookie)?;

    // A flood may repeat its tuples, and its first SYNs have got connections.
    if !cx.conn.is(CtKind::NONE) {
        cx.conn.release();
    }
    add_excess(flood, cx.now);
    cx.handshake.offer.mss = offered_mss(flood);
    if cx.query.frontend.flags.contains(SvcFlags::DSR) {
        cx.screening = Screening::Flood;
        return Ok(());
    }
    Err(Stop::COOKIE)
}

/// Screens a later segment for a Service that answers empty connections. Only data opens a
/// connection to a backend, and waits for one.
#[inline(always)]
fn screen_answered(packet: impl AnyPacket, cx: &mut Context) -> Step {
    let must_wait = service::must_wait(packet, cx);
    let is_ack = cx.flow.tcp_flags & (TCP_SYN | TCP_RST | TCP_ACK) == TCP_ACK;
    if !(is_ack && is_plain(cx) && check_cookie(cx)) {
        // A RST for a later segment would end the connection before its first one has opened it.
        let is_early = must_wait || (is_ack && is_in_first_window(cx));
        return if is_early {
            Err(Stop::CONSUMED)
        } else {
            Ok(())
        };
    }

    let has_data = cx.flow.data_len != 0;
    if !has_data && cx.flow.tcp_flags & TCP_FIN != 0 {
        return Err(Stop::REFUSE);
    }
    if !must_wait {
        cx.screening = Screening::Cookie;
        return Ok(());
    }
    Err(match packet.waited() {
        _ if !has_data => Stop::CONSUMED,
        Waited::Expired => Stop::REFUSE,
        Waited::No | Waited::Released => Stop::WAIT,
    })
}

/// Whether the packet is a SYN for a connection whose client has not proven its address yet.
#[inline(always)]
fn is_repeated_syn(cx: &Context) -> bool {
    cx.flow.is_syn()
        && matches!(cx.conn.entry.kind, CtKind::SERVICE | CtKind::DSR)
        && !cx.conn.is_reply()
        && !cx.conn.has(CtEntryFlags::PROXIED)
        && matches!(
            cx.conn.status.state,
            CtState::SYN_SENT | CtState::SYN_RECV | CtState::UNACKNOWLEDGED
        )
}

/// Reads the options of a SYN into `cx.offer`.
#[global]
fn read_offer(packet: impl AnyPacket, cx: &mut Context) {
    cx.offer
        .read(&packet, &cx.ip, cx.flow.header_len, &mut cx.option_cursor);
}

/// Prepares the SYN-ACK, whose MSS is already set, for the client's options in `cx.offer`.
#[global]
fn make_cookie(cx: &mut Context) {
    let hash = |epoch, offer: PackedOffer| hash_cookie(&cx.flow.tuple, epoch, offer.0);
    let cookie = Cookie::new(PackedOffer::of(&cx.offer), cx.flow.seq, cx.now, hash);
    cx.handshake = cookie_syn_ack(cookie, cx.flow.seq, cx.handshake.offer.mss);
    if cx.query.frontend.flags.contains(SvcFlags::ANSWERS_EMPTY) {
        cx.handshake.window = SLEEPING_WINDOW;
    }
}

/// Whether the segment acknowledges a valid cookie. If so, its SYN is prepared.
#[global]
fn check_cookie(cx: &mut Context) -> bool {
    let hash = |epoch, offer: PackedOffer| hash_cookie(&cx.flow.tuple, epoch, offer.0);
    let cookie = Cookie(cx.flow.ack.wrapping_sub(1));
    let Some(syn_seq) = cookie.check(cx.flow.seq, cx.now, hash) else {
        return false;
    };
    cx.cookie = cookie;
    cx.cookie_window = cx.flow.window;
    cx.handshake = backend_syn(cookie.offer(), syn_seq, cx.flow.window);
    true
}

/// Whether the segment seems to be within the window of a cookie. That is too easy to guess for it
/// to open a connection.
#[global]
fn is_in_first_window(cx: &Context) -> bool {
    let hash = |epoch, offer: PackedOffer| hash_cookie(&cx.flow.tuple, epoch, offer.0);
    let cookie = Cookie(cx.flow.ack.wrapping_sub(1));
    cookie.distance(cx.flow.seq, cx.now, hash) <= u32::from(SLEEPING_WINDOW) + 1
}
