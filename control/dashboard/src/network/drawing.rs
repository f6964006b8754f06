//! Draws the map: clients on the left, their servers to the right.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};

use super::graph::Link;

/// In pixels.
const BOX_WIDTH: usize = 190;
const BOX_HEIGHT: usize = 40;
const COLUMN: usize = 330;
const ROW: usize = 56;
const MARGIN: usize = 16;
/// The straight length of a line before it bends.
const BEND: usize = (COLUMN - BOX_WIDTH) / 2;

/// Longer chains continue in the last column.
const COLUMNS_MAX: usize = 5;

/// Longer names are truncated. The full name is the box's title.
const NAME_LEN_MAX: usize = 24;

type Links<'a> = [(&'a str, &'a str, &'a Link)];

/// Column and row of each name.
type Places<'a> = BTreeMap<&'a str, (usize, usize)>;

/// Draws the links.
pub(crate) fn draw(links: &Links<'_>) -> Html {
    let places = places(links);
    let columns = places
        .values()
        .map(|(column, _)| column + 1)
        .max()
        .unwrap_or_default();
    let rows = places
        .values()
        .map(|(_, row)| row + 1)
        .max()
        .unwrap_or_default();
    // On the right, there is room for lines that go back.
    let width = columns.saturating_sub(1) * COLUMN + BOX_WIDTH + BEND + 2 * MARGIN;
    let height = rows * ROW + 2 * MARGIN - (ROW - BOX_HEIGHT);
    html! {
        svg.map width=(width) height=(height) viewBox=(format!("0 0 {width} {height}")) role="img"
            aria-label="Map of connections. The table below has the same content." {
            @for (from, to, link) in links { (line(places[from], places[to], link)) }
            @for (name, place) in &places { (workload(name, *place)) }
        }
    }
}

/// The upper left corner of a box.
fn corner((column, row): (usize, usize)) -> (usize, usize) {
    (MARGIN + column * COLUMN, MARGIN + row * ROW)
}

fn line(from: (usize, usize), to: (usize, usize), link: &Link) -> Html {
    let start = corner(from);
    let end = corner(to);
    let y1 = start.1 + BOX_HEIGHT / 2;
    let y2 = end.1 + BOX_HEIGHT / 2;
    let x1 = start.0 + BOX_WIDTH;
    // Lines to the same or an earlier column leave and arrive on the right.
    let (x2, x3) = if to.0 > from.0 {
        (end.0, end.0 - BEND)
    } else {
        (end.0 + BOX_WIDTH, end.0 + BOX_WIDTH + BEND)
    };
    let path = format!("M{x1} {y1}C{} {y1} {x3} {y2} {x2} {y2}", x1 + BEND);
    let is_refused = link.refused > 0;
    // One more pixel per tenfold increase in connections, or in bytes from 10 kB/s on.
    let width = 1
        + (link.forwarded + link.refused)
            .max(link.bytes_per_second() / 1_000)
            .max(1)
            .ilog10()
            .min(4);
    let x = usize::midpoint(x1 + BEND, x3);
    let y = usize::midpoint(y1, y2);
    html! {
        path.(if is_refused { "refused" } else { "forwarded" }) d=(path) stroke-width=(width) {}
        @if is_refused {
            text.why x=(x) y=(y - 5) text-anchor="middle" {
                (link.policy.as_deref().or(link.reason.as_deref()).unwrap_or("refused"))
            }
        } @else if let Some(rate) = link.rate() {
            text.in x=(x) y=(y - 5) text-anchor="middle" { (rate) }
        }
    }
}

fn workload(name: &str, place: (usize, usize)) -> Html {
    let (x, y) = corner(place);
    let (namespace, short) = name.split_once('/').unwrap_or(("", name));
    let cut = short
        .char_indices()
        .nth(NAME_LEN_MAX)
        .map_or(short, |(end, _)| &short[..end]);
    html! {
        g {
            title { (name) }
            rect x=(x) y=(y) width=(BOX_WIDTH) height=(BOX_HEIGHT) rx="6" {}
            text x=(x + 12) y=(y + if namespace.is_empty() { 25 } else { 17 }) {
                (cut) @if cut.len() < short.len() { "…" }
            }
            @if !namespace.is_empty() { text.in x=(x + 12) y=(y + 32) { (namespace) } }
        }
    }
}

