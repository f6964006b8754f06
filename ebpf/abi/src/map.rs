//! How maps are declared (ADR 368).
//!
//! A module declares its maps with [`maps!`], beside their keys and values. The programs'
//! definitions, the pins, the layout checks and all views in user space follow from that.

use crate::{Plain, Sealed};

/// Incremented when a map's layout or meaning changes. The daemon then repopulates its own maps
/// (ADR 166) and copies those that programs write. Their values may only grow at the end, where 0
/// must mean the previous behavior. A map with a new meaning needs a new name.
pub const ABI_VERSION: u32 = 23;

/// `BPF_F_NO_PREALLOC`.
pub const F_NO_PREALLOC: u32 = 1;
/// `BPF_F_MMAPABLE`.
pub const F_MMAPABLE: u32 = 1 << 10;

/// A declared map. Each is a unit struct, which dereferences to its [`MapSpec`].
pub trait Map: Copy + core::fmt::Debug + Send + Sync + 'static {
    /// The key. That of an array is its index, and a ring buffer has `()`.
    type Key: Plain;
    /// The value, without a seal. That of a ring buffer is the start of each record.
    type Value: Plain;
    /// The value as the kernel stores it.
    type Stored;
    /// The declaration.
    const SPEC: MapSpec;
}

/// A value as the kernel stores it: plain, or [`Sealed`].
pub trait Stored {
    /// The value without its seal.
    type Value;
    /// Whether there is a seal.
    const IS_SEALED: bool;
}

/// The key of an LPM trie: a prefix length of 32 bits, followed by the data.
pub trait TrieKey {
    /// The data that prefixes are matched against.
    type Data;
}

/// The declaration of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapSpec {
    /// The name, which is also the name of its pin.
    pub name: &'static str,
    /// The type.
    pub kind: MapKind,
    /// Who writes the entries. It sets the defaults of several other fields.
    pub writer: Writer,
    /// Key size in bytes.
    pub key_size: u32,
    /// Value size in bytes.
    pub value_size: u32,
    /// Whether values are [`Sealed`]. Their size includes the seal.
    pub is_sealed: bool,
    /// `BPF_F_*` flags. By default, entries are only allocated when they are used, if the type
    /// allows that.
    pub flags: u32,
    /// Default number of entries; bytes of a ring buffer.
    pub entries: u32,
    /// Whether the map is replaced with a larger copy when it is full. The copy must be complete,
    /// so only the daemon may write such a map.
    pub grows: bool,
    /// If set, the entries are kept when an upgrade replaces the maps. The text is the effect of
    /// losing them, for the log.
    pub kept_or_else: Option<&'static str>,
    /// What the test runs of `skep net explain` see.
    pub in_explain: InExplain,
    /// Whether `skep net map events` follows the map by default.
    pub is_in_events: bool,
    /// Whether `skep net map list` and the metrics count the entries, which reads all of them.
    pub is_counted: bool,
    /// The field name of a key that is a plain number.
    pub key_name: &'static str,
    /// The field name of a value that is a plain number.
    pub value_name: &'static str,
    /// The name in Skep 0.2, if that differs. Nodes and CLIs of that version still use it.
    pub former_name: Option<&'static str>,
}

/// The subset of the kernel's `bpf_map_type` that Skep uses.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKind {
    /// `BPF_MAP_TYPE_HASH`
    Hash = 1,
    /// `BPF_MAP_TYPE_ARRAY`
    Array = 2,
    /// `BPF_MAP_TYPE_PERCPU_HASH`
    PerCpuHash = 5,
    /// `BPF_MAP_TYPE_PERCPU_ARRAY`
    PerCpuArray = 6,
    /// `BPF_MAP_TYPE_LRU_HASH`
    LruHash = 9,
    /// `BPF_MAP_TYPE_LPM_TRIE`
    LpmTrie = 11,
    /// `BPF_MAP_TYPE_SK_STORAGE`
    SkStorage = 24,
    /// `BPF_MAP_TYPE_RINGBUF`
    RingBuf = 27,
}

/// Who writes a map's entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// The daemon, which derives them from each Service. `skep-tables` must implement its trait
    /// `ServiceMap` for the map.
    Services,
    /// Other code in user space.
    Daemon,
    /// The programs. User space may correct or delete entries.
    Programs,
}

/// What the test runs of `skep net explain` see in place of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InExplain {
    /// The map itself. This is the default unless programs write it.
    Shared,
    /// A private copy.
    Copied,
    /// An empty private map.
    Empty,
}

