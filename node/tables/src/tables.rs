//! The state of the service tables, and plans that change it.

mod affinity;
mod copies;
mod edit;
mod room;
mod slots;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use skep_abi::{
    BACKENDS, Backend, Be16, Ip, MAGLEV, MaglevRow, PROTO_SCTP, PROTO_TCP, PROTO_UDP,
    SCOPE_EXTERNAL, SCOPE_INTERNAL, SVC, Svc, SvcFlags, SvcKey,
};
use skep_netmodel::{Change, FrontendAddress, IdSequence, Protocol, Scope, ServiceSpec};

pub use self::room::Room;
use crate::addresses::{Addresses, wildcard};
use crate::balancing::{TableKind, algorithm_flag, backend_flags, sleep_flags, table_of};
use crate::service_ids::ServiceIds;
use crate::service_map::{AnyEntries, SERVICE_MAPS, restore_service_maps};
use crate::{Full, Plan, Range, Ranges};

/// Sizes of the maps, in entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Size of `SVC`.
    pub frontends: u32,
    /// Size of `BACKENDS`.
    pub rows: u32,
    /// Size of `MAGLEV`.
    pub maglev: u32,
}

/// The state of the service tables.
#[derive(Debug)]
pub struct Tables {
    pub(crate) limits: Limits,
    pub(crate) services: BTreeMap<String, ServiceEntry>,
    /// Service id and flags of each entry in `SVC`.
    pub(crate) frontends: HashMap<SvcKey, (u32, SvcFlags)>,
    /// Addresses at which packets to unknown ports are rejected.
    pub(crate) addresses: Addresses,
    /// The maps that are filled from Services.
    pub(crate) service_maps: Vec<Box<dyn AnyEntries>>,
    pub(crate) ranges: Ranges,
    /// Ranges of the Maglev tables.
    pub(crate) maglevs: Ranges,
    pub(crate) ids: ServiceIds,
    lists: edit::Lists,
    also_full: Vec<Full>,
}

/// One service port in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceEntry {
    pub(crate) id: u32,
    pub(crate) range: Range,
    /// Range of its table, its number of slots, and its kind.
    pub(crate) maglev: Range,
    pub(crate) slots: u32,
    pub(crate) kind: TableKind,
    /// Ranges of backends and Maglev tables from a plan that was only partly applied. Only a
    /// restore finds these.
    pub(crate) older: Vec<(Range, Range)>,
    pub(crate) rows: Arc<[Backend]>,
    /// Sorted by key. Most services have one, for which a tree would allocate room for eleven.
    pub(crate) frontends: Box<[(SvcKey, Svc)]>,
}

/// A service with its ranges, before it is planned.
struct Allocated<'a> {
    spec: &'a ServiceSpec,
    name: String,
    id: u32,
    rows: Arc<[Backend]>,
    range: Range,
    maglev: Range,
    slots: u32,
    /// Whether the ranges are new.
    is_new: bool,
}

/// The rows that could not be allocated.
#[derive(Default)]
struct Shortage {
    backends: u32,
    maglev: u32,
}

