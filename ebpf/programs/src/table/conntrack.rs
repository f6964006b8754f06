//! The connection table (ADR 327).
//!
//! A CPU that changes a row's state to [`CtState::BUSY`] owns the row. Only the owner adds or
//! removes the row's tuples in the index. Nothing waits for an owner.

mod index;

use skep_abi::{
    BackendKey, CT_COUNTERS, CtEntry, CtEntryFlags, CtKind, CtRow, CtState, CtStatus,
    CtStatusFlags, CtVerdict, CtWindows, Ip, Metric, PROTO_TCP, SegmentFlags, Tuple, ZONE_NODE,
    ZONE_RETIRED, is_outside, is_reserve,
};
use skep_global::global;
use skep_logic::{
    Flow, ReuseCost, TCP_SYN, advance, believe, completes_handshake, copy, exhausted_owner,
    exhausted_reserve_owner, is_closed, is_settled, is_tentative, ticks_left, track_segment,
    track_usual, verdict_stamp,
};

use self::index::{add_tuple, remove_tuple};
use crate::kernel::{atomic_add, compare_and_swap, random};
use crate::maps::{CONNTRACK, CT_COUNTS, POLICY_STATE, config, count};
use crate::table::backend::count_connection;
use crate::table::flood::note_established;
use crate::table::traffic::settle_connection;

pub use self::index::{Added, read_entry};

/// Rows that a new connection tries. With 95 % of them established, one in 500,000 finds none.
const PROBES_MAX: u32 = 256;
/// From this probe on, any connection that is not established makes room.
const PROBES_BEFORE_EVICTION: u32 = 128;
/// Probes after which an owner whose share is still used up gives up.
const PROBES_EXHAUSTED: u32 = 32;

/// A connection, as a packet of one direction has found it.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Connection {
    /// Its kind is [`CtKind::NONE`] if there is no connection.
    pub entry: CtEntry,
    pub status: CtStatus,
}

/// A share of the table, which belongs to one of [`CtRow::owners`].
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
enum Share {
    None,
    Group,
    Member,
}

/// A row of `CONNTRACK`, which all CPUs share.
#[derive(Clone, Copy)]
struct Row(*mut CtRow);

impl Row {
    #[inline(always)]
    fn at(number: u32) -> Option<Self> {
        CONNTRACK.get_ptr_mut(number).map(Self)
    }

    #[inline(always)]
    fn status(self) -> CtStatus {
        // SAFETY: the status is the row's first word.
        CtStatus::from_bits(unsafe { self.0.cast::<u64>().read_volatile() })
    }

    #[inline(always)]
    fn swap(self, old: CtStatus, new: CtStatus) -> bool {
        // SAFETY: as above.
        unsafe { compare_and_swap(self.0.cast(), old.to_bits(), new.to_bits()) }
    }

    /// Accesses the other fields.
    #[inline(always)]
    fn with<T>(self, access: impl FnOnce(&mut CtRow) -> T) -> T {
        // SAFETY: the pointer is valid for the row. The tuple, the entry and the owners change only
        // while it is busy. Each other field is a hint, which later packets correct.
        access(unsafe { &mut *self.0 })
    }
}

impl Connection {
    #[inline(always)]
    pub const fn clear(&mut self) {
        self.entry.kind = CtKind::NONE;
        self.entry.flags = CtEntryFlags::empty();
    }

    #[inline(always)]
    pub fn is(&self, kind: CtKind) -> bool {
        self.entry.kind == kind
    }

    #[inline(always)]
    pub const fn has(&self, flags: CtEntryFlags) -> bool {
        self.entry.flags.contains(flags)
    }

    #[inline(always)]
    pub const fn is_translated(&self) -> bool {
        self.entry.kind.0 >= CtKind::SERVICE.0
    }

    #[inline(always)]
    pub const fn is_reply(&self) -> bool {
        self.entry.flags.contains(CtEntryFlags::REPLY)
    }

