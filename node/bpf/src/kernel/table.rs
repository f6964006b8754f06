//! Maps with typed elements.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aya::Pod;
use skep_abi::{MapSpec, Sealed};
use skep_tables::Full;

use crate::error::{Context as _, Error};
use crate::kernel::mapped::MappedRows;
use crate::kernel::sys;

/// Elements per call when a whole map is read.
const BATCH: usize = 4096;

/// A map with keys `K` and values `V`. Seals are added and removed here (ADR 328).
#[derive(Debug)]
pub(crate) struct Table<K, V> {
    fd: OwnedFd,
    spec: MapSpec,
    /// `WRITES`, if programs read the map while its entries are replaced.
    writes: Option<Arc<MappedRows<u64>>>,
    types: PhantomData<(K, V)>,
}

impl<K: Pod + Default, V: Pod + Default> Table<K, V> {
    /// The descriptor's map must have the layout of `spec`.
    pub(crate) fn new(fd: OwnedFd, spec: MapSpec) -> Self {
        assert!(
            size_of::<K>() == spec.key_size as usize,
            "the key type matches the spec"
        );
        let value_size = if spec.is_sealed {
            size_of::<Sealed<V>>()
        } else {
            size_of::<V>()
        };
        assert!(
            value_size == spec.value_size as usize,
            "the value type matches the spec"
        );
        Self {
            fd,
            spec,
            writes: None,
            types: PhantomData,
        }
    }

    /// Announces each write in `WRITES`, so that programs repeat the lookups that it makes miss.
    pub(crate) fn announced(self, writes: &Arc<MappedRows<u64>>) -> Self {
        Self {
            writes: Some(Arc::clone(writes)),
            ..self
        }
    }

    pub(crate) fn info(&self) -> Result<sys::MapInfo, Error> {
        sys::info(self.fd.as_fd()).context(|| format!("inspect map {}", self.spec.name))
    }

    pub(crate) fn get(&self, key: &K) -> Result<Option<V>, Error> {
        const READS_MAX: usize = 3;
        let mut element = Sealed::<V>::default();
        for _ in 0..READS_MAX {
            // SAFETY: the element begins with the map's value, and any bytes are valid for it.
            let bytes = unsafe {
                std::slice::from_raw_parts_mut(
                    (&raw mut element).cast(),
                    self.spec.value_size as usize,
                )
            };
            if !sys::lookup(self.fd.as_fd(), key, bytes).context(|| self.what("read"))? {
                return Ok(None);
            }
            if element.seal == [0; 2] || element.seal == Self::sealed(key, element.value).seal {
                break;
            }
        }
        Ok(Some(element.value))
    }

    pub(crate) fn put(&self, key: &K, value: &V) -> Result<(), Error> {
        if self.spec.is_sealed {
            return self.put_all(&[(*key, *value)]);
        }
        sys::update(self.fd.as_fd(), key, value).or_else(|error| self.refused(error))
    }

    pub(crate) fn delete(&self, key: &K) -> Result<bool, Error> {
        sys::delete(self.fd.as_fd(), key).context(|| self.what("delete from"))
    }

    pub(crate) fn put_all(&self, elements: &[(K, V)]) -> Result<(), Error> {
        let (keys, values): (Vec<K>, Vec<V>) = elements.iter().copied().unzip();
        if !self.spec.is_sealed {
            return sys::update_batch(self.fd.as_fd(), &keys, &values)
                .or_else(|error| self.refused(error));
        }
        let sealed: Vec<_> = keys
            .iter()
            .zip(values)
            .map(|(key, value)| Self::sealed(key, value))
            .collect();
        let announce = |change| {
            self.writes
                .as_ref()
                .map(|writes| writes.word(0, 0).fetch_add(change, Ordering::SeqCst))
        };
        announce(1 << 32 | 1);
        let written = sys::update_batch(self.fd.as_fd(), &keys, &sealed);
        announce(1_u64.wrapping_neg());
        written.or_else(|error| self.refused(error))
    }

