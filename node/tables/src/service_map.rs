//! Maps whose entries follow from each Service alone (ADR 368).
//!
//! Such a map is declared `by Services` in `skep-abi`, and implements [`ServiceMap`]. Planning,
//! restoring, verifying and showing it need no further code.

mod entries;
mod port_ranges;
mod sources;

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::LazyLock;

use skep_abi::{Map, MapSpec, Plain as _, Svc, SvcFlags, SvcKey};
use skep_netmodel::{Frontend, ServiceSpec};

pub(crate) use self::entries::AnyEntries;
use self::entries::Entries;
use crate::raw::{MapDump, RawEntry};
use crate::show::{MapEntry, Show};
use crate::{Difference, Dump, ServiceRow};

/// The meaning of a map that the daemon fills from Services.
pub(crate) trait ServiceMap: Map<Key: Ord + Hash + Show, Value: PartialEq + Show> {
    /// When its entries are written.
    const ORDER: Order;

    /// The entries that a service needs.
    fn entries(spec: &ServiceSpec, service: u32) -> Vec<(Self::Key, Self::Value)>;

    /// The id of the service that an entry belongs to.
    fn owner(key: &Self::Key, value: &Self::Value) -> u32;

    /// The flags that tell programs that a frontend has entries.
    fn flags(spec: &ServiceSpec, frontend: &Frontend) -> SvcFlags;

    /// Adds what `skep net service` shows. `entries` are those of the frontend's service.
    fn describe(row: &mut ServiceRow, frontend: &Svc, entries: &[(Self::Key, Self::Value)]);

    /// An entry's meaning for `skep net verify`, given the name of its service.
    fn summarize(value: &Self::Value, service: &str) -> String;

    /// If the map leads further destinations to frontends, the key that programs look up.
    fn key_of(_destination: &SvcKey) -> Option<Self::Key> {
        None
    }
}

/// When a map is written, relative to `SVC`. Entries are deleted in the reverse order, so that no
/// program follows a reference to nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Frontends refer to the entries.
    BeforeFrontends,
    /// The entries refer to frontends.
    AfterFrontends,
}

/// A [`ServiceMap`] without its types.
pub(crate) trait AnyServiceMap: Sync {
    fn spec(&self) -> &'static MapSpec;

    /// The state of a map that has this content.
    fn restore(&self, dump: &MapDump) -> Box<dyn AnyEntries>;

    fn frontend_flags(&self, spec: &ServiceSpec, frontend: &Frontend) -> SvcFlags;

    fn describe_all(&self, rows: &mut [(ServiceRow, &Svc)], dump: &Dump);

    /// The entries that differ from those of `specs`.
    fn verify(&self, specs: &[&ServiceSpec], dump: &Dump) -> Vec<Difference>;

    /// The text of a key that is followed by its value.
    fn show(&self, entry: &[u8]) -> Option<MapEntry>;

    fn raw_key_of(&self, destination: &SvcKey) -> Option<Vec<u8>>;

    fn raw_owner(&self, entry: &RawEntry) -> Option<u32>;
}

/// All maps that are declared `by Services`. One that lacks [`ServiceMap`] does not compile.
pub(crate) static SERVICE_MAPS: LazyLock<Vec<&dyn AnyServiceMap>> = LazyLock::new(|| {
    let mut all = Vec::<&dyn AnyServiceMap>::new();
    macro_rules! add {
        ($name:ident, $kind:ident, Services) => {
            all.extend([&skep_abi::$name as &dyn AnyServiceMap]);
        };
        ($name:ident, $kind:ident, $writer:ident) => {};
    }
    skep_abi::for_each_map!(add);
    all
});

/// The state of all maps. One that `dumps` lacks is empty, and has its declared size.
pub(crate) fn restore_service_maps(dumps: &BTreeMap<&str, MapDump>) -> Vec<Box<dyn AnyEntries>> {
    let restore = |map: &&dyn AnyServiceMap| {
        let empty = MapDump {
            capacity: map.spec().entries,
            entries: Vec::new(),
        };
        map.restore(dumps.get(map.spec().name).unwrap_or(&empty))
    };
    SERVICE_MAPS.iter().map(restore).collect()
}

/// The maps and keys under which programs look for a destination that `SVC` does not have.
pub fn fallback_keys(destination: &SvcKey) -> impl Iterator<Item = (&'static MapSpec, Vec<u8>)> {
    SERVICE_MAPS
        .iter()
        .filter_map(|map| Some((map.spec(), map.raw_key_of(destination)?)))
}

/// The id of the service that has an entry of a map that is filled from Services.
pub fn service_of_entry(map: &MapSpec, entry: &RawEntry) -> Option<u32> {
    let map = SERVICE_MAPS.iter().find(|it| it.spec().name == map.name)?;
    map.raw_owner(entry)
}

impl<M: ServiceMap> AnyServiceMap for M {
    fn spec(&self) -> &'static MapSpec {
        const { &M::SPEC }
    }

    fn restore(&self, dump: &MapDump) -> Box<dyn AnyEntries> {
        Box::new(Entries::<M>::restore(dump))
    }

    fn frontend_flags(&self, spec: &ServiceSpec, frontend: &Frontend) -> SvcFlags {
        M::flags(spec, frontend)
    }

    fn describe_all(&self, rows: &mut [(ServiceRow, &Svc)], dump: &Dump) {
        let mut by_service = BTreeMap::<u32, Vec<_>>::new();
        for (key, value) in decode::<M>(dump) {
            let own = by_service.entry(M::owner(&key, &value)).or_default();
            own.push((key, value));
        }

        for (row, frontend) in rows {
            let own = by_service.get(&frontend.service);
            M::describe(row, frontend, own.map_or(&[], Vec::as_slice));
        }
    }

    fn verify(&self, specs: &[&ServiceSpec], dump: &Dump) -> Vec<Difference> {
        let names = dump.names_by_id();
        let ids: BTreeMap<&str, u32> = names.iter().map(|(id, name)| (*name, *id)).collect();

        // The desired and the actual text of each key.
        let mut texts = BTreeMap::<M::Key, (String, String)>::new();
        for spec in specs {
            let name = spec.name.to_string();

            // A service that is missing has no id yet.
            let id = ids.get(name.as_str()).copied().unwrap_or(0);
            for (key, value) in M::entries(spec, id) {
                texts.entry(key).or_default().0 = M::summarize(&value, &name);
            }
        }

        for (key, value) in decode::<M>(dump) {
            let name = names.get(&M::owner(&key, &value)).unwrap_or(&"?");
            texts.entry(key).or_default().1 = M::summarize(&value, name);
        }

        texts
            .into_iter()
            .filter(|(_, (desired, actual))| desired != actual)
            .map(|(key, (desired, actual))| Difference {
                table: M::SPEC.name,
                key: key.show(),
                desired,
                actual,
            })
            .collect()
    }

    fn show(&self, entry: &[u8]) -> Option<MapEntry> {
        MapEntry::decode::<M>(entry)
    }

    fn raw_key_of(&self, destination: &SvcKey) -> Option<Vec<u8>> {
        M::key_of(destination).map(|key| key.as_bytes().to_vec())
    }

    fn raw_owner(&self, entry: &RawEntry) -> Option<u32> {
        let (key, value) = entry.decode::<M>()?;
        Some(M::owner(&key, &value))
    }
}

fn decode<M: Map>(dump: &Dump) -> impl Iterator<Item = (M::Key, M::Value)> {
    let map = dump.service_maps.get(M::SPEC.name);
    map.into_iter()
        .flat_map(|map| &map.entries)
        .filter_map(RawEntry::decode::<M>)
}
