//! The entries of `PORT_RANGES`.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use skep_abi::{Backend, Be16, PORT_RANGES, PortKey, PortPrefix, RangeTarget, SvcFlags};
use skep_netmodel::{PortRange, ServiceSpec};

use crate::decode::protocol;
use crate::tables::{ServiceEntry, proto_of};
use crate::{Difference, Dump, Plan, ServiceRow, Show};

/// The entries in the kernel, by the id of their service.
#[derive(Debug, Default)]
pub(crate) struct PortRanges(HashMap<u32, Vec<(PortPrefix, RangeTarget)>>);

impl PortRanges {
    pub(crate) fn restore(dump: &Dump) -> Self {
        let mut all = Self::default();
        dump.port_ranges
            .iter()
            .for_each(|entry| all.0.entry(entry.1.service).or_default().push(*entry));
        all
    }

    /// Plans the entries of the changed and the removed services. An entry may move between them.
    pub(crate) fn plan_changes<'a>(
        &mut self,
        changed: impl Iterator<Item = (u32, &'a ServiceSpec)>,
        plan: &mut Plan,
    ) {
        let mut former = BTreeMap::new();
        let mut wanted = BTreeMap::new();
        former.extend(
            plan.removed_names
                .iter()
                .filter_map(|id| self.0.remove(id))
                .flatten(),
        );
        for (id, spec) in changed {
            former.extend(self.0.remove(&id).into_iter().flatten());
            let own = Vec::from_iter(encode(spec, id));
            wanted.extend(own.iter().copied());
            self.0.extend((!own.is_empty()).then_some((id, own)));
        }
        plan.port_ranges.extend(
            wanted
                .into_iter()
                .filter(|(key, target)| former.remove(key) != Some(*target)),
        );
        plan.removed_port_ranges.extend(former.into_keys());
    }
}

impl ServiceEntry {
    /// A row for [`Plan::removed_backends`]. With a range, it has port 0, which stands for all.
    pub(crate) fn as_removed(&self, row: &Backend) -> Backend {
        let has_range = self
            .frontends
            .first()
            .is_some_and(|(_, frontend)| frontend.flags.contains(SvcFlags::PORT_RANGE));
        Backend {
            port: if has_range { Be16::new(0) } else { row.port },
            ..*row
        }
    }
}

impl ServiceRow {
    /// The backends' addresses and ports. With a range, the port is 0, which stands for all.
    pub fn backend_ends(&self) -> Vec<SocketAddr> {
        self.backends
            .iter()
            .map(|it| SocketAddr::new(it.address, self.port_range.map_or(it.port, |_| 0)))
            .collect()
    }
}

/// The ranges in the kernel by their frontend's address, port and protocol.
pub(crate) fn decode(dump: &Dump) -> HashMap<(IpAddr, Be16, u8), PortRange> {
    let mut ranges = HashMap::new();
    for (prefix, target) in &dump.port_ranges {
        let (first, last) = prefix.ports();
        let key = (prefix.key.addr.into(), target.port, prefix.key.proto);
        let range = ranges.entry(key).or_insert(PortRange { first, last });
        *range = PortRange {
            first: first.min(range.first),
            last: last.max(range.last),
        };
    }
    ranges
}

/// The entries that differ from those of `specs`.
pub(crate) fn verify(specs: &[&ServiceSpec], dump: &Dump) -> Vec<Difference> {
    let mut texts = BTreeMap::<PortPrefix, (String, String)>::new();
    for spec in specs {
        for (key, target) in encode(spec, 0) {
            texts.entry(key).or_default().0 = format!("{} to port {}", spec.name, target.port);
        }
    }
    let names: HashMap<u32, &str> = dump
        .names
        .iter()
        .map(|(id, name)| (*id, name.as_str()))
        .collect();
    for (key, target) in &dump.port_ranges {
        let name = names.get(&target.service).unwrap_or(&"?");
        texts.entry(*key).or_default().1 = format!("{name} to port {}", target.port);
    }
    let differing = texts.into_iter().filter(|(_, (desired, it))| desired != it);
    differing
        .map(|(key, (desired, actual))| Difference {
            table: PORT_RANGES.name,
            key: key.show(),
            desired,
            actual,
        })
        .collect()
}

fn encode(spec: &ServiceSpec, service: u32) -> impl Iterator<Item = (PortPrefix, RangeTarget)> {
    let proto = proto_of(spec.protocol);
    spec.ranges().flat_map(move |(frontend, ip, range)| {
        let target = RangeTarget {
            service,
            port: Be16::new(frontend.port),
            pad: [0; 2],
        };
        range.blocks().map(move |(first, bits)| {
            let key = PortKey {
                addr: ip.into(),
                proto,
                pad: 0,
                port: Be16::new(first),
            };
            (
                PortPrefix {
                    bits: PortPrefix::BITS - bits,
                    key,
                },
                target,
            )
        })
    })
}

impl Show for PortPrefix {
    fn show(&self) -> String {
        let (first, last) = self.ports();
        format!(
            "{}-{last}/{}",
            SocketAddr::new(self.key.addr.into(), first),
            protocol(self.key.proto)
        )
    }
}

impl Show for RangeTarget {
    fn show(&self) -> String {
        format!("as port {} of service {}", self.port, self.service)
    }
}
