//! The maps of `skep-abi`, which are pinned and outlive the programs, and safe access to them.

use aya_ebpf::btf_maps::{
    Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf, SkStorage, lpm_trie,
};
use aya_ebpf::macros::btf_map;
use skep_abi::{Config, Map, Metric, Sealed, TrieKey};

/// Lookups of a value that the daemon replaces meanwhile. Under constant rewrites, up to one in
/// 1,500 fails. Failures come in runs: the next lookup then fails up to once in 150.
const READS_MAX: u32 = 6;
/// The same for a value that programs replace. Each key that is absent costs that many.
const LRU_READS_MAX: u32 = 3;

/// Defines a map from its declaration.
macro_rules! define {
    // The logging library defines this one.
    (AYA_LOGS, $kind:ident, $writer:ident) => {};
    ($name:ident, SkStorage, $writer:ident) => {
        #[btf_map]
        pub static $name: SkStorage<Stored<skep_abi::$name>> = SkStorage::new();
    };
    ($name:ident, Hash, $writer:ident) => {
        define!($name: HashMap<Key<skep_abi::$name>>);
    };
    ($name:ident, LruHash, $writer:ident) => {
        define!($name: LruHashMap<Key<skep_abi::$name>>);
    };
    ($name:ident, PerCpuHash, $writer:ident) => {
        define!($name: PerCpuHashMap<Key<skep_abi::$name>>);
    };
    // aya adds the prefix length to the key.
    ($name:ident, LpmTrie, $writer:ident) => {
        define!($name: LpmTrie<TrieData<skep_abi::$name>>);

        impl TrieMap for skep_abi::$name {
            #[inline(always)]
            fn longest_prefix(key: &Self::Key) -> Option<&'static Self::Stored> {
                // SAFETY: a `TrieKey` has the layout of aya's key, which is packed.
                let key = unsafe { &*(&raw const *key).cast::<lpm_trie::Key<TrieData<Self>>>() };
                $name.get(key)
            }
        }
    };
    // The types of arrays and ring buffers have no parameter for a key.
    ($name:ident, $kind:ident, $writer:ident) => {
        define!($name: $kind);
    };
    ($name:ident: $type:ident $(<$key:ty>)?) => {
        #[btf_map]
        pub static $name: $type<
            $($key,)?
            Stored<skep_abi::$name>,
            { skep_abi::$name::SPEC.entries as usize },
            { skep_abi::$name::SPEC.flags as usize },
        > = $type::new();
    };
}

/// The declaration of an LPM trie.
pub trait TrieMap: Map {
    /// The value of the longest prefix that contains the key.
    fn longest_prefix(key: &Self::Key) -> Option<&'static Self::Stored>;
}

type Key<M> = <M as Map>::Key;
type TrieData<M> = <Key<M> as TrieKey>::Data;
type Stored<M> = <M as Map>::Stored;

skep_abi::for_each_map!(define);

/// The node's settings.
#[inline(always)]
pub fn config() -> Option<&'static Config> {
    CONFIG.get(0)
}

/// The node's secret, so that no tenant can choose values with the same hash as those of another.
#[inline(always)]
pub fn seed() -> u32 {
    POLICY_STATE.get(0).map_or(0, |state| state.seed)
}

/// Whether one of these flags is set.
#[inline(always)]
pub fn is_on(flags: skep_abi::ConfigFlags) -> bool {
    config().is_some_and(|config| config.flags.intersects(flags))
}

/// Counts an event without a packet.
#[inline(always)]
pub fn count(metric: Metric) {
    count_bytes(metric as u32, 0);
}

/// Counts a packet, by the number of a metric.
#[inline(always)]
pub fn count_bytes(metric: u32, bytes: u32) {
    if let Some(counter) = METRICS.get_ptr_mut(metric) {
        // SAFETY: the row belongs to this CPU.
        unsafe {
            (*counter).packets += 1;
            (*counter).bytes += u64::from(bytes);
        }
    }
}

/// A hash map with [`Sealed`] values, which are only ever read as checked copies (ADR 328).
pub trait SealedMap<K: Copy, V: Copy + Default> {
    /// Whether programs replace elements. Unlike the daemon, they do not announce it in `WRITES`.
    const IS_REPLACED_BY_PROGRAMS: bool;

    /// The element that had the key a moment ago.
    fn element(&self, key: &K) -> Option<*const Sealed<V>>;
    /// `bpf_map_update_elem`.
    fn update(&self, key: &K, element: &Sealed<V>, flags: u64) -> Result<(), i32>;

    /// Looks a key up until `accept` takes its element, or the key is certainly absent.
    #[inline(always)]
    fn search(&self, key: K, mut accept: impl FnMut(*const Sealed<V>, &K) -> bool) -> bool {
        let Some(writes) = WRITES.get_ptr(0) else {
            return false;
        };
        // SAFETY: the pointer is valid for the row, which the daemon may write at any time.
        let writes = || unsafe { writes.read_volatile() };
        let attempts = if Self::IS_REPLACED_BY_PROGRAMS {
            LRU_READS_MAX
        } else {
            READS_MAX
        };
        let mut attempt = 0;
        while attempt < attempts {
            let before = writes();
            match self.element(&key) {
                Some(element) if accept(element, &key) => return true,
                Some(_) => count(Metric::MapReread),
                None if Self::IS_REPLACED_BY_PROGRAMS
                    || (before ^ writes()) | before << 32 != 0 => {}
                None => break,
            }
            // Keeps the compiler from unrolling the loop.
            attempt = core::hint::black_box(u64::from(attempt) + 1) as u32;
        }
        false
    }

    /// Whether a key is present.
    #[inline(always)]
    fn contains(&self, key: K) -> bool {
        self.search(key, |_, _| true)
    }

    /// Copies a value. `false` if there is none; `into` may then hold anything.
    #[inline(always)]
    fn read(&self, key: K, into: &mut V) -> bool {
        // SAFETY: an element's memory stays readable, and `skep-abi` asserts the layouts.
        self.search(
            key,
            #[inline(always)]
            |element, key| unsafe { Sealed::read(element, key, into) },
        )
    }

    /// A copy of a value, or zeros.
    #[inline(always)]
    fn read_or_default(&self, key: K) -> V {
        let mut value = V::default();
        if self.read(key, &mut value) {
            value
        } else {
            V::default()
        }
    }

    /// Seals and writes a value. The error is a negative `errno`.
    #[inline(always)]
    fn write(&self, key: K, value: V, flags: u32) -> Result<(), i32> {
        let mut element = Sealed {
            value,
            seal: [0; 2],
        };
        // SAFETY: `skep-abi` asserts the layouts.
        unsafe { element.seal(&key) };
        self.update(&key, &element, flags.into())
    }
}

macro_rules! sealed_map {
    ($map:ident, $is_replaced_by_programs:literal) => {
        impl<K: Copy, V: Copy + Default, const N: usize, const F: usize> SealedMap<K, V>
            for $map<K, Sealed<V>, N, F>
        {
            const IS_REPLACED_BY_PROGRAMS: bool = $is_replaced_by_programs;

            #[inline(always)]
            fn element(&self, key: &K) -> Option<*const Sealed<V>> {
                self.get_ptr(key)
            }

            #[inline(always)]
            fn update(&self, key: &K, element: &Sealed<V>, flags: u64) -> Result<(), i32> {
                self.insert(key, element, flags)
            }
        }
    };
}
sealed_map!(HashMap, false);
sealed_map!(LruHashMap, true);
