//! Content negotiation: `Accept` and `Content-Type`.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use http::{HeaderMap, header};

use super::query::Query;
use crate::response::status::ApiError;

/// Media types of custom resources.
pub(crate) const CUSTOM: &str = "application/json, application/yaml";

/// Media types of built-in resources.
const BUILTIN: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";

/// The form in which objects are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Object,
    /// A Table, with its `apiVersion`. `kubectl` before 1.15 and some clients ask for v1beta1.
    Table(&'static str),
    /// `meta.k8s.io/v1` PartialObjectMetadata or PartialObjectMetadataList.
    Metadata,
    /// `apidiscovery.k8s.io/v2` lists, for discovery paths.
    Discovery,
}

/// The encoding of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Json,
    Yaml,
    /// Only for kinds that have this form upstream.
    Protobuf,
}

/// How a response is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Output {
    pub form: Form,
    pub encoding: Encoding,
    pub pretty: bool,
    /// Whether large responses may be compressed.
    pub gzip: bool,
}

/// A clause of an `Accept` header.
struct Clause {
    form: Form,
    encoding: Encoding,
    pretty: bool,
    /// The quality, and how many parts of the media type are not wildcards. The first clause with
    /// the highest rank wins.
    rank: (f32, u8),
}

impl Output {
    /// Whole objects in JSON.
    pub(crate) const JSON: Self = Self {
        form: Form::Object,
        encoding: Encoding::Json,
        pretty: false,
        gzip: false,
    };

    /// The preferred form in `Accept` that the server supports.
    pub(crate) fn of(headers: &HeaderMap, query: &Query) -> Result<Self, ApiError> {
        Self::among(headers, query, BUILTIN, |_, _| true)
    }

    /// Like `of`, for resources that are not stored. They have no tables and no metadata-only form.
    pub(crate) fn of_answer(headers: &HeaderMap, query: &Query) -> Result<Self, ApiError> {
        Self::among(headers, query, BUILTIN, |form, _| form == Form::Object)
    }

    /// The preferred form in `Accept` that errors can have, or JSON.
    pub(crate) fn of_error(headers: &HeaderMap) -> Self {
        Self::of_answer(headers, &Query::default()).unwrap_or(Self::JSON)
    }

    /// Like `of`, for custom resources, which have no protobuf form.
    pub(crate) fn of_custom(headers: &HeaderMap, query: &Query) -> Result<Self, ApiError> {
        Self::among(headers, query, CUSTOM, |_, encoding| {
            encoding != Encoding::Protobuf
        })
    }

    fn among(
        headers: &HeaderMap,
        query: &Query,
        offered: &str,
        has: impl Fn(Form, Encoding) -> bool,
    ) -> Result<Self, ApiError> {
        let pretty = pretty(headers, query);
        let gzip = takes_gzip(headers);
        let values = headers.get_all(header::ACCEPT);
        if values
            .iter()
            .all(|value| value == "application/json" || value == "application/json, */*")
        {
            return Ok(Self {
                pretty,
                gzip,
                ..Self::JSON
            });
        }
        let accept = values
            .iter()
            .filter_map(|v| v.to_str().ok())
            .collect::<Vec<_>>()
            .join(",");
        if accept.trim().is_empty() {
            return Ok(Self {
                pretty,
                gzip,
                ..Self::JSON
            });
        }
        let supported = accept
            .split(',')
            .filter_map(clause)
            .filter(|clause| has(clause.form, clause.encoding));
        supported
            .reduce(|best, next| if next.rank > best.rank { next } else { best })
            .map(|best| Self {
                form: best.form,
                encoding: best.encoding,
                pretty: pretty || best.pretty,
                gzip,
            })
            .ok_or_else(|| ApiError::not_acceptable(offered))
    }

    pub(crate) fn content_type(self) -> &'static str {
        match (self.form, self.encoding) {
            (Form::Discovery, _) => {
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
            }
            (_, Encoding::Json) => "application/json",
            (_, Encoding::Yaml) => "application/yaml",
            (_, Encoding::Protobuf) => skep_protobuf::MEDIA_TYPE,
        }
    }

    /// The content type of a watch.
    pub(crate) fn stream_type(self) -> &'static str {
        match self.encoding {
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            Encoding::Json | Encoding::Yaml => self.content_type(),
        }
    }
}

/// Whether the client accepts gzip.
pub(crate) fn takes_gzip(headers: &HeaderMap) -> bool {
    let codings = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|v| v.to_str().ok());
    codings
        .flat_map(|codings| codings.split(','))
        .any(|coding| coding.split(';').next().unwrap_or_default().trim() == "gzip")
}

