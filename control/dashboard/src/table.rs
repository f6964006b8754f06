//! Lists, from the API's Table responses.

use maud::{Html, html};
use serde::Deserialize;
use serde_json::Value;

use crate::escape::query;
use crate::kind::{KINDS, Kind, NODES, PODS};
use crate::tone::Tone;

/// A `meta.k8s.io/v1` table.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Table {
    pub metadata: ListMeta,
    column_definitions: Vec<Column>,
    pub rows: Vec<Row>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListMeta {
    /// The continue token. Empty on the last page.
    #[serde(rename = "continue")]
    pub next: String,
    pub remaining_item_count: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Column {
    name: String,
    description: String,
    priority: i32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Row {
    cells: Vec<Value>,
    /// The object, or only its metadata.
    pub object: Value,
}

/// A column that the API's table lacks.
pub(crate) struct AddedColumn<'a> {
    pub title: &'static str,
    /// The content for a namespace and a name.
    pub cell: Box<dyn Fn(&str, &str) -> Html + 'a>,
}

impl Row {
    fn meta(&self, field: &str) -> &str {
        self.object["metadata"][field].as_str().unwrap_or_default()
    }

    /// Whether the namespace and the cells contain a text, in any case. `wanted` is in lower case.
    pub(crate) fn contains(&self, wanted: &str) -> bool {
        let cells = self
            .cells
            .iter()
            .map(text)
            .any(|cell| cell.to_lowercase().contains(wanted));
        cells || self.meta("namespace").contains(wanted)
    }
}

/// A cell's text. Numbers have no quotes.
fn text(cell: &Value) -> String {
    cell.as_str()
        .map_or_else(|| cell.to_string(), str::to_owned)
}

impl Table {
    /// The table as HTML. Links keep the chosen namespace. `spans_namespaces` adds a column for the
    /// namespace.
    pub(crate) fn view(
        &self,
        kind: &Kind<'_>,
        chosen: Option<&str>,
        spans_namespaces: bool,
    ) -> Html {
        self.view_with(kind, chosen, spans_namespaces, &[])
    }

    /// The same, with further columns after the name and the namespace.
    pub(crate) fn view_with(
        &self,
        kind: &Kind<'_>,
        chosen: Option<&str>,
        spans_namespaces: bool,
        added: &[AddedColumn<'_>],
    ) -> Html {
        let shown = |column: &&(usize, &Column)| {
            column.1.priority == 0 || kind.wide.contains(&&*column.1.name)
        };
        let columns: Vec<_> = self.column_definitions.iter().enumerate().collect();
        let columns: Vec<_> = columns.iter().filter(shown).collect();
        let spans_namespaces = spans_namespaces && kind.namespaced;
        html! {
            div.scroll {
                table {
                    caption.unseen { (kind.title) }
                    thead { tr {
                        @for (number, (_, column)) in columns.iter().enumerate() {
                            th scope="col" title=(column.description) { (column.name) }
                            @if number == 0 && spans_namespaces { th scope="col" { "Namespace" } }
                            @if number == 0 { @for column in added { th scope="col" { (column.title) } } }
                        }
                    } }
                    tbody {
                        @for row in &self.rows {
                            tr {
                                @for (number, (place, column)) in columns.iter().enumerate() {
                                    (cell(kind, chosen, row, &column.name, &row.cells.get(*place).map(text).unwrap_or_default()))
                                    @if number == 0 && spans_namespaces {
                                        td data-label="Namespace" { (row.meta("namespace")) }
                                    }
                                    @if number == 0 { @for column in added {
                                        td data-label=(column.title) { ((column.cell)(row.meta("namespace"), row.meta("name"))) }
                                    } }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn cell(kind: &Kind<'_>, chosen: Option<&str>, row: &Row, column: &str, text: &str) -> Html {
    let link = match column {
        "Name" => Some(kind.page_path(row.meta("namespace"), row.meta("name"))),
        "Node" if !text.starts_with('<') => Some(NODES.page_path("", text)),
        "Object" => text.split_once('/').and_then(|(of, name)| {
            let found = KINDS
                .iter()
                .find(|known| known.kind.eq_ignore_ascii_case(of))?;
            Some(found.page_path(row.meta("namespace"), name))
        }),
        _ => None,
    };
    let link = link.map(|path| path + &query(&[("namespace", chosen.unwrap_or_default())]));
    // A pod's status says more: one that has completed is not ready, either.
    let tone =
        Tone::of_cell(column, text).filter(|_| column != "Ready" || kind.plural != PODS.plural);
    let content = html! {
        @match (link, tone) {
            (Some(link), _) => a href=(link) { (text) },
            (None, Some(tone)) => span.state.(tone.class()) { (text) },
            (None, None) => { @if is_nothing(text) { span.none { "–" } } @else { (text) } },
        }
    };
    html! {
        @if column == "Name" {
            th scope="row" { (content) }
        } @else {
            td data-label=(column) class=[(column == "Message").then_some("long")] { (content) }
        }
    }
}

fn is_nothing(text: &str) -> bool {
    matches!(text, "" | "null" | "<none>" | "<unset>")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_table_links_its_objects_and_escapes_their_texts() {
        let table = json!({
            "columnDefinitions": [
                {"name": "Name"},
                {"name": "Status"},
                {"name": "IP", "priority": 1},
                {"name": "Node", "priority": 1},
            ],
            "rows": [{
                "cells": ["a", "<b>", "192.0.2.1", "n"],
                "object": {"metadata": {"name": "a", "namespace": "x"}},
            }],
        });
        let table: Table = serde_json::from_value(table).unwrap();
        let html = table.view(&PODS, None, true).into_string();
        assert!(
            html.contains(r#"<a href="/ui/pods/x/a">a</a>"#)
                && html.contains(r#"<a href="/ui/nodes/n">n</a>"#)
        );
        assert!(
            html.contains("&lt;b&gt;") && !html.contains("192.0.2.1"),
            "{html}"
        );
        assert!(html.contains(r#"<td data-label="Namespace">x</td>"#));
        let html = table.view(&PODS, Some("x"), false).into_string();
        assert!(
            html.contains(r#"<a href="/ui/pods/x/a?namespace=x">a</a>"#)
                && !html.contains("Namespace"),
            "{html}"
        );
        assert!(table.rows[0].contains("192.0") && !table.rows[0].contains("nowhere"));
    }
}
