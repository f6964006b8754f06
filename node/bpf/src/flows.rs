//! Garbage collection of connection tracking entries, in batches.

use std::collections::{HashMap, HashSet};

use skep_abi::{Ct, CtKey, NAT_ENDED, NAT_FORWARD, NatFlow, PROTO_TCP};
use skep_logic::is_expired;

use crate::sys::Cursor;
use crate::{Datapath, Error, Inspector, RemovedBackend};

/// Position in `CT`.
#[derive(Debug, Default)]
pub struct Sweep {
    cursor: Option<Cursor>,
    /// Number of entries by owner, to correct the counts that programs keep without locks.
    shares: HashMap<u32, u32>,
}

/// Result of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Entries that were checked.
    pub seen: usize,
    /// Entries that were deleted.
    pub deleted: usize,
    /// Whether the end of the table was reached. The next batch starts again.
    pub finished: bool,
}

impl Datapath {
    /// Checks about `most` flows and deletes those that have timed out. `CT_CACHE` needs no
    /// cleanup, because new flows replace old ones.
    ///
    /// # Errors
    /// A map cannot be read or written. The next call starts again.
    pub fn sweep_flows(&self, sweep: &mut Sweep, most: usize) -> Result<Swept, Error> {
        let mut round = Swept::default();
        let outcome = self.sweep_round(sweep, most, &mut round);
        if outcome.is_err() || round.finished {
            *sweep = Sweep::default();
        }
        outcome.map(|()| round)
    }

    fn sweep_round(&self, sweep: &mut Sweep, most: usize, round: &mut Swept) -> Result<(), Error> {
        let inspector = self.inspect();
        let (table, now_s) = (&inspector.maps.ct, now_s());
        while round.seen < most && !round.finished {
            let (entries, last) = table.next_batch(&mut sweep.cursor)?;
            round.seen += entries.len();
            round.finished = last;
            for (key, ct) in entries {
                if self.is_dead(&key, &ct, now_s)? {
                    table.delete(&key)?;
                    round.deleted += 1;
                } else {
                    *sweep.shares.entry(ct.owner).or_default() += 1;
                }
            }
        }
        if round.finished {
            let shares = &inspector.maps.ct_share;
            for (owner, held) in shares.dump()? {
                let counted = sweep.shares.get(&owner).copied().unwrap_or(0);
                if held != counted {
                    shares.put(&owner, &counted)?;
                }
            }
        }
        Ok(())
    }

    /// Reads the entry again, because a packet may have updated it since the batch was read.
    fn is_dead(&self, key: &CtKey, ct: &Ct, now_s: u32) -> Result<bool, Error> {
        if !is_expired(key.proto, ct, now_s) {
            return Ok(false);
        }
        let held = self.inspect().maps.ct.get(key)?;
        Ok(held.is_some_and(|held| is_expired(key.proto, &held, now_s)))
    }
}

impl Inspector {
    /// Ends TCP connections to removed backends, for clients whose sockets the hooks do not see.
    /// Their next packet gets a RST. UDP flows get another backend without this. Returns how many
    /// were ended.
    ///
    /// # Errors
    /// The map cannot be read or written.
    pub fn end_stale_flows(&self, gone: &HashSet<RemovedBackend>) -> Result<usize, Error> {
        if gone.iter().all(|one| one.proto != PROTO_TCP) {
            return Ok(0);
        }
        let mut stale = self.maps.nat.dump()?;
        stale.retain(|(key, flow)| {
            let NatFlow { service, dst: addr, dst_port: port, .. } = *flow;
            let lost = RemovedBackend { service, addr, port, proto: key.proto };
            key.dir == NAT_FORWARD && key.proto == PROTO_TCP && gone.contains(&lost)
        });
        for (key, flow) in &stale {
            self.maps.nat.put(key, &NatFlow { row: NAT_ENDED, ..*flow })?;
        }
        Ok(stale.len())
    }
}

/// Seconds of the clock that programs use.
pub(crate) fn now_s() -> u32 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the buffer is a valid timespec, which the call fills.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    time.tv_sec as u32
}
