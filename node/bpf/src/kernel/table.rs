//! Maps with typed elements.

use std::marker::PhantomData;
use std::os::fd::AsFd as _;

use skep_abi::{Map, Plain, Sealed, Versioned};

use crate::error::{Context as _, Error};
use crate::kernel::pin::Pins;
use crate::kernel::raw_map::{RawMap, possible_cpus};
use crate::kernel::sys;

/// Elements per call when a whole map is read.
const BATCH: usize = 4096;
/// Elements per call when a per-CPU hash is read.
const BATCH_PER_CPU: usize = 512;
/// The factor by which a batch may grow to hold one bucket of a hash.
const BATCH_GROWTH_MAX: usize = 64;
/// Lookups of a value whose seal does not match, because it is being replaced.
const READS_MAX: usize = 3;

/// A map with keys `K` and values `V`. Seals are added and removed here (ADR 328).
#[derive(Debug)]
#[repr(transparent)]
pub(crate) struct Table<K, V> {
    raw: RawMap,
    types: PhantomData<(K, V)>,
}

impl<K: Plain + Default, V: Plain + Default> Table<K, V> {
    /// Opens a pinned map, after a check of its layout.
    pub(crate) fn open<M: Map<Key = K, Value = V>>(pins: &Pins, _: M) -> Result<Self, Error> {
        Ok(Self {
            raw: RawMap::open(pins, &M::SPEC)?,
            types: PhantomData,
        })
    }

    /// Views an open map with the types of its declaration.
    pub(crate) fn of<M: Map<Key = K, Value = V>>(raw: &RawMap, _: M) -> &Self {
        assert_eq!(
            raw.spec.name,
            M::SPEC.name,
            "the types are those of this map"
        );
        // SAFETY: `Self` is a transparent wrapper of `RawMap`.
        unsafe { &*std::ptr::from_ref(raw).cast() }
    }

    /// The map's size in entries.
    pub(crate) fn capacity(&self) -> Result<u32, Error> {
        self.raw.capacity()
    }

    pub(crate) fn get(&self, key: &K) -> Result<Option<V>, Error> {
        assert!(
            !self.raw.spec.kind.is_per_cpu(),
            "there is one value for each key"
        );
        let mut element = Sealed::<V>::default();
        for _ in 0..READS_MAX {
            let len = self.raw.spec.value_size as usize;

            // SAFETY: the element begins with the map's value, and any bytes are valid for it.
            let bytes = unsafe { std::slice::from_raw_parts_mut((&raw mut element).cast(), len) };
            if !sys::lookup(self.raw.as_fd(), key, bytes).context(|| self.raw.what("read"))? {
                return Ok(None);
            }

            // The seal stays zero if the map has none, or if `bpftool` has written the entry.
            if element.seal == [0; 2] || element.seal == Sealed::new(key, element.value).seal {
                break;
            }
        }
        Ok(Some(element.value))
    }

    pub(crate) fn put(&self, key: &K, value: &V) -> Result<(), Error> {
        self.put_all(&[(*key, *value)])
    }

    pub(crate) fn put_all(&self, elements: &[(K, V)]) -> Result<(), Error> {
        let mut keys = Vec::with_capacity(elements.len() * size_of::<K>());
        let mut values = Vec::with_capacity(elements.len() * self.raw.spec.value_size as usize);
        for (key, value) in elements {
            keys.extend_from_slice(key.as_bytes());
            values.extend_from_slice(value.as_bytes());
            if self.raw.spec.is_sealed {
                let seal = Sealed::new(key, *value).seal;
                values.extend(seal.into_iter().flat_map(u32::to_ne_bytes));
            }
        }
        self.raw.put_bytes(&keys, &values)
    }

    /// Deletes an element; `false` if it does not exist.
    pub(crate) fn delete(&self, key: &K) -> Result<bool, Error> {
        self.raw.delete(key.as_bytes())
    }

    /// Deletes elements, which must exist.
    pub(crate) fn delete_all(&self, keys: &[K]) -> Result<(), Error> {
        self.raw
            .announced(|| sys::delete_batch(self.raw.as_fd(), keys))
            .context(|| self.raw.what("delete from"))
    }

