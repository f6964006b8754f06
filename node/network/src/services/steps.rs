//! Divides a large change of Services into steps, between which other namespaces are served
//! (ADR 331).
//!
//! After each step, a frontend that exists before and after the change belongs to exactly one port.
//! One that moves stays with its former port until the step that writes its new one.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use skep_bpf::Room;
use skep_netmodel::{Change, Edit, Frontend, PortName, Protocol, Scope, ServiceSpec};

/// The table entries after which a step ends, counted as for the quotas.
pub(super) const STEP_ENTRIES: u64 = 2_048;
const FRONTEND_ENTRIES: u64 = 16;

/// Changes that are written together.
#[derive(Default)]
pub(super) struct Step {
    pub(super) changes: Vec<Change>,
    pub(super) edits: Vec<Edit>,
    /// The room that it needs in the maps.
    pub(super) room: Room,
}

/// The change of one port.
struct Port<'a> {
    change: &'a Change,
    former: Option<&'a ServiceSpec>,
    edit: Option<&'a Edit>,
    /// The index of the step that writes the change.
    step: usize,
}

/// Identifies an entry of `SVC`. A node port has no address, and one entry for each family.
type Key = (Option<IpAddr>, bool, u16, Protocol, Scope);

/// The steps that lead from the `written` ports, which are sorted by name, to `changes`.
pub(super) fn plan_steps(
    written: &[Arc<ServiceSpec>],
    changes: &[Change],
    edits: &[Edit],
) -> VecDeque<Step> {
    let mut ports = ports(written, changes, edits);
    let len = assign_steps(&mut ports);

    let mut takers: HashMap<Key, usize> = HashMap::new();
    for (index, port) in ports.iter().enumerate() {
        if let Some(next) = port.next().filter(|_| port.has_other_frontends()) {
            takers.extend(next.frontends.iter().map(|it| (key(next, it), index)));
        }
    }

    // The former frontends of a port that others take, with the index of those.
    let given = |(index, port): (usize, &Port<'_>)| -> Vec<(Frontend, usize)> {
        let former = port.former.filter(|_| port.has_other_frontends());
        let taken = former.into_iter().flat_map(|spec| {
            let taker = |it: &Frontend| Some((*it, *takers.get(&key(spec, it))?));
            spec.frontends.iter().filter_map(taker)
        });
        taken.filter(|(_, taker)| *taker != index).collect()
    };
    let given: Vec<_> = ports.iter().enumerate().map(given).collect();

    // A port that is removed or gets another protocol cannot keep a frontend for later.
    for (index, given) in given.iter().enumerate() {
        let last = given.iter().map(|(_, taker)| ports[*taker].step).max();
        if let Some(last) = last.filter(|_| !ports[index].keeps_protocol()) {
            ports[index].step = last;
        }
    }

    let mut steps: VecDeque<Step> = std::iter::repeat_with(Step::default).take(len).collect();
    for (port, given) in ports.iter().zip(given) {
        let moves = given.iter().map(|&(it, taker)| (it, ports[taker].step));
        let moves: BTreeMap<Frontend, usize> = moves.collect();
        for index in moves.values().chain([&port.step]).collect::<BTreeSet<_>>() {
            steps[*index].push(port.as_of(*index, &moves), port.edit);
        }
    }
    steps.retain(|step| !step.changes.is_empty());
    steps
}

/// The last change of each port, sorted by name.
fn ports<'a>(
    written: &'a [Arc<ServiceSpec>],
    changes: &'a [Change],
    edits: &'a [Edit],
) -> Vec<Port<'a>> {
    let changes: BTreeMap<&PortName, _> = changes.iter().map(|it| (it.name(), it)).collect();
    let edits: BTreeMap<&PortName, _> = edits.iter().map(|it| (&it.next.name, it)).collect();

    let mut written = written.iter().map(Arc::as_ref).peekable();
    let port = |(name, change): (&PortName, &'a Change)| {
        while written.next_if(|spec| spec.name < *name).is_some() {}
        Port {
            change,
            former: written.next_if(|spec| spec.name == *name),
            edit: edits.get(name).copied(),
            step: 0,
        }
    };
    changes.into_iter().map(port).collect()
}

