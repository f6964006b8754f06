//! Migration from maps with another layout, left by an earlier version.
//!
//! The daemon writes new maps beside the old ones. The old programs keep using the old maps, in
//! `former/`, until the daemon has written everything once. Then all programs are replaced. Ids,
//! and entries that programs write, are copied.

mod connections;
mod pause;

use std::os::fd::{AsFd as _, OwnedFd};

use skep_abi::{
    ABI_VERSION, CONFIG, CONNTRACK, CT_BUCKETS, CT_COUNTS, MAPS, Map as _, MapKind, MapSpec, NAMES,
};

use self::connections::FormerTable;
use crate::error::{Context as _, Error};
use crate::kernel::pin::{Pins, difference, is_fixed};
use crate::kernel::sys;
use crate::loader::layout::create_map;
use crate::loader::load::Programs;
use crate::loader::options::{Options, Sizes};

/// The first layout of Skep 0.2.
const ABI_VERSION_MIN: u32 = 12;

/// The maps of the connection table, which are kept or replaced together.
const TABLE: [MapSpec; 3] = [CONNTRACK::SPEC, CT_BUCKETS::SPEC, CT_COUNTS::SPEC];

/// Tables that the daemon fills from its view of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableSet {
    Services,
    Policy,
    Remotes,
}

/// New maps that no program uses yet.
#[derive(Debug)]
pub(crate) struct Migration {
    /// Tables that are not complete yet.
    awaited: Vec<TableSet>,
    /// Old maps whose entries must be copied.
    former: Vec<(MapSpec, OwnedFd)>,
    /// The old connection table, unless the new programs share it.
    connections: Option<FormerTable>,
}

impl Migration {
    /// Moves maps of another layout to `former/`. `None` if there are none, and the pinned maps can
    /// be adopted.
    pub(crate) fn begin(
        pins: &Pins,
        options: &Options,
        awaited: &[TableSet],
    ) -> Result<Option<Self>, Error> {
        // An earlier daemon ended before its new maps were complete, so programs still use the old
        // ones.
        pins.restore_former()?;

        if let Some(found) = pinned_version(pins)?.filter(|found| *found < ABI_VERSION_MIN) {
            return Err(Error::TooOld { found });
        }
        pause::end_abandoned(pins, &options.nat_ports)?;

        let sizes = &options.sizes;
        let keeps_table = has_table(pins, sizes);
        let is_outdated = is_outdated(pins)?;

        // Without attached programs, no traffic depends on the pinned maps.
        if pins.links()?.is_empty() {
            if is_outdated {
                pins.set_aside()?;
                pins.forget_former()?;
            }
            return Ok(None);
        }
        if keeps_table && !is_outdated {
            return Ok(None);
        }

        pins.set_aside()?;
        let connections = if keeps_table {
            None
        } else {
            Some(FormerTable::open(pins)?)
        };
        let mut migration = Self {
            awaited: awaited.to_vec(),
            former: Vec::new(),
            connections,
        };

        for spec in MAPS
            .iter()
            .filter(|spec| keeps_table || !TABLE.contains(spec))
        {
            let path = pins.former(spec);
            let what = || format!("keep map {}", path.display());

            // The earlier version did not have this map.
            let Some(map) = sys::open_pin(&path).context(what)? else {
                continue;
            };
            let info: sys::MapInfo = sys::info(map.as_fd()).context(what)?;
            let is_kept = spec.kept_or_else.is_some() || TABLE.contains(spec);
            if is_kept && difference(&info, spec).is_none() {
                // A pool of programs counts hard links to see whether a map is in use.
                std::fs::hard_link(&path, pins.map(spec)).context(what)?;
                continue;
            }
            if let Some(loss) = spec.kept_or_else {
                if is_extended(&info, spec) {
                    migration.former.push((*spec, map));
                } else {
                    tracing::warn!(
                        map = spec.name,
                        "cannot migrate map with another layout; it starts empty: {loss}"
                    );
                }
            }

            // A map that has grown keeps its size.
            if !is_fixed(spec) && spec.kind.is_listable() {
                let map = create_map(spec, sizes.of(spec).max(info.max_entries)).context(what)?;
                sys::pin(map.as_fd(), &pins.map(spec)).context(what)?;
            }
        }

        tracing::info!(
            abi = ABI_VERSION,
            "map layout changed; programs will be replaced once the new maps are populated"
        );
        Ok(Some(migration))
    }

