//! Draws the map. All text has room of its own in or below a box, so none covers another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use maud::{Html, html};

use super::graph::{Link, rate};
use super::layout::{COLUMNS_FITTING, Edge, Layout, Place};

/// In pixels.
const BOX_WIDTH: usize = 148;
const BOX_HEIGHT: usize = 34;
const BOX_GAP: usize = 8;
const REFUSAL_HEIGHT: usize = 14;
const PADDING: usize = 8;
const MARGIN: usize = 14;
/// The space between columns. A map with few columns has more.
const GAP_MIN: usize = 64;
const GAP_MAX: usize = 200;
/// How far a line within one column bends to the right.
const LOOP_WIDTH: usize = 28;

/// The characters that fit a box, in the large and in the small font. Tooltips have the full text.
const NAME_LEN_MAX: usize = 17;
const DETAIL_LEN_MAX: usize = 21;

/// The causes of refusals below a box. The table has all.
const REFUSALS_MAX: usize = 3;

type Links<'a> = [(&'a str, &'a str, &'a Link)];

/// The content of a box.
#[derive(Default)]
struct Workload<'a> {
    /// Of the connections to it.
    bytes_per_second: u64,
    /// The policies or reasons that refused connections to it.
    refusals: BTreeSet<&'a str>,
}

/// Turns columns into pixels.
#[derive(Clone, Copy)]
struct Grid {
    gap: usize,
}

/// Draws the links.
pub(crate) fn draw(links: &Links<'_>) -> Html {
    let workloads = workloads(links);
    let names = Vec::from_iter(workloads.keys().copied());
    let index = |name: &str| names.partition_point(|other| *other < name);
    let edges = Vec::from_iter(links.iter().map(|(from, to, _)| (index(from), index(to))));
    let heights = Vec::from_iter(workloads.values().map(Workload::height));
    let layout = Layout::new(&heights, &edges);

    let grid = Grid::new(layout.columns);
    let width = grid.left(layout.columns.saturating_sub(1)) + BOX_WIDTH + LOOP_WIDTH;
    let height = layout.height.saturating_sub(BOX_GAP) + 2 * MARGIN;
    // Further columns scroll, because their text would be too small.
    let shrinks = layout.columns <= COLUMNS_FITTING + 1;

    // Refused lines are on top of the others.
    let mut lines = Vec::from_iter(links.iter().zip(edges).zip(&layout.lanes));
    lines.sort_by_key(|(((.., link), _), _)| link.refused > 0);
    html! {
        svg.map.shrinks[shrinks] width=(width) height=(height) viewBox=(format!("0 0 {width} {height}")) role="group"
            aria-label="Map of connections. The table below has the same content." {
            defs { (arrowhead("forwarded")) (arrowhead("refused")) }
            g { @for ((link, edge), lanes) in lines { (line(*link, &grid.path(&layout, edge, lanes))) } }
            @for ((name, workload), place) in workloads.iter().zip(&layout.boxes) {
                (workload.view(name, grid.corner(*place)))
            }
        }
    }
}

fn workloads<'a>(links: &Links<'a>) -> BTreeMap<&'a str, Workload<'a>> {
    let mut workloads = BTreeMap::<&str, Workload<'_>>::new();
    for (from, to, link) in links {
        workloads.entry(from).or_default();
        let server = workloads.entry(to).or_default();
        let bytes_per_second = link.bytes_per_second();
        server.bytes_per_second = server.bytes_per_second.saturating_add(bytes_per_second);
        if server.refusals.len() < REFUSALS_MAX {
            server.refusals.extend(refusal(link));
        }
    }
    workloads
}

/// The policy or reason that refused a link's connections.
fn refusal(link: &Link) -> Option<&str> {
    let cause = link.policy.as_deref().or(link.reason.as_deref());
    (link.refused > 0).then(|| cause.unwrap_or("refused"))
}

fn arrowhead(verdict: &str) -> Html {
    html! {
        marker id=(format!("arrow-{verdict}")) markerUnits="userSpaceOnUse" orient="auto"
            markerWidth="7" markerHeight="8" refX="7" refY="4" {
            polygon points="0,0 7,4 0,8" {}
        }
    }
}

fn line((from, to, link): (&str, &str, &Link), path: &str) -> Html {
    let verdict = if link.refused > 0 {
        "refused"
    } else {
        "forwarded"
    };
    // One more pixel per tenfold increase in connections, or in bytes from 10 kB/s on.
    let load = (link.forwarded + link.refused).max(link.bytes_per_second() / 1_000);
    let width = 1 + load.max(1).ilog10().min(3);
    html! {
        path.(verdict) d=(path) stroke-width=(width) marker-end=(format!("url(#arrow-{verdict})"))
            data-from=(from) data-to=(to) {
            title {
                (from) " → " (to)
                @if let Some(rate) = link.rate() { ", " (rate) }
                @if let Some(cause) = refusal(link) { ", refused: " (cause) }
            }
        }
    }
}

