//! The findings of `skep net check`, as parts of other pages.

use std::collections::BTreeSet;

use jiff::Timestamp;
use maud::{Html, html};
use skep_netcheck::{Backends, EndpointCounts, Finding, Severity};

use super::overview::age;
use crate::check::{Checked, Health, Report, Subject};
use crate::kind::{Kind, SERVICES};
use crate::table::AddedColumn;
use crate::tone::Tone;
use crate::visit::Visit;

/// Findings on a page, and on one with the parameter `findings=all`.
const FINDINGS_MAX: usize = 8;
const ALL_FINDINGS_MAX: usize = 200;

/// The names of unchecked namespaces on a page.
const NAMES_MAX: usize = 5;

/// The checked kind that a page's kind stands for.
pub(super) fn checked_kind(kind: &Kind<'_>) -> Option<skep_netcheck::Kind> {
    let mut checked = skep_netcheck::Kind::CHECKED.into_iter();
    checked.find(|it| it.resource().1 == kind.plural)
}

/// The worst findings in the chosen namespace that match the page's filter.
pub(super) fn section(visit: &Visit, checked: &Checked) -> Html {
    let content = match checked {
        Checked::Unavailable => return html! {},
        Checked::Pending => html! { p.calm { "Checking…" } },
        Checked::Done(report) => html! { (worst(visit, report)) (coverage(report)) },
    };
    html! { section aria-labelledby="findings" { h2 #findings { "Network check" } (content) } }
}

/// The state and findings of one object, with its notes.
pub(super) fn of_object(visit: &Visit, report: &Report, subject: &Subject) -> Html {
    html! {
        section aria-labelledby="findings" {
            h2 #findings { "Network check" }
            p {
                (status(subject))
                @if subject.service.is_some() { span.in { " · Backends: " } (backends(subject)) }
            }
            @if !subject.findings.is_empty() {
                ul.troubles.findings { @for finding in &subject.findings { (line(visit, finding)) } }
            }
            @if subject.omitted > 0 {
                p.calm { code { "skep net check" } " shows " (subject.omitted) " more." }
            }
            (coverage(report))
        }
    }
}

/// The columns that a report adds to the list of a kind.
pub(super) fn columns<'a>(report: &'a Report, kind: &Kind<'_>) -> Vec<AddedColumn<'a>> {
    let Some(checked) = checked_kind(kind) else {
        return Vec::new();
    };
    let column = |title, view: fn(&Subject) -> Html| AddedColumn {
        title,
        cell: Box::new(move |namespace, name| {
            let subject = report.subject(checked, namespace, name);
            subject.map_or_else(|| html! { span.in { "Not checked" } }, view)
        }),
    };

    let mut columns = vec![column("Status", status)];
    if kind.plural == SERVICES.plural {
        columns.push(column("Backends", backends));
    }
    columns
}

fn worst(visit: &Visit, report: &Report) -> Html {
    let wanted = visit.query.get("q").to_lowercase();
    let wants_all = visit.query.get("findings") == "all";
    let most = if wants_all {
        ALL_FINDINGS_MAX
    } else {
        FINDINGS_MAX
    };

    let mut matching = report.findings.iter().filter(|it| matches(it, &wanted));
    let mut shown = Vec::from_iter(matching.by_ref().take(most));
    shown.sort();
    let more = matching.count();
    let link = visit.link_with("/ui/services", &[("findings", "all"), ("q", &wanted)]);
    html! {
        @if shown.is_empty() {
            p.calm { "No findings" @if !wanted.is_empty() { " with this text" } "." }
        } @else {
            ul.troubles.findings { @for finding in shown { (line(visit, finding)) } }
        }
        @if more > 0 && wants_all {
            p.calm { (more) " more findings. Choose a namespace, or filter them." }
        } @else if more > 0 {
            p { a href=(link) { (more) " more findings" } }
        }
    }
}

/// `wanted` is in lower case.
fn matches(finding: &Finding, wanted: &str) -> bool {
    finding.name.contains(wanted)
        || finding.namespace.contains(wanted)
        || finding.reason.to_lowercase().contains(wanted)
}

fn line(visit: &Visit, finding: &Finding) -> Html {
    let (tone, severity) = match finding.severity {
        Severity::Error => (Tone::Bad, "Error"),
        Severity::Warning => (Tone::Waiting, "Warning"),
        Severity::Note => (Tone::Quiet, "Note"),
    };
    let kind = format!("{:?}", finding.kind);
    let page = Kind::of_reference(&kind).map(|it| it.page_path(&finding.namespace, &finding.name));
    html! {
        li {
            span.state.(tone.class()) title=(severity) { (finding.reason) }
            span.object {
                (kind) " "
                @match page {
                    Some(page) => a href=(visit.link(&page)) { (finding.name) },
                    None => (finding.name),
                }
                @if visit.namespace.is_none() && !finding.namespace.is_empty() {
                    span.in { " in " (finding.namespace) }
                }
            }
            span.cause { (finding.cause) span.remedy { "Remedy: " (finding.remedy) } }
        }
    }
}

/// When the check ran, and what it left out.
fn coverage(report: &Report) -> Html {
    let plurals = |kinds: &BTreeSet<skep_netcheck::Kind>| {
        Vec::from_iter(kinds.iter().map(|kind| kind.resource().1)).join(", ")
    };
    let (named, others) = report
        .too_large
        .split_at(report.too_large.len().min(NAMES_MAX));
    html! {
        @if !report.failed.is_empty() {
            p.problem { "Findings may be missing: failed to list " (plurals(&report.failed)) "." }
        }
        @if !named.is_empty() {
            p.problem {
                "Too large to check here: namespace " (named.join(", "))
                @if !others.is_empty() { " and " (others.len()) " more" }
                ". Use " code { "skep net check" } "."
            }
        }
        p.hint {
            "Checked " (age(Some(report.checked_at), Timestamp::now())) " ago"
            @if report.is_by_namespace {
                ", one namespace at a time and without cluster-scoped objects, because the cluster is large"
            } @else if !report.forbidden.is_empty() {
                ", without " (plurals(&report.forbidden)) ", which you may not list"
            }
            "."
        }
    }
}

fn status(subject: &Subject) -> Html {
    let Health { class, label } = subject.health();
    let cause = subject.findings.first().map(|finding| &finding.cause);
    html! { span.state.(Tone::of_state(class).class()) title=[cause] { (label) } }
}

fn backends(subject: &Subject) -> Html {
    match subject.service.map(|service| service.backends) {
        Some(Backends::Endpoints(counts)) => endpoints(counts),
        Some(Backends::NodeDns) => html! { "each node" },
        Some(Backends::Unknown) => html! { span.in { "unknown" } },
        Some(Backends::ExternalName) | None => html! { span.none { "–" } },
    }
}

fn endpoints(counts: EndpointCounts) -> Html {
    html! {
        (counts.ready) " ready"
        @if counts.not_ready > 0 { ", " span.unready { (counts.not_ready) " not ready" } }
        @if counts.terminating > 0 { ", " (counts.terminating) " terminating" }
    }
}
