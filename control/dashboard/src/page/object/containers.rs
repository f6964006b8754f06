//! A pod's containers, and the container selector.

use maud::{Html, html};
use serde_json::Value;

use super::state;
use crate::kind::PODS;
use crate::visit::{Query, Visit};

pub(super) fn view(visit: &Visit, namespace: &str, pod: &Value) -> Html {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let link = |page: &str, container: &str| {
        visit.link_with(
            &format!("{}/{page}", PODS.page_path(namespace, name)),
            &[("container", container)],
        )
    };
    html! {
        section aria-labelledby="containers" {
            h2 #containers { "Containers" }
            div.scroll { table {
                thead { tr {
                    @for title in ["Name", "Status", "Restarts", "Image", "Look inside"] { th scope="col" { (title) } }
                } }
                tbody { @for (container, is_init) in all(pod) {
                    @let status = status(pod, container);
                    @let name = container["name"].as_str().unwrap_or_default();
                    tr {
                        th scope="row" { (name) @if is_init { span.in { " init" } } }
                        td data-label="Status" { (state(&reason(status))) }
                        td data-label="Restarts" { (status["restartCount"].as_u64().unwrap_or_default()) }
                        td.long data-label="Image" { (container["image"].as_str().unwrap_or_default()) }
                        td data-label="Look inside" {
                            a href=(link("logs", name)) { "Logs" }
                            @if status["state"]["running"].is_object() { " " a href=(link("shell", name)) { "Shell" } }
                        }
                    }
                } }
            } }
        }
    }
}

/// The container of a page: the one in its URL, or the pod's first non-init container.
pub(crate) fn chosen<'a>(pod: &'a Value, query: &'a Query) -> &'a str {
    match query.get("container") {
        "" => pod["spec"]["containers"][0]["name"]
            .as_str()
            .unwrap_or_default(),
        given => given,
    }
}

/// The container selector.
pub(crate) fn choice(visit: &Visit, pod: &Value, chosen: &str) -> Html {
    html! {
        @if let Some(namespace) = &visit.namespace { input type="hidden" name="namespace" value=(namespace); }
        label for="container" { "Container" }
        select #container name="container" data-submits {
            @for name in all(pod).filter_map(|(container, _)| container["name"].as_str()) {
                option selected[name == chosen] { (name) }
            }
        }
    }
}

/// Init containers first.
fn all(pod: &Value) -> impl Iterator<Item = (&Value, bool)> {
    let of = |field: &str, is_init| {
        pod["spec"][field]
            .as_array()
            .into_iter()
            .flatten()
            .map(move |container| (container, is_init))
    };
    of("initContainers", true).chain(of("containers", false))
}

fn status<'a>(pod: &'a Value, container: &Value) -> &'a Value {
    let lists = ["initContainerStatuses", "containerStatuses"].into_iter();
    let mut all = lists
        .filter_map(|list| pod["status"][list].as_array())
        .flatten();
    all.find(|status| status["name"] == container["name"])
        .unwrap_or(&Value::Null)
}

/// The phase, or why a container waits.
pub(super) fn pod_status(pod: &Value) -> &str {
    let waiting = all(pod)
        .find_map(|(container, _)| status(pod, container)["state"]["waiting"]["reason"].as_str());
    let ends = pod["metadata"]["deletionTimestamp"]
        .as_str()
        .map(|_| "Terminating");
    ends.or(waiting)
        .or(pod["status"]["phase"].as_str())
        .unwrap_or("Unknown")
}

/// E.g. `Running`, `CrashLoopBackOff`, `Completed`.
fn reason(status: &Value) -> String {
    let state = &status["state"];
    if state["running"].is_object() {
        return if status["ready"] == false {
            "Not ready"
        } else {
            "Running"
        }
        .to_owned();
    }
    let reason = state["waiting"]["reason"]
        .as_str()
        .or_else(|| state["terminated"]["reason"].as_str());
    reason.unwrap_or("Pending").to_owned()
}
