//! An object's page: its status, related objects, and events.

pub(crate) mod containers;
mod data;
mod fields;
mod kernel;

use futures::future::OptionFuture;
use http::Response;
use jiff::Timestamp;
use maud::{Html, html};
use serde_json::Value;
use skep_apiserver::Body;

use crate::api::ApiError;
use crate::escape::query;
use crate::frame::{Page, refused};
use crate::kind::{EVENTS, Kind, NODES, PODS, SERVICES};
use crate::page::list::latest_first;
use crate::page::{action, findings};
use crate::table::Table;
use crate::tone::Tone;
use crate::visit::Visit;

/// How many events and pods are shown.
const EVENTS_MAX: usize = 20;
const PODS_MAX: &str = "200";

pub(crate) async fn show(
    visit: &Visit,
    kind: &Kind<'_>,
    namespace: &str,
    name: &str,
) -> Result<Response<Body>, ApiError> {
    let object: Value = visit.api.get(&kind.object_path(namespace, name)).await?;
    let pods = OptionFuture::from(pods_query(kind, name, &object).map(async |select| {
        visit
            .api
            .table(&format!(
                "{}{select}",
                PODS.list_path(kind.namespaced.then_some(namespace))
            ))
            .await
    }));
    let kernel = OptionFuture::from(
        (kind.plural == SERVICES.plural).then(|| kernel::view(visit, namespace, name)),
    );
    let (findings, buttons, events, pods, kernel) = futures::join!(
        check(visit, kind, namespace, name),
        action::buttons(visit, kind, namespace, &object),
        events(visit, kind, &object),
        pods,
        kernel
    );
    let chosen = visit.namespace.as_deref();
    let content = html! {
        (head(visit, kind, namespace, name, ""))
        (action::notice(visit))
        (buttons)
        div #live {
            @if let Some(findings) = findings { (findings) }
            (fields::view(visit, kind, namespace, &object))
            @if kind.plural == PODS.plural { (containers::view(visit, namespace, &object)) }
            (data::view(visit, kind, &object))
            @if let Some(kernel) = kernel { (kernel) }
            @if let Some(pods) = pods {
                section aria-labelledby="pods" {
                    h2 #pods { "Pods" }
                    @match pods {
                        Ok(pods) if pods.rows.is_empty() => p.calm { "None." },
                        Ok(pods) => (pods.view(&PODS, chosen, !kind.namespaced)),
                        Err(error) => (refused(&error)),
                    }
                }
            }
            (conditions(&object))
            @if let Some(events) = events {
                section aria-labelledby="events" {
                    h2 #events { "Events" }
                    @if events.rows.is_empty() { p.calm { "None." } } @else { (events.view(&EVENTS, chosen, false)) }
                }
            }
        }
    };
    Ok(Page {
        title: name,
        section: kind.section(),
        content,
    }
    .render(visit))
}

/// The header: name, back link, and tabs.
pub(crate) fn head(visit: &Visit, kind: &Kind<'_>, namespace: &str, name: &str, tab: &str) -> Html {
    let page = kind.page_path(namespace, name);
    let mut tabs = vec![("", "Overview"), ("yaml", "YAML")];
    if kind.plural == PODS.plural {
        tabs.splice(1..1, [("logs", "Logs"), ("shell", "Shell")]);
    }
    html! {
        p.crumbs {
            a href=(visit.list_link(kind)) { (kind.title) }
            @if kind.namespaced { " / " (namespace) }
        }
        div.head {
            h1 { (name) }
            div.tabs {
                @for (path, label) in tabs {
                    @let link = if path.is_empty() { page.clone() } else { format!("{page}/{path}") };
                    a href=(visit.link(&link)) aria-current=[(path == tab).then_some("page")] { (label) }
                }
            }
        }
    }
}

/// The findings about an object. `None` if it has not been checked.
async fn check(visit: &Visit, kind: &Kind<'_>, namespace: &str, name: &str) -> Option<Html> {
    let kind = findings::checked_kind(kind)?;
    // The scope of the list that led here, because some findings span namespaces.
    let scope = visit.namespace.as_ref().map(|_| namespace);
    let checked = visit.checker.report(&visit.api, scope).await;
    let report = checked.report()?;
    let subject = report.subject(kind, namespace, name)?;
    Some(findings::of_object(visit, report, subject))
}

