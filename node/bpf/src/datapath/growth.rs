//! Replaces full maps with larger ones, under traffic (ADR 166).

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use skep_abi::NAMES;
use skep_tables::{Full, Room};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::kernel::pin::Pins;
use crate::kernel::raw_map::RawMap;
use crate::loader::grow;
use crate::loader::load::Programs;
use crate::loader::tracepoint::trace_drops;

use crate::datapath::Datapath;
use crate::datapath::state::State;

impl Datapath {
    /// Whether the service tables can take `room` and keep headroom for other Services, or
    /// [`Datapath::reserve`] would not help.
    pub fn has_room(&self, room: Room) -> bool {
        self.crowded_maps(&self.state(), room).is_empty()
    }

    /// Enlarges the service tables until they have `room`. Other writes go on while the programs
    /// are loaded, and wait only for the copy. Does nothing if one of them resizes a map itself.
    /// Only one call may run at a time.
    ///
    /// # Errors
    /// The kernel has no memory for a map, or the programs cannot be loaded or attached.
    pub fn reserve(&self, room: Room) -> Result<(), Error> {
        let start = Instant::now();
        let state = self.state();
        let crowded = self.crowded_maps(&state, room);
        let former = Arc::clone(&state.programs);
        drop(state);
        if crowded.is_empty() {
            return Ok(());
        }

        let larger = crowded.iter().cloned().map(grow::create);
        let mut larger = larger.collect::<Result<Vec<RawMap>, _>>()?;
        if let Some(names) = larger.iter().find(|map| map.spec == *NAMES) {
            let counters = grow::create_by_service(&self.inspect().maps, &self.sizes, names)?;
            larger.extend(counters);
        }
        let load = |pins: &_| Programs::load(pins, &self.sizes, self.pods);
        let staged = Vec::from_iter(larger.iter().map(|map| (map.spec, map.as_fd())));
        let programs = self.pins.with_staged(&staged, load)?;

        let mut state = self.state();
        // These programs may use a map that has been replaced since.
        if !Arc::ptr_eq(&state.programs, &former) {
            return Ok(());
        }
        let kernel = self.inspect();
        let install = |map| grow::install(&self.pins, &kernel.maps, map);
        let installed = larger.iter().try_for_each(install);
        let switched = installed.and_then(|()| self.switch(&mut state, programs, State::enlarge));
        // Later writes go to the former maps, so nothing may keep the copies.
        if switched.is_err() && Arc::ptr_eq(&state.programs, &former) {
            for spec in larger.iter().map(|map| &map.spec) {
                self.pins.replace_map(spec, kernel.maps.raw(spec).as_fd())?;
            }
            self.attach_points.attach(&self.pins, &former)?;
        }
        switched?;
        drop(state);

        for (full, map) in crowded.iter().zip(&larger) {
            tracing::info!(
                map = full.map,
                from = full.capacity,
                to = map.capacity()?,
                took_ms = start.elapsed().as_millis(),
                in_background = true,
                "resized full map"
            );
        }
        Ok(())
    }

    /// Repeats `attempt` and enlarges the map that is full, until it succeeds.
    pub(super) fn with_growth<T>(
        &self,
        mut attempt: impl FnMut(&mut State, &Inspector) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut state = self.state();
        if self.state.is_poisoned() {
            state.reload(&self.pins, &self.inspect())?;
            self.state.clear_poison();
        }
        loop {
            match attempt(&mut state, &self.inspect()) {
                Err(Error::Full(full)) => self.grow(&mut state, full)?,
                outcome => return outcome,
            }
        }
    }

    /// Replaces a full map by a larger one, under traffic. Packets see the old map or a complete
    /// copy. All programs are loaded again, which takes as long as at the start.
    pub(super) fn grow(&self, state: &mut State, full: Full) -> Result<(), Error> {
        let start = Instant::now();
        let entries = grow::replace(&self.pins, &self.inspect().maps, full.clone())?;

        // The planner does not check `NAMES`, which would otherwise need a reload of its own.
        let capacity = self.inspect().maps[NAMES].capacity()?;
        let needed = state.tables.peak_services();
        let names = (needed >= capacity && full.map != NAMES.name).then_some(Full {
            map: NAMES.name,
            capacity,
            needed,
        });

        // Loading the programs takes most of the time, so all full maps are replaced before it. If
        // one of these fails, the next attempt reports it.
        for other in state.tables.take_also_full().into_iter().chain(names) {
            if let Ok(to) = grow::replace(&self.pins, &self.inspect().maps, other.clone()) {
                tracing::info!(
                    map = other.map,
                    from = other.capacity,
                    to,
                    "resized full map"
                );
            }
        }

        let kernel = self.inspect();
        let names = RawMap::open(&self.pins, &NAMES)?;
        let counters = grow::create_by_service(&kernel.maps, &self.sizes, &names)?;
        for map in &counters {
            grow::install(&self.pins, &kernel.maps, map)?;
        }

        let programs = Programs::load(&self.pins, &self.sizes, self.pods)?;
        // The former programs have gone on counting during the load.
        for map in &counters {
            grow::copy_counters(&kernel.maps, map);
        }
        self.switch(state, programs, State::reload)?;

        let took_ms = start.elapsed().as_millis();
        tracing::info!(
            map = full.map,
            from = full.capacity,
            to = entries,
            took_ms,
            "resized full map"
        );
        Ok(())
    }

    /// Changes over to the pinned maps, and to programs that use them. `update` adapts the state.
    fn switch(
        &self,
        state: &mut State,
        programs: Programs,
        update: fn(&mut State, &Pins, &Inspector) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // During a migration, the new programs are attached when it completes.
        if state.migration.is_none() {
            self.attach_points.attach(&self.pins, &programs)?;
        }

        let inspector = Arc::new(Inspector::open(self.pins.dir())?);
        *self.inspector.write() = Arc::clone(&inspector);
        state.programs = Arc::new(programs);
        update(state, &self.pins, &inspector)?;

        // The link of a tracepoint cannot be updated, so it is closed and opened again.
        if state.tracer.take().is_some() {
            state.tracer = trace_drops(&self.pins, &state.programs)?;
        }
        self.sync_observer(state)
    }

    /// The maps that must and can grow for `room`.
    fn crowded_maps(&self, state: &State, room: Room) -> Vec<Full> {
        // During a migration, and after a panic, the write has to find out.
        if state.migration.is_some() || self.state.is_poisoned() {
            return Vec::new();
        }
        let names = self.inspect().maps[NAMES].capacity().unwrap_or(u32::MAX);
        let mut crowded = state.tables.crowded_maps(room, names);
        crowded.retain(grow::can_grow);
        crowded
    }
}
