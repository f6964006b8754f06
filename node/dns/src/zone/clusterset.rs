//! The names of imported Services, as in version 1.0.0 of the DNS specification of KEP-1645.

use std::sync::LazyLock;

use hickory_proto::rr::{Name, RecordType};
use skep_netmodel::derived_name;

use super::Zone;
use super::lookup::{Answer, Found, Selector, addresses, schema_version, service_records};
use super::object::{Records, Slice};

const SCHEMA_VERSION: &str = "1.0.0";

/// The domain of imported Services.
pub(crate) static CLUSTERSET: LazyLock<Name> =
    LazyLock::new(|| Name::from_ascii("clusterset.local.").expect("the name is valid"));

impl Zone {
    /// `labels` are those before [`CLUSTERSET`], in lower case.
    pub(super) fn find_in_clusterset(
        &self,
        name: &Name,
        labels: &[&str],
        kind: RecordType,
    ) -> Found {
        match labels {
            [] => self.apex(name, kind),
            ["dns-version"] => schema_version(name, SCHEMA_VERSION, kind),
            ["svc"] => Found::Answer(Answer::default()),
            [namespace, "svc"] if self.namespaces.contains_key(*namespace) => {
                Found::Answer(Answer::default())
            }
            [below @ .., service, namespace, "svc"] => self
                .find_import(name, below, [service, namespace], kind)
                .unwrap_or(Found::NoName),
            _ => Found::NoName,
        }
    }

    /// `below` are the labels before the Service's name. `None` if there is no such name.
    fn find_import(
        &self,
        name: &Name,
        below: &[&str],
        [service, namespace]: [&str; 2],
        kind: RecordType,
    ) -> Option<Found> {
        let objects = self.namespaces.get(namespace)?;
        let derived = derived_name(service);
        let records = objects.services.get(derived.as_str())?;
        let slices = objects.slices.get(derived.as_str()).into_iter().flatten();
        let slices = slices.map(|(_, slice)| &**slice);

        let (selector, cluster) = match *below {
            [host, cluster] if !host.starts_with('_') => (Selector::of(&[host])?, Some(cluster)),
            // The specification forbids records for a cluster alone.
            [cluster] if !cluster.starts_with('_') => {
                let mut sources = slices.filter_map(|slice| slice.cluster.as_deref());
                let exists = sources.any(|source| source == cluster);
                return exists.then(|| Found::Answer(Answer::default()));
            }
            _ => (Selector::of(below)?, None),
        };

        let selected = match (&**records, cluster) {
            (Records::ClusterIp(own), None) => selector.select([own]),
            (Records::Headless, Some(_)) => {
                selector.select(slices.filter(|slice| slice.cluster.as_deref() == cluster))
            }
            (Records::Headless, None) => {
                let reachable = selector.select(slices.clone().filter(|it| self.is_reachable(it)));
                // As with a clusterset IP, an unreachable cluster is better than none.
                if reachable.is_empty() {
                    selector.select(slices)
                } else {
                    reachable
                }
            }
            _ => return None,
        };
        selected.first()?;

        if matches!(below, [_protocol]) {
            return Some(Found::Answer(Answer::default()));
        }
        if kind != RecordType::SRV {
            let endpoints = selected.iter().flat_map(|selected| &selected.endpoints);
            return Some(addresses(name, endpoints.map(|it| it.address), kind));
        }
        let answer = service_records(name, &selected, selector, |slice, endpoint| {
            let host = endpoint.label();
            let own = slice.cluster.as_deref().map(|it| [host.as_str(), it]);
            let labels = own.into_iter().flatten().chain([service, namespace, "svc"]);
            Name::from_labels(labels.map(str::as_bytes).chain(CLUSTERSET.iter())).ok()
        });
        Some(Found::Answer(answer))
    }

    fn is_reachable(&self, slice: &Slice) -> bool {
        let cluster = slice.cluster.as_ref();
        cluster.is_none_or(|it| !self.unreachable.contains(it))
    }
}