/// The query for the pods that belong to an object. `None` if a kind has none.
fn pods_query(kind: &Kind<'_>, name: &str, object: &Value) -> Option<String> {
    if kind.plural == NODES.plural {
        return Some(query(&[
            ("fieldSelector", &format!("spec.nodeName={name}")),
            ("limit", PODS_MAX),
        ]));
    }
    let selector = match kind.plural {
        "services" | "replicationcontrollers" => labels(&object["spec"]["selector"]),
        _ => selector(&object["spec"]["selector"]),
    };
    // Without a selector, all pods would be listed.
    (!selector.is_empty()).then(|| query(&[("labelSelector", &selector), ("limit", PODS_MAX)]))
}

/// A `LabelSelector` as text.
fn selector(selector: &Value) -> String {
    let expressions = selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten();
    let expressions = expressions.filter_map(|expression| {
        let key = expression["key"].as_str()?;
        let values = expression["values"].as_array().into_iter().flatten();
        let values = values
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(",");
        match expression["operator"].as_str()? {
            "In" => Some(format!("{key} in ({values})")),
            "NotIn" => Some(format!("{key} notin ({values})")),
            "Exists" => Some(key.to_owned()),
            "DoesNotExist" => Some(format!("!{key}")),
            _ => None,
        }
    });
    let labels = Some(labels(&selector["matchLabels"])).filter(|labels| !labels.is_empty());
    labels
        .into_iter()
        .chain(expressions)
        .collect::<Vec<_>>()
        .join(",")
}

/// A map of labels as text.
fn labels(labels: &Value) -> String {
    let pairs = labels.as_object().into_iter().flatten();
    pairs
        .filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)))
        .collect::<Vec<_>>()
        .join(",")
}

/// The latest events about an object. `None` if the user may not see them.
async fn events(visit: &Visit, kind: &Kind<'_>, object: &Value) -> Option<Table> {
    // A node's events refer to it by name, not by UID.
    let select = match kind.plural == NODES.plural {
        true => format!(
            "involvedObject.kind=Node,involvedObject.name={}",
            object["metadata"]["name"].as_str()?
        ),
        false => format!("involvedObject.uid={}", object["metadata"]["uid"].as_str()?),
    };
    let path = EVENTS.list_path(object["metadata"]["namespace"].as_str());
    let select = query(&[("fieldSelector", &select), ("includeObject", "Object")]);
    let mut events = visit.api.table(&format!("{path}{select}")).await.ok()?;
    latest_first(&mut events.rows);
    events.rows.truncate(EVENTS_MAX);
    Some(events)
}

fn conditions(object: &Value) -> Html {
    let conditions = object["status"]["conditions"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    let text =
        |condition: &Value, field: &str| condition[field].as_str().unwrap_or_default().to_owned();
    let now = Timestamp::now();
    html! {
        @if !conditions.is_empty() {
            section aria-labelledby="conditions" {
                h2 #conditions { "Conditions" }
                div.scroll { table {
                    thead { tr {
                        @for title in ["Condition", "Status", "Reason", "Since", "Message"] { th scope="col" { (title) } }
                    } }
                    tbody { @for condition in conditions {
                        tr {
                            th scope="row" { (text(condition, "type")) }
                            td data-label="Status" { (text(condition, "status")) }
                            td data-label="Reason" { (text(condition, "reason")) }
                            td data-label="Since" {
                                (super::overview::age(text(condition, "lastTransitionTime").parse().ok(), now))
                            }
                            td.long data-label="Message" { (text(condition, "message")) }
                        }
                    } }
                } }
            }
        }
    }
}

/// A state with its colour.
fn state(text: &str) -> Html {
    html! { span.state.(Tone::of_state(text).class()) { (text) } }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_become_text() {
        let both = json!({
            "matchLabels": {"app": "web"},
            "matchExpressions": [
                {"key": "tier", "operator": "In", "values": ["a", "b"]},
                {"key": "old", "operator": "DoesNotExist"},
            ],
        });
        assert_eq!(selector(&both), "app=web,tier in (a,b),!old");
        assert_eq!(selector(&json!(null)), "");
        assert_eq!(labels(&json!({"app": "web", "x": "y"})), "app=web,x=y");
    }
}
