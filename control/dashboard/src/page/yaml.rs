//! An object as YAML, for viewing and editing.

use http::{Response, StatusCode};
use maud::{Html, html};
use serde_json::Value;
use skep_apiserver::Body;

use crate::answer;
use crate::api::ApiError;
use crate::frame::Page;
use crate::kind::{Kind, SECRETS};
use crate::page::object::head;
use crate::visit::Visit;

pub(crate) async fn show(
    visit: &Visit,
    kind: &Kind<'_>,
    namespace: &str,
    name: &str,
) -> Result<Response<Body>, ApiError> {
    let mut object: Value = visit.api.get(&kind.object_path(namespace, name)).await?;
    let hides = kind.plural == SECRETS.plural && visit.query.get("show").is_empty();
    let content = if hides {
        html! {
            p { "The text contains the values of this Secret." }
            p { a.button href=(visit.link_with("", &[("show", "values")])) { "Show it" } }
        }
    } else {
        // Managed fields are not edited, and are a third of the text. The API keeps them if absent.
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        let text = serde_saphyr::to_string(&object);
        let text = text.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
        let can_save = visit.api.may("update", kind, "", Some(namespace)).await;
        editor(visit, &text, None, can_save)
    };
    Ok(page(visit, kind, (namespace, name), &content))
}

/// Replaces the object. If the API refuses, the text stays in the editor.
pub(crate) async fn save(
    visit: &Visit,
    kind: &Kind<'_>,
    (namespace, name): (&str, &str),
    text: String,
) -> Result<Response<Body>, ApiError> {
    match visit
        .api
        .replace(&kind.object_path(namespace, name), text.clone())
        .await
    {
        Ok(_) => Ok(answer::redirect(
            &visit.link_with(&kind.page_path(namespace, name), &[("done", "saved")]),
        )),
        Err(error) => Ok(page(
            visit,
            kind,
            (namespace, name),
            &editor(visit, &text, Some(&error), true),
        )),
    }
}

fn page(
    visit: &Visit,
    kind: &Kind<'_>,
    (namespace, name): (&str, &str),
    content: &Html,
) -> Response<Body> {
    let content = html! { (head(visit, kind, namespace, name, "yaml")) (content) };
    Page {
        title: name,
        section: kind.section(),
        content,
    }
    .render(visit)
}

fn editor(visit: &Visit, text: &str, refusal: Option<&ApiError>, can_save: bool) -> Html {
    html! {
        @if let Some(error) = refusal { p.problem role="alert" { (error.message) } }
        form.editor method="post" action=(visit.link("yaml")) {
            // A line break after the tag is not part of the text.
            textarea name="yaml" aria-label="YAML" spellcheck="false" readonly[!can_save] { "\n" (text) }
            @if can_save { button.main { "Save" } }
        }
    }
}
