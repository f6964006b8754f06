//! Finds the page of a request.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use skep_apiserver::{Body, Caller};

use crate::api::{Api, ApiError};
use crate::kind::{Kind, MORE, SECTIONS};
use crate::resource::Resource;
use crate::visit::{Query, Shared, Visit};
use crate::{answer, assets, escape, frame, page, session};

/// A dashboard form of a signed-in user, such as an object as YAML. A longer one gets 413.
#[doc(alias = "limit")]
const FORM_BYTES_MAX: usize = 4 << 20;

/// The dashboard's sign-in form. A longer one gets 413.
#[doc(alias = "limit")]
const SIGN_IN_BYTES_MAX: usize = 32 << 10;

/// The timeout for receiving a dashboard form. Then the request gets 408.
#[doc(alias = "limit")]
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles a request below `/ui`.
pub(crate) async fn answer(
    shared: Arc<Shared>,
    request: Request<Body>,
    connection: Caller,
) -> Response<Body> {
    let decoded = |segment: &str| percent_decode_str(segment).decode_utf8_lossy().into_owned();
    let segments: Vec<String> = request
        .uri()
        .path()
        .split('/')
        .skip(2)
        .map(decoded)
        .collect();
    let segments: Vec<&str> = segments
        .iter()
        .map(String::as_str)
        .filter(|segment| !segment.is_empty())
        .collect();
    answer::protect(match (request.method(), segments.as_slice()) {
        (&Method::GET | &Method::HEAD, ["assets", _, name]) => assets::answer(name)
            .unwrap_or_else(|| plain(&ApiError::new(StatusCode::NOT_FOUND, "no such file"))),
        (&Method::GET | &Method::HEAD, ["sign-in"]) => page::sign_in::form(
            &Query::parse(request.uri().query().unwrap_or_default().as_bytes()),
            None,
        ),
        (&Method::GET | &Method::HEAD, _) => get(&shared, request, connection, &segments).await,
        (&Method::POST, _) if !session::is_own(request.headers(), request.uri()) => plain(
            &ApiError::new(StatusCode::FORBIDDEN, "cross-origin request denied"),
        ),
        (&Method::POST, _) => post(&shared, request, connection, &segments).await,
        _ => plain(&ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "only GET and POST are allowed",
        )),
    })
}

async fn get(
    shared: &Shared,
    request: Request<Body>,
    connection: Caller,
    segments: &[&str],
) -> Response<Body> {
    let target = request
        .uri()
        .path_and_query()
        .map(ToString::to_string)
        .unwrap_or_default();
    let Some(caller) = session::caller(request.headers(), connection) else {
        return sign_in_first(&target);
    };
    let api = Api::new(caller);
    let query = Query::parse(request.uri().query().unwrap_or_default().as_bytes());
    // Streams need no menu.
    if let ["network", "live"] = segments {
        return page::network::stream(&api, &query, &shared.collector)
            .await
            .unwrap_or_else(|error| plain(&error));
    }
    if let ["pods", namespace, name, stream @ ("log" | "exec")] = segments {
        let streamed = match *stream {
            "log" => page::log::stream(&api, &query, namespace, name).await,
            _ if !session::is_own(request.headers(), request.uri()) => Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "cross-origin request denied",
            )),
            _ => page::shell::connect(&api, &query, namespace, name, request).await,
        };
        return streamed.unwrap_or_else(|error| plain(&error));
    }
    let has_token = session::has_token(request.headers());
    let visit = match Visit::new(api, has_token, query, shared).await {
        Ok(visit) => visit,
        Err(error) => return not_signed_in(&error, &target),
    };
    show(&visit, segments)
        .await
        .unwrap_or_else(|error| frame::failure(&visit, &error))
}

async fn show(visit: &Visit, segments: &[&str]) -> Result<Response<Body>, ApiError> {
    if segments.is_empty() {
        return Ok(page::overview::show(visit).await);
    }
    if let ["network"] = segments {
        return Ok(page::network::show(visit).await);
    }
    if segments == [MORE.path] {
        return page::more::show(visit, &MORE).await;
    }
    if let [path] = segments
        && let Some(section) = SECTIONS.iter().find(|section| section.path == *path)
    {
        return Ok(page::list::show(visit, section).await);
    }
    let other = Resource::of_path(&visit.api, segments).await?;
    let other = other.as_ref().map(Resource::kind);
    let (kind, namespace, name, tab) = object(segments, other.as_ref()).ok_or_else(no_such_page)?;
    match tab {
        "" => page::object::show(visit, kind, namespace, name).await,
        "yaml" => page::yaml::show(visit, kind, namespace, name).await,
        "delete" => page::action::ask(visit, kind, (namespace, name), tab),
        "scale" if kind.is_scalable() => page::action::ask(visit, kind, (namespace, name), tab),
        "restart" if kind.is_restartable() => {
            page::action::ask(visit, kind, (namespace, name), tab)
        }
        "logs" if kind.plural == "pods" => page::log::show(visit, namespace, name).await,
        "shell" if kind.plural == "pods" => page::shell::show(visit, namespace, name).await,
        _ => Err(no_such_page()),
    }
}

