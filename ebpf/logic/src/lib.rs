//! Datapath logic: parsing, checksums, the Service decision, connection tracking and policy.
//!
//! The code is generic over packets and tables. The programs in `ebpf/programs` implement
//! [`Tables`] and [`Packet`] for the kernel, and the tests here use vectors and hash maps. Every
//! loop is bounded, nothing allocates, and every index is checked.

#![no_std]

mod activity;
mod attempt;
mod bucket;
mod checksum;
mod conntrack;
mod cookie;
mod flood;
mod flow;
mod maglev;
mod neighbor;
mod option;
mod packet;
mod policy;
mod port;
mod reply;
mod rewrite;
mod sctp;
mod service;
mod synproxy;
mod vxlan;
mod watch;
mod window;

use skep_abi::Tuple;

pub use activity::{data_ports, ignores_port, ignores_source, is_probe, probe_slot};
pub use attempt::{attempt_slot, note_answer, note_attempt};
pub use bucket::Position;
pub use conntrack::{
    advance, completes_handshake, exhausted_owner, exhausted_reserve_owner, first_status,
    is_closed, is_reopenable, is_settled, is_tentative, ticks_left, verdict_stamp,
};
pub use cookie::{Cookie, PackedOffer, cookie_epoch, cookie_hash};
pub use flood::{accepts_cookies, count_excess, is_flooded, learn_mss, offered_mss};
pub use flow::{Flow, TCP_ACK, TCP_FIN, TCP_LEN, TCP_RST, TCP_SYN, Transport};
pub use maglev::{flow_hash, is_hashed};
pub use neighbor::{
    ON_LINK_HOPS, Solicitation, is_neighbor_discovery, read_advertised, read_arp_sender,
};
pub use option::{Offer, OptionCursor, first_mss};
pub use packet::{ETH_LEN, IpHeader, Malformed, Packet, Part, V4_LEN, V6_LEN};
pub use policy::{End, Policies, Search, Verdict, allows, denied, evaluate, evaluate_direction};
pub use port::{
    PORT_TRIES, PortRange, ReuseCost, TRIES_COMMON, UNPRIVILEGED, is_quiet_port, is_tried_first,
    may_keep_port, snat_port,
};
pub use reply::{Cause, REPLY_MAX, REPLY_MIN, Reply, refusal};
pub use rewrite::{
    PacketMut, has_partial_checksum, is_common, rewrite, rewrite_uncommon, set_hops,
};
pub use sctp::crc32c_multiply;
pub use service::{
    Action, BackendTables, Call, Caller, Client, Decision, Deferral, FrontendTables, History,
    Liveness, Query, Recalled, Socket, Tables, Target, Trie, Waited, affinity_key, choose, decide,
    decide_call, decide_first_datagram, deferral, find, follow_affinity, is_any_node,
    is_deterministic, is_in_place, is_same, is_service_address, is_sticky, join_session,
    joins_session, keep, less_loaded, liveness, lookup, place, recall_affinity, select,
    session_liveness, store_affinity, usable, waits,
};
pub use synproxy::{
    Handshake, Proxied, Treatment, backend_syn, cookie_syn_ack, handshake_len, prepare_proxy,
    rewrite_for_backend, rewrite_for_client, rewrite_quote_for_backend, rewrite_syn_ack,
    shift_sacks, shift_seq, turn_around, write_handshake,
};
pub use vxlan::{
    Inner, OuterHeaders, SourcePort, TUNNEL_HOPS, Tunnel, ethertype, is_plain_outer,
    may_encapsulate, tunnel_len,
};
pub use watch::{is_wanted, latency_bucket};
pub use window::{believe, track_segment, track_usual};

// Headers are handled as little-endian words, and the programs are built for such CPUs only.
const _: () = assert!(cfg!(target_endian = "little"));

/// Copies a value word by word. For an assignment between two fields, the compiler first spills all
/// words to the stack, because it does not know that the fields are distinct.
#[inline(always)]
pub const fn copy<T: Copy>(into: &mut T, from: &T) {
    // SAFETY: the references are valid, and a mutable one overlaps no other.
    unsafe { core::ptr::copy_nonoverlapping(from, into, 1) };
}

/// Sets `into` to the tuple of the replies to `from`, like [`copy`].
#[inline(always)]
pub const fn copy_reversed(into: &mut Tuple, from: &Tuple) {
    copy(&mut into.src, &from.dst);
    copy(&mut into.dst, &from.src);
    into.src_port = from.dst_port;
    into.dst_port = from.src_port;
    into.proto = from.proto;
    into.zone = from.zone;
    into.pad = 0;
}