impl Workload<'_> {
    fn height(&self) -> usize {
        BOX_HEIGHT + self.refusals.len() * REFUSAL_HEIGHT + BOX_GAP
    }

    fn view(&self, name: &str, (x, y): (usize, usize)) -> Html {
        let (namespace, short) = name.split_once('/').unwrap_or(("", name));
        let rate = rate(self.bytes_per_second).unwrap_or_default();
        let namespace_len_max = DETAIL_LEN_MAX.saturating_sub(rate.len() + 1);
        html! {
            g.workload.refusing[!self.refusals.is_empty()] data-name=(name) tabindex="0" {
                title { (name) }
                rect x=(x) y=(y) width=(BOX_WIDTH) height=(BOX_HEIGHT) rx="6" {}
                text x=(x + PADDING) y=(y + 14) { (cut(short, NAME_LEN_MAX)) }
                text.in x=(x + PADDING) y=(y + 28) { (cut(namespace, namespace_len_max)) }
                text.in x=(x + BOX_WIDTH - PADDING) y=(y + 28) text-anchor="end" { (rate) }
                @for (row, cause) in self.refusals.iter().enumerate() {
                    // A policy is usually in the namespace of the workload that it protects.
                    @let own = cause.strip_prefix(namespace).and_then(|it| it.strip_prefix('/'));
                    text.why x=(x + PADDING) y=(y + BOX_HEIGHT + (row + 1) * REFUSAL_HEIGHT - 2) {
                        title { (cause) }
                        (cut(own.unwrap_or(cause), DETAIL_LEN_MAX))
                    }
                }
            }
        }
    }
}

/// Shortens a text in the middle, because names often differ only at one end.
fn cut(text: &str, len_max: usize) -> String {
    let len = text.chars().count();
    if len <= len_max {
        return text.to_owned();
    }
    let kept = len_max.saturating_sub(1);
    let start = text.chars().take(kept.div_ceil(2));
    let end = text.chars().skip(len - kept / 2);
    start.chain(['…']).chain(end).collect()
}

impl Grid {
    fn new(columns: usize) -> Self {
        let fitting = COLUMNS_FITTING * (BOX_WIDTH + GAP_MIN) - GAP_MIN;
        let free = fitting.saturating_sub(columns * BOX_WIDTH);
        let gap = free.checked_div(columns.saturating_sub(1));
        Self {
            gap: gap.unwrap_or(0).clamp(GAP_MIN, GAP_MAX),
        }
    }

    fn left(self, column: usize) -> usize {
        MARGIN + column * (BOX_WIDTH + self.gap)
    }

    /// The upper left corner.
    fn corner(self, place: Place) -> (usize, usize) {
        (self.left(place.column), MARGIN + place.top)
    }

    /// The SVG path from a client to its server.
    fn path(self, layout: &Layout, (client, server): Edge, lanes: &[Place]) -> String {
        let side = |place: Place| (self.left(place.column), MARGIN + place.top + BOX_HEIGHT / 2);
        let (x1, y1) = side(layout.boxes[client]);
        let (x2, y2) = side(layout.boxes[server]);
        // Within a column, a line leaves and arrives on the right.
        if x1 == x2 {
            let x = x1 + BOX_WIDTH;
            let bend = x + LOOP_WIDTH;
            return format!("M{x} {0}C{bend} {0} {bend} {1} {x} {1}", y1 - 8, y2 + 8);
        }

        // Where the line enters and leaves the gaps between columns.
        let [left, right] = if x1 < x2 {
            [(x1, y1), (x2, y2)]
        } else {
            // A line that closes a cycle runs below the one in the other direction.
            [(x2, y2 + 8), (x1, y1 + 8)]
        };
        let mut points = vec![(left.0 + BOX_WIDTH, left.1)];
        for (x, y) in lanes.iter().map(|lane| self.corner(*lane)) {
            points.extend([(x, y), (x + BOX_WIDTH, y)]);
        }
        points.push(right);
        if x1 > x2 {
            points.reverse();
        }

        let mut path = String::new();
        for &[(x1, y1), (x2, y2)] in points.as_chunks().0 {
            let command = if path.is_empty() { 'M' } else { 'L' };
            let bend = x1.midpoint(x2);
            let _infallible = write!(path, "{command}{x1} {y1}C{bend} {y1} {bend} {y2} {x2} {y2}");
        }
        path
    }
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
    fn a_namespace_with_many_links_hides_no_other() {
        let mut graph = graph(&[("quiet/web", "quiet/db", "forwarded")]);
        for number in 0..500 {
            let flow = flow("hog/scanner", &format!("hog/target{number}"), "refused");
            graph.add(flow, &nodes(), Instant::now());
        }

        let (links, others) = graph.shown();
        assert_eq!((links.len(), others), (150, 351));
        assert!(draw(&links).into_string().contains("quiet/db"));
        let (links, others) = graph.shown_in("quiet");
        assert_eq!((links.len(), others), (1, 0));
    }

    #[test]
    fn long_names_keep_both_ends() {
        assert_eq!(cut("checkout", 8), "checkout");
        assert_eq!(cut("checkout-canary", 8), "chec…ary");
        assert_eq!(cut("äöü", 0), "…");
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
        assert!(
            svg.contains("a/&lt;closed&gt;</title>&lt;closed&gt;</text>"),
            "{svg}"
        );
        assert!(draw(&[]).into_string().contains("svg"));
    }
}
