//! Lists of a section's kinds.

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use http::Response;
use maud::{Html, html};
use serde_json::Value;
use skep_apiserver::Body;

use super::findings;
use crate::api::ApiError;
use crate::check::Checked;
use crate::escape::query;
use crate::frame::{Page, refused};
use crate::kind::{EVENTS, Kind, SERVICES, Section};
use crate::summary::Key;
use crate::table::{Row, Table};
use crate::visit::Visit;

/// Rows on a page.
const PAGE_LEN: usize = 200;

/// The chunk size when filtering by text.
const CHUNK_LEN: usize = 500;

/// How many requests for single rows run at once.
const AT_ONCE: usize = 8;

/// Shows the section's kinds, or only the one in the parameter `kind`.
pub(crate) async fn show(visit: &Visit, section: &Section) -> Response<Body> {
    let only = visit.query.get("kind");
    let wanted = section
        .kinds
        .iter()
        .filter(|plural| only.is_empty() || only == **plural);
    let kinds: Vec<&Kind<'_>> = wanted.filter_map(|plural| Kind::find(plural)).collect();
    of_kinds(visit, section, section.title, &kinds).await
}

/// Shows the objects of these kinds.
pub(crate) async fn of_kinds(
    visit: &Visit,
    section: &Section,
    title: &str,
    kinds: &[&Kind<'_>],
) -> Response<Body> {
    let tables = join_all(kinds.iter().map(|kind| rows(visit, kind)));
    let (tables, checked) = futures::join!(tables, check(visit, kinds));
    let chosen = visit.namespace.as_deref();
    let is_single = kinds.len() == 1;
    // Sections often have kinds that nobody uses.
    let is_empty =
        |table: &Result<Table, ApiError>| table.as_ref().is_ok_and(|table| table.rows.is_empty());
    let empty: Vec<_> = kinds
        .iter()
        .zip(&tables)
        .filter(|(_, table)| is_empty(table))
        .map(|(kind, _)| kind)
        .collect();
    let content = html! {
        div.head {
            h1 { (title) }
            (filter(visit, section, visit.query.get("kind")))
        }
        div #live {
            (findings::section(visit, &checked))
            @for (kind, table) in kinds.iter().zip(&tables).filter(|(_, table)| !is_empty(table)) {
                section aria-label=(kind.title) {
                    @if !is_single || !matches!(checked, Checked::Unavailable) { h2 { (kind.title) } }
                    @match table {
                        Ok(table) => {
                            @let added = checked.report().map(|report| findings::columns(report, kind));
                            (table.view_with(kind, chosen, chosen.is_none(), &added.unwrap_or_default()))
                            (more(visit, section, kind, table))
                        }
                        Err(error) => (refused(error)),
                    }
                }
            }
            @if !empty.is_empty() {
                p.calm {
                    "No " (empty.iter().map(|kind| kind.title.to_lowercase()).collect::<Vec<_>>().join(", "))
                    @if !visit.query.get("q").is_empty() { " with this text" } "."
                }
            }
        }
    };
    Page {
        title,
        section: section.path,
        content,
    }
    .render(visit)
}

