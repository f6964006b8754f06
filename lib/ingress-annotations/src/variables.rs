//! The variables of nginx in the values of annotations.

use std::borrow::Cow;
use std::net::IpAddr;

use http::HeaderMap;
use http::header::COOKIE;

use crate::value::{Parsed, text};

/// The variables in one annotation of an Ingress. With more, the annotation is invalid.
#[doc(alias = "limit")]
const VARIABLES_MAX: usize = 9;
/// An annotation of an Ingress after its variables are replaced. With a longer one, a rewrite, a
/// redirect or an authentication fails, and `upstream-hash-by` does not apply.
#[doc(alias = "limit")]
const EXPANDED_BYTES_MAX: usize = 32 << 10;

/// A request as the client sent it, except for its headers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variables<'a> {
    /// `$request_method`
    pub method: &'a str,
    /// `$scheme`
    pub scheme: &'a str,
    /// `$host`
    pub host: &'a str,
    /// `$http_host`, which may have a port.
    pub authority: &'a str,
    /// `$server_port`
    pub port: u16,
    /// `$request_uri`
    pub target: &'a str,
    /// `$uri`: the path in the form that rules match.
    pub path: &'a str,
    /// `$remote_addr`
    pub client: Option<IpAddr>,
}

/// The value of a request's cookie.
#[must_use]
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    cookies(headers).find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii)
}

/// Replaces each `$name`, `${name}` and `$1` to `$9`. `None` if one has no value, or if the result
/// is too long.
pub fn substitute<'a>(
    template: &str,
    mut value: impl FnMut(&str) -> Option<Cow<'a, str>>,
) -> Option<String> {
    let mut pieces = template.split('$');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let end = piece
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(piece.len());
        let (name, rest) = match piece.as_bytes().first()? {
            b'{' => piece[1..].split_once('}')?,
            b'1'..=b'9' => piece.split_at(1),
            _ => piece.split_at(end),
        };
        text.extend([&value(name)?, rest]);
        if text.len() > EXPANDED_BYTES_MAX {
            return None;
        }
    }
    Some(text)
}

/// Text without spaces, whose variables are those of [`Variables`].
pub(crate) fn template(value: &str) -> Parsed<String> {
    if value.contains(' ') {
        Err("must have no spaces".to_owned())
    } else {
        with_variables(value, is_known)
    }
}

pub(crate) fn is_known(name: &str) -> bool {
    Variables::default().get(name, &HeaderMap::new()).is_some()
}

/// Text whose variables are all allowed.
pub(crate) fn with_variables(value: &str, is_allowed: impl Fn(&str) -> bool) -> Parsed<String> {
    let value = text(value)?;
    let mut names = Vec::new();
    let collect = |name: &str| {
        names.push(name.to_owned());
        Some("".into())
    };
    substitute(&value, collect).ok_or("must have the name of a variable after each $")?;
    match names.iter().find(|name| !is_allowed(name)) {
        Some(name) => Err(format!(
            "cannot have the variable ${name} here; docs/guides/networking/ingress-nginx.md lists the variables"
        )),
        None if names.len() > VARIABLES_MAX => {
            Err(format!("must have at most {VARIABLES_MAX} variables"))
        }
        None => Ok(value),
    }
}

impl<'a> Variables<'a> {
    /// Replaces the variables. `None` if one is unknown, or if the result is too long.
    #[must_use]
    pub fn expand(&self, template: &str, headers: &'a HeaderMap) -> Option<String> {
        substitute(template, |name| self.get(name, headers))
    }

    /// The value of a variable. It is empty for a missing header, cookie or parameter.
    #[must_use]
    pub fn get(&self, name: &str, headers: &'a HeaderMap) -> Option<Cow<'a, str>> {
        let query = self.target.split_once('?').unwrap_or_default().1;
        let header = |name: &str| {
            headers
                .get(name)
                .map(|value| String::from_utf8_lossy(value.as_bytes()))
        };
        Some(match name.to_ascii_lowercase().as_str() {
            "request_method" => self.method.into(),
            "scheme" | "pass_access_scheme" => self.scheme.into(),
            "host" | "server_name" => self.host.into(),
            "http_host" | "best_http_host" => self.authority.into(),
            "server_port" | "pass_port" | "pass_server_port" => self.port.to_string().into(),
            "request_uri" => self.target.into(),
            "escaped_request_uri" => escape(self.target).into(),
            "uri" | "document_uri" => self.path.into(),
            "args" | "query_string" => query.into(),
            "is_args" => if query.is_empty() { "" } else { "?" }.into(),
            "remote_addr" | "binary_remote_addr" => self
                .client
                .map(|ip| ip.to_string())
                .unwrap_or_default()
                .into(),
            "req_id" | "request_id" => header("x-request-id").unwrap_or_default(),
            // The proxy has replaced the client's header.
            "http_x_forwarded_for" => header("x-original-forwarded-for").unwrap_or_default(),
            other => match other.split_once('_')? {
                ("http", name) => header(&name.replace('_', "-")).unwrap_or_default(),
                ("cookie", name) => find(cookies(headers), name),
                ("arg", name) => find(query.split('&').map(str::as_bytes), name),
                _ => return None,
            },
        })
    }
}

/// The value of the first `name=value`. nginx ignores the case of the name.
fn find<'a>(pairs: impl Iterator<Item = &'a [u8]>, name: &str) -> Cow<'a, str> {
    let split = pairs.filter_map(|pair| pair.split_at_checked(name.len()));
    let mut named = split.filter(|(start, _)| start.eq_ignore_ascii_case(name.as_bytes()));
    String::from_utf8_lossy(
        named
            .find_map(|(_, rest)| rest.strip_prefix(b"="))
            .unwrap_or_default(),
    )
}

fn escape(text: &str) -> String {
    const RESERVED: &percent_encoding::AsciiSet = &percent_encoding::NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    percent_encoding::utf8_percent_encode(text, RESERVED).to_string()
}