impl Tables {
    /// Empty tables.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            services: BTreeMap::new(),
            frontends: HashMap::new(),
            addresses: Addresses::default(),
            service_maps: restore_service_maps(&BTreeMap::new()),
            also_full: Vec::new(),
            ranges: Ranges::new(limits.rows),
            maglevs: Ranges::new(limits.maglev),
            lists: edit::Lists::default(),
            ids: ServiceIds::default(),
        }
    }

    /// The service ports by name, with their ids.
    pub fn services(&self) -> impl Iterator<Item = (&str, u32)> {
        self.services
            .iter()
            .map(|(name, it)| (name.as_str(), it.id))
    }

    /// Plans changes. From here on, the state includes them.
    ///
    /// # Errors
    /// A map is too small. Nothing has changed.
    pub fn plan_changes(&mut self, changes: &[Change]) -> Result<Plan, Full> {
        // Only the last change of each service counts.
        let mut last: BTreeMap<String, &Change> = BTreeMap::new();
        for change in changes {
            last.insert(change.name().to_string(), change);
        }
        let mut specs = Vec::new();
        let mut removed = Vec::new();
        for (name, change) in last {
            match change {
                Change::Set(spec) => specs.push((name, &**spec)),
                Change::Remove(_) => removed.push(name),
            }
        }
        self.plan(specs, removed)
    }

    /// Plans the changes to exactly these services.
    ///
    /// # Errors
    /// A map is too small. Nothing has changed.
    pub fn plan_full<'a>(
        &mut self,
        specs: impl IntoIterator<Item = &'a ServiceSpec>,
    ) -> Result<Plan, Full> {
        let specs: BTreeMap<String, &ServiceSpec> = specs
            .into_iter()
            .map(|spec| (spec.name.to_string(), spec))
            .collect();
        let removed = self
            .services
            .keys()
            .filter(|name| !specs.contains_key(*name))
            .cloned()
            .collect();
        // A restore may have found wildcard entries without a service, or the reverse.
        self.addresses.touch_all();
        self.plan(specs, removed)
    }

    /// The maps that were too small for the last plan, besides the one in its error.
    pub fn take_also_full(&mut self) -> Vec<Full> {
        std::mem::take(&mut self.also_full)
    }

    /// Makes new ids continue the sequence of an earlier daemon.
    pub fn resume_ids(&mut self, sequence: IdSequence) {
        self.ids.sequence = sequence;
    }

    /// Whether a service port has this id.
    pub fn has_id(&self, id: u32) -> bool {
        self.ids.contains(id)
    }

    /// The most service ports so far, also in a plan that failed.
    pub fn peak_services(&self) -> u32 {
        self.ids.peak()
    }

    /// Number of retired rows.
    pub fn retired_rows(&self) -> u32 {
        self.ranges.retired_rows() + self.maglevs.retired_rows() + self.lists.spare_rows()
    }

    /// A grace period has passed since the last plan was applied.
    pub fn grace_passed(&mut self) {
        self.lists
            .retire_spares(&mut self.ranges, &mut self.maglevs);
        self.ranges.grace_passed();
        self.maglevs.grace_passed();
    }

    fn plan<'a>(
        &mut self,
        specs: impl IntoIterator<Item = (String, &'a ServiceSpec)>,
        removed: Vec<String>,
    ) -> Result<Plan, Full> {
        let wanted = self.allocate(specs)?;
        let mut plan = Plan::default();
        let mut orphans = Vec::new();

        for name in removed {
            self.end_edits(&name);
            let Some(entry) = self.services.remove(&name) else {
                continue;
            };
            self.retire(&entry, &mut plan);
            let reset = entry
                .frontends
                .iter()
                .any(|(_, frontend)| frontend.flags.contains(SvcFlags::RESET));
            plan.removed_backends
                .extend(removed_backends(&entry, &[], reset));
            plan.unlisted
                .extend(entry.rows.iter().map(|row| (entry.id, row.addr)));

            orphans.extend(entry.frontends.iter().map(|(key, _)| (*key, entry.id)));
            plan.removed_names.push(entry.id);
        }

        let changed = changed_specs(&wanted);
        for map in &mut self.service_maps {
            map.plan_changes(&changed, &mut plan);
        }

        for want in wanted {
            self.set(want, &mut plan, &mut orphans);
        }
        for (key, id) in orphans {
            // Another service may have the address now.
            if self
                .frontends
                .get(&key)
                .is_some_and(|(owner, _)| *owner == id)
            {
                self.unassign_frontend(&key);
                plan.removed_frontends.push(key);
            }
        }

        self.addresses.plan_changes(&mut plan);

        for id in &plan.removed_names {
            self.ids.release(*id);
        }
        Ok(plan)
    }

    /// Allocates ranges for all services, or fails without a change.
    fn allocate<'a>(
        &mut self,
        specs: impl IntoIterator<Item = (String, &'a ServiceSpec)>,
    ) -> Result<Vec<Allocated<'a>>, Full> {
        let sequence = self.ids.sequence;
        let mut wanted = Vec::new();
        let mut shortage = Shortage::default();
        for (name, spec) in specs {
            self.end_edits(&name);
            let current = self.services.get(&name);
            let id = current.map_or_else(|| self.ids.allocate(), |it| it.id);
            let rows = encode_rows(spec, id);
            let slots = spec.slots().max().unwrap_or(0);
            let kind = TableKind::of_options(&spec.options);

            // An unchanged list keeps its ranges, so that only the frontends are written.
            let unchanged = current.filter(|entry| {
                let is_same_table = entry.slots == slots && (slots == 0 || entry.kind == kind);
                entry.rows == rows && is_same_table
            });
            let (range, maglev) = match unchanged {
                Some(entry) => (entry.range, entry.maglev),
                None => {
                    let table_rows = slots.div_ceil(MaglevRow::SLOTS as u32);
                    (
                        allocate_or_count(
                            &mut self.ranges,
                            rows.len() as u32,
                            &mut shortage.backends,
                        ),
                        allocate_or_count(&mut self.maglevs, table_rows, &mut shortage.maglev),
                    )
                }
            };
            wanted.push(Allocated {
                spec,
                name,
                id,
                rows,
                range,
                maglev,
                slots,
                is_new: unchanged.is_none(),
            });
        }

        let mut full = self.full_maps(&wanted, &shortage).into_iter();
        let first = full.next();
        self.also_full = full.collect();
        match first {
            None => Ok(wanted),
            Some(full) => {
                // No program has seen these ranges, so they need no grace period.
                for want in wanted.into_iter().filter(|want| want.is_new) {
                    self.ranges.release(want.range);
                    self.maglevs.release(want.maglev);
                    if !self.services.contains_key(&want.name) {
                        self.ids.release(want.id);
                    }
                }
                // The kernel has seen none of the new ids, and retries must not use up the range.
                self.ids.sequence = sequence;
                Err(full)
            }
        }
    }

    /// The maps that are too small for these services.
    fn full_maps(&self, wanted: &[Allocated<'_>], shortage: &Shortage) -> Vec<Full> {
        let mut full = Vec::new();
        // Fragmented arrays can be full although they have enough free rows.
        for (map, capacity, ranges, short) in [
            (
                BACKENDS.name,
                self.limits.rows,
                &self.ranges,
                shortage.backends,
            ),
            (
                MAGLEV.name,
                self.limits.maglev,
                &self.maglevs,
                shortage.maglev,
            ),
        ] {
            if short > 0 {
                let needed = (capacity - ranges.free_rows()).saturating_add(short);
                full.push(Full {
                    map,
                    capacity,
                    needed,
                });
            }
        }

        let mut added = HashSet::new();
        for (key, flags) in wanted.iter().flat_map(|want| keys(want.spec)) {
            if !self.frontends.contains_key(&key) {
                added.insert(key);
            }
            added.extend(wildcard(&key, flags).filter(|key| !self.addresses.has(key)));
        }

        // New entries are written before old ones are deleted, so both need room.
        let needed = self.frontends.len() + self.addresses.len() + added.len();
        full.extend(Full::check(SVC.name, self.limits.frontends, needed).err());

        let changed = changed_specs(wanted);
        for map in &self.service_maps {
            full.extend(map.check_room(&changed).err());
        }
        full
    }

    /// Plans one new or changed service. The keys that it gives up are added to `orphans`.
    fn set(&mut self, want: Allocated<'_>, plan: &mut Plan, orphans: &mut Vec<(SvcKey, u32)>) {
        let affinity_id = self.affinity_id(want.spec, &want.name).unwrap_or(want.id);
        let former = self.services.remove(&want.name);
        let id = want.id;
        if former.is_none() {
            plan.names.push((id, want.name.clone()));
        }

        let kind = TableKind::of_options(&want.spec.options);
        let frontends = want.frontends(affinity_id);
        for (key, frontend) in &frontends {
            let is_unchanged =
                former.as_ref().and_then(|former| former.frontend(key)) == Some(frontend);
            // Another service may have overwritten the entry since.
            let is_own = self
                .frontends
                .get(key)
                .is_some_and(|(owner, _)| *owner == id);
            if !is_unchanged || !is_own {
                self.assign_frontend(*key, id, frontend.flags);
                plan.frontends.push((*key, *frontend));
            }
        }

        if want.is_new && want.range.len > 0 {
            plan.rows.push((want.range.base, Arc::clone(&want.rows)));
        }
        if want.is_new && want.slots > 0 {
            plan.tables
                .push((want.maglev.base, table_of(&want.rows, want.slots, kind)));
        }

        let mut older = Vec::new();
        if let Some(former) = former {
            let former_keys = former.frontends.iter().map(|(key, _)| *key);
            let dropped = former_keys.filter(|key| !frontends.contains_key(key));
            orphans.extend(dropped.map(|key| (key, id)));
            if want.is_new {
                self.retire(&former, plan);
                let removed = removed_backends(&former, &want.rows, want.spec.options.reset);
                plan.removed_backends.extend(removed);
                plan.unlisted
                    .extend(former.rows.iter().map(|row| (id, row.addr)));
            } else {
                older = former.older;
            }
        }

        let entry = ServiceEntry {
            id,
            range: want.range,
            maglev: want.maglev,
            slots: want.slots,
            kind,
            older,
            rows: want.rows,
            frontends: frontends.into_iter().collect(),
        };
        plan.draining_backends
            .extend(entry.draining(want.spec, &entry.rows));
        self.services.insert(want.name, entry);
    }

    /// Assigns an entry to a service.
    pub(crate) fn assign_frontend(&mut self, key: SvcKey, id: u32, flags: SvcFlags) {
        self.unassign_frontend(&key);
        self.frontends.insert(key, (id, flags));
        if let Some(wildcard) = wildcard(&key, flags) {
            self.addresses.add_frontend(wildcard);
        }
    }

    fn unassign_frontend(&mut self, key: &SvcKey) {
        if let Some(wildcard) = self
            .frontends
            .remove(key)
            .and_then(|(_, flags)| wildcard(key, flags))
        {
            self.addresses.remove_frontend(wildcard);
        }
    }

    fn retire(&mut self, entry: &ServiceEntry, plan: &mut Plan) {
        for (range, maglev) in entry
            .older
            .iter()
            .copied()
            .chain([(entry.range, entry.maglev)])
        {
            self.maglevs.retire(maglev);
            self.ranges.retire(range);
            plan.retired.extend((range.len > 0).then_some(range));
        }
    }
}

