//! Actions on objects: delete, scale, restart.

use http::{Response, StatusCode};
use jiff::Timestamp;
use maud::{Html, html};
use serde_json::json;
use skep_apiserver::Body;

use crate::answer;
use crate::api::ApiError;
use crate::frame::Page;
use crate::kind::{Kind, NODES};
use crate::page::object::head;
use crate::visit::{Query, Visit};

/// The annotation that `kubectl rollout restart` sets.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// The actions that the user may perform, as buttons.
pub(super) async fn buttons(
    visit: &Visit,
    kind: &Kind<'_>,
    namespace: &str,
    object: &serde_json::Value,
) -> Html {
    let may = async |verb, subresource| {
        visit
            .api
            .may(verb, kind, subresource, Some(namespace))
            .await
    };
    let (scales, patches, deletes) =
        futures::join!(may("patch", "scale"), may("patch", ""), may("delete", ""));
    let button = |action: &str, label: &str| {
        html! {
            form method="post" action=(action) { button { (label) } }
        }
    };
    let path = |action: &str| {
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        visit.link(&format!("{}/{action}", kind.page_path(namespace, name)))
    };
    html! {
        div.actions {
            @if kind.is_scalable() && scales {
                form action=(path("scale")) {
                    input type="hidden" name="namespace" value=(visit.namespace.as_deref().unwrap_or_default());
                    label for="replicas" { "Replicas" }
                    input #replicas name="replicas" type="number" min="0" max="100000" required
                        value=(object["spec"]["replicas"]);
                    button { "Scale…" }
                }
            }
            @if kind.is_restartable() && patches { a.button href=(path("restart")) { "Restart…" } }
            @if kind.plural == "cronjobs" && patches {
                @if object["spec"]["suspend"] == true { (button(&path("resume"), "Resume")) }
                @else { (button(&path("suspend"), "Suspend")) }
            }
            @if kind.plural == NODES.plural && patches {
                @if object["spec"]["unschedulable"] == true { (button(&path("uncordon"), "Uncordon")) }
                @else { (button(&path("cordon"), "Cordon")) }
            }
            @if deletes { a.button.danger href=(path("delete")) { "Delete…" } }
        }
    }
}

/// The confirmation page before an object is deleted, scaled or restarted.
pub(crate) fn ask(
    visit: &Visit,
    kind: &Kind<'_>,
    (namespace, name): (&str, &str),
    action: &str,
) -> Result<Response<Body>, ApiError> {
    let page = visit.link(&kind.page_path(namespace, name));
    let content = html! {
        (head(visit, kind, namespace, name, action))
        form.question method="post" action=(visit.link(action)) {
            @match action {
                "scale" => {
                    @let replicas = replicas(&visit.query)?;
                    h2 { "Scale this " (kind.kind) " to " (replicas) "?" }
                    p { "Pods are started or stopped to reach this number." }
                    input type="hidden" name="replicas" value=(replicas);
                    button { "Scale " (name) }
                },
                "restart" => {
                    h2 { "Restart this " (kind.kind) "?" }
                    p { "All its pods are replaced, as in an update." }
                    button { "Restart " (name) }
                },
                _ => {
                    h2 { "Delete this " (kind.kind) "?" }
                    p { (consequence(kind)) " This cannot be undone." }
                    button.danger { "Delete " (name) }
                },
            }
            a.button href=(page) autofocus { "Keep it" }
        }
    };
    Ok(Page {
        title: name,
        section: kind.section(),
        content,
    }
    .render(visit))
}

fn replicas(form: &Query) -> Result<u32, ApiError> {
    let wrong = |_| {
        ApiError::new(
            StatusCode::BAD_REQUEST,
            "Replicas must be a whole number, 0 or more.",
        )
    };
    form.get("replicas").parse().map_err(wrong)
}

fn consequence(kind: &Kind<'_>) -> &'static str {
    match kind.plural {
        "namespaces" => "Everything in the namespace is deleted, too.",
        "pods" => "Its containers are stopped. If a workload controls it, a new pod replaces it.",
        "persistentvolumeclaims" | "persistentvolumes" => "The data in the volume may be lost.",
        "nodes" => "Its pods are deleted, too.",
        _ if kind.is_scalable()
            || kind.is_restartable()
            || matches!(kind.plural, "jobs" | "cronjobs") =>
        {
            "Its pods are deleted, too."
        }
        _ => "Anything that uses it may stop working.",
    }
}

/// Performs a form's action, and redirects to the object's page, or to the list if it is gone.
pub(crate) async fn perform(
    visit: &Visit,
    kind: &Kind<'_>,
    (namespace, name): (&str, &str),
    action: &str,
    form: &Query,
) -> Result<Response<Body>, ApiError> {
    let path = kind.object_path(namespace, name);
    let done = match action {
        "delete" => {
            // As `kubectl` does. Without it, the pods of a Job would stay.
            visit
                .api
                .delete(&format!("{path}?propagationPolicy=Background"))
                .await?;
            return Ok(answer::redirect(&visit.list_link(kind)));
        }
        "scale" if kind.is_scalable() => {
            visit
                .api
                .patch(
                    &format!("{path}/scale"),
                    &json!({"spec": {"replicas": replicas(form)?}}),
                )
                .await?;
            "scaled"
        }
        "restart" if kind.is_restartable() => {
            let annotations = json!({RESTARTED_AT: Timestamp::now().to_string()});
            let template = json!({"template": {"metadata": {"annotations": annotations}}});
            visit.api.patch(&path, &json!({"spec": template})).await?;
            "restarted"
        }
        "suspend" | "resume" if kind.plural == "cronjobs" => {
            visit
                .api
                .patch(&path, &json!({"spec": {"suspend": action == "suspend"}}))
                .await?;
            "changed"
        }
        "cordon" | "uncordon" if kind.plural == NODES.plural => {
            visit
                .api
                .patch(
                    &path,
                    &json!({"spec": {"unschedulable": action == "cordon"}}),
                )
                .await?;
            "changed"
        }
        _ => {
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                "There is no such action.",
            ));
        }
    };
    Ok(answer::redirect(&visit.link_with(
        &kind.page_path(namespace, name),
        &[("done", done)],
    )))
}

/// The notice about the last action.
pub(super) fn notice(visit: &Visit) -> Html {
    let text = match visit.query.get("done") {
        "scaled" => "The number of replicas is set.",
        "restarted" => "The pods are being replaced.",
        "saved" | "changed" => "Saved.",
        _ => "",
    };
    html! { @if !text.is_empty() { p.notice role="status" { (text) } } }
}
