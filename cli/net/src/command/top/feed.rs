//! Reads the rows of a view, again and again.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::LocalBoxStream;
use serde::Serialize;
use skep_inspect::{TrafficRow, port_name, v1};
use skep_tables::{Field, FieldKind, MapCopies, Page, PageEntry, Selection, browse};

use super::load::{Loads, Readings};
use super::state::{By, Row, Sheet, Topic, View};
use crate::name::is_service;
use crate::output::cell::{bytes, count, end};
use crate::query::context::{Context, ask};
use crate::transport::source::Source;

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after reading a node's maps, as a multiple of the time that it took.
const PAUSE_FACTOR: u32 = 4;
/// Timeouts for a node's counters, and for its maps.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
const MAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Rows of traffic that `skep net top` reads from each node: those with the most bytes.
#[doc(alias = "limit")]
const TOP_ROWS_MAX: usize = 2_500;

struct Feed<'a> {
    cx: &'a Context,
    sources: &'a [(String, Source)],
    view: View,
    started: Instant,
    readings: HashMap<String, (Readings<TrafficRow>, Readings<v1::ServiceStats>)>,
}

/// The view's rows: now, and then after each pause. An archive is read once.
pub(super) fn feed<'a>(
    cx: &'a Context,
    sources: &'a [(String, Source)],
    view: View,
) -> LocalBoxStream<'a, Result<Sheet>> {
    let feed = Feed {
        cx,
        sources,
        view,
        started: Instant::now(),
        readings: HashMap::new(),
    };

    let reads = if feed.is_archive() { 1 } else { usize::MAX };
    let next = |(mut feed, pause): (Feed<'a>, Duration)| async move {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        let (sheet, factor) = match feed.view.topic {
            Topic::Load(by) => (feed.load(by).await, 0),
            _ => (within(MAP_TIMEOUT, feed.table()).await, PAUSE_FACTOR),
        };
        let pause = started
            .elapsed()
            .saturating_mul(factor)
            .clamp(INTERVAL, MAP_TIMEOUT);
        Some((sheet, (feed, pause)))
    };

    futures::stream::unfold((feed, Duration::ZERO), next)
        .take(reads)
        .boxed_local()
}

impl Feed<'_> {
    fn is_archive(&self) -> bool {
        matches!(self.sources.first(), Some((_, Source::Archive(_))))
    }

    /// Whether a row matches the filters of the command line.
    fn is_shown(&self, row: &impl Serialize) -> bool {
        let filter = self.cx.out.filter();
        filter.is_empty() || serde_json::to_value(row).is_ok_and(|row| filter.matches(&row))
    }

    /// Sums the nodes that answer, and names the others.
    async fn load(&mut self, by: By) -> Result<Sheet> {
        let limit = TOP_ROWS_MAX.to_string();
        let service = self.view.service.clone();
        let started = self.started;
        let cx = self.cx;
        let sources = self.sources;

        // Sums of workloads and zones have no Service, pod or address to filter by.
        let is_filtered = matches!(by, By::Service | By::Connection);
        let wanted = cx
            .out
            .filter()
            .service
            .as_deref()
            .filter(|_| is_filtered && service.is_empty())
            .unwrap_or(&service);
        let namespace = cx.namespace().unwrap_or_default();
        let mut query = vec![
            ("by", by.name()),
            ("limit", &limit),
            ("service", wanted),
            ("namespace", namespace),
        ];
        query.retain(|(_, value)| !value.is_empty());
        let read = async |source: &Source| {
            let traffic = within(
                LOAD_TIMEOUT,
                source.get::<Vec<TrafficRow>>("traffic", &query),
            );
            if by != By::Service {
                return Ok((Ok(traffic.await?), Vec::new(), 0));
            }
            // Older nodes and pinned maps have only these.
            let stats = within(
                LOAD_TIMEOUT,
                source.get::<Vec<v1::ServiceStats>>("service-stats", &[]),
            )
            .await?;
            let time_ms = started.elapsed().as_millis() as u64 + 1;
            anyhow::Ok((traffic.await, stats, time_ms))
        };

        let mut loads = Loads::new(by);
        let mut failed = BTreeMap::new();
        let mut warning = String::new();
        let mut answers = pin!(ask(sources, &read));

        while let Some((node, answer)) = answers.next().await {
            let Ok((traffic, mut stats, time_ms)) =
                answer.map_err(|error| failed.insert(node.clone(), error))
            else {
                continue;
            };
            let mut traffic = traffic.unwrap_or_else(|error| {
                warning = format!("{node} reports no bytes: {}", crate::describe(&error));
                Vec::new()
            });
            let is_cut = traffic.len() == TOP_ROWS_MAX;
            let read_ms = traffic.first().map_or(0, |row| row.read_ms);
            if is_cut {
                warning = format!(
                    "only each node's {TOP_ROWS_MAX} rows with the most bytes: pass -n or --service"
                );
            }
            traffic.retain(|row| !is_filtered || self.is_shown(row));
            traffic.retain(|row| service.is_empty() || is_service(&row.service, &service));
            stats.retain(|row| self.is_shown(row));
            let readings = self.readings.entry(node).or_default();
            readings.0.push(read_ms, traffic);
            readings.1.push(time_ms, stats);
            loads.add_traffic(&readings.0, is_cut);
            loads.add_stats(&readings.1);
        }

        if let Some(error) = failed.values().next() {
            let nodes: Vec<&str> = failed.keys().map(String::as_str).collect();
            warning = format!(
                "no answer from {}: {}",
                nodes.join(", "),
                crate::describe(error)
            );
        }

        if failed.len() == sources.len() {
            bail!(warning);
        }
        Ok(Sheet {
            warning,
            ..loads.into_sheet()
        })
    }

    /// The rows of one node.
    async fn table(&self) -> Result<Sheet> {
        let View {
            topic,
            service,
            search,
            offset,
            node,
        } = &self.view;
        let source = &self.sources[*node].1;
        Ok(match topic {
            Topic::Map(map) if self.is_archive() => {
                let maps: MapCopies = source.get("map-dump", &[]).await?;
                entries(browse(
                    &maps,
                    &Selection {
                        map,
                        service,
                        search,
                        offset: *offset,
                    },
                )?)
            }
            Topic::Map(map) => {
                let offset = offset.to_string();
                let query = [
                    ("map", map.as_str()),
                    ("service", service),
                    ("search", search),
                    ("offset", &offset),
                ];
                entries(source.get("map-rows", &query).await?)
            }
            Topic::Maps => maps(source.get("map", &[]).await?),
            _ => services(
                source
                    .services(true)
                    .await?
                    .into_iter()
                    .filter(|row| self.is_shown(row)),
            ),
        })
    }
}