/// Runs no check for a page whose kinds have no findings.
async fn check(visit: &Visit, kinds: &[&Kind<'_>]) -> Checked {
    if kinds
        .iter()
        .all(|kind| findings::checked_kind(kind).is_none())
    {
        return Checked::Unavailable;
    }
    let namespace = visit.namespace.as_deref();
    visit.checker.report(&visit.api, namespace).await
}

pub(super) fn filter(visit: &Visit, section: &Section, only: &str) -> Html {
    html! {
        form.filter role="search" action=(format!("/ui/{}", section.path)) {
            @if let Some(namespace) = &visit.namespace { input type="hidden" name="namespace" value=(namespace); }
            @if !only.is_empty() { input type="hidden" name="kind" value=(only); }
            input type="search" name="q" value=(visit.query.get("q")) placeholder="Filter" aria-label="Filter"
                autocomplete="off" data-filter;
        }
    }
}

/// Links to the next page and to the first one.
fn more(visit: &Visit, section: &Section, kind: &Kind<'_>, table: &Table) -> Html {
    let page = format!("/ui/{}", section.path);
    let at = |start: &str| visit.link_with(&page, &[("kind", kind.plural), ("from", start)]);
    html! {
        @if !table.metadata.next.is_empty() || !visit.query.get("from").is_empty() {
            p.pages {
                @if !visit.query.get("from").is_empty() { a href=(at("")) { "First page" } }
                @if !table.metadata.next.is_empty() {
                    a href=(at(&table.metadata.next)) { "Next page" }
                    @if table.metadata.remaining_item_count > 0 { " " (table.metadata.remaining_item_count) " more" }
                }
            }
        }
    }
}

async fn rows(visit: &Visit, kind: &Kind<'_>) -> Result<Table, ApiError> {
    let wanted = visit.query.get("q").to_lowercase();
    if kind.plural == EVENTS.plural {
        return events(visit, &wanted).await;
    }
    if wanted.is_empty() {
        return page(visit, kind, PAGE_LEN, visit.query.get("from")).await;
    }
    let mut found = page(visit, kind, CHUNK_LEN, "").await?;
    // Table rows are expensive. Counted resources can be searched without them, except for
    // the addresses and ports of Services.
    let is_address = kind.plural == SERVICES.plural
        && (wanted.contains(['.', ':', '/']) || wanted.parse::<u16>().is_ok());
    if !found.metadata.next.is_empty()
        && !is_address
        && let Some(keys) =
            visit
                .summary
                .find(kind.plural, visit.namespace.as_deref(), &wanted, PAGE_LEN)
    {
        return named(visit, kind, keys).await;
    }
    found.rows.retain(|row| row.contains(&wanted));
    // Continues until the page is full.
    while found.rows.len() < PAGE_LEN && !found.metadata.next.is_empty() {
        let next = page(visit, kind, CHUNK_LEN, &found.metadata.next).await?;
        found.metadata = next.metadata;
        found
            .rows
            .extend(next.rows.into_iter().filter(|row| row.contains(&wanted)));
    }
    found.rows.truncate(PAGE_LEN);
    found.metadata = Default::default();
    Ok(found)
}

/// The rows of these objects.
async fn named(visit: &Visit, kind: &Kind<'_>, keys: Vec<Key>) -> Result<Table, ApiError> {
    let row = async |(namespace, name): Key| {
        let select = query(&[("fieldSelector", &format!("metadata.name={name}"))]);
        visit
            .api
            .table(&format!("{}{select}", kind.list_path(Some(&namespace))))
            .await
    };
    let mut tables = stream::iter(keys.into_iter().map(row)).buffered(AT_ONCE);
    let mut all = Table::default();
    while let Some(mut table) = tables.try_next().await? {
        table.rows.splice(..0, std::mem::take(&mut all.rows));
        all = table;
    }
    Ok(all)
}

async fn page(visit: &Visit, kind: &Kind<'_>, limit: usize, from: &str) -> Result<Table, ApiError> {
    let path = kind.list_path(visit.namespace.as_deref());
    visit.api.table(&path_with(&path, limit, from)).await
}

fn path_with(path: &str, limit: usize, from: &str) -> String {
    format!(
        "{path}{}",
        query(&[("limit", &limit.to_string()), ("continue", from)])
    )
}

/// The latest events. The API sorts them by name, so all have to be read.
async fn events(visit: &Visit, wanted: &str) -> Result<Table, ApiError> {
    let path = EVENTS.list_path(visit.namespace.as_deref());
    let mut events = visit
        .api
        .table(&format!("{path}?includeObject=Object"))
        .await?;
    events.rows.retain(|row| row.contains(wanted));
    latest_first(&mut events.rows);
    events.rows.truncate(PAGE_LEN);
    Ok(events)
}

/// Sorts events by when they were last seen.
pub(super) fn latest_first(events: &mut [Row]) {
    let time = |row: &Row| {
        let fields = [
            "/series/lastObservedTime",
            "/lastTimestamp",
            "/eventTime",
            "/metadata/creationTimestamp",
        ];
        let mut times = fields
            .iter()
            .filter_map(|field| row.object.pointer(field).and_then(Value::as_str));
        // All times are in UTC, and precise to the second at least.
        times.next().unwrap_or_default().to_owned()
    };
    events.sort_by_cached_key(|row| std::cmp::Reverse(time(row)));
}
