//! Tells tc that XDP has admitted and balanced a packet which it could not send (ADR 382).
//!
//! The note is kept by connection, because not every driver can attach metadata to a frame. If it
//! is lost, tc takes the packet for a repetition, which keeps its backend.

use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;

use crate::table::conntrack::Connection;

const ROWS: u32 = 4_096;

/// A connection's row and serial number, and the low half of the tick; 0 is none.
#[btf_map]
static HANDOVERS: Array<u64, { ROWS as usize }> = Array::new();

/// Leaves the note for the next packet of the connection's client.
#[inline(always)]
pub fn hand_over(conn: &Connection, now: u32) {
    if let Some(row) = HANDOVERS.get_ptr_mut(conn.entry.row % ROWS) {
        // SAFETY: the pointer is valid for the row, which is one aligned word.
        unsafe { row.write_volatile(note(conn, now)) };
    }
}

/// Removes the connection's note. Returns whether there was one, of this tick or the last: the
/// packet of an older one has been lost on its way.
#[inline(always)]
pub fn take_over(conn: &Connection, now: u32) -> bool {
    let Some(row) = HANDOVERS.get_ptr_mut(conn.entry.row % ROWS) else {
        return false;
    };
    // SAFETY: as above.
    unsafe {
        let found = row.read_volatile();
        let is_ours = found == note(conn, now) || found == note(conn, now.wrapping_sub(1));
        if is_ours {
            row.write_volatile(0);
        }
        is_ours
    }
}

#[inline(always)]
fn note(conn: &Connection, now: u32) -> u64 {
    // The row is inverted, so that no note is 0.
    u64::from(!conn.entry.row) << 32 | u64::from(conn.entry.serial) << 16 | u64::from(now as u16)
}