/// Fills one step after the other. Returns their number.
fn assign_steps(ports: &mut [Port<'_>]) -> usize {
    // The lists of one port refer to each other's frontends.
    let is_same_port = |a: &Port<'_>, b: &Port<'_>| {
        let [a, b] = [a, b].map(|it| it.change.name());
        a.port == b.port && a.service == b.service
    };

    let mut step = 0;
    let mut entries = 0;
    for lists in ports.chunk_by_mut(is_same_port) {
        // A range may move between ports too. A Service has few, and all are in the first step.
        if lists.iter().any(Port::has_range) {
            continue;
        }
        if entries >= STEP_ENTRIES {
            step += 1;
            entries = 0;
        }
        for list in lists {
            list.step = step;
            entries += list.entries();
        }
    }
    step + 1
}

fn key(spec: &ServiceSpec, frontend: &Frontend) -> Key {
    let address = frontend.address.ip().map(|ip| ip.to_canonical());
    let is_v6 = address.is_none() && spec.name.v6;
    (address, is_v6, frontend.port, spec.protocol, frontend.scope)
}

impl Step {
    fn push(&mut self, change: Change, edit: Option<&Edit>) {
        if let Change::Set(spec) = &change {
            match edit.filter(|edit| Arc::ptr_eq(&edit.next, spec)) {
                // An edit writes into rows that its list already has.
                Some(edit) => self.edits.push(edit.clone()),
                None => self.room = self.room.plus(Room::of(spec)),
            }
        }
        self.changes.push(change);
    }
}

impl Port<'_> {
    fn next(&self) -> Option<&ServiceSpec> {
        match self.change {
            Change::Set(spec) => Some(spec),
            Change::Remove(_) => None,
        }
    }

    fn keeps_protocol(&self) -> bool {
        self.former.map(|it| it.protocol) == self.next().map(|it| it.protocol)
    }

    fn has_other_frontends(&self) -> bool {
        !self.keeps_protocol()
            || self.former.map(|it| &it.frontends) != self.next().map(|it| &it.frontends)
    }

    fn has_range(&self) -> bool {
        let mut specs = self.former.into_iter().chain(self.next());
        specs.any(|spec| spec.options.port_range.is_some())
    }

    /// An estimate of the work.
    fn entries(&self) -> u64 {
        let entries = |spec: &ServiceSpec| {
            let slots = spec.slots().max().unwrap_or(0);
            let rows = spec.backends.len() as u64 + u64::from(slots / 4);
            let frontends = (spec.frontends.len() + spec.sources.len()) as u64;
            frontends * FRONTEND_ENTRIES + rows
        };
        match self.edit {
            Some(_) => FRONTEND_ENTRIES,
            None => self.next().or(self.former).map_or(0, entries),
        }
    }

    /// The port after a step. `moves` has the step in which it loses each frontend to another.
    fn as_of(&self, step: usize, moves: &BTreeMap<Frontend, usize>) -> Change {
        if let Some(former) = self.former.filter(|_| step < self.step) {
            let mut spec = former.clone();
            spec.frontends
                .retain(|it| moves.get(it).is_none_or(|moved| *moved > step));
            return Change::Set(Arc::new(spec));
        }

        let kept = moves.iter().filter(|(_, moved)| **moved > step);
        let kept: Vec<Frontend> = kept.map(|(frontend, _)| *frontend).collect();
        match self.next() {
            Some(next) if !kept.is_empty() && self.keeps_protocol() => {
                let mut spec = next.clone();
                spec.frontends.extend(kept);
                spec.frontends.sort_unstable();
                Change::Set(Arc::new(spec))
            }
            _ => self.change.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_netmodel::{FrontendAddress, ObjectName, Options};

    use super::*;

    const PORTS: u16 = 1_000;

    fn spec(name: &str, number: u16) -> Arc<ServiceSpec> {
        Arc::new(ServiceSpec {
            name: PortName {
                service: ObjectName::new("a", "large"),
                port: name.to_owned(),
                external: false,
                v6: false,
            },
            protocol: Protocol::Tcp,
            frontends: vec![Frontend {
                address: FrontendAddress::Ip([10, 96, 0, 5].into()),
                port: number,
                scope: Scope::External,
            }],
            backends: Vec::new(),
            affinity_timeout_s: 0,
            remote_only: false,
            tiers: None,
            sources: Vec::new(),
            options: Options::default(),
        })
    }

    /// Gives the ports other names and numbers, and checks the frontends after each step.
    fn check(prefix: &str, renumber: fn(u16) -> u16) {
        let former = Vec::from_iter((0..PORTS).map(|it| spec(&format!("p{it:04}"), it)));
        let next = (0..PORTS).map(|it| spec(&format!("{prefix}{it:04}"), renumber(it)));
        let next = Vec::from_iter(next);
        let removed = former.iter().map(|it| Change::Remove(it.name.clone()));
        let changes = Vec::from_iter(removed.chain(next.iter().cloned().map(Change::Set)));

        let by_name = |specs: &[Arc<ServiceSpec>]| {
            BTreeMap::from_iter(specs.iter().map(|it| (it.name.clone(), Arc::clone(it))))
        };
        let mut kernel = by_name(&former);
        for step in plan_steps(&former, &changes, &[]) {
            assert!(step.changes.len() as u64 <= 3 * STEP_ENTRIES / FRONTEND_ENTRIES);
            for change in step.changes {
                match change {
                    Change::Set(spec) => kernel.insert(spec.name.clone(), spec),
                    Change::Remove(name) => kernel.remove(&name),
                };
            }

            let mut served = BTreeSet::new();
            for frontend in kernel.values().flat_map(|spec| &spec.frontends) {
                assert!(served.insert(frontend.port), "two ports have {frontend}");
            }
            for number in (0..PORTS).map(renumber).filter(|it| *it < PORTS) {
                assert!(served.contains(&number), "{number} is missing");
            }
        }
        assert!(kernel == by_name(&next));
    }

    #[test]
    fn steps_are_small_and_a_frontend_that_moves_is_never_missing() {
        for prefix in ["a", "p", "z"] {
            check(prefix, |it| it + 1);
            check(prefix, |it| (it + PORTS - 1) % PORTS);
            check(prefix, |it| PORTS - 1 - it);
            check(prefix, |it| it * 37 % PORTS);
            check(prefix, |it| it + PORTS);
        }
    }
}
