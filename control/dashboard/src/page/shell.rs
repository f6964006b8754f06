//! A shell in a container. The browser's script speaks Kubernetes' protocol for remote commands.

use http::{Request, Response};
use maud::html;
use serde_json::Value;
use skep_apiserver::Body;

use crate::api::{Api, ApiError};
use crate::escape::query as text_of;
use crate::frame::Page;
use crate::kind::PODS;
use crate::page::object::{containers, head};
use crate::visit::{Query, Visit};

/// The best shell that the container has. The page interprets no escape sequences.
const COMMAND: &str = "export TERM=dumb; command -v bash >/dev/null && exec bash; exec sh";

pub(crate) async fn show(
    visit: &Visit,
    namespace: &str,
    name: &str,
) -> Result<Response<Body>, ApiError> {
    let pod: Value = visit.api.get(&PODS.object_path(namespace, name)).await?;
    let container = containers::chosen(&pod, &visit.query);
    let path = format!(
        "{}/exec{}",
        PODS.page_path(namespace, name),
        text_of(&[("container", container)])
    );
    let content = html! {
        (head(visit, &PODS, namespace, name, "shell"))
        form.choices { (containers::choice(visit, &pod, container)) noscript { button { "Show" } } }
        div.terminal data-shell=(path) {
            pre #screen tabindex="0" role="log" aria-label="Output" {}
            form {
                span aria-hidden="true" { "›" }
                input #command type="text" aria-label="Command" autocomplete="off" autocapitalize="off" spellcheck="false"
                    autofocus disabled;
            }
        }
        p #shell-state .calm role="status" { noscript { "The shell requires JavaScript." } }
        p.hint { kbd { "Ctrl C" } " interrupts, " kbd { "Ctrl D" } " ends the input, " kbd { "↑" } " recalls earlier lines." }
    };
    Ok(Page {
        title: name,
        section: PODS.section(),
        content,
    }
    .render(visit))
}

/// Hands the browser's connection to the container.
pub(crate) async fn connect(
    api: &Api,
    query: &Query,
    namespace: &str,
    name: &str,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let options = text_of(&[
        ("container", query.get("container")),
        ("stdin", "true"),
        ("stdout", "true"),
        ("tty", "true"),
        ("command", "sh"),
        ("command", "-c"),
        ("command", COMMAND),
    ]);
    api.forward(
        request,
        &format!("{}/exec{options}", PODS.object_path(namespace, name)),
    )
    .await
}