    /// Deletes the elements whose keys are not wanted. Nothing else may delete meanwhile.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&K) -> bool) -> Result<(), Error> {
        let keys = self.dump()?.into_iter().map(|(key, _)| key);
        let stale: Vec<K> = keys.filter(|key| !is_wanted(key)).collect();
        self.delete_all(&stale)
    }

    /// Reads all elements. If the map changes meanwhile, each element is from a different moment.
    pub(crate) fn dump(&self) -> Result<Vec<(K, V)>, Error> {
        let mut elements = Vec::new();
        let mut cursor = None;
        loop {
            let (batch, is_last) = self.next_batch(&mut cursor)?;
            elements.extend(batch);
            if is_last {
                return Ok(elements);
            }
        }
    }

    /// Passes each element to `each`, in constant memory.
    pub(crate) fn visit(&self, mut each: impl FnMut(K, V)) -> Result<(), Error> {
        self.raw.visit(|key, value| {
            if let Some((key, value)) = K::from_prefix(key).zip(V::from_prefix(value)) {
                each(key, value);
            }
        })
    }

    /// Reads the next batch. Also returns whether it was the last.
    pub(crate) fn next_batch(
        &self,
        cursor: &mut Option<sys::Cursor>,
    ) -> Result<(Vec<(K, V)>, bool), Error> {
        assert!(
            !self.raw.spec.kind.is_per_cpu(),
            "there is one value for each key"
        );
        if self.raw.spec.is_sealed {
            self.read_batch(cursor, BATCH, 1, |values: &[Sealed<V>]| values[0].value)
        } else {
            self.read_batch(cursor, BATCH, 1, |values: &[V]| values[0])
        }
    }

    /// Reads all elements of a per-CPU hash, with the values of all CPUs.
    pub(crate) fn dump_per_cpu(&self) -> Result<Vec<(K, Vec<V>)>, Error> {
        self.select_per_cpu(|_| true)
    }

    /// The same for the elements whose keys are wanted.
    pub(crate) fn select_per_cpu(
        &self,
        is_wanted: impl Fn(&K) -> bool,
    ) -> Result<Vec<(K, Vec<V>)>, Error> {
        // The kernel pads per-CPU values to 8 bytes.
        const { assert!(size_of::<V>().is_multiple_of(8)) };
        let cpus = possible_cpus()?;
        let mut elements = Vec::new();
        let mut cursor = None;
        loop {
            let (batch, is_last) =
                self.read_batch(&mut cursor, BATCH_PER_CPU, cpus, <[V]>::to_vec)?;
            elements.extend(batch.into_iter().filter(|(key, _)| is_wanted(key)));
            if is_last {
                return Ok(elements);
            }
        }
    }

    /// Reads about `len` keys, each with `copies` values of the stored type `S`.
    fn read_batch<S: Copy + Default, T>(
        &self,
        cursor: &mut Option<sys::Cursor>,
        mut len: usize,
        copies: usize,
        convert: impl Fn(&[S]) -> T,
    ) -> Result<(Vec<(K, T)>, bool), Error> {
        let len_max = len * BATCH_GROWTH_MAX;
        loop {
            let mut keys = vec![K::default(); len];
            let mut values = vec![S::default(); len * copies];
            match sys::lookup_batch(self.raw.as_fd(), cursor, &mut keys, &mut values, copies) {
                Ok((count, is_last)) => {
                    let elements = keys.into_iter().zip(values.chunks(copies).map(&convert));
                    return Ok((elements.take(count).collect(), is_last));
                }
                // One bucket of the hash has more elements than a batch.
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && len < len_max => {
                    len *= 2;
                }
                Err(error) => return Err(error).context(|| self.raw.what("list")),
            }
        }
    }
}

impl<V: Plain + Default> Table<u32, V> {
    /// The values of all CPUs for one row of a per-CPU array.
    pub(crate) fn per_cpu(&self, row: u32, cpus: usize) -> Result<Vec<V>, Error> {
        // The kernel pads per-CPU values to 8 bytes.
        const { assert!(size_of::<V>().is_multiple_of(8)) };
        let mut bytes = vec![0; cpus * size_of::<V>()];
        sys::lookup(self.raw.as_fd(), &row, &mut bytes).context(|| self.raw.what("read"))?;
        Ok(bytes
            .chunks(size_of::<V>())
            .filter_map(V::from_prefix)
            .collect())
    }
}

impl<K: Plain + Default, V: Copy + Default> Table<K, Versioned<V>>
where
    Versioned<V>: Plain,
{
    /// The value that a lookup finds at a version; zeros if there is none.
    pub(crate) fn get_at(&self, key: &K, version: u64) -> Result<V, Error> {
        Ok(self
            .get(key)?
            .map(|value| value.at(version))
            .unwrap_or_default())
    }

    /// All entries at a version.
    pub(crate) fn dump_at(&self, version: u64) -> Result<impl Iterator<Item = (K, V)>, Error> {
        Ok(self
            .dump()?
            .into_iter()
            .map(move |(key, value)| (key, value.at(version))))
    }
}