    pub(crate) fn delete_all(&self, keys: &[K]) -> Result<(), Error> {
        sys::delete_batch(self.fd.as_fd(), keys).context(|| self.what("delete from"))
    }

    fn sealed(key: &K, value: V) -> Sealed<V> {
        assert!(
            align_of::<K>() >= 4 && align_of::<V>() >= 4,
            "the map is sealed"
        );
        let mut element = Sealed {
            value,
            seal: [0; 2],
        };
        // SAFETY: the alignment was checked, and plain old data has no padding.
        unsafe { element.seal(key) };
        element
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
    pub(crate) fn next_batch(
        &self,
        cursor: &mut Option<sys::Cursor>,
    ) -> Result<(Vec<(K, V)>, bool), Error> {
        if self.spec.is_sealed {
            return self.next_batch_of(cursor, |element: Sealed<V>| element.value);
        }
        self.next_batch_of(cursor, |value| value)
    }

    fn next_batch_of<E: Copy + Default>(
        &self,
        cursor: &mut Option<sys::Cursor>,
        value: fn(E) -> V,
    ) -> Result<(Vec<(K, V)>, bool), Error> {
        let before = *cursor;
        let mut len = BATCH;
        loop {
            let mut keys = vec![K::default(); len];
            let mut values = vec![E::default(); len];
            match sys::lookup_batch(self.fd.as_fd(), cursor, &mut keys, &mut values) {
                Ok((count, last)) => {
                    return Ok((
                        keys.into_iter()
                            .zip(values.into_iter().map(value))
                            .take(count)
                            .collect(),
                        last,
                    ));
                }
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
        Err(Full {
            map: self.spec.name,
            capacity,
            needed: capacity.saturating_add(1),
        }
        .into())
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
        assert!(
            size_of::<V>().is_multiple_of(8),
            "the kernel pads per-CPU values to 8 bytes"
        );
        let cpus = possible_cpus()?;
        let mut elements = Vec::new();
        let mut cursor = None;
        let mut len = BATCH_PER_CPU;
        loop {
            let before = cursor;
            let mut keys = vec![K::default(); len];
            let mut values = vec![V::default(); len * cpus];
            match sys::lookup_batch_per_cpu(
                self.fd.as_fd(),
                &mut cursor,
                &mut keys,
                &mut values,
                cpus,
            ) {
                Ok((count, last)) => {
                    let values = values.chunks(cpus).map(<[V]>::to_vec);
                    elements.extend(keys.into_iter().zip(values).take(count));
                    if last {
                        return Ok(elements);
                    }
                }
                // One bucket of the hash has more elements than a batch.
                Err(error)
                    if error.raw_os_error() == Some(libc::ENOSPC) && len < 64 * BATCH_PER_CPU =>
                {
                    (cursor, len) = (before, len * 2);
                }
                Err(error) => return Err(io_error(error, self.what("list"))),
            }
        }
    }
}

/// Number of possible CPUs.
pub(crate) fn possible_cpus() -> Result<usize, Error> {
    aya::util::nr_cpus().map_err(|(path, source)| Error::Sys {
        what: format!("read {path}"),
        source,
    })
}

impl<V: Pod + Default> Table<u32, V> {
    /// The values of all CPUs for one row of a per-CPU array.
    pub(crate) fn per_cpu(&self, row: u32, cpus: usize) -> Result<Vec<V>, Error> {
        assert!(
            size_of::<V>().is_multiple_of(8),
            "the kernel pads per-CPU values to 8 bytes"
        );
        let mut values = vec![V::default(); cpus];
        // SAFETY: the vector is plain old data, and has one padded value for each possible CPU, as
        // the kernel writes them.
        let bytes = unsafe {
            std::slice::from_raw_parts_mut(values.as_mut_ptr().cast(), cpus * size_of::<V>())
        };
        sys::lookup(self.fd.as_fd(), &row, bytes).context(|| self.what("read"))?;
        Ok(values)
    }
}

fn io_error(source: io::Error, what: String) -> Error {
    Error::Sys { what, source }
}
