//! Shares the LRU maps out among the owners of their entries (ADR 407).
//!
//! A new entry needs a slot. It takes one whose entry is no longer needed, or else that of the
//! owner with the most entries in a sample.

use skep_abi::{LRU_COUNTERS, LruClaim, LruMap, LruSlot, Metric};
use skep_global::global;

use crate::kernel::{atomic_add, compare_and_swap, now, random};
use crate::maps::{LRU_OWNERS, LRU_SLOTS, config, count, seed};

/// Slots that a new entry tries. With half of them needed, one in 65,000 finds no other.
const PROBES: u32 = 16;
/// The [`rank`] of a slot whose entry is not needed.
const UNUSED: u64 = u64::MAX;
/// See [`Owned::IS_TRANSIENT`].
const AGE_WEIGHT_MAX: u32 = 16;

/// A map whose entries have slots.
pub trait Owned {
    const MAP: LruMap;
    /// Whether most entries are done with long before their lifetime ends. An owner then counts as
    /// larger with each tick that its entry is idle, up to [`AGE_WEIGHT_MAX`] times.
    const IS_TRANSIENT: bool = false;
    type Key;

    /// The tick in which an entry was last used; `None` if it is gone.
    fn last_use(key: &Self::Key, added: u32) -> Option<u32>;
    fn remove(key: &Self::Key);
    /// [`rank`], as a global function.
    fn rank(row: u32) -> u64;
}

/// The claim of a new entry, which is needed until it was idle for `lifetime_s`.
#[inline(always)]
pub fn new_claim(map: LruMap, owner: u32, lifetime_s: u32) -> u64 {
    let hash = (owner ^ seed()).wrapping_mul(0x9e37_79b1) >> (u32::BITS - LRU_COUNTERS.ilog2());
    let claim = LruClaim {
        added: now(),
        owner: (map as usize * LRU_COUNTERS) as u16 + hash as u16,
        lifetime: (lifetime_s / 2 + 1).min(u16::MAX.into()) as u16,
    };
    claim.to_bits()
}

/// Takes a slot for an entry that the caller then adds, and removes the slot's former entry.
#[inline(always)]
pub fn take_slot<M: Owned>(claim: u64, write_key: impl FnOnce(&mut M::Key)) {
    let mut best = 0;
    let mut victim = u32::MAX;
    for probe in 0..PROBES {
        let row = choose_row(M::MAP as u32, probe);
        let rank = M::rank(row);
        if rank > best {
            best = rank;
            victim = row;
        }
        if rank == UNUSED {
            break;
        }
    }

    let Some(slot) = LRU_SLOTS.get_ptr_mut(victim) else {
        return;
    };
    if best != UNUSED {
        count(Metric::LruEvicted);
    }
    // SAFETY: as in `key_of`. If two CPUs write the key, their entries are left to the kernel.
    let key = unsafe { &mut *(&raw mut (*slot).entry).cast() };
    if swap_claim(victim, claim) {
        M::remove(key);
    }
    write_key(key);
}

/// How readily a slot is taken: by the slots of its owner, and then by its idle time.
#[inline(always)]
pub fn rank<M: Owned>(row: u32) -> u64 {
    let Some(slot) = LRU_SLOTS.get(row) else {
        return 0;
    };
    if slot.claim.lifetime == 0 {
        return UNUSED;
    }

    let used = M::last_use(key_of::<M>(slot), slot.claim.added);
    let now = now();
    let idle = match used {
        Some(used) => now.saturating_sub(used),
        // Another CPU may be about to add the entry.
        None if slot.claim.added >= now => 0,
        None => return UNUSED,
    };
    if idle > u32::from(slot.claim.lifetime) * LruClaim::LIFETIME_TICKS {
        return UNUSED;
    }
    let weight = if M::IS_TRANSIENT {
        AGE_WEIGHT_MAX.min(idle + 1)
    } else {
        1
    };
    u64::from(slots_of(slot.claim.owner).wrapping_mul(weight)) << 32 | u64::from(idle + 1)
}

/// The first probe goes through the slots in order, and so finds free ones, or else the oldest.
#[global]
fn choose_row(map: u32, probe: u32) -> u32 {
    let (Some(config), Some(owners)) = (config(), LRU_OWNERS.get_ptr_mut(0)) else {
        return u32::MAX;
    };
    let Some(&[first, len]) = config.lru_slots.get(map as usize) else {
        return u32::MAX;
    };

    // SAFETY: the pointer is valid for the row.
    let next = match unsafe { (*owners).cursors.get_mut(map as usize) } {
        Some(cursor) if probe == 0 => advance(cursor),
        _ => random(),
    };
    first.wrapping_add(next.checked_rem(len).unwrap_or(0))
}

/// Increments a cursor, and returns a value that no other CPU gets.
#[inline(always)]
fn advance(cursor: &mut u64) -> u32 {
    let old = *cursor;
    // SAFETY: the reference is valid and aligned.
    if unsafe { compare_and_swap(cursor, old, old.wrapping_add(1)) } {
        old as u32
    } else {
        random()
    }
}

/// Gives a slot to a new owner. Returns whether it had an entry.
#[global]
fn swap_claim(row: u32, claim: u64) -> bool {
    let Some(slot) = LRU_SLOTS.get_ptr_mut(row) else {
        return false;
    };
    // SAFETY: the claim is the row's first word.
    let old = unsafe { slot.cast::<u64>().read_volatile() };
    // SAFETY: as above. If another CPU is faster, one of the two entries has no slot, and is left
    // to the kernel's eviction.
    if !unsafe { compare_and_swap(slot.cast(), old, claim) } {
        return false;
    }

    charge(LruClaim::from_bits(claim).owner, 1);
    let old = LruClaim::from_bits(old);
    if old.lifetime != 0 {
        charge(old.owner, -1);
    }
    old.lifetime != 0
}

#[inline(always)]
fn charge(owner: u16, change: i32) {
    if let Some(counter) = counter(owner) {
        // SAFETY: the pointer is valid for the counter.
        unsafe { atomic_add(counter, change) };
    }
}

#[inline(always)]
fn slots_of(owner: u16) -> u32 {
    // SAFETY: the pointer is valid for the counter.
    counter(owner).map_or(0, |counter| unsafe { *counter }.max(0).cast_unsigned())
}

#[inline(always)]
fn counter(owner: u16) -> Option<*mut i32> {
    let owners = LRU_OWNERS.get_ptr_mut(0)?;
    // SAFETY: the pointer is valid for the row.
    let slots = unsafe { &mut (*owners).slots };
    Some(&raw mut slots[usize::from(owner) % slots.len()])
}

#[inline(always)]
fn key_of<M: Owned>(slot: &LruSlot) -> &M::Key {
    const { assert!(size_of::<M::Key>() <= size_of::<[u64; 5]>()) };
    // SAFETY: the key fits, needs no larger alignment, and is valid with any bytes.
    unsafe { &*(&raw const slot.entry).cast() }
}
