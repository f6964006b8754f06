//! Selects and decodes the entries of any map, in the kernel or in a copy (ADR 346).

mod copy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_abi::{
    BACKENDS, ENDPOINTS, IDENTITIES, IPCACHE, METRICS, Metric, NAME_ENDPOINT, NAME_POLICY,
    NAME_SERVICE, NAMES, NODE_ADDRS, NODE_OWN, NODE_POD, NODE_SECONDARY, POLICY, Plain as _,
    PrefixKey, RECENT, SCOPE_EXTERNAL, SCOPE_INTERNAL, SNAT_ADDRS, SVC, reason_name,
};

pub use self::copy::MapCopies;
use crate::show::name_kind;
use crate::{Field, FieldKind, Show as _, policy_rows};

/// Entries on a page of `skep net map browse`. Later ones are on the next page.
#[doc(alias = "limit")]
pub const PAGE_ENTRIES_MAX: usize = 500;

/// Failure to list a map.
#[derive(Debug, thiserror::Error)]
#[error("cannot list map {map}: {reason}")]
pub struct NotListed {
    /// The map's name.
    pub map: String,
    /// The cause.
    pub reason: String,
}

impl NotListed {
    /// From a map's name and the cause.
    pub fn new(map: &str, reason: &str) -> Self {
        Self {
            map: map.to_owned(),
            reason: reason.to_owned(),
        }
    }
}

/// A node's maps, as bytes.
pub trait RawMaps {
    /// The fields of a map's entries.
    ///
    /// # Errors
    /// There is no such map, or it cannot be listed.
    fn fields(&self, map: &str) -> Result<Vec<Field>, NotListed>;

    /// Passes each entry to `each`. Returns the number of entries that a copy lacks.
    ///
    /// # Errors
    /// The map cannot be read.
    fn visit(&self, map: &str, each: &mut dyn FnMut(&[u8])) -> Result<usize, NotListed>;
}

/// The entries to show.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'a> {
    /// The map's name.
    pub map: &'a str,
    /// `NAMESPACE/NAME[:PORT]`, or empty for all.
    pub service: &'a str,
    /// Words that must each be part of a field's text or name, in any case.
    pub search: &'a str,
    /// Matching entries to skip.
    pub offset: usize,
}

/// Entries of a map, in the kernel's order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Page {
    /// The layout of the entries.
    pub fields: Vec<Field>,
    /// At most [`PAGE_ENTRIES_MAX`].
    pub entries: Vec<PageEntry>,
    /// Matching entries on all pages.
    pub matched: usize,
    /// Entries that did not fit into the copy.
    pub omitted: usize,
}

/// An entry of a [`Page`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PageEntry {
    /// Key and value, in hexadecimal.
    pub hex: String,
    /// The text of each field.
    pub values: Vec<String>,
    /// For each field, the name of its id or address; empty if there is none.
    pub names: Vec<String>,
}

/// The names of ids and of local pods' addresses.
#[derive(Default)]
struct Names {
    services: BTreeMap<u32, String>,
    policies: BTreeMap<u32, String>,
    pods: BTreeMap<Vec<u8>, String>,
}

/// A condition on an entry.
type Test = Box<dyn Fn(&[u8]) -> bool>;