    /// The backend of a Service's connection, which a packet with the tuple `key` has found.
    #[inline(always)]
    pub const fn backend(&self, key: &Tuple) -> BackendKey {
        let to = &self.entry.to;
        let (addr, port) = if self.is_reply() {
            (&key.src, key.src_port)
        } else {
            (&to.dst, to.dst_port)
        };
        BackendKey::new(self.entry.service, *addr, port)
    }

    /// Accesses [`CtRow::cache`] or [`CtRow::verdict`].
    #[inline(always)]
    pub fn with_row<T: Default>(&self, access: impl FnOnce(&mut CtRow) -> T) -> T {
        Row::at(self.entry.row)
            .map(|row| row.with(access))
            .unwrap_or_default()
    }

    /// [`CtRow::verdict`] without its stamp, if that is of this generation. Otherwise, other high
    /// bits are set.
    #[inline(always)]
    pub fn verdict(&self, generation: u32) -> CtVerdict {
        self.with_row(|row| row.verdict)
            .toggle_stamp(verdict_stamp(generation, self.entry.serial))
    }

    /// Reads the status of an entry that was just found. `false` if the connection is gone.
    #[inline(always)]
    pub fn reread(&mut self) -> bool {
        Row::at(self.entry.row).is_some_and(|row| {
            self.status = row.status();
            self.status.serial == self.entry.serial && self.status.state.0 > CtState::DELETED.0
        })
    }

    /// Lets a prepared connection serve one packet, without a row.
    #[inline(always)]
    pub const fn detach(&mut self, status: CtStatus) {
        self.entry.row = u32::MAX;
        self.status = status;
    }

    /// Removes the connection, unless it has changed since it was found.
    #[inline(always)]
    pub fn release(&mut self) {
        release_row(self.entry.row, self.status.to_bits());
        self.clear();
    }
}

/// The policy's generation. Read it before the tables that a verdict comes from.
#[inline(always)]
pub fn generation() -> u32 {
    POLICY_STATE.get(0).map_or(0, |state| state.generation)
}

/// The counter of a tuple's two addresses, in either order.
#[inline(always)]
fn pair(tuple: &Tuple) -> Option<*mut i32> {
    let both = tuple.src.words()[3].wrapping_add(tuple.dst.words()[3])
        ^ u32::from(tuple.proto == PROTO_TCP);
    let index = (u64::from(both).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 51) as usize % CT_COUNTERS;
    // SAFETY: the pointer is valid for the row.
    CT_COUNTS
        .get_ptr_mut(0)
        .map(|counts| unsafe { &raw mut (*counts).pairs[index] })
}

/// Whether the replies of any connection may have the addresses of this tuple, in either order.
#[inline(always)]
pub fn may_be_tracked(tuple: &Tuple) -> bool {
    // SAFETY: the pointer is valid for the counter.
    pair(tuple).is_some_and(|counter| unsafe { counter.read_volatile() } != 0)
}

/// The open connections of one of [`CtRow::owners`].
#[inline(always)]
pub fn connections_of(owner: u16) -> i32 {
    CT_COUNTS
        .get(0)
        .map_or(0, |counts| counts.owners[usize::from(owner) % CT_COUNTERS])
}

/// Finds the connection of a tuple. One that has expired is removed instead.
#[global]
pub fn find_connection(key: &Tuple, found: &mut Connection, now: u32) -> bool {
    find_connection_inline(key, found, now)
}

/// As [`find_connection`], for the deepest call chain, which has no stack for another frame.
#[inline(always)]
pub fn find_connection_inline(key: &Tuple, found: &mut Connection, now: u32) -> bool {
    if read_entry(key, &mut found.entry)
        && let (Some(row), Some(config)) = (Row::at(found.entry.row), config())
        && let status = row.status()
        && status.serial == found.entry.serial
    {
        found.status = status;
        if ticks_left(status, &config.ct_timeouts, now) >= 0 {
            return true;
        }
        found.release();
    }
    found.clear();
    false
}

