//! The room that services need in the maps, so that those can grow before they are full.

use skep_abi::{BACKENDS, MAGLEV, MaglevRow, NAMES, SVC};
use skep_netmodel::ServiceSpec;

use crate::{Full, Limits, Range, Ranges, Tables};

/// Large writes leave a map's size divided by this to other Services.
const HEADROOM_DIVISOR: u32 = 8;

/// Numbers of entries in the maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    names: u32,
    frontends: u32,
    rows: u32,
    maglev: u32,
}

impl Room {
    /// The room for a new service.
    pub fn of(spec: &ServiceSpec) -> Self {
        let slots = spec.slots().max().unwrap_or(0);
        Self {
            names: 1,
            frontends: spec.frontends.len() as u32,
            rows: spec.backends.len() as u32,
            maglev: slots.div_ceil(MaglevRow::SLOTS as u32),
        }
    }

    /// The room for both.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            names: self.names.saturating_add(other.names),
            frontends: self.frontends.saturating_add(other.frontends),
            rows: self.rows.saturating_add(other.rows),
            maglev: self.maglev.saturating_add(other.maglev),
        }
    }
}

impl Tables {
    /// The maps that cannot take `room` and keep their headroom. `names` is the size of `NAMES`.
    pub fn crowded_maps(&self, room: Room, names: u32) -> Vec<Full> {
        let check = |map, capacity: u32, used: usize, added: u32| {
            let needed = used + added as usize + (capacity / HEADROOM_DIVISOR) as usize;
            Full::check(map, capacity, needed)
                .err()
                .filter(|_| added > 0)
        };
        let check_rows = |map, capacity: u32, ranges: &Ranges, added| {
            let used = capacity - ranges.free_rows() - ranges.retired_rows();
            check(map, capacity, used as usize, added)
        };

        let limits = self.limits;
        let frontends = self.frontends.len() + self.addresses.len();
        let all = [
            check(NAMES.name, names, self.services.len(), room.names),
            check(SVC.name, limits.frontends, frontends, room.frontends),
            check_rows(BACKENDS.name, limits.rows, &self.ranges, room.rows),
            check_rows(MAGLEV.name, limits.maglev, &self.maglevs, room.maglev),
        ];
        all.into_iter().flatten().collect()
    }

    /// Records that the maps were replaced by copies with these sizes, of which none is smaller.
    pub fn enlarge(&mut self, limits: Limits) {
        let added = |former: u32, next: u32| Range {
            base: former,
            len: next.saturating_sub(former),
        };
        self.ranges.release(added(self.limits.rows, limits.rows));
        self.maglevs
            .release(added(self.limits.maglev, limits.maglev));
        self.limits = limits;
    }
}
