//! `skep net map events`: polls eBPF maps and prints their changes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Serialize;
use skep_inspect::v1;

use crate::query::context::Context;
use crate::transport::source::Source;

const INTERVAL: Duration = Duration::from_millis(500);

/// Values by map and key.
type Entries = BTreeMap<(String, String), String>;

/// A change to a map entry.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Event {
    /// Empty unless the cluster is asked.
    #[serde(skip_serializing_if = "String::is_empty")]
    node: String,
    /// `added`, `changed` or `removed`.
    event: &'static str,
    map: String,
    key: String,
    value: String,
}

/// Prints changes until interrupted. Entries that live for less than half a second may be missed.
///
/// # Errors
/// A map cannot be listed.
pub(crate) async fn follow(cx: &Context, map: Option<&str>) -> Result<ExitCode> {
    ensure!(
        cx.out.keeps_rows(),
        "map events takes neither filters nor --sort-by: name a map, or use grep"
    );
    let names: Vec<&str> = map.map_or_else(default_maps, |map| vec![map]);
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
        ended = poll(cx, &names) => ended,
    }
}

/// The maps that change with the cluster, by the names that nodes of Skep 0.2 know too.
fn default_maps<'a>() -> Vec<&'a str> {
    let followed = skep_abi::MAPS.iter().filter(|map| map.is_in_events);
    followed
        .map(|map| map.former_name.unwrap_or(map.name))
        .collect()
}

async fn poll(cx: &Context, maps: &[&str]) -> Result<ExitCode> {
    let mut previous = BTreeMap::<String, Entries>::new();
    loop {
        for (node, now) in cx.each(async |source| read(source, maps).await).await? {
            let shown = if cx.is_cluster() { node.as_str() } else { "" };
            let events = previous
                .get(&node)
                .map(|it| compare(shown, it, &now))
                .unwrap_or_default();
            let line = |one: &Event| {
                format!(
                    "{shown}  {:7}  {} {} = {}",
                    one.event, one.map, one.key, one.value
                )
                .trim_start()
                .to_owned()
            };
            if !cx.out.lines(&events, line)? {
                return Ok(ExitCode::SUCCESS);
            }
            previous.insert(node, now);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn read(source: &Source, maps: &[&str]) -> Result<Entries> {
    let mut all = Entries::new();
    for name in maps {
        let entries: Vec<v1::Entry> = match source.get("entries", &[("map", name)]).await {
            // Nodes of an earlier version lack the newer maps.
            Err(error) if maps.len() > 1 && format!("{error:#}").contains("map not found") => {
                continue;
            }
            entries => entries?,
        };
        all.extend(
            entries
                .into_iter()
                .map(|one| ((one.map, one.key), one.value)),
        );
    }
    Ok(all)
}

fn compare(node: &str, previous: &Entries, now: &Entries) -> Vec<Event> {
    let event = |event, (map, key): &(String, String), value: &String| Event {
        node: node.to_owned(),
        event,
        map: map.clone(),
        key: key.clone(),
        value: value.clone(),
    };

    let removed = previous
        .iter()
        .filter(|(key, _)| !now.contains_key(*key))
        .map(|(key, value)| event("removed", key, value));
    let others = now
        .iter()
        .filter_map(|(key, value)| match previous.get(key) {
            None => Some(event("added", key, value)),
            Some(previous) if previous != value => Some(event("changed", key, value)),
            Some(_) => None,
        });
    removed.chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_added_changed_and_removed() {
        let map = |rows: &[(&str, &str)]| {
            let row = |(key, value): &(&str, &str)| {
                (("SVC".to_owned(), (*key).to_owned()), (*value).to_owned())
            };
            rows.iter().map(row).collect::<BTreeMap<_, _>>()
        };
        let events = compare(
            "",
            &map(&[("a", "1"), ("b", "1"), ("c", "1")]),
            &map(&[("b", "2"), ("c", "1"), ("d", "1")]),
        );
        let seen: Vec<(&str, &str)> = events
            .iter()
            .map(|one| (one.event, one.key.as_str()))
            .collect();
        assert_eq!(seen, [("removed", "a"), ("changed", "b"), ("added", "d")]);
    }
}