/// Updates a connection for its packet. Most packets change only their sender's numbers.
#[global]
pub fn update_connection(conn: &mut Connection, flow: &Flow, now: u32) {
    const ATTEMPTS: u32 = 3;
    let Some(row) = Row::at(conn.entry.row) else {
        return;
    };
    let status = conn.status;
    let is_usual = status.state == CtState::ESTABLISHED
        && flow.tuple.proto == PROTO_TCP
        && row.with(|row| track_usual(&mut row.windows, flow, conn.is_reply()));
    if is_usual && is_settled(status, now) {
        return;
    }

    let is_segment = flow.tcp_flags != 0 || flow.data_len != 0;
    let has_windows = is_segment && !conn.has(CtEntryFlags::ONE_WAY) && !is_closed(status.state);
    let effect = if has_windows && !is_usual {
        let state = status.state.0;
        row.with(|row| note_segment(&mut row.windows, state, flow, conn.is_reply()))
    } else {
        believe(flow)
    };
    for _ in 0..ATTEMPTS {
        if try_update(conn, flow, effect, now) {
            return;
        }
    }
}

/// Records a TCP segment or an SCTP packet in the windows of a connection, whose state has this
/// number. Returns its effect.
#[global]
pub fn note_segment(
    windows: &mut CtWindows,
    state: u8,
    flow: &Flow,
    is_reply: bool,
) -> SegmentFlags {
    let effect = track_segment(windows, CtState(state), flow, is_reply);
    // SYNs are often repeated.
    if effect.is_empty() && flow.tcp_flags & TCP_SYN == 0 {
        count(Metric::CtOutOfWindow);
    }
    effect
}

/// `false` if another CPU has changed the status meanwhile.
#[global]
fn try_update(conn: &mut Connection, flow: &Flow, effect: SegmentFlags, now: u32) -> bool {
    let Some(row) = Row::at(conn.entry.row) else {
        return true;
    };
    let old = row.status();
    if old.serial != conn.entry.serial || old.state.0 <= CtState::DELETED.0 {
        return true;
    }
    let owners = row.with(|row| row.owners);
    let new = advance(old, effect, conn.entry.flags, now);
    if new.to_bits() != old.to_bits() && !row.swap(old, new) {
        return false;
    }
    conn.status = new;
    if completes_handshake(old.state, new.state)
        && conn.entry.service != 0
        && conn.entry.ifindex != 0
    {
        note_established(conn.entry.service);
    }
    let ended = old.flags.difference(new.flags);
    if ended.contains(CtStatusFlags::CHARGED) {
        charge(owners[0].into(), owners[1].into(), -1);
    }
    if ended.contains(CtStatusFlags::COUNTED) {
        count_connection(&conn.backend(&flow.tuple), -1);
    }
    true
}

/// Makes an established connection tentative, because its packet is dropped. Its ends will give up
/// without a FIN, unless their packets pass again.
#[global]
pub fn demote_connection(conn: &Connection) {
    if !conn.is(CtKind::NONE)
        && conn.status.state == CtState::ESTABLISHED
        && let Some(row) = Row::at(conn.entry.row)
    {
        row.swap(
            conn.status,
            CtStatus {
                state: CtState::UNACKNOWLEDGED,
                ..conn.status
            },
        );
    }
}

/// Frees the tuple of a UDP flow for a connection to another backend, unless the connection has
/// changed since it was found. It gets a key that no packet has, and translates late replies until
/// it expires (ADR 377). `key` is the tuple of the client's packets.
#[inline(always)]
pub fn retire_connection(key: &Tuple, conn: &mut Connection) {
    const ATTEMPTS: u8 = 4;
    if lock_for_retirement(key, conn) {
        let is_retired = (0..ATTEMPTS).any(|attempt| add_retired(conn, attempt.into()));
        finish_retirement(key, conn, is_retired);
        if !is_retired {
            conn.release();
        }
    }
    conn.clear();
}

