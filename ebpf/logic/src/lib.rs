//! Datapath logic: parsing, checksums, backend selection, connection tracking and policy.
//!
//! The code is generic over packets and tables. The programs in `ebpf/programs` implement
//! [`Tables`] and [`Packet`] for the kernel, and the tests here use vectors and hash maps. Every
//! loop is bounded, nothing allocates, and every index is checked.

#![no_std]

mod affinity;
mod attempt;
mod backend;
mod balance;
mod checksum;
mod conntrack;
mod ct_cache;
mod flow;
mod icmp;
mod maglev;
mod nat;
mod neighbour;
mod packet;
mod policy;
mod reply;
mod sctp;
mod verdict_cache;
mod watch;
mod xdp;

pub use affinity::{choose_affine, choose_for, is_certain, pick};
pub use attempt::{attempt_slot, note_answer, note_attempt};
pub use backend::{
    Choice, Previous, Selected, Selection, Tables, choose, choose_sticky, find, find_internal, find_previous,
    is_in_place, is_same, is_service_address, lookup, select,
};
pub use balance::{less_loaded, place};
pub use checksum::{Checksum, decrement_ttl};
pub use conntrack::{
    CLOSING_TIMEOUT_S, CtEntry, CtLocation, DATAGRAM_TIMEOUT_S, ESTABLISHED_TIMEOUT_S, Flows, SYN_TIMEOUT_S,
    is_closing, is_established, is_expired, store, timeout_s,
};
pub use ct_cache::Slot;
pub use flow::{Flow, TCP_FIN, TCP_RST};
pub use icmp::{Embedded, Ends, embedded, ends, read_embedded};
pub use maglev::{flow_hash, hashed_port, is_hashed, socket_hash};
pub use nat::{
    Added, Existing, NatTable, Opened, Outbound, SnatPorts, changes_connection, current, expel, forget, is_alike,
    is_fresh, is_held, is_open, is_over, note_tcp, open, outbound, reserve,
};
pub use neighbour::{ON_LINK_HOPS, Solicitation};
pub use packet::{
    ETH_LEN, Frame, HEADERS_LEN, HOP_LEN, IpHeader, Malformed, Packet, Part, Ports, TCP_ACK, TCP_SYN, opens_flow,
};
pub use policy::{
    End, Policies, Search, Verdict, allows, enforce, evaluate, evaluate_direction, is_enforced, is_related,
    passes_by_cache,
};
pub use reply::{Cause, REPLY_MAX, REPLY_MIN, Reply, refusal};
pub use sctp::{crc32c_multiply, update_crc32c};
pub use verdict_cache::{CachedVerdict, VERDICT_CACHE_ROWS};
pub use watch::{is_wanted, latency_bucket};
pub use xdp::{XDP_V4_LEN, XDP_V6_LEN, XdpPacket};