/// Reads a whole map, and keeps one page of it.
///
/// # Errors
/// A map cannot be listed, or does not refer to Services although one is selected.
pub fn browse(maps: &dyn RawMaps, wanted: &Selection<'_>) -> Result<Page, NotListed> {
    let mut fields = maps.fields(wanted.map)?;
    // The programs count standby and ejected backends as terminating too.
    for field in fields.iter_mut().filter(|it| it.name == "terminating") {
        field.name = "inactive".to_owned();
    }

    let names = Names::read(maps)?;
    let is_selected = select(maps, &names, wanted)?;
    let words: Vec<_> = wanted
        .search
        .split_whitespace()
        .map(str::to_lowercase)
        .collect();
    // Most fields repeat between entries, so each keeps its last bytes and their matches.
    let searched = fields.iter().filter(|field| field.has_meaning());
    let mut last: Vec<_> = searched
        .map(|field| (field, Vec::<u8>::new(), vec![false; words.len()]))
        .collect();
    let mut is_found = |entry: &[u8]| {
        for (field, bytes, matches) in &mut last {
            if bytes.as_slice() != field.bytes(entry) {
                field.bytes(entry).clone_into(bytes);
                let mut text = field.text(entry) + " " + &names.of(wanted.map, field, entry);
                text.make_ascii_lowercase();
                matches
                    .iter_mut()
                    .zip(&words)
                    .for_each(|(has, word)| *has = text.contains(word));
            }
        }
        (0..words.len()).all(|word| last.iter().any(|(.., matches)| matches[word]))
    };
    let mut entries = Vec::new();
    let mut matched = 0;
    let omitted = maps.visit(wanted.map, &mut |entry| {
        if is_selected(entry) && (wanted.search.is_empty() || is_found(entry)) {
            if matched >= wanted.offset && entries.len() < PAGE_ENTRIES_MAX {
                let (values, names) = fields
                    .iter()
                    .map(|it| (it.text(entry), names.of(wanted.map, it, entry)))
                    .unzip();
                entries.push(PageEntry {
                    hex: copy::encode(entry),
                    values,
                    names,
                });
            }
            matched += 1;
        }
    })?;
    Ok(Page {
        fields,
        entries,
        matched,
        omitted,
    })
}

fn select(maps: &dyn RawMaps, names: &Names, wanted: &Selection<'_>) -> Result<Test, NotListed> {
    if wanted.service.is_empty() {
        // Rows of `BACKENDS` are not cleared when they are freed.
        return if wanted.map == BACKENDS.name {
            backends(maps, |_| true)
        } else {
            Ok(Box::new(|_| true))
        };
    }
    // A list is named after its Service, with an optional port and a remark.
    let is_wanted = |name: &str| {
        name.strip_prefix(wanted.service)
            .is_some_and(|it| it.is_empty() || it.starts_with([':', ' ']))
    };
    let ids: BTreeSet<u32> = names
        .services
        .iter()
        .filter(|(_, name)| is_wanted(name))
        .map(|(id, _)| *id)
        .collect();
    if wanted.map == BACKENDS.name {
        backends(maps, |id| ids.contains(&id))
    } else if wanted.map == POLICY.name {
        policy(maps, &backends(maps, |id| ids.contains(&id))?)
    } else {
        let [service] = find(maps, wanted.map, ["service"])?;
        Ok(Box::new(move |entry| ids.contains(&service.number(entry))))
    }
}

/// The rows of `BACKENDS` that frontends point to. Other rows may still hold former backends.
fn backends(maps: &dyn RawMaps, is_wanted: impl Fn(u32) -> bool) -> Result<Test, NotListed> {
    let fields = find(maps, SVC.name, ["service", "base", "active", "terminating"])?;
    let mut lists = BTreeSet::new();
    maps.visit(SVC.name, &mut |entry| {
        let [service, base, active, terminating] =
            fields.each_ref().map(|field| field.number(entry));
        if is_wanted(service) && active | terminating != 0 {
            lists.insert((base, active.saturating_add(terminating)));
        }
    })?;
    let [index] = find(maps, BACKENDS.name, ["index"])?;
    Ok(Box::new(move |entry| {
        let row = index.number(entry);
        lists
            .range(..=(row, u32::MAX))
            .next_back()
            .is_some_and(|&(base, len)| row - base < len)
    }))
}

/// The rows of `POLICY` that name the identity or the namespace of a backend.
fn policy(maps: &dyn RawMaps, is_backend: &Test) -> Result<Test, NotListed> {
    let mut addresses = BTreeSet::new();
    let mut ids = BTreeSet::new();
    let [address] = find(maps, BACKENDS.name, ["addr"])?;
    maps.visit(BACKENDS.name, &mut |entry| {
        if is_backend(entry) {
            addresses.insert(address.bytes(entry).to_vec());
        }
    })?;
    let [address, identity, namespace] = find(
        maps,
        IDENTITIES.name,
        ["addr", "after_identity", "after_namespace"],
    )?;
    maps.visit(IDENTITIES.name, &mut |entry| {
        if addresses.contains(address.bytes(entry)) {
            ids.extend(
                [identity.number(entry), namespace.number(entry)]
                    .into_iter()
                    .filter(|id| *id != 0),
            );
        }
    })?;
    let ends = find(maps, POLICY.name, ["subject", "peer"])?;
    Ok(Box::new(move |entry| {
        ends.iter().any(|end| ids.contains(&end.number(entry)))
    }))
}

