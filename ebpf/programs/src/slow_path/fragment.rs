//! Fragments. Only the first one of a datagram has the ports, so they are stored for the others.
//!
//! Fragments that arrive before the first are queued in a map. A program cannot create a packet, so
//! the first fragment sends a marked clone of itself to the interface's ingress. The clone sends
//! another one if more fragments are queued, is overwritten with a queued fragment, and goes on as
//! that.

use aya_ebpf::bindings::{BPF_F_INGRESS, BPF_NOEXIST};
use aya_ebpf::btf_maps::LruHashMap;
use aya_ebpf::macros::btf_map;
use skep_abi::{FRAGMENTS_QUEUED_MAX, FragmentKey, FragmentPorts, LruMap, Metric};
use skep_global::global;
use skep_logic::{ETH_LEN, IpHeader, Malformed, Packet as _, Part, Transport, copy};

use crate::context::Context;
use crate::kernel::coarse_ns;
use crate::kernel::packet::AnyPacket as _;
use crate::kernel::skb::{Skb, bounded, mark};
use crate::maps::{FRAGMENTS, SealedMap as _, seed};
use crate::scratch::{FRAGMENT_LEN_MAX, QueuedFragment, scratch};
use crate::step::{Step, Stop, drop_if};
use crate::table::address::remote_flags;
use crate::table::lru::{Owned, new_claim, rank, take_slot};

const QUEUED_MAX: usize = FRAGMENTS_QUEUED_MAX as usize;
/// How long the entries of a datagram are kept from other owners, in seconds.
const IN_FLIGHT_S: u32 = 2;
/// Sources outside the cluster may be forged, so they are hashed to `1 << OUTSIDE_BITS` owners.
const OUTSIDE_BITS: u32 = 5;
/// Fragments that are queued of one datagram. At IPv6's minimum MTU, the largest one has 54.
const QUEUED_PER_DATAGRAM_MAX: u32 = 64;
/// How long a fragment is queued, as by the kernel's `ipfrag_time`.
const QUEUE_TIMEOUT_NS: u64 = 30_000_000_000;

/// The fragment's number in [`mark::RELEASE`].
const NUMBER: u32 = 0xff;

#[repr(C)]
pub struct FragmentQueueKey {
    datagram: FragmentKey,
    /// Position in the order of arrival.
    number: u32,
}

/// Not pinned: fragments wait only briefly, so a new program starts without them.
#[btf_map]
static FRAGMENT_QUEUE: LruHashMap<FragmentQueueKey, QueuedFragment, QUEUED_MAX> = LruHashMap::new();

struct Ports;

impl Owned for Ports {
    const MAP: LruMap = LruMap::Fragments;
    const IS_TRANSIENT: bool = true;
    type Key = FragmentKey;

    #[inline(always)]
    fn last_use(_key: &FragmentKey, added: u32) -> Option<u32> {
        Some(added)
    }

    #[inline(always)]
    fn remove(key: &FragmentKey) {
        let _ = FRAGMENTS.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_ports(row)
    }
}

struct Queue;

impl Owned for Queue {
    const MAP: LruMap = LruMap::FragmentQueue;
    type Key = FragmentQueueKey;

    #[inline(always)]
    fn last_use(key: &FragmentQueueKey, added: u32) -> Option<u32> {
        FRAGMENT_QUEUE.get_ptr(key).map(|_| added)
    }

    #[inline(always)]
    fn remove(key: &FragmentQueueKey) {
        let _ = FRAGMENT_QUEUE.remove(key);
    }

    #[inline(always)]
    fn rank(row: u32) -> u64 {
        rank_queued(row)
    }
}

/// Whether the packet is a clone that releases a fragment.
#[inline(always)]
pub fn is_release(skb: Skb) -> bool {
    skb.mark() & !NUMBER == mark::RELEASE
}

/// Stores the ports of a first fragment, or gives them to a later one.
#[inline(always)]
pub fn share_ports(cx: &mut Context) {
    // A first fragment passes several hooks, and needs only one slot.
    if cx.ip.part == Part::First && !has_ports(cx) {
        admit_ports(cx);
    }
    copy_ports(cx);
}

#[global]
fn has_ports(cx: &Context) -> bool {
    FRAGMENTS.get_ptr(datagram(&cx.ip)).is_some()
}

#[global]
fn admit_ports(cx: &Context) {
    let claim = new_claim(LruMap::Fragments, fragment_owner(cx), IN_FLIGHT_S);
    take_slot::<Ports>(claim, |key| set_datagram(key, &cx.ip));
}

#[global]
fn rank_ports(row: u32) -> u64 {
    rank::<Ports>(row)
}

#[global]
fn admit_queued(cx: &Context, number: u32) {
    let claim = new_claim(LruMap::FragmentQueue, fragment_owner(cx), IN_FLIGHT_S);
    take_slot::<Queue>(claim, |key| {
        set_datagram(&mut key.datagram, &cx.ip);
        key.number = number;
    });
}

#[global]
fn rank_queued(row: u32) -> u64 {
    rank::<Queue>(row)
}

