//! Filters: header changes, redirects, rewrites and CORS.

use http::header::{HOST, LOCATION};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use serde::{Deserialize, Serialize};
use skep_ingress_annotations::Cors;

use crate::cors;

/// Framing headers. Connections are shared, so no route may change them.
const FRAMING: [&str; 4] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "upgrade",
];

/// `HTTPRouteFilter`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    /// Says which of the other fields is set.
    pub r#type: String,
    request_header_modifier: Option<HeaderModifier>,
    response_header_modifier: Option<HeaderModifier>,
    request_redirect: Option<UrlModifier>,
    url_rewrite: Option<UrlModifier>,
    cors: Option<Cors>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct HeaderModifier {
    set: Vec<Header>,
    add: Vec<Header>,
    remove: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Header {
    name: String,
    value: String,
}

/// A redirect. A rewrite has only the hostname and the path.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UrlModifier {
    scheme: Option<String>,
    hostname: Option<String>,
    port: Option<u16>,
    path: Option<PathModifier>,
    status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PathModifier {
    replace_full_path: Option<String>,
    replace_prefix_match: Option<String>,
}

/// The scheme, host and port to which the client sent a request.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// `http` or `https`.
    pub scheme: &'static str,
    /// In lower case, without a port.
    pub host: &'a str,
    /// The listener's port.
    pub port: u16,
}

impl Filter {
    /// The type of a filter that does nothing. The control plane turns it into a
    /// [`Mirror`](crate::Mirror).
    pub const MIRROR: &str = "RequestMirror";

    /// A filter of the type `CORS`.
    #[must_use]
    pub fn of_cors(cors: Cors) -> Self {
        Self {
            r#type: "CORS".to_owned(),
            cors: Some(cors),
            ..Self::default()
        }
    }

    /// A filter that sets the `Host` header.
    #[must_use]
    pub fn of_host(host: String) -> Self {
        let set = vec![Header {
            name: HOST.to_string(),
            value: host,
        }];
        let request_header_modifier = Some(HeaderModifier {
            set,
            ..HeaderModifier::default()
        });
        Self {
            r#type: "RequestHeaderModifier".to_owned(),
            request_header_modifier,
            ..Self::default()
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let headers =
            |modifier: &Option<HeaderModifier>| modifier.as_ref().map(HeaderModifier::check);
        let url = |modifier: &Option<UrlModifier>| modifier.as_ref().map(UrlModifier::check);
        let (field, checked) = match self.r#type.as_str() {
            "RequestHeaderModifier" => (
                "requestHeaderModifier",
                headers(&self.request_header_modifier),
            ),
            "ResponseHeaderModifier" => (
                "responseHeaderModifier",
                headers(&self.response_header_modifier),
            ),
            "RequestRedirect" => ("requestRedirect", url(&self.request_redirect)),
            "URLRewrite" => ("urlRewrite", url(&self.url_rewrite)),
            Self::MIRROR => return Ok(()),
            "CORS" => ("cors", self.cors.as_ref().map(cors::check)),
            other => {
                return Err(format!(
                    "type is {other}, which is not a filter of the standard channel"
                ));
            }
        };
        checked
            .unwrap_or_else(|| Err("must be set".to_owned()))
            .map_err(|why| format!("{field}: {why}"))
    }

    pub(crate) fn replaces_prefix(&self) -> bool {
        let mut paths = self
            .request_redirect
            .iter()
            .chain(&self.url_rewrite)
            .flat_map(|modifier| &modifier.path);
        paths.any(|path| path.replace_prefix_match.is_some())
    }

    /// Modifies a request. The rule's prefix matched `prefix_len` bytes of its path. Returns a
    /// response if the request is not forwarded.
    pub(crate) fn on_request(
        &self,
        request: &mut Parts,
        origin: Origin<'_>,
        prefix_len: usize,
    ) -> Option<Response<()>> {
        if let Some(preflight) = self
            .cors
            .as_ref()
            .and_then(|cors| cors::preflight(cors, request))
        {
            return Some(preflight);
        }
        if let Some(modifier) = &self.request_header_modifier {
            modifier.apply(&mut request.headers);
        }
        let done = match (&self.request_redirect, &self.url_rewrite) {
            (Some(redirect), _) => redirect.redirect(request, origin, prefix_len).map(Some),
            (None, Some(rewrite)) => rewrite.rewrite(request, prefix_len).map(|()| None),
            (None, None) => Ok(None),
        };
        // The filter was validated, so the only possible error is a path that is too long.
        done.unwrap_or_else(|_| {
            Response::builder()
                .status(StatusCode::URI_TOO_LONG)
                .body(())
                .ok()
        })
    }

