//! The cluster, or a namespace, at a glance.

use std::collections::BTreeMap;

use futures::future::join_all;
use http::Response;
use jiff::Timestamp;
use maud::{Html, html};
use skep_apiserver::Body;
use skep_registry::human_duration;

use super::findings;
use crate::check::Checked;
use crate::frame::Page;
use crate::kind::{EVENTS, Kind, PODS, SERVICES};
use crate::summary::{Key, Problem};
use crate::tone::Tone;
use crate::visit::Visit;

/// The counted resources, in page order.
const TILES: [&str; 7] = [
    "nodes",
    "pods",
    "deployments",
    "statefulsets",
    "daemonsets",
    "jobs",
    "persistentvolumeclaims",
];

/// Maximum problems listed per kind, and maximum warnings.
const PROBLEMS_MAX: usize = 8;
const WARNINGS_MAX: usize = 12;

pub(crate) async fn show(visit: &Visit) -> Response<Body> {
    let now = Timestamp::now();
    let kinds = TILES.iter().filter_map(|plural| Kind::find(plural));
    let kinds = kinds
        .filter(|kind| kind.namespaced || visit.namespace.is_none())
        .chain([&EVENTS]);
    let allowed = join_all(kinds.map(async |kind| {
        visit
            .api
            .may("list", kind, "", visit.namespace.as_deref())
            .await
            .then_some(kind)
    }));
    let namespace = visit.namespace.as_deref();
    let (allowed, checked) = futures::join!(allowed, visit.checker.report(&visit.api, namespace));
    let allowed: Vec<&Kind<'_>> = allowed.into_iter().flatten().collect();

    let title = visit.namespace.as_deref().unwrap_or("Cluster");
    let content = html! {
        h1 { (title) }
        div #live {
            (findings::section(visit, &checked))
            @if !allowed.is_empty() { (problems(visit, &allowed, now)) }
            @else if matches!(checked, Checked::Unavailable) {
                p.problem { "You are not allowed to list anything here. Ask an administrator for a role." }
            }
            div.tiles {
                @if let Some(report) = checked.report() { (tile(visit, &SERVICES, &report.counts)) }
                @for kind in allowed.iter().filter(|kind| kind.plural != EVENTS.plural) {
                    (tile(visit, kind, &visit.summary.counts(kind.plural, namespace)))
                }
            }
            @if allowed.iter().any(|kind| kind.plural == EVENTS.plural) { (warnings(visit, now)) }
        }
    };
    Page {
        title,
        section: "",
        content,
    }
    .render(visit)
}

/// Objects that need attention.
fn problems(visit: &Visit, allowed: &[&Kind<'_>], now: Timestamp) -> Html {
    let found = allowed.iter().filter(|kind| kind.plural != EVENTS.plural);
    let namespace = visit.namespace.as_deref();
    let found = found.map(|kind| {
        (
            kind,
            visit
                .summary
                .problems(kind.plural, namespace, now, PROBLEMS_MAX),
        )
    });
    let found: Vec<_> = found.filter(|(_, (count, _))| *count > 0).collect();
    html! {
        section aria-labelledby="attention" {
            h2 #attention { "Workloads and nodes" }
            @if found.is_empty() { p.calm { "Nothing needs attention." } }
            @else {
                ul.troubles {
                    @for (kind, (count, problems)) in &found {
                        @for (key, problem) in problems {
                            li { (line(visit, kind, key, problem, now)) }
                        }
                        @if *count > problems.len() {
                            li { a href=(visit.link(&format!("/ui/{}", kind.section()))) {
                                (count - problems.len()) " more " (kind.title.to_lowercase())
                            } }
                        }
                    }
                }
            }
        }
    }
}

fn line(
    visit: &Visit,
    kind: &Kind<'_>,
    (namespace, name): &Key,
    problem: &Problem,
    now: Timestamp,
) -> Html {
    html! {
        span.state.bad { (problem.reason) }
        span.object {
            (kind.kind) " " a href=(visit.link(&kind.page_path(namespace, name))) { (name) }
            @if kind.namespaced && visit.namespace.is_none() { span.in { " in " (namespace) } }
        }
        span.message { (problem.message) }
        (age(problem.since, now))
    }
}

/// A kind's object count, by state. Empty for unused kinds.
fn tile(visit: &Visit, kind: &Kind<'_>, counts: &BTreeMap<&'static str, usize>) -> Html {
    let total: usize = counts.values().sum();
    if total == 0 && kind.plural != PODS.plural {
        return html! {};
    }
    html! {
        a.tile href=(visit.link(&format!("/ui/{}", kind.section()))) {
            span.title { (kind.title) }
            strong { (total) }
            (bar(counts, total))
            span.legend {
                @for (class, count) in counts {
                    span.state.(Tone::of_state(class).class()) { (count) " " (class.to_lowercase()) }
                }
            }
        }
    }
}

/// The proportions of the states, as a bar.
fn bar(counts: &BTreeMap<&'static str, usize>, total: usize) -> Html {
    let mut start = 0;
    let parts = counts.iter().map(|(class, count)| {
        start += count;
        (Tone::of_state(class).class(), start - count, count)
    });
    let parts: Vec<_> = parts.collect();
    html! {
        svg.bar viewBox=(format!("0 0 {} 1", total.max(1))) preserveAspectRatio="none" aria-hidden="true" {
            @for (tone, start, count) in parts { rect.(tone) x=(start) width=(count) height="1" {} }
        }
    }
}

/// The latest events that are warnings.
fn warnings(visit: &Visit, now: Timestamp) -> Html {
    let (count, warnings) =
        visit
            .summary
            .problems(EVENTS.plural, visit.namespace.as_deref(), now, WARNINGS_MAX);
    html! {
        section aria-labelledby="warnings" {
            h2 #warnings { "Warnings" }
            @if warnings.is_empty() { p.calm { "None." } }
            @else {
                ul.troubles {
                    @for ((namespace, _), warning) in &warnings {
                        @let (about, name) = warning.about.clone().unwrap_or_default();
                        li {
                            span.state.waiting { (warning.reason) }
                            span.object {
                                (about) " "
                                @match Kind::of_reference(&about) {
                                    Some(kind) => a href=(visit.link(&kind.page_path(namespace, &name))) { (name) },
                                    None => (name),
                                }
                                @if visit.namespace.is_none() { span.in { " in " (namespace) } }
                            }
                            span.message { (warning.message) }
                            (age(warning.since, now))
                        }
                    }
                }
                @if count > warnings.len() {
                    p { a href=(visit.link_with("/ui/events", &[("q", "warning")])) { "All " (count) " warnings" } }
                }
            }
        }
    }
}

/// How long ago something was, as `kubectl` prints it.
pub(super) fn age(time: Option<Timestamp>, now: Timestamp) -> Html {
    html! {
        @if let Some(time) = time {
            time datetime=(time) title=(time) { (human_duration((now.as_second() - time.as_second()).max(0))) }
        }
    }
}
