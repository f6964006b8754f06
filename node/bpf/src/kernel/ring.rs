//! Ring buffers, through which programs send records to user space.

use aya::Pod;
use aya::maps::{Map, MapData, RingBuf};
use skep_abi::MapSpec;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::{Context as _, Error};
use crate::kernel::pin::Pins;

/// Opens a pinned ring buffer. There must be only one reader.
pub(crate) fn open_ring(pins: &Pins, spec: &MapSpec) -> Result<RingBuf<MapData>, Error> {
    let what = || format!("open ring buffer {}", spec.name);
    let data = MapData::from_fd(pins.require_map(spec)?)
        .map_err(std::io::Error::other)
        .context(what)?;
    RingBuf::try_from(Map::RingBuf(data))
        .map_err(std::io::Error::other)
        .context(what)
}

/// Opens a ring buffer whose programs wake the reader. Needs a Tokio runtime with I/O.
pub(crate) fn watch_ring(pins: &Pins, spec: &MapSpec) -> Result<AsyncFd<RingBuf<MapData>>, Error> {
    let ring = open_ring(pins, spec)?;
    // SAFETY: the ring owns its descriptor and keeps it until the registration is dropped.
    unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }
        .map_err(|error| error.into_parts().1)
        .context(|| format!("watch ring buffer {}", spec.name))
}

/// The next record, if there is one.
pub(crate) fn next_item<T: Pod>(ring: &mut RingBuf<MapData>) -> Option<T> {
    let item = ring.next().filter(|item| item.len() >= size_of::<T>())?;
    // SAFETY: the length was checked, and any bytes are a valid value.
    Some(unsafe { item.as_ptr().cast::<T>().read_unaligned() })
}