impl ServiceEntry {
    fn frontend(&self, key: &SvcKey) -> Option<&Svc> {
        let at = self
            .frontends
            .binary_search_by_key(key, |(key, _)| *key)
            .ok()?;
        Some(&self.frontends[at].1)
    }

    /// The rows of its list for [`Plan::draining_backends`].
    fn draining(&self, spec: &ServiceSpec, rows: &[Backend]) -> Vec<Backend> {
        let active = rows.partition_point(|row| row.flags.is_active());
        // Without an active backend, the others take new flows too.
        if !spec.options.moves_flows || active == 0 {
            return Vec::new();
        }
        Vec::from_iter(rows[active..].iter().map(|row| self.as_removed(row)))
    }
}

impl Allocated<'_> {
    /// The service's entries in `SVC`.
    fn frontends(&self, affinity_id: u32) -> BTreeMap<SvcKey, Svc> {
        let active = self.rows.iter().filter(|row| row.flags.is_active()).count() as u32;
        let namespace = namespace_hash(&self.spec.name.service.namespace);
        let frontend = |flags, slots| Svc {
            service: self.id,
            flags,
            base: self.range.base,
            active,
            terminating: self.rows.len() as u32 - active,
            affinity_timeout_s: self.spec.affinity_timeout_s,
            // Frontends that only serve the cluster may choose without the table.
            maglev: if slots == 0 { 0 } else { self.maglev.base },
            slots,
            affinity_id,
            namespace,
        };

        keys(self.spec)
            .zip(self.spec.slots())
            .map(|((key, flags), slots)| (key, frontend(flags, slots)))
            .collect()
    }
}

