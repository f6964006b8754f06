//! `rewrite-target`, which follows the directive `rewrite` of nginx.

use std::borrow::Cow;

use http::header::LOCATION;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Response, StatusCode};
use skep_ingress_annotations::{Policy, Variables, is_url, substitute};

use crate::path::is_resolved;

/// Changes the request's target. Returns a response if the request is not forwarded.
pub(crate) fn apply(
    policy: &Policy,
    groups: &[String],
    request: &mut Parts,
    variables: &Variables<'_>,
) -> Option<Response<()>> {
    let template = policy.rewrite_target.as_ref()?;
    let refusal = || {
        Response::builder()
            .status(StatusCode::BAD_REQUEST)
            .body(())
            .ok()
    };
    let Some(target) = expand(template, groups, request, variables) else {
        return refusal();
    };
    if is_url(template) {
        return Response::builder()
            .status(StatusCode::FOUND)
            .header(LOCATION, target)
            .body(())
            .ok()
            .or_else(refusal);
    }
    let target = if target.starts_with('/') {
        target
    } else {
        format!("/{target}")
    };
    // The result must stay in the template's directory.
    let Some(target) = target
        .parse::<PathAndQuery>()
        .ok()
        .filter(|it| is_resolved(it.path()))
    else {
        return refusal();
    };
    request.uri = target.into();
    let value = |name: &str| {
        group(groups, name)
            .map(Cow::from)
            .or_else(|| variables.get(name, &request.headers))
    };
    if let Some(prefix) = policy
        .forwarded_prefix
        .as_ref()
        .and_then(|it| substitute(it, value)?.parse().ok())
    {
        request.headers.insert("x-forwarded-prefix", prefix);
    }
    None
}

/// `None` if the name is not a number.
fn group<'a>(groups: &'a [String], name: &str) -> Option<&'a str> {
    name.parse()
        .ok()
        .map(|number: usize| groups.get(number).map_or("", String::as_str))
}

fn expand(
    template: &str,
    groups: &[String],
    request: &Parts,
    variables: &Variables<'_>,
) -> Option<String> {
    let variable = |name: &str| variables.get(name, &request.headers);
    // A final `?` drops the client's query.
    let (template, own_query) = template
        .strip_suffix('?')
        .map_or((template, request.uri.query()), |it| (it, None));
    let (path, query) = template
        .split_once('?')
        .map_or((template, None), |(path, query)| (path, Some(query)));
    let mut target = substitute(path, |name| {
        group(groups, name)
            .map(Cow::from)
            .or_else(|| variable(name))
    })?;
    if !is_url(template) {
        target = target.replace('?', "%3F").replace('#', "%23");
    }
    if let Some(query) = query {
        // Groups are decoded, and what the client has escaped must not become a separator.
        let was_escaped = request.uri.path().contains(['%', '+']);
        let value = |name: &str| match group(groups, name) {
            Some(it) if was_escaped => Some(
                it.replace('&', "%26")
                    .replace('+', "%2B")
                    .replace(';', "%3B")
                    .into(),
            ),
            Some(it) => Some(it.into()),
            None => variable(name),
        };
        target.extend(["?", &substitute(query, value)?]);
    }
    if let Some(own) = own_query.filter(|own| !own.is_empty()) {
        target.extend([if query.is_some() { "&" } else { "?" }, own]);
    }
    Some(target)
}
