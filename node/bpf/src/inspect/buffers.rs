//! Measures the ring buffers, and the queue of fragments that arrived out of order.

use std::io;
use std::os::fd::AsFd as _;

use aya::maps::MapData;
use aya::programs::loaded_programs;
use skep_abi::{LruMap, MAPS, MapKind, MapSpec};

use crate::error::{Context as _, Error};
use crate::inspect::Inspector;
use crate::kernel::mapped::MappedRows;
use crate::kernel::sys;

/// This map is not pinned, so it is found through a program.
const FRAGMENT_QUEUE: &str = "FRAGMENT_QUEUE";

impl Inspector {
    /// How full each buffer is, from 0 to 1, by the name of its map. This consumes no entries.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn buffer_pressure(&self) -> Result<Vec<(&'static str, f64)>, Error> {
        let rings = MAPS.iter().filter(|spec| spec.kind == MapKind::RingBuf);
        let program = self
            .programs()?
            .into_iter()
            .find(|row| row.name == "host_ingress");
        let [_, slots] = self.config()?.lru_slots[LruMap::FragmentQueue as usize];
        let fragments = program
            .and_then(|row| find_map(row.id, FRAGMENT_QUEUE))
            .map(|map| {
                hash_pressure(&map, slots)
                    .map(|used| (FRAGMENT_QUEUE, used))
                    .context(|| format!("list map {FRAGMENT_QUEUE}"))
            });
        rings
            .map(|spec| Ok((spec.name, self.ring_pressure(spec)?)))
            .chain(fragments)
            .collect()
    }

    /// A ring's first page has the consumer's position, and its second page the producer's.
    fn ring_pressure(&self, spec: &MapSpec) -> Result<f64, Error> {
        // SAFETY: the call takes no pointer.
        let words_per_page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u32 / 8;
        let map = self.maps.raw(spec);
        let words = MappedRows::<u64>::new(map.as_fd(), spec.name, words_per_page + 1, false)?;
        let [produced, consumed] = [words_per_page, 0].map(|at| words.get(at).unwrap_or(0));
        Ok(produced.saturating_sub(consumed) as f64 / f64::from(spec.entries))
    }
}

/// `None` if the program has just been replaced.
fn find_map(program_id: u32, name: &str) -> Option<MapData> {
    let ids = loaded_programs()
        .flatten()
        .find(|program| program.id() == program_id)?
        .map_ids()
        .ok()??;
    let mut maps = ids.into_iter().filter_map(|id| MapData::from_id(id).ok());
    maps.find(|map| map.info().is_ok_and(|info| info.name() == name.as_bytes()))
}

fn hash_pressure(map: &MapData, slots: u32) -> io::Result<f64> {
    let entries = sys::keys(map.fd().as_fd())?.len() as f64;
    Ok((entries / f64::from(slots.max(1))).min(1.0))
}
