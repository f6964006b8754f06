//! Maps of any layout, with keys and values as bytes.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use skep_abi::{F_MMAPABLE, MapKind, MapSpec};
use skep_tables::{Full, MapDump, RawEntry};

use crate::error::{Context as _, Error};
use crate::kernel::mapped::MappedRows;
use crate::kernel::pin::Pins;
use crate::kernel::sys;

/// An open map.
#[derive(Debug)]
pub(crate) struct RawMap {
    fd: OwnedFd,
    pub(crate) spec: MapSpec,
    /// `WRITES`, if programs read the map while its entries are replaced, or cache them.
    writes: Option<Arc<MappedRows<u64>>>,
}

impl RawMap {
    /// The descriptor's map must have the layout of `spec`.
    pub(crate) fn new(fd: OwnedFd, spec: &MapSpec) -> Self {
        Self {
            fd,
            spec: *spec,
            writes: None,
        }
    }

    /// Opens a pinned map, after a check of its layout.
    pub(crate) fn open(pins: &Pins, spec: &MapSpec) -> Result<Self, Error> {
        Ok(Self::new(pins.require_map(spec)?, spec))
    }

    /// Announces each write in `WRITES`, so that programs repeat the lookups that it makes miss,
    /// and those whose results they have cached.
    pub(crate) fn announce_in(&mut self, writes: &Arc<MappedRows<u64>>) {
        self.writes = Some(Arc::clone(writes));
    }

    /// The map's size in entries.
    pub(crate) fn capacity(&self) -> Result<u32, Error> {
        let info: sys::MapInfo = sys::info(self.as_fd()).context(|| self.what("inspect"))?;
        Ok(info.max_entries)
    }

    /// The kernel's ID of the map.
    pub(crate) fn id(&self) -> Result<u32, Error> {
        let info: sys::MapInfo = sys::info(self.as_fd()).context(|| self.what("inspect"))?;
        Ok(info.id)
    }

    /// The number of values for each key, and the distance between them in bytes.
    pub(crate) fn value_layout(&self) -> Result<(usize, usize), Error> {
        let size = self.spec.value_size as usize;
        if self.spec.kind.is_per_cpu() {
            // The kernel pads each CPU's value to 8 bytes.
            Ok((possible_cpus()?, size.next_multiple_of(8)))
        } else {
            Ok((1, size))
        }
    }

    /// Whether a lookup of this key finds an entry.
    pub(crate) fn contains(&self, key: &[u8]) -> Result<bool, Error> {
        assert_eq!(
            key.len(),
            self.spec.key_size as usize,
            "the key is one of this map"
        );
        let (count, stride) = self.value_layout()?;
        sys::lookup(self.as_fd(), key, &mut vec![0; count * stride]).context(|| self.what("read"))
    }

    /// Passes each key and its values to `each`, in constant memory.
    pub(crate) fn visit(&self, each: impl FnMut(&[u8], &[u8])) -> Result<(), Error> {
        let (count, stride) = self.value_layout()?;
        sys::visit_bytes(self.as_fd(), count * stride, each).context(|| self.what("list"))
    }

    /// The number of entries.
    pub(crate) fn count(&self) -> Result<usize, Error> {
        let mut count = 0;
        self.visit(|_, _| count += 1)?;
        Ok(count)
    }

    /// Reads all entries.
    pub(crate) fn dump(&self) -> Result<MapDump, Error> {
        let mut entries = Vec::new();
        self.visit(|key, value| {
            entries.push(RawEntry {
                key: key.to_vec(),
                value: value.to_vec(),
            });
        })?;
        Ok(MapDump {
            capacity: self.capacity()?,
            entries,
        })
    }

