//! Annotations that rewrite the path of a request, or the headers of a response.

use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};

use crate::nginx::Annotations;
use crate::value::{Parsed, literal};
use crate::variables::{is_known, substitute, template, with_variables};

/// Replacements in a backend's response. Each is the old text and the new one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseRewrites {
    /// For the start of `Location`, with variables.
    pub location: Option<(String, String)>,
    /// For the start of a cookie's `Path`.
    pub cookie_path: Option<(String, String)>,
    /// For a cookie's `Domain`.
    pub cookie_domain: Option<(String, String)>,
}

/// Whether a `rewrite-target` redirects.
#[must_use]
pub fn is_url(target: &str) -> bool {
    ["http://", "https://", "$scheme"]
        .iter()
        .any(|start| target.starts_with(start))
}

/// Whether a path was probably meant as a regular expression.
#[must_use]
pub fn is_pattern(path: &str) -> bool {
    path.contains(['*', '(', '[', '|', '+', '?', '$'])
}

impl Annotations {
    /// Whether the annotations make a path a regular expression.
    #[must_use]
    pub fn is_regex(&self, path: &str, restricts: bool) -> bool {
        // In ingress-nginx, one rewritten path makes all paths of its host regular expressions. A
        // restriction must cover all that it may there.
        self.use_regex
            || self.policy.rewrite_of(path).is_some()
            || (restricts && self.policy.rewrite_target.is_some())
    }

    /// The `Host` header for a Service.
    #[must_use]
    pub fn upstream_host_of(&self, namespace: &str, service: &str) -> Option<String> {
        let value = |name: &str| {
            Some(
                if name == "namespace" {
                    namespace
                } else {
                    service
                }
                .into(),
            )
        };
        substitute(self.upstream_host.as_ref()?, value)
    }
}

pub(crate) fn upstream_host(value: &str) -> Parsed<String> {
    with_variables(value, |name| matches!(name, "namespace" | "service_name"))
}

pub(crate) fn with_groups(value: &str) -> Parsed<String> {
    with_variables(value, |name| {
        matches!(name.as_bytes(), [b'1'..=b'9']) || is_known(name)
    })
}

pub(crate) fn target(value: &str) -> Parsed<String> {
    let target = with_groups(value)?;
    // A variable may bring the first slash.
    let is_path = value.starts_with(['/', '$'])
        && format!("/{value}")
            .parse::<PathAndQuery>()
            .is_ok_and(|parsed| {
                !value.contains('#')
                    && !parsed
                        .path()
                        .split('/')
                        .any(|segment| matches!(segment, "." | ".."))
            });
    let is_valid = is_path || (is_url(value) && !value.contains(' '));
    is_valid
        .then_some(target)
        .ok_or_else(|| "must be a URL, or a path that begins with / and has no . or ..".to_owned())
}

/// One side of `proxy_redirect`. `None` if it changes nothing: `default` stands for an internal
/// name of ingress-nginx, which backends never see.
pub(crate) fn location(value: &str) -> Parsed<Option<String>> {
    match value {
        "off" | "default" => Ok(None),
        _ if value.starts_with('~') => Err("must be a prefix, not a regular expression".to_owned()),
        _ => template(value).map(Some),
    }
}

pub(crate) fn cookie_attribute(value: &str) -> Parsed<Option<(String, String)>> {
    match Vec::from_iter(literal(value)?.split_whitespace())[..] {
        ["off"] => Ok(None),
        [from, to] if !value.contains(['~', '"', '\'']) => {
            Ok(Some((from.to_owned(), to.to_owned())))
        }
        _ => Err(
            "must be off, or the old and the new value, without quotes and regular expressions"
                .to_owned(),
        ),
    }
}