fn find<const N: usize>(
    maps: &dyn RawMaps,
    map: &str,
    names: [&str; N],
) -> Result<[Field; N], NotListed> {
    let fields = maps.fields(map)?;
    let found: Vec<Field> = names
        .iter()
        .filter_map(|name| fields.iter().find(|it| it.name == *name))
        .cloned()
        .collect();
    found
        .try_into()
        .map_err(|_| NotListed::new(map, &format!("missing field {}", names.join(" or "))))
}

impl Names {
    fn read(maps: &dyn RawMaps) -> Result<Self, NotListed> {
        let mut names = Self::default();
        let mut endpoints = BTreeMap::new();
        let [kind, id, text] = find(maps, NAMES.name, ["kind", "id", "text"])?;
        maps.visit(NAMES.name, &mut |entry| {
            let table = match kind.number(entry) {
                NAME_SERVICE => &mut names.services,
                NAME_POLICY => &mut names.policies,
                NAME_ENDPOINT => &mut endpoints,
                _ => return,
            };
            table.insert(
                id.number(entry),
                skep_abi::Name::new(&text.text(entry)).as_str().to_owned(),
            );
        })?;
        let [address, id] = find(maps, ENDPOINTS.name, ["addr", "id"])?;
        maps.visit(ENDPOINTS.name, &mut |entry| {
            let pod: Option<&String> = endpoints.get(&id.number(entry));
            names
                .pods
                .extend(pod.map(|pod| (address.bytes(entry).to_vec(), pod.clone())));
        })?;
        Ok(names)
    }

    fn of(&self, map: &str, field: &Field, entry: &[u8]) -> String {
        let id = field.number(entry);
        let name = match field.noun() {
            _ if field.kind == FieldKind::Address => self.pods.get(field.bytes(entry)).cloned(),
            // The length of an IPv4 prefix includes the 96 bits that map it into IPv6.
            "len" if [IPCACHE.name, SNAT_ADDRS.name].contains(&map) => {
                PrefixKey::from_prefix(entry).map(|key| key.show())
            }
            "service" => self.services.get(&id).cloned(),
            "subject" | "peer" if map == POLICY.name => {
                Some(policy_rows::id_text(&self.policies, id))
            }
            "namespace" if map == IDENTITIES.name => self.policies.get(&id).cloned(),
            "identity" | "policy" => self.policies.get(&id).cloned(),
            "index" if map == METRICS.name => Metric::ALL
                .into_iter()
                .find(|it| *it as u32 == id)
                .map(|it| it.name().to_owned()),
            noun => constant_name(map, noun, id).map(str::to_owned),
        };
        name.unwrap_or_default()
    }
}

/// The name of a number that is one of a few constants.
pub(crate) fn constant_name(map: &str, noun: &str, number: u32) -> Option<&'static str> {
    match noun {
        "kind" if map == NAMES.name => name_kind(number),
        "kind" if map == NODE_ADDRS.name => match number {
            NODE_OWN => Some("own"),
            NODE_POD => Some("pod"),
            NODE_SECONDARY => Some("secondary"),
            _ => None,
        },
        "scope" if map == SVC.name => match u8::try_from(number).ok()? {
            // Every client's lookup begins with this scope, also for a cluster IP.
            SCOPE_EXTERNAL => Some("default"),
            SCOPE_INTERNAL => Some("internal"),
            _ => Some("transit"),
        },
        // Only the node's kernel has the names of its own reasons.
        "reason" if map == RECENT.name => Some(reason_name(number)).filter(|it| !it.is_empty()),
        _ => None,
    }
}