impl MapSpec {
    /// The defaults for a map with keys `K` and stored values `V`.
    pub(crate) const fn new<K, V: Stored>(
        name: &'static str,
        kind: MapKind,
        writer: Writer,
    ) -> Self {
        // Seals are computed over words.
        assert!(!V::IS_SEALED || (align_of::<K>() >= 4 && align_of::<V::Value>() >= 4));

        let is_ring = matches!(kind, MapKind::RingBuf);
        let is_service_map = matches!(writer, Writer::Services);
        Self {
            name,
            kind,
            writer,
            key_size: size_of::<K>() as u32,
            // The kernel requires 0 for a ring buffer.
            value_size: if is_ring { 0 } else { size_of::<V>() as u32 },
            is_sealed: V::IS_SEALED,
            flags: match kind {
                MapKind::Hash | MapKind::PerCpuHash | MapKind::LpmTrie | MapKind::SkStorage => {
                    F_NO_PREALLOC
                }
                _ => 0,
            },
            entries: 0,
            grows: is_service_map,
            kept_or_else: None,
            in_explain: match writer {
                Writer::Services | Writer::Daemon => InExplain::Shared,
                // A test run must not change the node's state.
                Writer::Programs => InExplain::Empty,
            },
            is_in_events: is_service_map,
            is_counted: kind.is_listable() && !kind.is_array(),
            key_name: if kind.is_array() { "index" } else { "key" },
            value_name: "value",
            former_name: None,
        }
    }

    /// Whether users may call the map by this name, in any case.
    pub fn has_name(&self, name: &str) -> bool {
        let mut names = core::iter::once(self.name).chain(self.former_name);
        names.any(|own| own.eq_ignore_ascii_case(name))
    }
}

impl MapKind {
    /// The name as `bpftool` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::Array => "array",
            Self::PerCpuHash => "percpu_hash",
            Self::PerCpuArray => "percpu_array",
            Self::LruHash => "lru_hash",
            Self::LpmTrie => "lpm_trie",
            Self::SkStorage => "sk_storage",
            Self::RingBuf => "ringbuf",
        }
    }

    /// Whether the keys are indexes.
    pub const fn is_array(self) -> bool {
        matches!(self, Self::Array | Self::PerCpuArray)
    }

    /// Whether each CPU has its own values.
    pub const fn is_per_cpu(self) -> bool {
        matches!(self, Self::PerCpuArray | Self::PerCpuHash)
    }

    /// Whether the kernel can list the entries.
    pub const fn is_listable(self) -> bool {
        !matches!(self, Self::SkStorage | Self::RingBuf)
    }
}

impl<V: Plain> Stored for V {
    type Value = V;
    const IS_SEALED: bool = false;
}

impl<V: Plain> Stored for Sealed<V> {
    type Value = V;
    const IS_SEALED: bool = true;
}

/// Declares the maps of a module, each as `NAME: MapKind<Key, Value> by Writer { fields }`. The
/// fields override the defaults of [`MapSpec`].
///
/// Other crates generate code from the declarations, so this also exports them as a macro with the
/// module's name, which `for_each_map!` calls.
macro_rules! maps {
    (
        mod $module:ident;
        $(
            $(#[$doc:meta])+
            $name:ident: $kind:ident<$key:ty, $stored:ty> by $writer:ident {
                $($field:ident: $value:expr),* $(,)?
            }
        )+
    ) => {
        $(
            $(#[$doc])+
            #[allow(non_camel_case_types, reason = "maps are named in capitals")]
            #[derive(Clone, Copy, Debug)]
            pub struct $name;

            impl $crate::Map for $name {
                type Key = $key;
                type Value = <$stored as $crate::Stored>::Value;
                type Stored = $stored;
                const SPEC: $crate::MapSpec = $crate::MapSpec {
                    $($field: $value,)*
                    ..$crate::MapSpec::new::<$key, $stored>(
                        stringify!($name),
                        $crate::MapKind::$kind,
                        $crate::Writer::$writer,
                    )
                };
            }

            impl core::ops::Deref for $name {
                type Target = $crate::MapSpec;

                fn deref(&self) -> &$crate::MapSpec {
                    &<Self as $crate::Map>::SPEC
                }
            }
        )+

        pub(crate) const DECLARED: &[$crate::MapSpec] = &[$(<$name as $crate::Map>::SPEC),+];

        #[doc(hidden)]
        #[macro_export]
        macro_rules! $module {
            ($callback:ident) => { $($callback!($name, $kind, $writer);)+ };
        }
    };
}
pub(crate) use maps;

/// Exports the modules that declare maps, and joins their declarations.
macro_rules! modules_with_maps {
    ($($module:ident),+ $(,)?) => {
        $(pub use $module::*;)+

        /// Every map of a node.
        pub const MAPS: [MapSpec; 0 $(+ $module::DECLARED.len())+] =
            map::concat(&[$($module::DECLARED),+]);

        /// Calls a macro as `callback!(NAME, MapKind, Writer);` for every map.
        #[macro_export]
        macro_rules! for_each_map {
            ($callback:ident) => { $($crate::$module!($callback);)+ };
        }
    };
}
pub(crate) use modules_with_maps;

/// Joins lists that have `N` declarations in all.
pub(crate) const fn concat<const N: usize>(mut lists: &[&[MapSpec]]) -> [MapSpec; N] {
    // A constant function needs some value to fill the array with.
    let mut all = [lists[0][0]; N];
    let mut len = 0;
    while let [list, rest @ ..] = lists {
        let free = all.split_at_mut(len).1;
        free.split_at_mut(list.len()).0.copy_from_slice(list);
        len += list.len();
        lists = rest;
    }
    all
}