    /// `origin` is the request's `Origin` header.
    pub(crate) fn on_response(&self, headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
        if let Some(cors) = &self.cors {
            cors::on_response(cors, headers, origin);
        }
        if let Some(modifier) = &self.response_header_modifier {
            modifier.apply(headers);
        }
    }
}

impl Header {
    fn parse(&self) -> Option<(HeaderName, HeaderValue)> {
        self.name.parse().ok().zip(self.value.parse().ok())
    }
}

impl HeaderModifier {
    fn check(&self) -> Result<(), String> {
        let written = || self.set.iter().chain(&self.add);
        if let Some(header) = written().find(|header| header.parse().is_none()) {
            return Err(format!("invalid header name or value: {:?}", header.name));
        }
        let mut names = written().map(|header| &header.name).chain(&self.remove);
        let framing = names.find(|name| FRAMING.contains(&name.to_ascii_lowercase().as_str()));
        framing.map_or(Ok(()), |name| {
            Err(format!(
                "the header {name} belongs to the connection and cannot be changed"
            ))
        })
    }

    fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in self.set.iter().filter_map(Header::parse) {
            headers.insert(name, value);
        }
        for (name, value) in self.add.iter().filter_map(Header::parse) {
            headers.append(name, value);
        }
    }
}

impl UrlModifier {
    fn check(&self) -> Result<(), String> {
        let is_path = |path: &String| {
            path.is_empty()
                || (path.starts_with('/')
                    && path.parse::<PathAndQuery>().is_ok_and(|p| p.path() == path))
        };
        let paths = self
            .path
            .iter()
            .flat_map(|path| [&path.replace_full_path, &path.replace_prefix_match]);
        let is_host = |name: &String| {
            name.parse::<Authority>()
                .is_ok_and(|parsed| parsed.host() == name)
        };
        let checks = [
            (
                paths.flatten().all(is_path),
                "path must begin with /, and have no query",
            ),
            (
                self.hostname.iter().all(is_host),
                "hostname must be a name without a port",
            ),
            (
                matches!(self.scheme.as_deref(), None | Some("http" | "https")),
                "scheme must be http or https",
            ),
            (
                matches!(self.status_code, None | Some(301..=303 | 307 | 308)),
                "statusCode must be a redirect status",
            ),
        ];
        checks
            .into_iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(()), |(_, why)| Err(why.to_owned()))
    }

    /// The new path, with the request's query.
    fn target(&self, request: &Parts, prefix_len: usize) -> String {
        let current = request.uri.path();
        let path = match &self.path {
            Some(PathModifier {
                replace_full_path: Some(full),
                ..
            }) => full.clone(),
            Some(PathModifier {
                replace_prefix_match: Some(prefix),
                ..
            }) => {
                // An escaped slash has matched as the end of the prefix.
                let rest = current.get(prefix_len..).unwrap_or_default();
                let (slash, rest) = rest
                    .strip_prefix("%2F")
                    .map_or(("", rest), |rest| ("/", rest));
                [prefix.trim_end_matches('/'), slash, rest].concat()
            }
            _ => current.to_owned(),
        };
        let path = if path.starts_with('/') {
            path
        } else {
            format!("/{path}")
        };
        match request.uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path,
        }
    }

    fn redirect(
        &self,
        request: &Parts,
        origin: Origin<'_>,
        prefix_len: usize,
    ) -> http::Result<Response<()>> {
        let scheme = self.scheme.as_deref().unwrap_or(origin.scheme);
        let usual = if scheme == "https" { 443 } else { 80 };
        let port = self.port.unwrap_or(if self.scheme.is_some() {
            usual
        } else {
            origin.port
        });
        let port = if port == usual {
            String::new()
        } else {
            format!(":{port}")
        };
        let host = self.hostname.as_deref().unwrap_or(origin.host);
        let location = format!(
            "{scheme}://{host}{port}{}",
            self.target(request, prefix_len)
        );
        Response::builder()
            .status(self.status_code.unwrap_or(302))
            .header(LOCATION, location)
            .body(())
    }

    fn rewrite(&self, request: &mut Parts, prefix_len: usize) -> http::Result<()> {
        request.uri = self
            .target(request, prefix_len)
            .parse::<PathAndQuery>()?
            .into();
        if let Some(hostname) = &self.hostname {
            request.headers.insert(HOST, hostname.parse()?);
        }
        Ok(())
    }
}
