//! Growth of full maps.
//!
//! Only maps that the daemon alone writes can grow, because the copy must be complete. The
//! exception is [`BY_SERVICE`], whose counters may lose what programs add during the switch.

use std::os::fd::AsFd as _;

use skep_abi::{MAPS, MapSpec};
use skep_tables::Full;

use crate::error::{Context as _, Error};
use crate::kernel::pin::Pins;
use crate::kernel::raw_map::RawMap;
use crate::loader::layout::create_map;
use crate::loader::options::{BY_SERVICE, Sizes};
use crate::maps::Maps;

/// The size of the keys and values of an eBPF map that grows on demand. The limits for Services and
/// NetworkPolicies keep the maps below it. A change that needs more fails, is logged and is
/// retried; the kernel keeps its current tables.
#[doc(alias = "limit")]
const MAP_BYTES_MAX: u32 = 1 << 30;

/// Creates a copy of the map with a larger size, and pins it in its place. Nobody may
/// write to the old map meanwhile. Entries keep their index, so that programs may use old and new
/// maps side by side. Returns the new size.
///
/// # Errors
/// The map cannot grow, or the kernel has no memory. The old map stays.
pub(crate) fn replace(pins: &Pins, maps: &Maps, full: Full) -> Result<u32, Error> {
    let larger = create(full)?;
    install(pins, maps, &larger)?;
    larger.capacity()
}

/// Whether a map can get the size that it needs.
pub(crate) fn can_grow(full: &Full) -> bool {
    growing(full).is_some()
}

/// Creates the empty successor of a full map.
pub(crate) fn create(full: Full) -> Result<RawMap, Error> {
    let Some((spec, entries)) = growing(&full) else {
        return Err(full.into());
    };

    let what = || {
        format!(
            "resize map {} from {} to {entries} entries",
            spec.name, full.capacity
        )
    };
    Ok(RawMap::new(create_map(spec, entries).context(what)?, spec))
}

/// Creates the empty successors of the maps in [`BY_SERVICE`] that are smaller than `names`.
pub(crate) fn create_by_service(
    maps: &Maps,
    sizes: &Sizes,
    names: &RawMap,
) -> Result<Vec<RawMap>, Error> {
    let entries = names.capacity()?;
    let mut larger = Vec::new();
    for spec in &BY_SERVICE {
        if sizes.explicit(spec).is_none() && maps.raw(spec).capacity()? < entries {
            let what = || format!("resize map {} to {entries} entries", spec.name);
            larger.push(RawMap::new(create_map(spec, entries).context(what)?, spec));
        }
    }
    Ok(larger)
}

/// Copies a map into its successor, and pins that in its place.
pub(crate) fn install(pins: &Pins, maps: &Maps, larger: &RawMap) -> Result<(), Error> {
    if BY_SERVICE.contains(&larger.spec) {
        copy_counters(maps, larger);
    } else {
        maps.raw(&larger.spec).copy_to(larger)?;
    }
    pins.replace_map(&larger.spec, larger.as_fd())
}

/// Copies a map of [`BY_SERVICE`] into its successor. A failure must not keep Services from being
/// written, so it is only logged.
pub(crate) fn copy_counters(maps: &Maps, larger: &RawMap) {
    if let Err(error) = maps.raw(&larger.spec).copy_to(larger) {
        tracing::warn!(%error, "failed to copy counters to a resized map; they start at 0");
    }
}

/// The declaration and the new size of a full map, if it can grow.
fn growing(full: &Full) -> Option<(&'static MapSpec, u32)> {
    let spec = MAPS.iter().find(|it| it.name == full.map && it.grows)?;
    Some((spec, next_size(spec, full)?))
}

/// The new size of a full map; `None` at the limit. It leaves headroom, because each resize reloads
/// all programs.
fn next_size(spec: &MapSpec, full: &Full) -> Option<u32> {
    let entries_max = MAP_BYTES_MAX / (spec.key_size + spec.value_size).max(1);
    let entries = full
        .capacity
        .saturating_mul(2)
        .max(full.needed.saturating_add(full.needed / 2))
        .min(entries_max);
    (entries > full.capacity && entries >= full.needed).then_some(entries)
}

#[cfg(test)]
mod tests {
    use skep_abi::SVC;

    use super::*;

    #[test]
    fn maps_double_up_to_the_limit() {
        let entries_max = MAP_BYTES_MAX / (SVC.key_size + SVC.value_size);
        let next = |capacity, needed| {
            next_size(
                &SVC,
                &Full {
                    map: SVC.name,
                    capacity,
                    needed,
                },
            )
        };
        assert_eq!(
            [next(100, 101), next(100, 1_000), next(100, entries_max)],
            [Some(200), Some(1_500), Some(entries_max)]
        );
        assert_eq!(
            [next(100, entries_max + 1), next(entries_max, entries_max)],
            [None, None]
        );
    }
}
