//! The hop cache: what the kernel has done with a packet a moment ago, so that the next ones need
//! not ask it again (ADR 387).
//!
//! Each CPU has its own rows, so none needs a seal. A row is overwritten by the next key with its
//! hash, and is never renewed by use. A miss costs only the time of the usual path.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::btf_map;
use skep_abi::{Ip, Metric};
use skep_logic::copy;

use crate::kernel::coarse_ns;
use crate::maps::{ROUTE_LEASE, count};

/// The time for which a row is used. Changed routes and neighbors take effect after it.
const LIFETIME_NS: u64 = 20_000_000;
const ROW_BITS: u32 = 10;

#[btf_map]
static HOPS: PerCpuArray<Hop, { 1 << ROW_BITS }> = PerCpuArray::new();

/// The packets that a row is for, among those with its address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Class(u64);

impl Class {
    /// Packets of pods that are routed to the address.
    pub const ROUTED: Self = Self(1 << 32);
}

/// A row.
#[repr(C)]
pub struct Hop {
    addr: Ip,
    class: Class,
    /// The end of its lifetime, by the coarse clock.
    until_ns: u64,
    /// The value of `ROUTE_LEASE` when it was stored.
    lease: u64,
    /// The destination and the source MAC address.
    pub macs: [u32; 3],
    /// The outgoing interface.
    pub ifindex: u32,
    /// Bytes of an IP packet that has fit the route. A longer one is a miss.
    pub len_max: u16,
}

/// Whether the daemon vouches that no rule or route depends on more than the destination.
#[inline(always)]
pub fn has_uniform_routes() -> bool {
    coarse_ns() < lease()
}

/// Finds a row that has not expired.
#[inline(always)]
pub fn find_hop(addr: &Ip, class: Class) -> Option<&'static mut Hop> {
    row(addr, class).filter(|hop| {
        hop.class == class
            && hop.addr == *addr
            && hop.lease == lease()
            && coarse_ns() < hop.until_ns
    })
}

/// Begins the lifetime of a row. The caller fills in its public fields.
#[inline(always)]
pub fn store_hop(addr: &Ip, class: Class) -> Option<&'static mut Hop> {
    count(Metric::HopCached);
    let hop = row(addr, class)?;
    copy(&mut hop.addr, addr);
    hop.class = class;
    hop.lease = lease();
    hop.until_ns = coarse_ns() + LIFETIME_NS;
    Some(hop)
}

#[inline(always)]
fn lease() -> u64 {
    ROUTE_LEASE.get(0).copied().unwrap_or(0)
}

#[inline(always)]
fn row(addr: &Ip, class: Class) -> Option<&'static mut Hop> {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let [a, b, c, d] = addr.words();
    let folded = u64::from(a ^ b ^ c) << 32 | u64::from(d);
    let hash = (folded ^ class.0.wrapping_mul(GOLDEN_RATIO)).wrapping_mul(GOLDEN_RATIO);
    let row = HOPS.get_ptr_mut((hash >> (u64::BITS - ROW_BITS)) as u32)?;
    // SAFETY: the row belongs to this CPU, and no caller holds two at once.
    Some(unsafe { &mut *row })
}