/// The namespace of a local pod, or else the source.
#[global]
fn fragment_owner(cx: &Context) -> u32 {
    if cx.is_from_pod() {
        cx.src.namespace
    } else if remote_flags(&cx.ip.src).is_empty() {
        (cx.ip.src.subscriber() ^ seed()).wrapping_mul(0x9e37_79b1) >> (u32::BITS - OUTSIDE_BITS)
    } else {
        cx.ip.src.words()[3]
    }
}

#[global]
fn copy_ports(cx: &mut Context) {
    let flow = &mut cx.flow;
    let mut ports = FragmentPorts::default();
    let tuple = &mut flow.tuple;
    if cx.ip.part == Part::First {
        let has_ports = (flow.transport == Transport::Ports).into();
        ports = FragmentPorts {
            src: tuple.src_port,
            dst: tuple.dst_port,
            proto: tuple.proto.into(),
            has_ports,
        };
        let _ = FRAGMENTS.write(datagram(&cx.ip), ports, 0);
    } else if FRAGMENTS.read(datagram(&cx.ip), &mut ports) {
        tuple.src_port = ports.src;
        tuple.dst_port = ports.dst;
        tuple.proto = ports.proto as u8;
        flow.transport = if ports.has_ports == 0 {
            Transport::Portless
        } else {
            Transport::Ports
        };
    }
}

/// Stores the packet under the first free number.
#[global]
pub fn hold_fragment(skb: Skb, cx: &mut Context) -> Step {
    let mut key = FragmentQueueKey {
        datagram: datagram(&cx.ip),
        number: 0,
    };
    // The counter must stay in a register: Linux 6.12 loses track of a `u32` within the key.
    let free = (0..QUEUED_PER_DATAGRAM_MAX).find(|number| {
        key.number = *number;
        FRAGMENT_QUEUE.get_ptr(&key).is_none()
    });
    admit_queued(cx, free.ok_or(Metric::DropFragment)?);
    // SAFETY: the row belongs to this CPU, and no other program runs on it meanwhile.
    let copy = unsafe { &mut (*scratch().ok_or(Metric::DropFragment)?).fragment };
    copy.arrived_ns = coarse_ns();
    copy.len = skb.len().wrapping_sub(ETH_LEN as u32);
    let is_queued = bounded::<FRAGMENT_LEN_MAX>(copy.len)
        .is_ok_and(|len| skb.read(ETH_LEN, &mut copy.bytes[..len]))
        && FRAGMENT_QUEUE
            .insert(&key, &*copy, BPF_NOEXIST.into())
            .is_ok();
    drop_if(!is_queued, Metric::DropFragment)?;
    cx.count(skb, Metric::FragmentHeld);
    Err(Stop::CONSUMED)
}

/// Overwrites a clone with its queued fragment. The packet must then be parsed again.
#[global]
pub fn release_fragment(skb: Skb, ip: &IpHeader) -> Step {
    let key = FragmentQueueKey {
        datagram: datagram(ip),
        number: skb.mark() & NUMBER,
    };
    request_release(skb, ip, key.number + 1);
    skb.set_mark(0);
    // SAFETY: the element may be evicted and reused while it is read. Its removal fails then, and
    // the packet is dropped.
    let queued = unsafe { FRAGMENT_QUEUE.get(&key) }.ok_or(Stop::CONSUMED)?;
    let is_expired = coarse_ns().saturating_sub(queued.arrived_ns) > QUEUE_TIMEOUT_NS;
    let write = || -> Result<(), Malformed> {
        skb.resize(ETH_LEN as u32 + queued.len)?;
        skb.store(
            ETH_LEN,
            &queued.bytes[..bounded::<FRAGMENT_LEN_MAX>(queued.len)?],
            true,
        )
    };
    let is_written = write().is_ok();
    drop_if(
        FRAGMENT_QUEUE.remove(&key).is_err() || is_expired || !is_written,
        Metric::DropFragment,
    )
}

/// Sends a clone that releases a fragment, if that is queued.
#[global]
pub fn request_release(skb: Skb, ip: &IpHeader, number: u32) {
    if FRAGMENT_QUEUE
        .get_ptr(FragmentQueueKey {
            datagram: datagram(ip),
            number,
        })
        .is_some()
    {
        let own = skb.mark();
        skb.set_mark(mark::RELEASE | number);
        // Without memory for a clone, the datagram is lost.
        let _ = skb
            .ctx()
            .clone_redirect(skb.ifindex(), BPF_F_INGRESS.into());
        skb.set_mark(own);
    }
}

#[inline(always)]
const fn datagram(ip: &IpHeader) -> FragmentKey {
    FragmentKey {
        src: ip.src,
        dst: ip.dst,
        id: ip.id,
    }
}

/// As [`datagram`], without a copy on the stack.
#[inline(always)]
fn set_datagram(key: &mut FragmentKey, ip: &IpHeader) {
    copy(&mut key.src, &ip.src);
    copy(&mut key.dst, &ip.dst);
    key.id = ip.id;
}
