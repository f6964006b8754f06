//! Maps with typed elements.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aya::Pod;
use skep_abi::MapSpec;
use skep_tables::Full;

use crate::error::Context as _;
use crate::mapped::MappedRows;
use crate::{Error, sys};

/// Elements per call when a whole map is read.
const BATCH: usize = 4096;

/// A map with keys `K` and values `V`.
#[derive(Debug)]
pub(crate) struct Table<K, V> {
    fd: OwnedFd,
    spec: MapSpec,
    /// `GENERATIONS`, if programs cache decisions that depend on this map.
    generations: Option<Arc<MappedRows<u64>>>,
    types: PhantomData<(K, V)>,
}

impl<K: Pod + Default, V: Pod + Default> Table<K, V> {
    /// The descriptor's map must have the layout of `spec`.
    pub(crate) fn new(fd: OwnedFd, spec: MapSpec) -> Self {
        assert!(size_of::<K>() == spec.key_size as usize, "the key type matches the spec");
        assert!(size_of::<V>() == spec.value_size as usize, "the value type matches the spec");
        Self { fd, spec, generations: None, types: PhantomData }
    }

    /// Makes each write end all entries of the programs' flow caches.
    pub(crate) fn cached(self, generations: &Arc<MappedRows<u64>>) -> Self {
        Self { generations: Some(Arc::clone(generations)), ..self }
    }

    /// Passes on the result of a write. A batch that failed may be partly written.
    fn written<T>(&self, result: T) -> T {
        if let Some(generations) = &self.generations {
            generations.word(0).fetch_add(1, Ordering::SeqCst);
        }
        result
    }

    pub(crate) fn info(&self) -> Result<sys::MapInfo, Error> {
        sys::info(self.fd.as_fd()).context(|| format!("inspect map {}", self.spec.name))
    }

    pub(crate) fn get(&self, key: &K) -> Result<Option<V>, Error> {
        let mut value = V::default();
        // SAFETY: `V` is plain old data with the map's value size, and any bytes are a valid value.
        let bytes = unsafe { std::slice::from_raw_parts_mut(std::ptr::from_mut(&mut value).cast(), size_of::<V>()) };
        let found = sys::lookup(self.fd.as_fd(), key, bytes).context(|| self.what("read"))?;
        Ok(found.then_some(value))
    }

    pub(crate) fn put(&self, key: &K, value: &V) -> Result<(), Error> {
        self.written(sys::update(self.fd.as_fd(), key, value)).or_else(|error| self.refused(error))
    }

    pub(crate) fn delete(&self, key: &K) -> Result<bool, Error> {
        self.written(sys::delete(self.fd.as_fd(), key)).context(|| self.what("delete from"))
    }

    pub(crate) fn put_all(&self, elements: &[(K, V)]) -> Result<(), Error> {
        let (keys, values): (Vec<K>, Vec<V>) = elements.iter().copied().unzip();
        self.written(sys::update_batch(self.fd.as_fd(), &keys, &values)).or_else(|error| self.refused(error))
    }

    pub(crate) fn delete_all(&self, keys: &[K]) -> Result<(), Error> {
        self.written(sys::delete_batch(self.fd.as_fd(), keys)).context(|| self.what("delete from"))
    }

    /// Reads all elements. If the map changes meanwhile, each element is from a different moment.
    pub(crate) fn dump(&self) -> Result<Vec<(K, V)>, Error> {
        let mut elements = Vec::new();
        let mut cursor = None;
        loop {
            let (batch, last) = self.next_batch(&mut cursor)?;
            elements.extend(batch);
            if last {
                return Ok(elements);
            }
        }
    }

    /// Reads the next batch. Also returns whether it was the last.
    pub(crate) fn next_batch(&self, cursor: &mut Option<sys::Cursor>) -> Result<(Vec<(K, V)>, bool), Error> {
        let before = *cursor;
        let mut len = BATCH;
        loop {
            let (mut keys, mut values) = (vec![K::default(); len], vec![V::default(); len]);
            match sys::lookup_batch(self.fd.as_fd(), cursor, &mut keys, &mut values) {
                Ok((count, last)) => return Ok((keys.into_iter().zip(values).take(count).collect(), last)),
                // One bucket of the hash has more elements than a batch.
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && len < 64 * BATCH => {
                    (*cursor, len) = (before, len * 2);
                }
                Err(error) => return Err(io_error(error, self.what("list"))),
            }
        }
    }

    /// The error of a full map is `E2BIG` for a hash and `ENOSPC` for a trie.
    fn refused(&self, error: io::Error) -> Result<(), Error> {
        if !matches!(error.raw_os_error(), Some(libc::E2BIG | libc::ENOSPC)) {
            return Err(error).context(|| self.what("write"));
        }
        let capacity = self.info()?.max_entries;
        Err(Full { map: self.spec.name, capacity, needed: capacity.saturating_add(1) }.into())
    }

    /// Copies all elements into another map with the same layout.
    pub(crate) fn copy_to(&self, map: OwnedFd) -> Result<(), Error> {
        Self::new(map, self.spec).put_all(&self.dump()?)
    }

    fn what(&self, verb: &str) -> String {
        format!("{verb} map {}", self.spec.name)
    }
}

/// Elements per call when a per-CPU hash is read.
const BATCH_PER_CPU: usize = 512;

impl<K: Pod + Default, V: Pod + Default> Table<K, V> {
    /// Reads all elements of a per-CPU hash, with the values of all CPUs.
    pub(crate) fn dump_per_cpu(&self) -> Result<Vec<(K, Vec<V>)>, Error> {
        assert!(size_of::<V>().is_multiple_of(8), "the kernel pads per-CPU values to 8 bytes");
        let cpus = possible_cpus()?;
        let (mut elements, mut cursor, mut len) = (Vec::new(), None, BATCH_PER_CPU);
        loop {
            let before = cursor;
            let (mut keys, mut values) = (vec![K::default(); len], vec![V::default(); len * cpus]);
            match sys::lookup_batch_per_cpu(self.fd.as_fd(), &mut cursor, &mut keys, &mut values, cpus) {
                Ok((count, last)) => {
                    let values = values.chunks(cpus).map(<[V]>::to_vec);
                    elements.extend(keys.into_iter().zip(values).take(count));
                    if last {
                        return Ok(elements);
                    }
                }
                // One bucket of the hash has more elements than a batch.
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && len < 64 * BATCH_PER_CPU => {
                    (cursor, len) = (before, len * 2);
                }
                Err(error) => return Err(io_error(error, self.what("list"))),
            }
        }
    }
}

/// Number of possible CPUs.
pub(crate) fn possible_cpus() -> Result<usize, Error> {
    aya::util::nr_cpus().map_err(|(path, source)| Error::Sys { what: format!("read {path}"), source })
}

impl<V: Pod + Default> Table<u32, V> {
    /// The values of all CPUs for one row of a per-CPU array.
    pub(crate) fn per_cpu(&self, row: u32, cpus: usize) -> Result<Vec<V>, Error> {
        assert!(size_of::<V>().is_multiple_of(8), "the kernel pads per-CPU values to 8 bytes");
        let mut values = vec![V::default(); cpus];
        // SAFETY: the vector is plain old data, and has one padded value for each possible CPU, as
        // the kernel writes them.
        let bytes = unsafe { std::slice::from_raw_parts_mut(values.as_mut_ptr().cast(), cpus * size_of::<V>()) };
        sys::lookup(self.fd.as_fd(), &row, bytes).context(|| self.what("read"))?;
        Ok(values)
    }
}

fn io_error(source: io::Error, what: String) -> Error {
    Error::Sys { what, source }
}
