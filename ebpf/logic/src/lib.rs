//! Datapath logic: parsing, checksums, backend selection, connection tracking and policy.
//!
//! The code is generic over packets and tables. The programs in `ebpf/programs` implement
//! [`Tables`] and [`Packet`] for the kernel, and the tests here use vectors and hash maps. Every
//! loop is bounded, nothing allocates, and every index is checked.

#![no_std]

mod affinity;
mod attempt;
mod backend;
mod checksum;
mod conntrack;
mod flow;
mod maglev;
mod neighbour;
mod packet;
mod policy;
mod port;
mod reply;
mod rewrite;
mod sctp;
mod watch;

pub use affinity::{is_certain, pick};
pub use attempt::{attempt_slot, note_answer, note_attempt};
pub use backend::{
    Previous, Selected, Selection, Tables, find, find_internal, find_previous, is_in_place,
    is_same, is_service_address, less_loaded, place, select, target_port,
};
pub use conntrack::{
    advance, exhausted_owner, first_status, is_closed, is_reopenable, is_tentative, note_ack,
    ticks_left, verdict_stamp,
};
pub use flow::{Flow, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Transport};
pub use maglev::{flow_hash, hashed_port, is_hashed, socket_hash};
pub use neighbour::{ON_LINK_HOPS, Solicitation};
pub use packet::{ETH_LEN, IpHeader, Malformed, Packet, Part, V4_LEN, V6_LEN};
pub use policy::{End, Policies, Search, Verdict, allows, denied, evaluate, evaluate_direction};
pub use port::{PORT_TRIES, UNPRIVILEGED, may_keep_port, snat_port, snat_range};
pub use reply::{Cause, REPLY_MAX, REPLY_MIN, Reply, refusal};
pub use rewrite::{PacketMut, has_partial_checksum, is_common, rewrite, rewrite_rare, set_hops};
pub use sctp::crc32c_multiply;
pub use watch::{is_wanted, latency_bucket};

// Headers are handled as little-endian words, and the programs are built for such CPUs only.
const _: () = assert!(cfg!(target_endian = "little"));
