//! Connection tracking: flow states, timeouts, and which table holds an entry.

use skep_abi::{
    CT_DENIED, CT_FIN_HIGH, CT_FIN_LOW, CT_ORIGIN_LOW, CT_PRESENT, CT_RESET, CT_SEEN_REPLY, CT_SHARE_MAX, CT_WAYS, Ct,
    CtBucket, CtKey, PROTO_TCP, PolicyEpoch,
};

use crate::ct_cache::{Slot, oldest};
use crate::flow::{Flow, TCP_FIN, TCP_RST};

/// Timeout of a TCP connection without a reply, in seconds.
pub const SYN_TIMEOUT_S: u32 = 60;
/// Timeout of an established TCP connection.
pub const ESTABLISHED_TIMEOUT_S: u32 = 21_600;
/// Timeout of a TCP connection that was reset or closed by both ends.
pub const CLOSING_TIMEOUT_S: u32 = 10;
/// Timeout of other protocols.
pub const DATAGRAM_TIMEOUT_S: u32 = 60;

/// The table that holds an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CtLocation {
    /// There is no entry.
    #[default]
    Missing,
    /// In `CT_CACHE`.
    Cache,
    /// In `CT`.
    Table,
}

/// Result of a lookup; the flags are 0 if there is no entry.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CtEntry {
    /// The content.
    pub ct: Ct,
    /// The table.
    pub location: CtLocation,
    /// Index in the bucket, if the entry is in `CT_CACHE`.
    pub way: u32,
    /// The slot in `CT_CACHE`.
    pub slot: Slot,
}

/// A packet's flow and its entry.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CtLookup {
    /// The key.
    pub key: CtKey,
    /// The entry.
    pub entry: CtEntry,
    /// Whether the packet's source is first in the key.
    pub from_low: bool,
}

/// The flow tables.
pub trait Flows {
    /// Runs `look` on a bucket of `CT_CACHE`. Other CPUs may write to it at the same time; a lost
    /// write does no harm.
    fn with_bucket<T>(&self, number: u32, look: impl FnOnce(&mut CtBucket) -> T) -> Option<T>;
    /// The policy's generation, and the seed of the hash.
    fn epoch(&self) -> PolicyEpoch;
    /// A clock of 100 to 1,000 ticks a second.
    fn ticks(&self) -> u32;
    /// The entry of a flow in `CT`.
    fn ct_get(&self, key: &CtKey) -> Option<Ct>;
    /// Adds an entry to `CT`; `false` if it is full.
    fn ct_insert(&self, key: &CtKey, ct: &Ct) -> bool;
    /// Replaces an entry of `CT`.
    fn ct_update(&self, key: &CtKey, ct: &Ct);
    /// Removes an entry from `CT`.
    fn ct_remove(&self, key: &CtKey);
    /// Number of entries in `CT` that an endpoint has opened.
    fn share(&self, owner: u32) -> u32;
    /// Adds or subtracts one.
    fn count_share(&self, owner: u32, more: bool);
    /// [`store`]; tables may override it with a function that the verifier checks separately.
    #[inline(always)]
    fn store(&self, key: &CtKey, entry: &CtEntry, ct: &Ct)
    where
        Self: Sized,
    {
        store(self, key, entry, ct);
    }
}

/// An interval of a few ticks. Timestamps of flows need not be more precise.
const MOMENT_BITS: u32 = 2;

/// The interval of a tick.
#[inline(always)]
pub(crate) const fn moment(ticks: u32) -> u32 {
    ticks >> MOMENT_BITS
}

/// Finds a flow in `CT_CACHE`.
#[inline(always)]
pub(crate) fn lookup_cache<F: Flows>(flows: &F, flow: &Flow, known: &mut CtLookup) {
    let (key, from_low) = flow.key();
    let slot = Slot::of(&key, flows.epoch().seed);
    let mut entry = CtEntry { slot, ..CtEntry::default() };
    flows.with_bucket(slot.bucket, |row| {
        if let Some(way) = slot.find(row, &key) {
            entry = CtEntry { ct: row.states[way], location: CtLocation::Cache, way: way as u32, slot };
        }
    });
    *known = CtLookup { key, entry, from_low };
}

/// Finds a flow in `CT` that is not in `CT_CACHE`.
#[inline(always)]
pub(crate) fn lookup_table<F: Flows>(flows: &F, known: &mut CtLookup) {
    if known.entry.location == CtLocation::Missing
        && let Some(ct) = flows.ct_get(&known.key)
    {
        (known.entry.ct, known.entry.location) = (ct, CtLocation::Table);
    }
}