/// The serial number stays, so replies still find the connection while it is busy.
#[global]
fn lock_for_retirement(key: &Tuple, conn: &Connection) -> bool {
    let busy = CtStatus {
        state: CtState::BUSY,
        ..conn.status
    };
    let Some(row) = Row::at(conn.entry.row) else {
        return false;
    };
    if conn.status.state.0 <= CtState::DELETED.0 || !row.swap(conn.status, busy) {
        return false;
    }

    // Another CPU may have retired it, and the key may already belong to its successor.
    let has_key = row.with(|row| row.original.zone) == key.zone;
    if !has_key {
        row.swap(busy, conn.status);
    }
    has_key
}

#[global]
fn add_retired(conn: &Connection, attempt: u32) -> bool {
    Row::at(conn.entry.row).is_some_and(|row| {
        row.with(|row| {
            row.original.zone = ZONE_RETIRED | conn.entry.row.wrapping_add(attempt) as u8;
            add_tuple(&row.original, conn.entry.row, false) == Added::Yes
        })
    })
}

#[global]
fn finish_retirement(key: &Tuple, conn: &mut Connection, is_retired: bool) {
    let Some(row) = Row::at(conn.entry.row) else {
        return;
    };
    if is_retired {
        remove_tuple(key, conn.entry.row, false);
    } else {
        row.with(|row| row.original.zone = key.zone);
    }
    // Unlike a stream, it expires soon, and may be evicted.
    conn.status.state = CtState::REPLIED;
    row.swap(row.status(), conn.status);
}

/// Takes a row for a new connection, and fills it from `new`, whose verdict has no stamp yet.
/// [`commit`] or [`abandon`] must follow. `cursor` is where this CPU goes on searching.
#[global]
pub fn claim(new: &CtRow, conn: &mut Connection, cursor: &mut u32, generation: u32) -> bool {
    let mut probes = (0..PROBES_MAX).map(|probe| probe_row(new, conn, cursor, generation, probe));
    probes.find(|added| *added != Added::Taken) == Some(Added::Yes)
}

#[global]
fn probe_row(
    new: &CtRow,
    conn: &mut Connection,
    cursor: &mut u32,
    generation: u32,
    probe: u32,
) -> Added {
    // Free rows lie in long runs, and so do rows in use.
    let next = if probe == 0 {
        cursor.wrapping_add(1)
    } else {
        random()
    };
    *cursor = config()
        .and_then(|config| next.checked_rem(config.ct_rows))
        .unwrap_or(0);

    let exhausted = exhausted_share(new);
    let is_free = Row::at(*cursor).is_some_and(|row| row.status().state == CtState::FREE);
    if !is_free && !collect_row(*cursor, new.status.seen) {
        evict_tentative(*cursor, new, probe, exhausted);
    }

    if exhausted == Share::None && take_row(*cursor, new, conn, generation) {
        Added::Yes
    } else if exhausted != Share::None && probe >= PROBES_EXHAUSTED {
        Added::NoRoom
    } else {
        Added::Taken
    }
}

/// Whether the owners of a new connection have not used up their shares outside the reserve.
#[inline(always)]
pub fn has_room(new: &CtRow) -> bool {
    !is_reserve(new.owners[0]) && exhausted_share(new) == Share::None
}

/// The share that the owners of a new connection have used up.
#[global]
fn exhausted_share(new: &CtRow) -> Share {
    let (Some(counts), Some(config)) = (CT_COUNTS.get(0), config()) else {
        return Share::Group;
    };
    let owned = new
        .owners
        .map(|owner| counts.owners[usize::from(owner) % CT_COUNTERS]);
    let group = new.owners[0];
    let reserved = counts.reserved();
    let exhausted = if is_reserve(group) {
        exhausted_reserve_owner(owned, is_outside(group), reserved, config.ct_capacity)
    } else {
        exhausted_owner(
            owned,
            counts.charged.wrapping_sub(reserved),
            config.ct_capacity,
        )
    };
    match exhausted {
        None => Share::None,
        Some(0) => Share::Group,
        Some(_) => Share::Member,
    }
}