/// A name's column is its distance from the names without clients. In a column, names are near
/// their clients.
fn places<'a>(links: &Links<'a>) -> Places<'a> {
    let names: BTreeSet<&str> = links
        .iter()
        .flat_map(|(from, to, _)| [*from, *to])
        .collect();
    let used: BTreeSet<&str> = links
        .iter()
        .filter(|(from, to, _)| from != to)
        .map(|(_, to, _)| *to)
        .collect();
    let mut columns: BTreeMap<&str, usize> = BTreeMap::new();
    // Each round starts at a name that no earlier round reached, which is on a cycle.
    while columns.len() < names.len() {
        let mut left = names.iter().filter(|name| !columns.contains_key(**name));
        let starts: Vec<&str> = match left
            .clone()
            .filter(|name| !used.contains(**name))
            .copied()
            .collect::<Vec<_>>()
        {
            starts if starts.is_empty() => left.next().copied().into_iter().collect(),
            starts => starts,
        };
        let mut reached = starts;
        for column in 0.. {
            reached.retain(|name| !columns.contains_key(name));
            if reached.is_empty() {
                break;
            }
            columns.extend(
                reached
                    .iter()
                    .map(|name| (*name, column.min(COLUMNS_MAX - 1))),
            );
            let next = links
                .iter()
                .filter(|(from, ..)| reached.contains(from))
                .map(|(_, to, _)| *to);
            reached = next.collect::<BTreeSet<_>>().into_iter().collect();
        }
    }
    let mut places = Places::new();
    for column in 0..COLUMNS_MAX {
        let mut members: Vec<&str> = columns
            .iter()
            .filter(|(_, own)| **own == column)
            .map(|(name, _)| *name)
            .collect();
        let height = |name: &str| {
            let rows = links
                .iter()
                .filter(|(_, to, _)| *to == name)
                .filter_map(|(from, ..)| places.get(from));
            let (sum, count) = rows.fold((0, 0), |(sum, count), (_, row)| (sum + row, count + 1));
            // In hundredths, to order names between two rows.
            (sum * 100usize).checked_div(count).unwrap_or_default()
        };
        members.sort_by_cached_key(|name| (height(name), *name));
        places.extend(
            members
                .into_iter()
                .enumerate()
                .map(|(row, name)| (name, (column, row))),
        );
    }
    places
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::flow::tests::{flow, nodes};
    use super::super::graph::Graph;
    use super::*;

    fn graph(links: &[(&str, &str, &str)]) -> Graph {
        let mut graph = Graph::default();
        links.iter().for_each(|(from, to, verdict)| {
            graph.add(flow(from, to, verdict), &nodes(), Instant::now());
        });
        graph
    }

    #[test]
    fn clients_are_left_of_what_they_use() {
        let graph = graph(&[
            ("a/web", "a/api", "forwarded"),
            ("a/api", "a/db", "forwarded"),
            ("a/one", "a/two", "forwarded"),
            ("a/two", "a/one", "forwarded"),
            ("a/self", "a/self", "forwarded"),
        ]);
        let places = places(&graph.shown().0);
        let columns =
            ["a/web", "a/api", "a/db", "a/one", "a/two", "a/self"].map(|name| places[name].0);
        assert_eq!(columns, [0, 1, 2, 0, 1, 0]);
        let distinct: BTreeSet<_> = places.values().collect();
        assert_eq!(distinct.len(), places.len());
    }

    #[test]
    fn refusals_are_marked_with_their_policy() {
        let mut graph = graph(&[("a/web", "a/api", "forwarded")]);
        let mut refused = flow("b/spy", "a/api", "refused");
        refused.policy = Some("a/<closed>".to_owned());
        graph.add(refused, &nodes(), Instant::now());
        let svg = draw(&graph.shown().0).into_string();
        assert_eq!(
            (
                svg.matches("class=\"refused\"").count(),
                svg.matches("class=\"forwarded\"").count()
            ),
            (1, 1)
        );
        assert!(svg.contains("a/&lt;closed&gt;</text>"), "{svg}");
        assert!(draw(&[]).into_string().contains("svg"));
    }
}