/// What programs know a Kubernetes namespace by, as the owner of a share. It is never 0.
pub fn namespace_hash(name: &str) -> u32 {
    (BuildHasherDefault::<DefaultHasher>::new().hash_one(name) as u32).max(1)
}

/// Allocates a range, or adds its length to `shortage`. The caller goes on after a failure, so that
/// a map only has to grow once.
fn allocate_or_count(ranges: &mut Ranges, len: u32, shortage: &mut u32) -> Range {
    ranges.allocate(len).unwrap_or_else(|| {
        *shortage += len;
        Range::default()
    })
}

fn changed_specs<'a>(wanted: &[Allocated<'a>]) -> Vec<(u32, &'a ServiceSpec)> {
    wanted.iter().map(|want| (want.id, want.spec)).collect()
}

/// Backends that are no longer listed and whose sockets must not stay.
fn removed_backends(former: &ServiceEntry, next: &[Backend], reset: bool) -> Vec<Backend> {
    let stays: HashSet<(Ip, Be16)> = next.iter().map(|row| (row.addr, row.port)).collect();
    let end = former.rows.iter().filter(|row| is_swept(row, reset));
    end.filter(|row| !stays.contains(&(row.addr, row.port)))
        .map(|row| former.as_removed(row))
        .collect()
}