async fn within<T>(timeout: Duration, read: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, read)
        .await
        .ok()
        .with_context(|| format!("timed out after {timeout:?}"))?
}

fn services(frontends: impl Iterator<Item = v1::Service>) -> Sheet {
    let mut services = BTreeMap::<String, (u32, Vec<String>)>::new();
    for one in frontends {
        let (backends, addresses) = services.entry(port_name(&one.name).to_owned()).or_default();
        *backends = one.active.max(*backends);
        addresses.push(format!("{}/{}", end(&one.address, one.port), one.protocol));
    }

    let row = |(service, (backends, addresses)): (String, (u32, Vec<String>))| {
        let cells = vec![service.clone(), backends.to_string(), addresses.join(" ")];
        Row {
            key: service.clone(),
            cells,
            service,
            ..Row::default()
        }
    };

    let columns = ["SERVICE", "BACKENDS", "FRONTENDS"]
        .map(str::to_owned)
        .into();
    Sheet {
        columns,
        rows: services.into_iter().map(row).collect(),
        ..Sheet::default()
    }
}

fn maps(maps: Vec<v1::Map>) -> Sheet {
    let row = |it: v1::Map| Row {
        cells: vec![
            it.name.clone(),
            it.kind,
            count(it.entries),
            it.entries_max.to_string(),
            bytes(it.memory_bytes),
        ],
        numbers: vec![None, None, None, None, Some(it.memory_bytes as f64)],
        key: it.name,
        ..Row::default()
    };

    let columns = ["MAP", "TYPE", "ENTRIES", "MAX", "MEMORY"]
        .map(str::to_owned)
        .into();
    Sheet {
        columns,
        rows: maps.into_iter().map(row).collect(),
        ..Sheet::default()
    }
}

/// A column for each field that says something, with names in place of ids.
fn entries(page: Page) -> Sheet {
    let Page {
        fields,
        entries,
        matched,
        omitted,
    } = page;
    let is_column = |it: &Field| {
        !matches!(it.noun(), "pad" | "seal" | "since") && !it.name.starts_with("before")
    };

    let row = |entry: PageEntry| {
        let mut row = Row::default();
        for ((field, value), name) in fields.iter().zip(&entry.values).zip(&entry.names) {
            if field.is_key {
                row.key.extend([value.as_str(), " "]);
            }
            if field.name == "service" {
                port_name(name).clone_into(&mut row.service);
            }
            let text = if name.is_empty() || field.kind == FieldKind::Address {
                value
            } else {
                name
            };
            row.cells.extend(is_column(field).then(|| text.clone()));
        }
        Row { entry, ..row }
    };

    let rows = entries.into_iter().map(row).collect();
    let columns = fields
        .iter()
        .filter(|it| is_column(it))
        .map(|it| it.name.trim_start_matches("after_").to_uppercase());
    let warning = if omitted == 0 {
        String::new()
    } else {
        format!("the archive lacks {omitted} entries of this map")
    };

    Sheet {
        columns: columns.collect(),
        rows,
        fields,
        matched,
        warning,
    }
}