    /// Marks a set of tables as complete. Returns whether all are.
    pub(crate) fn fill(&mut self, tables: TableSet) -> bool {
        self.awaited.retain(|awaited| *awaited != tables);
        self.awaited.is_empty()
    }

    /// Carries over what programs have written, and lets `attach` replace the packet programs.
    pub(crate) fn switch(
        &self,
        pins: &Pins,
        programs: &Programs,
        attach: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.copy_former(pins)?;
        match &self.connections {
            Some(table) => table.hand_over(pins, programs, attach),
            None => attach(),
        }
    }

    /// Copies the entries of old maps that the new ones do not have.
    pub(crate) fn copy_former(&self, pins: &Pins) -> Result<(), Error> {
        for (spec, former) in &self.former {
            let what = || format!("copy map {}", spec.name);
            let info: sys::MapInfo = sys::info(former.as_fd()).context(what)?;
            let (keys, values) = sys::dump(former.as_fd(), &info).context(what)?;
            let map = pins.require_map(spec)?;
            for (key, value) in keys
                .chunks(info.key_size as usize)
                .zip(values.chunks(info.value_size as usize))
            {
                let mut value = value.to_vec();
                // Values only grow at the end, where zeros keep the earlier behavior.
                value.resize(spec.value_size as usize, 0);
                sys::add(map.as_fd(), key, &value).context(what)?;
            }
        }
        Ok(())
    }
}

/// Whether the pinned connection table has this version's layout, and the wanted size.
fn has_table(pins: &Pins, sizes: &Sizes) -> bool {
    TABLE.iter().all(|spec| {
        let info = pins
            .require_map(spec)
            .ok()
            .and_then(|map| sys::info::<sys::MapInfo>(map.as_fd()).ok());
        info.is_some_and(|info| info.max_entries == sizes.of(spec))
    })
}

/// Whether the programs use maps of another version: by the version in `CONFIG`, because a layout
/// differs, or because a map is missing.
fn is_outdated(pins: &Pins) -> Result<bool, Error> {
    if pinned_version(pins)?.is_some_and(|it| it != ABI_VERSION) {
        return Ok(true);
    }

    for spec in &MAPS {
        let path = pins.map(spec);
        let what = || format!("inspect {}", path.display());
        let map = sys::open_pin(&path).context(what)?;
        let info = map
            .map(|map| sys::info::<sys::MapInfo>(map.as_fd()))
            .transpose()
            .context(what)?;
        if info.is_none_or(|info| difference(&info, spec).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The version in `CONFIG`, whose offset never changes; `None` if unset.
fn pinned_version(pins: &Pins) -> Result<Option<u32>, Error> {
    const AT: usize = std::mem::offset_of!(skep_abi::Config, abi);
    let what = || "read the version of the tables".to_owned();
    let Some(map) = sys::open_pin(&pins.map(&CONFIG)).context(what)? else {
        return Ok(None);
    };
    let info: sys::MapInfo = sys::info(map.as_fd()).context(what)?;
    let mut value = vec![0; info.value_size as usize];
    sys::lookup(map.as_fd(), &0u32, &mut value).context(what)?;
    let version = value
        .get(AT..)
        .and_then(|rest| rest.first_chunk())
        .map(|bytes| u32::from_ne_bytes(*bytes));
    Ok(version.filter(|version| *version != 0))
}

/// Whether programs write the map, and only the length of values differs. Values may only grow at
/// the end, where 0 means the behavior before.
fn is_extended(info: &sys::MapInfo, spec: &MapSpec) -> bool {
    spec.name != NAMES.name
        && matches!(spec.kind, MapKind::Hash | MapKind::LruHash)
        && (info.kind, info.key_size) == (spec.kind as u32, spec.key_size)
}
