//! `skep net map events`: polls eBPF maps and prints their changes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use skep_observe::v1;

use super::output::Printer;
use super::source::Source;

/// Maps that only the daemon writes. The others change with every connection.
const MAPS: [&str; 13] = [
    "SVC",
    "BACKENDS",
    "SOURCES",
    "ENDPOINTS",
    "IPCACHE",
    "NODE_ADDRS",
    "LINKS",
    "ROUTE_MTU",
    "ANNOUNCED",
    "EGRESS",
    "IDENTITIES",
    "BLOCKS",
    "POLICY",
];
const INTERVAL: Duration = Duration::from_millis(500);

/// A change to a map entry.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Event {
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
pub(super) async fn follow(source: &mut Source, out: &Printer, map: Option<&str>) -> Result<ExitCode> {
    let names: Vec<&str> = map.map_or_else(|| MAPS.to_vec(), |map| vec![map]);
    let mut held: Option<BTreeMap<(String, String), String>> = None;
    loop {
        let mut now = BTreeMap::new();
        for name in &names {
            let entries: Vec<v1::Entry> = source.get("entries", &[("map", name)]).await?;
            now.extend(entries.into_iter().map(|one| ((one.map, one.key), one.value)));
        }
        for event in held.iter().flat_map(|held| compare(held, &now)) {
            if !out.line(&event, || format!("{:7}  {} {} = {}", event.event, event.map, event.key, event.value))? {
                return Ok(ExitCode::SUCCESS);
            }
        }
        held = Some(now);
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return Ok(ExitCode::SUCCESS),
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

fn compare(held: &BTreeMap<(String, String), String>, now: &BTreeMap<(String, String), String>) -> Vec<Event> {
    let event = |event, (map, key): &(String, String), value: &String| Event {
        event,
        map: map.clone(),
        key: key.clone(),
        value: value.clone(),
    };
    let removed =
        held.iter().filter(|(key, _)| !now.contains_key(*key)).map(|(key, value)| event("removed", key, value));
    let others = now.iter().filter_map(|(key, value)| match held.get(key) {
        None => Some(event("added", key, value)),
        Some(held) if held != value => Some(event("changed", key, value)),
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
            let row = |(key, value): &(&str, &str)| (("SVC".to_owned(), (*key).to_owned()), (*value).to_owned());
            rows.iter().map(row).collect::<BTreeMap<_, _>>()
        };
        let events = compare(&map(&[("a", "1"), ("b", "1"), ("c", "1")]), &map(&[("b", "2"), ("c", "1"), ("d", "1")]));
        let seen: Vec<(&str, &str)> = events.iter().map(|one| (one.event, one.key.as_str())).collect();
        assert_eq!(seen, [("removed", "a"), ("changed", "b"), ("added", "d")]);
    }
}