    /// Writes entries. Each is replaced atomically.
    pub(crate) fn put_entries(&self, entries: &[RawEntry]) -> Result<(), Error> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for entry in entries {
            keys.extend_from_slice(&entry.key);
            values.extend_from_slice(&entry.value);
        }
        self.put_bytes(&keys, &values)
    }

    /// Writes entries whose keys, and whose values, follow each other without gaps.
    pub(super) fn put_bytes(&self, keys: &[u8], values: &[u8]) -> Result<(), Error> {
        let count = keys.len() / self.spec.key_size as usize;
        let (copies, stride) = self.value_layout()?;
        assert_eq!(
            values.len(),
            count * copies * stride,
            "each key has its values"
        );

        if count == 0 {
            return Ok(());
        }

        self.announced(|| sys::update_batch(self.as_fd(), count, keys, values))
            .or_else(|error| self.refused(error))
    }

    /// Makes a change, and announces it in `WRITES` if programs need to know.
    pub(super) fn announced<T>(&self, write: impl FnOnce() -> T) -> T {
        let announce = |change| {
            if let Some(writes) = &self.writes {
                writes.word(0, 0).fetch_add(change, Ordering::SeqCst);
            }
        };

        // The high half counts the writes that have begun, and the low half those in progress.
        announce(1 << 32 | 1);
        let written = write();
        announce(1_u64.wrapping_neg());
        written
    }

    /// Deletes an entry; `false` if it does not exist.
    pub(crate) fn delete(&self, key: &[u8]) -> Result<bool, Error> {
        assert_eq!(
            key.len(),
            self.spec.key_size as usize,
            "the key is one of this map"
        );
        self.announced(|| sys::delete(self.as_fd(), key))
            .context(|| self.what("delete from"))
    }

    /// Deletes all entries, or zeroes those of an array. A ring buffer stays as it is.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        if self.spec.kind == MapKind::RingBuf {
            return Ok(());
        }
        let is_array = matches!(self.spec.kind, MapKind::Array | MapKind::PerCpuArray);
        let (copies, stride) = self.value_layout()?;
        let zero = vec![0; copies * stride];
        let mut keys = Vec::new();
        self.visit(|key, value| {
            if !is_array || value != zero {
                keys.push(key.to_vec());
            }
        })?;

        keys.iter().try_for_each(|key| match is_array {
            true => self.put_bytes(key, &zero),
            false => self.delete(key).map(drop),
        })
    }

    /// Copies all entries into an empty map that has the same layout, and is at least as large.
    pub(crate) fn copy_to(&self, other: &Self) -> Result<(), Error> {
        // Such arrays are large, and memory is much faster to copy than batches of entries.
        if self.spec.flags & F_MMAPABLE != 0 {
            let words = self.capacity()? * self.spec.value_size.div_ceil(8);
            let from = MappedRows::<u64>::new(self.as_fd(), self.spec.name, words, false)?;
            let mut to = MappedRows::new(other.as_fd(), other.spec.name, words, true)?;
            to.copy_from(&from);
            return Ok(());
        }

        let mut keys = Vec::new();
        let mut values = Vec::new();
        self.visit(|key, value| {
            keys.extend_from_slice(key);
            values.extend_from_slice(value);
        })?;
        other.put_bytes(&keys, &values)
    }

    /// Turns the error of a write into [`Error::Full`] if the map has no room.
    fn refused(&self, error: io::Error) -> Result<(), Error> {
        // A full hash returns `E2BIG`, and a full trie `ENOSPC`.
        if !matches!(error.raw_os_error(), Some(libc::E2BIG | libc::ENOSPC)) {
            return Err(error).context(|| self.what("write"));
        }
        let capacity = self.capacity()?;
        Err(Error::Full(Full {
            map: self.spec.name,
            capacity,
            needed: capacity.saturating_add(1),
        }))
    }

    /// An operation on this map, for an error message.
    pub(super) fn what(&self, verb: &str) -> String {
        format!("{verb} map {}", self.spec.name)
    }
}

impl AsFd for RawMap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Number of possible CPUs.
pub(crate) fn possible_cpus() -> Result<usize, Error> {
    let cpus = aya::util::nr_cpus().map_err(|(path, source)| Error::Sys {
        what: format!("read {path}"),
        source,
    })?;
    Ok(cpus.get() as usize)
}