async fn post(
    shared: &Shared,
    request: Request<Body>,
    connection: Caller,
    segments: &[&str],
) -> Response<Body> {
    let headers = request.headers().clone();
    let query = Query::parse(request.uri().query().unwrap_or_default().as_bytes());
    match segments {
        ["sign-in"] => return sign_in(request.into_body(), connection).await,
        ["sign-out"] => return page::sign_in::leave(),
        _ => {}
    }
    let Some(caller) = session::caller(&headers, connection) else {
        return sign_in_first("/ui/");
    };
    let visit = match Visit::new(
        Api::new(caller.clone()),
        session::has_token(&headers),
        query,
        shared,
    )
    .await
    {
        Ok(visit) => visit,
        Err(error) => return not_signed_in(&error, "/ui/"),
    };
    let _memory = match caller.reserve(FORM_BYTES_MAX) {
        Ok(permit) => permit,
        Err(refusal) => return refused(&refusal),
    };
    let mut form = match read_form(request.into_body(), FORM_BYTES_MAX).await {
        Ok(form) => form,
        Err(error) => return plain(&error),
    };
    let other = match Resource::of_path(&visit.api, segments).await {
        Ok(other) => other,
        Err(error) => return frame::failure(&visit, &error),
    };
    let other = other.as_ref().map(Resource::kind);
    let Some((kind, namespace, name, action)) = object(segments, other.as_ref()) else {
        return frame::failure(&visit, &no_such_page());
    };
    let answered = match action {
        "yaml" => page::yaml::save(&visit, kind, (namespace, name), form.take("yaml")).await,
        _ => page::action::perform(&visit, kind, (namespace, name), action, &form).await,
    };
    answered.unwrap_or_else(|error| frame::failure(&visit, &error))
}

async fn sign_in(body: Body, connection: Caller) -> Response<Body> {
    let _busy = match connection.begin() {
        Ok(busy) => busy,
        Err(refusal) => return refused(&refusal),
    };
    match read_form(body, SIGN_IN_BYTES_MAX).await {
        Ok(form) => page::sign_in::submit(connection, &form).await,
        Err(error) => plain(&error),
    }
}

fn refused(refusal: &skep_https::Refusal) -> Response<Body> {
    refusal
        .response()
        .map(|text| text.map_err(|never| match never {}).boxed_unsync())
}

async fn read_form(mut body: Body, bytes_max: usize) -> Result<Query, ApiError> {
    let read = async {
        let mut text = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| ApiError::new(StatusCode::BAD_REQUEST, error))?;
            text.extend_from_slice(frame.data_ref().map(AsRef::as_ref).unwrap_or_default());
            if text.len() > bytes_max {
                let message = format!("the form is too long: the limit is {bytes_max} bytes");
                return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
        }
        Ok(Query::parse(&text))
    };
    let late = |_| ApiError::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the form");
    tokio::time::timeout(FORM_TIMEOUT, read)
        .await
        .map_err(late)?
}

/// Kind, namespace, name and the rest of a path such as `pods/default/web/logs`. `other` is the
/// kind if it is not in `KINDS`.
fn object<'k, 'a>(
    segments: &[&'a str],
    other: Option<&'k Kind<'k>>,
) -> Option<(&'k Kind<'k>, &'a str, &'a str, &'a str)> {
    let kind = other.or(Kind::find(segments.first()?))?;
    let (namespace, rest) = match (kind.namespaced, &segments[1..]) {
        (true, [namespace, rest @ ..]) => (*namespace, rest),
        (false, rest) => ("", rest),
        (true, []) => return None,
    };
    match rest {
        [name] => Some((kind, namespace, name, "")),
        [name, tab] => Some((kind, namespace, name, tab)),
        _ => None,
    }
}

fn no_such_page() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "There is no such page.")
}

fn plain(error: &ApiError) -> Response<Body> {
    answer::with_type(
        error.code,
        "text/plain; charset=utf-8",
        crate::api::full(format!("{}\n", error.message)),
    )
}

fn sign_in_first(target: &str) -> Response<Body> {
    answer::redirect(&format!("/ui/sign-in{}", escape::query(&[("to", target)])))
}

/// The API no longer accepts the token, or is unavailable.
fn not_signed_in(error: &ApiError, target: &str) -> Response<Body> {
    if error.code != StatusCode::UNAUTHORIZED {
        return plain(error);
    }
    let mut response = answer::redirect(&format!(
        "/ui/sign-in{}",
        escape::query(&[("to", target), ("why", "expired")])
    ));
    forget(response.headers_mut());
    response
}

/// Removes the token from the browser.
pub(crate) fn forget(headers: &mut HeaderMap) {
    for cookie in session::cookies("").into_iter().flatten() {
        headers.append(header::SET_COOKIE, cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_objects() {
        let found = |path: &str| {
            let segments: Vec<&str> = path.split('/').collect();
            object(&segments, None).map(|(kind, namespace, name, tab)| {
                format!("{} {namespace} {name} {tab}", kind.kind)
            })
        };
        assert_eq!(
            found("pods/default/web/logs").as_deref(),
            Some("Pod default web logs")
        );
        assert_eq!(found("nodes/node-1").as_deref(), Some("Node  node-1 "));
        assert_eq!(
            found("nodes/node-1/yaml").as_deref(),
            Some("Node  node-1 yaml")
        );
        for path in ["pods", "pods/default", "pods/a/b/c/d", "nothing/a/b"] {
            assert_eq!(found(path), None, "{path}");
        }
    }
}
