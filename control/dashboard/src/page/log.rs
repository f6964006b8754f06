//! The log of a container, followed live.

use http::{Response, StatusCode};
use maud::html;
use serde_json::Value;
use skep_apiserver::Body;

use crate::answer::with_type;
use crate::api::{Api, ApiError};
use crate::escape::query as text_of;
use crate::frame::Page;
use crate::kind::PODS;
use crate::page::object::{containers, head};
use crate::visit::{Query, Visit};

/// How many earlier lines are shown.
const LINES: &str = "1000";

pub(crate) async fn show(
    visit: &Visit,
    namespace: &str,
    name: &str,
) -> Result<Response<Body>, ApiError> {
    let pod: Value = visit.api.get(&PODS.object_path(namespace, name)).await?;
    let container = containers::chosen(&pod, &visit.query);
    let previous = visit.query.get("previous");
    let path = format!("{}/log", PODS.page_path(namespace, name));
    let source = format!(
        "{path}{}",
        text_of(&[("container", container), ("previous", previous)])
    );
    let content = html! {
        (head(visit, &PODS, namespace, name, "logs"))
        form.choices {
            (containers::choice(visit, &pod, container))
            label { input type="checkbox" name="previous" value="true" checked[!previous.is_empty()] data-submits; " Before the restart" }
            label { input type="checkbox" data-wraps; " Wrap lines" }
            input type="search" placeholder="Search" aria-label="Search in the log" autocomplete="off" data-searches;
            noscript { button { "Show" } }
            a.button href=(source) { "As text" }
        }
        pre #log data-source=(source) tabindex="0" role="log" aria-label="Log" {}
        p #log-state .calm role="status" { noscript { "Following a log requires JavaScript. " a href=(source) { "Show it as text" } } }
    };
    Ok(Page {
        title: name,
        section: PODS.section(),
        content,
    }
    .render(visit))
}

/// The log as text. Streams new lines if the browser asks to follow.
pub(crate) async fn stream(
    api: &Api,
    query: &Query,
    namespace: &str,
    name: &str,
) -> Result<Response<Body>, ApiError> {
    let options = text_of(&[
        ("container", query.get("container")),
        ("previous", query.get("previous")),
        ("follow", query.get("follow")),
        ("tailLines", LINES),
    ]);
    let log = api
        .stream(&format!(
            "{}/log{options}",
            PODS.object_path(namespace, name)
        ))
        .await?;
    Ok(with_type(
        StatusCode::OK,
        "text/plain; charset=utf-8",
        log.into_body(),
    ))
}
