//! The recent changes of each Service and its EndpointSlices, for `skep net service history`.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::{Resource, ResourceExt as _};
use serde_json::Value;
use skep_apiserver::ObjectChange;
use skep_netmodel::ObjectName;
use skep_netmodel::slice::{Endpoint, Slice};
use skep_netreport::server::HistoryEntry;
use skep_netstream::{Streamed as _, decode_slice, slice_entry};

/// Changes of a Service that `skep net service history` shows. They are kept in each server's
/// memory until the Service is deleted.
#[doc(alias = "limit")]
const ENTRIES_MAX: usize = 16;
/// Differences that one entry names.
const NAMED_MAX: usize = 4;
/// Longer names of fields are cut.
const NAME_LEN_MAX: usize = 80;
/// The field managers that are compared with each other.
const MANAGERS_MAX: usize = 64;

/// By Service, oldest first. Has a key for each Service that exists.
#[derive(Default)]
pub(crate) struct History(HashMap<ObjectName, VecDeque<HistoryEntry>>);

impl History {
    pub(crate) fn set_exists(&mut self, service: &ObjectName, exists: bool) {
        if exists {
            self.0.entry(service.clone()).or_default();
        } else {
            self.0.remove(service);
        }
    }

    pub(crate) fn push(&mut self, service: &ObjectName, entry: HistoryEntry) {
        let Some(entries) = self.0.get_mut(service) else {
            return;
        };
        entries.insert(
            entries.partition_point(|other| other.revision <= entry.revision),
            entry,
        );
        if entries.len() > ENTRIES_MAX {
            entries.pop_front();
        }
    }

    /// `None` if the Service does not exist.
    pub(crate) fn of(&self, service: &ObjectName) -> Option<Vec<HistoryEntry>> {
        Some(self.0.get(service)?.iter().cloned().collect())
    }
}

/// `None` if the write changed nothing that nodes use.
pub(crate) fn of_service(
    change: &ObjectChange,
    before: Option<&Service>,
    now: Option<&Service>,
    is_live: bool,
) -> Option<HistoryEntry> {
    let fields = |service: &Service| {
        let value: Value = service
            .value()
            .and_then(|value| serde_json::from_slice(&value).ok())
            .unwrap_or_default();
        let parts = value
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(part, it)| Some((part, it.as_object()?)));
        parts
            .flat_map(|(part, it)| {
                it.iter()
                    .map(move |(field, value)| (format!("{part}.{field}"), value.clone()))
            })
            .collect()
    };
    let differences = |before: &Service, now: &Service| {
        let before: BTreeMap<String, Value> = fields(before);
        let now: BTreeMap<String, Value> = fields(now);
        let names: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
        names
            .into_iter()
            .filter(|name| before.get(*name) != now.get(*name))
            .cloned()
            .collect()
    };
    entry(change, before, now, is_live, differences)
}

/// `None` if the write changed nothing that nodes use.
pub(crate) fn of_slice(
    change: &ObjectChange,
    before: Option<&EndpointSlice>,
    now: Option<&EndpointSlice>,
    is_live: bool,
) -> Option<HistoryEntry> {
    let differences = |before: &EndpointSlice, now: &EndpointSlice| {
        // Through the stream's encoding, which drops what nodes do not use.
        let [before, now] =
            [before, now].map(|it| decode_slice(&slice_entry(it)).unwrap_or_default());
        let old = by_address(&before);
        let new = by_address(&now);
        let changed = new
            .iter()
            .filter(|(address, endpoint)| old.get(*address) != Some(endpoint));
        let changed = changed.map(|(address, endpoint)| {
            match (endpoint.conditions.terminating, old.contains_key(address)) {
                (true, _) => format!("{address} terminating"),
                (false, true) => format!("{address} changed"),
                (false, false) => format!("{address} added"),
            }
        });
        let removed = old
            .keys()
            .filter(|address| !new.contains_key(*address))
            .map(|it| format!("{it} removed"));
        (before.published_ports() != now.published_ports())
            .then(|| "ports".to_owned())
            .into_iter()
            .chain(changed)
            .chain(removed)
            .collect()
    };
    entry(change, before, now, is_live, differences)
}

fn by_address(slice: &Slice) -> BTreeMap<String, &Endpoint> {
    let endpoints = slice.endpoints().iter();
    endpoints.map(|it| (it.address.to_string(), it)).collect()
}

fn entry<K: Resource<DynamicType = ()>>(
    change: &ObjectChange,
    before: Option<&K>,
    now: Option<&K>,
    is_live: bool,
    differences: impl FnOnce(&K, &K) -> Vec<String>,
) -> Option<HistoryEntry> {
    let text = match (before, now) {
        (Some(before), Some(now)) => summary(&differences(before, now))?,
        (None, _) if is_live => "created".to_owned(),
        (None, _) => "last written before the server started".to_owned(),
        (Some(_), None) => "deleted".to_owned(),
    };
    let manager =
        now.and_then(|now| manager(before.map_or(&[], K::managed_fields), now.managed_fields()));
    Some(HistoryEntry {
        revision: change.revision,
        time: if is_live {
            Some(Timestamp::now())
        } else {
            manager.and_then(|it| Some(it.time.as_ref()?.0))
        },
        object: format!(
            "{}/{}",
            K::kind(&()).to_lowercase(),
            now.or(before)?.name_any()
        ),
        manager: manager
            .and_then(|it| it.manager.clone())
            .unwrap_or_default(),
        change: text,
    })
}

/// The manager that made a write. Times have whole seconds, so a tie goes to a new manager, and
/// then to one whose entry has changed.
fn manager<'a>(
    before: &[ManagedFieldsEntry],
    now: &'a [ManagedFieldsEntry],
) -> Option<&'a ManagedFieldsEntry> {
    let before = &before[..before.len().min(MANAGERS_MAX)];
    now.iter().take(MANAGERS_MAX).max_by_key(|entry| {
        let is_new = before.iter().all(|old| old.manager != entry.manager);
        (
            entry.time.as_ref().map(|time| time.0),
            is_new,
            !before.contains(entry),
        )
    })
}

fn summary(differences: &[String]) -> Option<String> {
    let named = differences
        .iter()
        .take(NAMED_MAX)
        .map(|text| &text[..text.floor_char_boundary(NAME_LEN_MAX)]);
    let text = named.collect::<Vec<_>>().join(", ");
    match differences.len() {
        0 => None,
        1..=NAMED_MAX => Some(text),
        count => Some(format!("{text}, and {} more", count - NAMED_MAX)),
    }
}
