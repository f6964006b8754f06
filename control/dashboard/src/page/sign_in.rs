//! Sign-in with a token, and sign-out.

use http::{Response, StatusCode, header};
use maud::html;
use skep_apiserver::{Body, Caller};

use crate::api::Api;
use crate::visit::Query;
use crate::{answer, assets, frame, route, session};

/// The form. `to` is the page to redirect to.
pub(crate) fn form(query: &Query, refusal: Option<&str>) -> Response<Body> {
    let expired = (query.get("why") == "expired").then_some("Your token is no longer valid.");
    let code = if refusal.is_some() {
        StatusCode::FORBIDDEN
    } else {
        StatusCode::OK
    };
    let focus = true;
    let body = html! {
        main.sign-in {
            h1 { img src=(assets::path("icon.svg")) alt="" width="28" height="28"; "Skep" }
            @if let Some(why) = refusal.or(expired) { p.problem role="alert" { (why) } }
            form method="post" action="/ui/sign-in" {
                input type="hidden" name="to" value=(query.get("to"));
                label for="token" { "Token" }
                input #token name="token" type="password" autocomplete="current-password" required autofocus[focus];
                button.main { "Sign in" }
            }
            p.hint {
                "You see and change what this token allows. " code { "kubectl create token NAME" }
                " creates one for a service account. A browser with a client certificate of the cluster needs none."
            }
        }
    };
    answer::html(code, frame::document("Sign in", &body))
}

/// Keeps the token in a cookie if the API accepts it.
pub(crate) async fn submit(connection: Caller, form: &Query) -> Response<Body> {
    let token = form.get("token");
    let Some((cookies, caller)) = session::cookies(token).zip(connection.with_token(token)) else {
        return self::form(form, Some("This token cannot be stored in a cookie."));
    };
    if let Err(error) = Api::new(caller).user().await {
        let why = match error.code {
            StatusCode::UNAUTHORIZED => "The cluster does not accept this token.",
            _ => &error.message,
        };
        return self::form(form, Some(why));
    }
    // Other URLs would be an open redirect.
    let to = Some(form.get("to"))
        .filter(|to| to.starts_with("/ui/"))
        .unwrap_or("/ui/");
    let mut response = answer::redirect(to);
    for cookie in cookies {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
    response
}

pub(crate) fn leave() -> Response<Body> {
    let mut response = answer::redirect("/ui/sign-in");
    route::forget(response.headers_mut());
    response
}