/// Parses one clause of an `Accept` header.
fn clause(text: &str) -> Option<Clause> {
    let mut parts = text.split(';').map(str::trim);
    let (encoding, specific) = match parts.next()? {
        "*/*" => (Encoding::Json, 0),
        "application/*" => (Encoding::Json, 1),
        "application/json" => (Encoding::Json, 2),
        "application/yaml" => (Encoding::Yaml, 2),
        skep_protobuf::MEDIA_TYPE => (Encoding::Protobuf, 2),
        _ => return None,
    };
    let mut kind = "";
    let mut group = "";
    let mut version = "";
    let mut quality: f32 = 1.0;
    let mut pretty: bool = false;
    for (key, value) in parts.filter_map(|p| p.split_once('=')) {
        match key.trim() {
            "as" => kind = value.trim(),
            "g" => group = value.trim(),
            "v" => version = value.trim(),
            "q" => quality = value.trim().parse().unwrap_or(0.0),
            "pretty" => pretty = value.trim() == "1",
            _ => {}
        }
    }
    let form = match (kind, group, version) {
        ("", _, _) => Form::Object,
        ("Table", "meta.k8s.io", "v1") => Form::Table("meta.k8s.io/v1"),
        ("Table", "meta.k8s.io", "v1beta1") => Form::Table("meta.k8s.io/v1beta1"),
        ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io", "v1") => {
            Form::Metadata
        }
        ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => Form::Discovery,
        _ => return None,
    };
    // Tables and lists for discovery have no protobuf form.
    let encoded = encoding != Encoding::Protobuf || matches!(form, Form::Object | Form::Metadata);
    encoded.then_some(Clause {
        form,
        encoding,
        pretty,
        rank: (quality, specific),
    })
}

fn pretty(headers: &HeaderMap, query: &Query) -> bool {
    if let Some(value) = query.get("pretty") {
        // Unlike other booleans, upstream reads it with `strconv.ParseBool`.
        return matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE");
    }
    let agent = headers
        .get(header::USER_AGENT)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"]
        .iter()
        .any(|browser| agent.starts_with(browser))
}

/// The type of a body. The default is JSON.
pub(crate) fn input(headers: &HeaderMap) -> Result<Encoding, ApiError> {
    match media_type(headers).to_ascii_lowercase().as_str() {
        "" | "application/json" => Ok(Encoding::Json),
        "application/yaml" => Ok(Encoding::Yaml),
        skep_protobuf::MEDIA_TYPE => Ok(Encoding::Protobuf),
        _ => Err(ApiError::unsupported_media_type(BUILTIN)),
    }
}

/// Whether a patch is a server-side apply.
pub(crate) fn is_apply(headers: &HeaderMap) -> bool {
    media_type(headers) == "application/apply-patch+yaml"
}

pub(crate) fn media_type(headers: &HeaderMap) -> &str {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept(value: &'static str) -> Result<Output, ApiError> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, value.parse().unwrap());
        Output::of(&headers, &Query::default())
    }

    #[test]
    fn quality_and_then_precision_rank_the_clauses() {
        assert_eq!(
            accept("application/yaml;q=0.5, application/json")
                .unwrap()
                .encoding,
            Encoding::Json
        );
        assert_eq!(
            accept("*/*, application/yaml").unwrap().encoding,
            Encoding::Yaml
        );
        assert_eq!(
            accept("text/html, *; q=.2, */*; q=.2").unwrap(),
            Output::JSON
        );
        assert!(accept("application/json;pretty=1").unwrap().pretty);
    }

    #[test]
    fn the_first_supported_form_is_selected() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        assert_eq!(accept(kubectl).unwrap().form, Form::Table("meta.k8s.io/v1"));
        let old = "application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(
            accept(old).unwrap().form,
            Form::Table("meta.k8s.io/v1beta1")
        );
        let unknown = "application/json;as=Table;v=v2;g=meta.k8s.io,application/json";
        assert_eq!(accept(unknown).unwrap().form, Form::Object);
        let both = accept(
            "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io, application/json",
        )
        .unwrap();
        assert_eq!((both.form, both.encoding), (Form::Object, Encoding::Json));
        assert_eq!(
            accept("application/vnd.kubernetes.protobuf, */*")
                .unwrap()
                .encoding,
            Encoding::Protobuf
        );
        assert_eq!(accept("application/yaml").unwrap().encoding, Encoding::Yaml);
        assert_eq!(
            accept("text/plain").unwrap_err().code(),
            http::StatusCode::NOT_ACCEPTABLE
        );
    }
}
