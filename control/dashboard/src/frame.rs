//! The layout of all pages: the menu, the namespace selector, the user.

use http::{Response, StatusCode};
use maud::{DOCTYPE, Html, html};
use skep_apiserver::Body;

use crate::answer;
use crate::api::ApiError;
use crate::assets;
use crate::kind::SECTIONS;
use crate::visit::Visit;

/// A page below the menu.
pub(crate) struct Page<'a> {
    /// For the browser's tab.
    pub title: &'a str,
    /// The path of its section in the menu.
    pub section: &'a str,
    pub content: Html,
}

impl Page<'_> {
    pub(crate) fn render(self, visit: &Visit) -> Response<Body> {
        self.with_code(visit, StatusCode::OK)
    }

    fn with_code(self, visit: &Visit, code: StatusCode) -> Response<Body> {
        let body = html! {
            a.skip href="#main" { "Skip to the content" }
            header {
                a.brand href=(visit.link("/ui/")) { img src=(assets::path("icon.svg")) alt="" width="20" height="20"; "Skep" }
                (namespaces(visit, self.section))
                (user(visit))
            }
            nav aria-label="Sections" {
                @for section in SECTIONS {
                    a href=(visit.link(&format!("/ui/{}", section.path)))
                        aria-current=[(section.path == self.section).then_some("page")] { (section.title) }
                }
            }
            main #main tabindex="-1" { (self.content) }
        };
        answer::html(code, document(self.title, &body))
    }
}

/// An error page.
pub(crate) fn failure(visit: &Visit, error: &ApiError) -> Response<Body> {
    let title = match error.code {
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::FORBIDDEN => "Not allowed",
        _ => "Request failed",
    };
    let content = html! { h1 { (title) } p.problem role="alert" { (error.message) } };
    Page {
        title,
        section: "none",
        content,
    }
    .with_code(visit, error.code)
}

/// The placeholder for a part of a page that the API denied.
pub(crate) fn refused(error: &ApiError) -> Html {
    html! { p.problem { (error.message) } }
}

pub(crate) fn document(title: &str, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Skep" }
                link rel="icon" href=(assets::path("icon.svg")) type="image/svg+xml";
                link rel="stylesheet" href=(assets::path("style.css"));
                script src=(assets::path("script.js")) defer {}
            }
            body { (body) }
        }
    }
}

/// The namespace selector, which keeps the current section.
fn namespaces(visit: &Visit, section: &str) -> Html {
    let section = if section == "none" { "" } else { section };
    html! {
        form.namespace action=(format!("/ui/{section}")) {
            label for="namespace" { "Namespace" }
            select #namespace name="namespace" data-submits {
                @if visit.sees_all { option value="" { "All" } }
                @for name in &visit.namespaces {
                    option value=(name) selected[visit.namespace.as_ref() == Some(name)] { (name) }
                }
            }
            noscript { button { "Go" } }
        }
    }
}

fn user(visit: &Visit) -> Html {
    // The prefix of a service account's name says little, and phone screens are narrow.
    let short = visit
        .user
        .strip_prefix("system:serviceaccount:")
        .unwrap_or(&visit.user);
    html! {
        div.user {
            span title=(visit.user) { (short) }
            @if visit.has_token {
                form method="post" action="/ui/sign-out" { button.plain { "Sign out" } }
            }
        }
    }
}