/// When a backend is removed, UDP sockets move, and TCP connections end if the Service asks for it.
fn is_swept(row: &Backend, reset: bool) -> bool {
    (reset && row.proto == PROTO_TCP) || row.proto == PROTO_UDP
}

/// Keys and flags of a service's entries in `SVC`.
pub fn keys(spec: &ServiceSpec) -> impl Iterator<Item = (SvcKey, SvcFlags)> + '_ {
    let proto = proto_of(spec.protocol);
    let all = SvcFlags::REMOTE_ONLY.when(spec.remote_only)
        | SvcFlags::RESET.when(spec.options.reset)
        | SvcFlags::SERVICE_AFFINITY.when(spec.options.has_service_affinity)
        | SvcFlags::MOVES_FLOWS.when(spec.options.moves_flows)
        | spec.options.sleep.map_or(SvcFlags::empty(), sleep_flags)
        | algorithm_flag(spec.options.algorithm);
    let external = SvcFlags::EXTERNAL | SvcFlags::DSR.when(spec.options.dsr);

    spec.frontends.iter().map(move |frontend| {
        let (addr, flags) = match frontend.address {
            FrontendAddress::Ip(ip) => (ip.into(), SvcFlags::empty()),
            FrontendAddress::External(ip) => (
                ip.into(),
                external | SvcFlags::EXTERNAL_IP.when(!spec.name.is_host_port()),
            ),
            FrontendAddress::Balancer(ip) => (ip.into(), external),
            FrontendAddress::Node => (
                if spec.name.v6 { Ip::NONE } else { Ip::ANY_V4 },
                SvcFlags::NODE_PORT,
            ),
        };
        let scope = match frontend.scope {
            Scope::External => SCOPE_EXTERNAL,
            Scope::Internal => SCOPE_INTERNAL,
        };
        let of_other_maps: SvcFlags = SERVICE_MAPS
            .iter()
            .map(|map| map.frontend_flags(spec, frontend))
            .collect();
        // With a local traffic policy, clients outside and inside the cluster have different
        // entries.
        let is_split = spec.name.external && frontend.is_for_outside();
        (
            SvcKey {
                addr,
                port: Be16::new(frontend.port),
                proto,
                scope,
            },
            flags | all | of_other_maps | SvcFlags::TWO_SCOPES.when(is_split),
        )
    })
}

fn encode_rows(spec: &ServiceSpec, service: u32) -> Arc<[Backend]> {
    spec.backends
        .iter()
        .map(|backend| encode_row(spec, service, backend))
        .collect()
}

fn encode_row(spec: &ServiceSpec, service: u32, backend: &skep_netmodel::Backend) -> Backend {
    let proto = proto_of(spec.protocol);
    let addr = backend.address.into();
    let port = Be16::new(backend.port);
    let flags = backend_flags(backend);
    Backend {
        addr,
        port,
        proto,
        flags,
        service,
        weight: backend.weight,
        pad: [0; 6],
    }
}

pub(crate) fn proto_of(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => PROTO_TCP,
        Protocol::Udp => PROTO_UDP,
        Protocol::Sctp => PROTO_SCTP,
    }
}

#[cfg(test)]
mod tests;