/// Removes the connection in a row if it is not established, and has to yield to `new`.
#[global]
fn evict_tentative(number: u32, new: &CtRow, probe: u32, exhausted: Share) {
    let Some(row) = Row::at(number) else { return };
    let status = row.status();

    // An owner without room replaces only its own connections.
    let yields = match exhausted {
        Share::None => probe >= PROBES_BEFORE_EVICTION,
        Share::Group => row.with(|row| row.owners[0]) == new.owners[0],
        Share::Member => row.with(|row| row.owners[1]) == new.owners[1],
    };
    if yields && is_tentative(status.state) && release_row(number, status.to_bits()) {
        count(Metric::CtEvicted);
    }
}

#[global]
fn take_row(number: u32, new: &CtRow, conn: &mut Connection, generation: u32) -> bool {
    let Some(row) = Row::at(number) else {
        return false;
    };
    let free = row.status();
    conn.status = CtStatus {
        serial: free.serial,
        state: CtState::BUSY,
        ..new.status
    };
    if free.state != CtState::FREE || !row.swap(free, conn.status) {
        return false;
    }
    conn.entry.row = number;
    conn.entry.serial = free.serial;
    let verdict = new
        .verdict
        .toggle_stamp(verdict_stamp(generation, free.serial));
    row.with(|row| {
        row.original.set(&new.original);
        row.verdict = verdict;
        row.cache = new.cache;
        copy(&mut row.windows, &new.windows);
        row.extra = new.extra;
        row.owners = new.owners;
        copy(&mut row.entry, &conn.entry);
    });
    account(&conn.entry, new.status.flags, 1);
    true
}

/// Changes the translated source address of a connection that is claimed, and has no key yet.
#[global]
pub fn set_source(conn: &mut Connection, addr: &Ip) {
    let to = &mut conn.entry.to;
    let Some(old) = pair(to) else { return };
    copy(&mut to.src, addr);

    // The claim has counted the connection for its former addresses.
    if let Some(new) = pair(to) {
        // SAFETY: both pointers are valid.
        unsafe {
            atomic_add(new, 1);
            atomic_add(old, -1);
        }
    }
}

/// Adds the key for replies, which reserves the source port of `conn`.
#[global]
pub fn reserve(conn: &Connection) -> Added {
    conn.with_row(|row| row.entry.to.set(&conn.entry.to));
    add_tuple(&conn.entry.to.reversed(), conn.entry.row, true)
}

/// Completes a connection whose port is reserved. On failure, it is abandoned.
#[inline(always)]
pub fn commit(new: &CtRow, conn: &mut Connection) -> Added {
    let result = add_tuple(&new.original, conn.entry.row, false);
    if result != Added::Yes {
        delete_reply(&conn.entry);
        abandon(conn);
    } else if let Some(row) = Row::at(conn.entry.row) {
        conn.status.state = new.status.state;
        row.swap(row.status(), conn.status);
    }
    result
}

/// Frees a row that was claimed, and has no key.
#[inline(always)]
pub fn abandon(conn: &mut Connection) {
    free_row(&conn.entry);
    conn.clear();
}

/// Removes the connection in a row if it has expired, if it is closed and its room is needed,
/// or if it belongs to a host firewall that is off.
#[global]
pub fn collect_row(number: u32, now: u32) -> bool {
    let (Some(row), Some(config)) = (Row::at(number), config()) else {
        return false;
    };
    let status = row.status();
    let is_garbage = status.state != CtState::FREE
        && (ticks_left(status, &config.ct_timeouts, now) < 0
            || (is_closed(status.state) && is_crowded_out(status.to_bits(), now))
            || (config.node_policy().is_empty() && row.with(|row| row.original.zone) == ZONE_NODE));
    is_garbage && release_row(number, status.to_bits())
}