/// Timeout of an entry with these flags, in seconds.
#[inline(always)]
pub const fn timeout_s(proto: u8, flags: u32) -> u32 {
    if proto != PROTO_TCP {
        DATAGRAM_TIMEOUT_S
    } else if is_closing(flags) {
        CLOSING_TIMEOUT_S
    } else if flags & (CT_SEEN_REPLY | CT_DENIED) == CT_SEEN_REPLY {
        ESTABLISHED_TIMEOUT_S
    } else {
        SYN_TIMEOUT_S
    }
}

/// Whether an entry has timed out.
#[inline(always)]
pub const fn is_expired(proto: u8, ct: &Ct, now_s: u32) -> bool {
    // Another CPU may have read the clock a moment later, so the difference can be negative.
    let silent_s = now_s.wrapping_sub(ct.seen_s) as i32;
    silent_s > timeout_s(proto, ct.flags) as i32
}

/// Whether the connection was reset, or closed by both ends.
#[inline(always)]
pub const fn is_closing(flags: u32) -> bool {
    flags & CT_RESET != 0 || flags & (CT_FIN_LOW | CT_FIN_HIGH) == CT_FIN_LOW | CT_FIN_HIGH
}

/// Whether the connection is established. Only then is its entry moved to `CT` when it is evicted.
#[inline(always)]
pub const fn is_established(flags: u32) -> bool {
    flags & CT_SEEN_REPLY != 0 && flags & CT_DENIED == 0 && !is_closing(flags)
}

/// A new entry for the flow of a packet, which the packet's source has opened or else its
/// destination.
#[inline(always)]
pub(crate) fn open(flow: &Flow, from_low: bool, by_source: bool, owner: u32, generation: u32, now_s: u32) -> Ct {
    let origin = if from_low == by_source { CT_ORIGIN_LOW } else { 0 };
    let ct = Ct { seen_s: now_s, generation, owner, flags: CT_PRESENT | origin };
    Ct { flags: advance(ct.flags, flow, from_low), ..ct }
}

/// The flags after a packet.
#[inline(always)]
pub(crate) fn advance(mut flags: u32, flow: &Flow, from_low: bool) -> u32 {
    if !is_from_origin(flags, from_low) {
        flags |= CT_SEEN_REPLY;
    }
    if flow.proto == PROTO_TCP {
        if flow.tcp_flags & TCP_RST != 0 {
            flags |= CT_RESET;
        }
        if flow.tcp_flags & TCP_FIN != 0 {
            flags |= if from_low { CT_FIN_LOW } else { CT_FIN_HIGH };
        }
    }
    flags
}

/// Whether a packet comes from the end that opened the flow.
#[inline(always)]
pub(crate) const fn is_from_origin(flags: u32, from_low: bool) -> bool {
    (flags & CT_ORIGIN_LOW != 0) == from_low
}

/// Stores an entry after a packet.
#[inline(always)]
pub(crate) fn write<F: Flows>(flows: &F, key: &CtKey, entry: &CtEntry, ct: &Ct) {
    if entry.location != CtLocation::Cache {
        return flows.store(key, entry, ct);
    }
    flows.with_bucket(entry.slot.bucket, |row| {
        let way = entry.way as usize % CT_WAYS;
        // Another flow may have taken the slot.
        if row.tags[way] == entry.slot.tag {
            (row.written[way], row.states[way]) = (flows.ticks(), *ct);
        }
    });
}

/// Stores an entry that was not in `CT_CACHE`. It belongs there, unless it is in `CT` and still
/// established.
#[inline(always)]
pub fn store<F: Flows>(flows: &F, key: &CtKey, entry: &CtEntry, ct: &Ct) {
    if entry.location == CtLocation::Table {
        if is_established(ct.flags) {
            return flows.ct_update(key, ct);
        }
        flows.ct_remove(key);
        flows.count_share(entry.ct.owner, false);
    }
    let now = flows.ticks();
    flows.with_bucket(entry.slot.bucket, |row| {
        let way = oldest(row, now);
        if row.tags[way] != 0 {
            evict(flows, &row.keys[way], &row.states[way], ct.seen_s);
        }
        entry.slot.write(row, way, key, ct, now);
    });
}

/// Makes room for a new flow. The evicted entry moves to `CT` if it is established and its
/// endpoint's quota is not exhausted.
#[inline(always)]
fn evict<F: Flows>(flows: &F, key: &CtKey, ct: &Ct, now_s: u32) {
    if !is_established(ct.flags) || is_expired(key.proto, ct, now_s) || flows.share(ct.owner) >= CT_SHARE_MAX {
        return;
    }
    if let Some(earlier) = flows.ct_get(key) {
        flows.ct_update(key, ct);
        flows.count_share(earlier.owner, false);
    } else if !flows.ct_insert(key, ct) {
        return;
    }
    flows.count_share(ct.owner, true);
}
