//! Growth of full maps.
//!
//! Only maps that the daemon alone writes can grow, because the copy must be complete. Other maps,
//! like those of flows, evict old entries instead.

use std::os::fd::{AsFd as _, BorrowedFd};

use aya::Pod;
use skep_abi::{
    BACKENDS, BLOCKS, Backend, IDENTITIES, IPCACHE, MAGLEV, MAPS, MaglevRow, MapSpec, NAMES, POLICY, SOURCES, SVC,
};
use skep_datapath::Full;

use crate::error::Context as _;
use crate::inspect::Inspector;
use crate::mapped::MappedRows;
use crate::pin::Pins;
use crate::{Error, sys};

/// Creates a copy of the map with at least twice its size, and pins it in its place. Nobody may
/// write to the old map meanwhile. Entries keep their index, so that programs may use old and new
/// maps side by side. Returns the new size.
///
/// # Errors
/// The map cannot grow, or the kernel has no memory. The old map stays.
pub(crate) fn replace(pins: &Pins, inspector: &Inspector, full: Full) -> Result<u32, Error> {
    let maps = &inspector.maps;
    let Some(spec) = MAPS.iter().find(|spec| spec.name == full.map) else { return Err(full.into()) };
    // With room to spare, or the next change would load all programs again.
    let entries = full.capacity.saturating_mul(2).max(full.needed.saturating_add(full.needed / 2));
    let what = || format!("make map {} larger, from {} to {entries} entries", spec.name, full.capacity);
    let map = sys::map_create(spec, entries).context(what)?;
    let copy = map.try_clone().context(what)?;
    match *spec {
        SVC => maps.services.copy_to(copy)?,
        SOURCES => maps.sources.copy_to(copy)?,
        IPCACHE => maps.ipcache.copy_to(copy)?,
        NAMES => maps.names.copy_to(copy)?,
        IDENTITIES => maps.identities.copy_to(copy)?,
        BLOCKS => maps.blocks.copy_to(copy)?,
        POLICY => maps.policy.copy_to(copy)?,
        BACKENDS => copy_rows::<Backend>(pins, spec, map.as_fd(), entries)?,
        MAGLEV => copy_rows::<MaglevRow>(pins, spec, map.as_fd(), entries)?,
        _ => return Err(full.into()),
    }
    pins.replace_map(spec, map.as_fd())?;
    Ok(entries)
}

fn copy_rows<T: Pod>(pins: &Pins, spec: &MapSpec, into: BorrowedFd<'_>, entries: u32) -> Result<(), Error> {
    let rows = MappedRows::<T>::open(pins, spec, false)?.load(u32::MAX);
    MappedRows::new(into, spec, entries, true)?.store(0, &rows);
    Ok(())
}