/// Whether the table is too full to keep a closed connection with this status.
#[global]
fn is_crowded_out(status: u64, now: u32) -> bool {
    let (Some(counts), Some(config)) = (CT_COUNTS.get(0), config()) else {
        return false;
    };
    let used = counts.used as u32;
    if !ReuseCost::of(CtStatus::from_bits(status), now, false).is_early() {
        return used > config.ct_capacity / 2;
    }

    // Without its entry, the port would look free while the server is still in `TIME_WAIT`.
    let is_nearly_full = used > config.ct_capacity - config.ct_capacity / 8;
    if is_nearly_full {
        count(Metric::TimeWaitEvicted);
    }
    is_nearly_full
}

/// Removes the connection in a row if it has an address, before or after translation. `false` if
/// the connection has changed meanwhile.
#[global]
pub fn release_by_address(number: u32, addr: &Ip) -> bool {
    let Some(row) = Row::at(number) else {
        return true;
    };
    let status = row.status();
    let has_address = |row: &mut CtRow| {
        row.original.src == *addr || row.original.dst == *addr || row.entry.to.dst == *addr
    };
    status.state == CtState::FREE || !row.with(has_address) || release_row(number, status.to_bits())
}

/// Removes the connection in a row, if that still has this status.
#[global]
fn release_row(number: u32, status: u64) -> bool {
    let (Some(row), status) = (Row::at(number), CtStatus::from_bits(status)) else {
        return false;
    };
    let busy = CtStatus {
        serial: status.serial.wrapping_add(1),
        state: CtState::BUSY,
        ..status
    };
    if status.state.0 <= CtState::BUSY.0 || !row.swap(status, busy) {
        return false;
    }
    row.with(|row| {
        remove_tuple(&row.original, number, false);
        delete_reply(&row.entry);
        if row.entry.flags.contains(CtEntryFlags::METERED) {
            settle_connection(number);
        }
        free_row(&row.entry);
    });
    true
}

#[global]
fn delete_reply(entry: &CtEntry) {
    if entry.kind != CtKind::DSR {
        remove_tuple(&entry.to.reversed(), entry.row, true);
    }
}

#[inline(always)]
fn free_row(entry: &CtEntry) {
    let Some(row) = Row::at(entry.row) else {
        return;
    };
    let busy = row.status();
    account(entry, busy.flags, -1);
    row.swap(
        busy,
        CtStatus {
            serial: busy.serial.wrapping_add(1),
            ..CtStatus::default()
        },
    );
}

/// Adds a connection to all counters, or subtracts it. `flags` are those of its status.
#[global]
fn account(entry: &CtEntry, flags: CtStatusFlags, change: i32) {
    let (Some(row), Some(counts), Some(pair)) = (
        Row::at(entry.row),
        CT_COUNTS.get_ptr_mut(0),
        pair(&entry.to),
    ) else {
        return;
    };
    // SAFETY: both pointers are valid.
    unsafe {
        atomic_add(&raw mut (*counts).used, change);
        atomic_add(pair, change);
    }
    if flags.contains(CtStatusFlags::CHARGED) {
        row.with(|row| charge(row.owners[0].into(), row.owners[1].into(), change));
    }
    if flags.contains(CtStatusFlags::COUNTED) {
        count_connection(
            &BackendKey::new(entry.service, entry.to.dst, entry.to.dst_port),
            change,
        );
    }
}

#[inline(always)]
fn charge(group: usize, member: usize, change: i32) {
    let Some(counts) = CT_COUNTS.get_ptr_mut(0) else {
        return;
    };
    // SAFETY: the pointer is valid for the row.
    unsafe {
        atomic_add(&raw mut (*counts).charged, change);
        atomic_add(&raw mut (*counts).owners[group % CT_COUNTERS], change);
        atomic_add(&raw mut (*counts).owners[member % CT_COUNTERS], change);
    }
}
