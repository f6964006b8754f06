//! Reads the objects with some names, in memory that does not depend on the others (ADR 347).
//!
//! Maps are scanned in batches. An entry is kept or dropped by its ids, before it is decoded.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use skep_abi::{
    BACKENDS, IDENTITIES, MAPS, NAME_POLICY, NAME_SERVICE, PEER_ANY_POD, PEER_ANYONE, POLICY,
    POLICY_HITS, SOURCES, SVC, Svc, SvcFlags, Writer,
};
use skep_tables::{
    Dump, IdentityEntry, MapDump, PolicyDump, PolicyEntry, RawEntry, ServiceRow, decode_frontends,
    decode_identities, decode_policy, decode_services, service_of_entry,
};

use crate::error::Error;
use crate::inspect::{Inspector, list_end};
use crate::kernel::mapped::MappedRows;

/// The shortest source range in a list: `"::/0",`.
const SOURCE_BYTES_MIN: usize = 7;

/// Whether the object with a name is wanted.
pub type IsSelected<'a> = &'a dyn Fn(&str) -> bool;

/// Gets the number of rows that are about to be decoded, and the bytes of the names in them.
/// Returns whether to go on.
pub type Admit<'a> = &'a dyn Fn(usize, usize) -> bool;

impl Inspector {
    /// As [`Inspector::services`], for the selected service ports. Backends are numbered from 0,
    /// and tables are not checked. With `is_distinct`, frontends that share their backends have one
    /// row together. `None` if the rows are not admitted.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn select_services(
        &self,
        is_selected: IsSelected<'_>,
        is_distinct: bool,
        admit: Admit<'_>,
    ) -> Result<Option<Vec<ServiceRow>>, Error> {
        let mut dump = self.select_dump(is_selected)?;
        if is_distinct {
            // A node port would not tell that the backends are reached at a range of ports.
            dump.frontends.sort_by_key(|(_, it)| !is_cluster_ip(it));
            let mut seen = HashSet::new();
            dump.frontends
                .retain(|(_, it)| list_end(it) > it.base && seen.insert((it.service, it.base)));
        }

        // Each frontend repeats its backends and its source ranges.
        let mut sources = HashMap::<_, usize>::new();
        let entries = dump.service_maps.get(SOURCES.name).into_iter();
        for entry in entries.flat_map(|map| &map.entries) {
            *sources
                .entry(service_of_entry(&SOURCES, entry))
                .or_default() += 1;
        }
        let names = dump.names_by_id();
        let is_admitted = dump.frontends.iter().all(|(_, frontend)| {
            let rows = (list_end(frontend) - frontend.base) as usize + usize::from(!is_distinct);
            let name = names.get(&frontend.service).map_or(0, |name| name.len());
            let has_sources = !is_distinct && frontend.flags.contains(SvcFlags::SOURCES);
            let sources = sources.get(&Some(frontend.service)).filter(|_| has_sources);
            admit(rows, rows * name + sources.unwrap_or(&0) * SOURCE_BYTES_MIN)
        });
        if !is_admitted {
            return Ok(None);
        }

        self.load_lists(&mut dump, |_| true)?;
        let pods = self.endpoints()?.into_iter();
        let pods: HashMap<IpAddr, String> = pods.map(|row| (row.address, row.pod)).collect();
        let pod = |address| pods.get(&address).cloned();
        Ok(Some(decode_services(&dump, pod)))
    }

    /// As [`Inspector::services_briefly`], for the cluster IPs of the selected service ports.
    /// Backends that are not active count as terminating.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn select_frontends(&self, is_selected: IsSelected<'_>) -> Result<Vec<ServiceRow>, Error> {
        let mut dump = self.select_dump(is_selected)?;
        dump.frontends.retain(|(_, it)| is_cluster_ip(it));
        Ok(decode_frontends(&dump))
    }

    /// For each cluster IP, the id of one of its service ports.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn cluster_ips(&self) -> Result<HashMap<IpAddr, u32>, Error> {
        let mut ids = HashMap::new();
        self.maps[SVC].visit(|key, frontend| {
            if is_cluster_ip(&frontend) {
                ids.insert(key.addr.into(), frontend.service);
            }
        })?;
        Ok(ids)
    }

    /// As [`Inspector::policy`], for the rows with a selected policy, whose subject and peer are
    /// selected or stand for everyone. `None` if the rows are not admitted.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn select_policy(
        &self,
        is_selected: IsSelected<'_>,
        admit: Admit<'_>,
    ) -> Result<Option<Vec<PolicyEntry>>, Error> {
        let version = self.maps.version()?;
        let names = BTreeMap::from_iter(self.select_names(NAME_POLICY, is_selected)?);
        let name_len = |id: u32| names.get(&id).map(String::len);
        let end_len =
            |id: u32| name_len(id).or([PEER_ANYONE, PEER_ANY_POD].contains(&id).then_some(0));

        let mut rows = BTreeMap::new();
        let mut is_admitted = true;
        self.maps[POLICY].visit(|prefix, row| {
            let row = row.at(version);
            if is_admitted
                && let Some(subject) = end_len(prefix.key.subject)
                && let Some(peer) = end_len(prefix.key.peer)
                && let Some(policy) = name_len(row.other.policy).or(name_len(row.admin.policy))
            {
                is_admitted = admit(1, subject + peer + policy);
                rows.insert(prefix, row);
            }
        })?;
        if !is_admitted {
            return Ok(None);
        }

        let hits =
            self.maps[POLICY_HITS].select_per_cpu(|rule| names.contains_key(&rule.policy))?;
        let hits = hits.into_iter().map(|(rule, all)| (rule, all.iter().sum()));
        let hits = hits.collect();
        let dump = PolicyDump {
            names,
            rows,
            ..PolicyDump::default()
        };
        Ok(Some(decode_policy(&dump, &hits)))
    }

    /// As [`Inspector::identities`], for the pods with a selected identity. `None` if the rows are
    /// not admitted.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn select_identities(
        &self,
        is_selected: IsSelected<'_>,
        admit: Admit<'_>,
    ) -> Result<Option<Vec<IdentityEntry>>, Error> {
        let version = self.maps.version()?;
        let names = BTreeMap::from_iter(self.select_names(NAME_POLICY, is_selected)?);

        let mut peers = BTreeMap::new();
        let mut is_admitted = true;
        self.maps[IDENTITIES].visit(|address, peer| {
            let peer = peer.at(version);
            if is_admitted && let Some(name) = names.get(&peer.identity) {
                is_admitted = admit(1, name.len());
                peers.insert(address, peer);
            }
        })?;

        let dump = PolicyDump {
            names,
            peers,
            endpoints: self.enforcement()?,
            ..PolicyDump::default()
        };
        Ok(is_admitted.then(|| decode_identities(&dump)))
    }

    /// The selected service ports, without their backends and tables.
    pub(crate) fn select_dump(&self, is_selected: IsSelected<'_>) -> Result<Dump, Error> {
        let names = self.select_names(NAME_SERVICE, is_selected)?;
        let mut frontends = Vec::new();
        self.maps[SVC].visit(|key, frontend| {
            if names.contains_key(&frontend.service) {
                frontends.push((key, frontend));
            }
        })?;

        let mut service_maps = BTreeMap::new();
        for spec in MAPS.iter().filter(|spec| spec.writer == Writer::Services) {
            let map = self.maps.raw(spec);
            let mut entries = Vec::new();
            map.visit(|key, value| {
                let entry = RawEntry {
                    key: key.to_vec(),
                    value: value.to_vec(),
                };
                if service_of_entry(spec, &entry).is_some_and(|id| names.contains_key(&id)) {
                    entries.push(entry);
                }
            })?;
            let capacity = map.capacity()?;
            service_maps.insert(spec.name, MapDump { capacity, entries });
        }

        Ok(Dump {
            frontends,
            names: names.into_iter().collect(),
            service_maps,
            ..Dump::default()
        })
    }

    /// Adds the backends of the wanted frontends to a dump without any, and points the frontends at
    /// those copies. The lists of the others stay empty.
    pub(crate) fn load_lists(
        &self,
        dump: &mut Dump,
        is_wanted: impl Fn(&Svc) -> bool,
    ) -> Result<(), Error> {
        let rows = MappedRows::open(&self.pins, &BACKENDS, false)?;
        let mut bases = HashMap::new();
        for (_, frontend) in &mut dump.frontends {
            let list = frontend.base..list_end(frontend);
            if !is_wanted(frontend) || list.end > rows.len() {
                frontend.base = u32::MAX;
                continue;
            }
            frontend.base = *bases.entry(list.clone()).or_insert_with(|| {
                let base = dump.rows.len() as u32;
                dump.rows.extend(list.filter_map(|row| rows.get(row)));
                base
            });
        }
        Ok(())
    }
}

fn is_cluster_ip(frontend: &Svc) -> bool {
    let others = SvcFlags::ADDRESS | SvcFlags::NODE_PORT | SvcFlags::EXTERNAL;
    !frontend.flags.intersects(others)
}
