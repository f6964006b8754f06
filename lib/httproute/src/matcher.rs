//! Matches requests against rules.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;

use http::request::Parts;
use http::{HeaderName, Method};
use regex::Regex;
use serde::{Deserialize, Serialize};
use skep_ingress_annotations::{Annotations, regex};

use crate::path::{canonical, normalize};

/// The length of the path in a rule of an Ingress or a route. A rule with a longer one is not
/// served.
#[doc(alias = "limit")]
pub(crate) const PATH_BYTES_MAX: usize = 1_024;
/// A path type: a regular expression for the start of the path, in any case, as in ingress-nginx.
const PREFIX_REGEX: &str = "PrefixRegularExpression";
/// A path type: the start of the path, also within a segment.
const STRING_PREFIX: &str = "StringPrefix";
/// A path type: all paths, with a precedence above all but exact ones.
const ALL_PATHS: &str = "All";
/// A path type: the last segment, for a gRPC method of any service.
const LAST_SEGMENT: &str = "LastSegment";

/// `HTTPRouteMatch`. All its conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    /// The prefix `/` by default.
    pub path: Option<ValueMatch>,
    /// Of several with the same name, only the first counts.
    pub headers: Vec<ValueMatch>,
    /// Of several with the same name, only the first counts.
    pub query_params: Vec<ValueMatch>,
    /// All by default.
    pub method: Option<String>,
}

/// A condition for the path, a header or a query parameter.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ValueMatch {
    /// `Exact` or `RegularExpression`, and for paths `PathPrefix`.
    pub r#type: String,
    /// Empty for the path.
    pub name: String,
    /// A regular expression must match the whole value.
    pub value: String,
}

enum Pattern {
    Exact(String),
    Regex(Regex),
    /// Whole segments, without the last `/`.
    Prefix(String),
    /// With the length by which it ranks among prefixes.
    PrefixRegex(Regex, usize),
    StringPrefix(String),
    /// Begins with `/`.
    Suffix(String),
    All,
}

/// A compiled [`Match`].
pub(crate) struct Matcher {
    path: Pattern,
    method: Option<Method>,
    headers: Vec<(HeaderName, Pattern)>,
    query: Vec<(String, Pattern)>,
}

/// The match with the greatest precedence wins.
pub(crate) type Precedence = (u8, usize, bool, usize, usize);

impl Match {
    fn of_path(kind: &str, value: &str) -> Self {
        let path = ValueMatch { r#type: kind.to_owned(), value: value.to_owned(), name: String::new() };
        Self { path: Some(path), ..Self::default() }
    }

    /// The match for a path of an Ingress.
    ///
    /// # Errors
    /// The path is too long, or is not a valid regular expression.
    pub fn of_ingress(path: &str, path_type: &str, annotations: &Annotations) -> Result<Self, String> {
        // A restriction must cover all that it may in ingress-nginx, where `use-regex` of one
        // Ingress applies to the whole host.
        let restricts = annotations.restricts();
        let kind = match path_type {
            "Exact" => "Exact",
            _ if annotations.use_regex || (restricts && path.contains(['*', '(', '[', '|', '+', '?', '$'])) => {
                PREFIX_REGEX
            }
            "ImplementationSpecific" if restricts => STRING_PREFIX,
            _ => "PathPrefix",
        };
        let one = Self::of_path(kind, if path.is_empty() { "/" } else { path });
        Matcher::new(&one).map(|_| one)
    }

    pub(crate) fn of_all_paths() -> Self {
        Self::of_path(ALL_PATHS, "")
    }

    /// The match for a `GRPCMethodMatch` of the type `Exact` or `RegularExpression`.
    #[must_use]
    pub fn of_grpc(kind: &str, service: Option<&str>, method: Option<&str>) -> Self {
        match (service, method) {
            (None, None) => Self::default(),
            _ if kind == "RegularExpression" => {
                let [service, method] = [service, method].map(|it| it.unwrap_or("[^/]+").trim_matches(['^', '$']));
                Self::of_path(kind, &format!("/(?:{service})/(?:{method})"))
            }
            (Some(service), Some(method)) => Self::of_path("Exact", &format!("/{service}/{method}")),
            (Some(service), None) => Self::of_path("PathPrefix", &format!("/{service}")),
            (None, Some(method)) => Self::of_path(LAST_SEGMENT, &format!("/{method}")),
        }
    }

    /// The path as it was written.
    #[must_use]
    pub fn path(&self) -> &str {
        self.path.as_ref().map_or("", |path| &path.value)
    }

    /// The number of its regular expressions.
    #[must_use]
    pub fn regexes(&self) -> usize {
        let values = self.path.iter().chain(&self.headers).chain(&self.query_params);
        values.filter(|value| value.r#type.ends_with("RegularExpression")).count()
    }
}

/// Compiles an expression alone first, so that its brackets cannot pair with the wrapping ones.
fn wrapped(before: &str, value: &str, after: &str) -> Result<Regex, String> {
    regex(value).and_then(|_| regex(&format!("{before}(?:{value}){after}"))).map_err(|why| format!("value {why}"))
}

impl Pattern {
    fn new(kind: &str, value: &str) -> Result<Self, String> {
        match kind {
            "Exact" => Ok(Self::Exact(value.to_owned())),
            "RegularExpression" => wrapped("^", value, "$").map(Self::Regex),
            other => Err(format!("type is {other:?}, but must be Exact or RegularExpression")),
        }
    }

    fn of_path(path: &ValueMatch) -> Result<Self, String> {
        let too_long = || format!("value must have at most {PATH_BYTES_MAX} bytes");
        let normal = || {
            let normal = normalize(&path.value).map(|normal| canonical(&normal).into_owned());
            let normal = normal.ok_or_else(|| format!("value {:?} is not an absolute path", path.value))?;
            Some(normal).filter(|normal| normal.len() <= PATH_BYTES_MAX).ok_or_else(too_long)
        };
        match path.r#type.as_str() {
            _ if path.value.len() > PATH_BYTES_MAX => Err(too_long()),
            "PathPrefix" => Ok(Self::Prefix(normal()?.trim_end_matches('/').to_owned())),
            "Exact" => Ok(Self::Exact(normal()?)),
            STRING_PREFIX => Ok(Self::StringPrefix(normal()?)),
            ALL_PATHS => Ok(Self::All),
            LAST_SEGMENT => Ok(Self::Suffix(normal()?)),
            PREFIX_REGEX => {
                Ok(Self::PrefixRegex(wrapped("(?i)^", &path.value, "")?, path.value.trim_end_matches('/').len()))
            }
            other => Self::new(other, &path.value),
        }
    }

    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(exact) => text == exact,
            Self::Regex(regex) | Self::PrefixRegex(regex, _) => regex.is_match(text),
            Self::StringPrefix(prefix) => text.starts_with(prefix),
            Self::All => true,
            Self::Suffix(suffix) => text.ends_with(suffix),
            Self::Prefix(prefix) => {
                text.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
        }
    }
}

fn by_name<N: PartialEq>(
    field: &str,
    all: &[ValueMatch],
    parse: fn(&str) -> Option<N>,
) -> Result<Vec<(N, Pattern)>, String> {
    let mut patterns: Vec<(N, Pattern)> = Vec::new();
    for (index, one) in all.iter().enumerate() {
        let name = parse(&one.name).ok_or_else(|| format!("{field}[{index}].name is not valid"))?;
        let pattern = Pattern::new(&one.r#type, &one.value).map_err(|why| format!("{field}[{index}].{why}"))?;
        if patterns.iter().all(|(earlier, _)| *earlier != name) {
            patterns.push((name, pattern));
        }
    }
    Ok(patterns)
}

impl Matcher {
    pub(crate) fn new(wanted: &Match) -> Result<Self, String> {
        let path = wanted.path.as_ref().map_or(Ok(Pattern::Prefix(String::new())), Pattern::of_path);
        Ok(Self {
            path: path.map_err(|why| format!("path.{why}"))?,
            method: wanted.method.as_deref().map(str::parse).transpose().map_err(|_| "method is not valid")?,
            headers: by_name("headers", &wanted.headers, |name| name.parse().ok())?,
            query: by_name("queryParams", &wanted.query_params, |name| Some(name.to_owned()))?,
        })
    }

    /// The Gateway API's precedence, which leaves the rank of regular expressions unspecified.
    pub(crate) fn precedence(&self) -> Precedence {
        let (kind, len) = match &self.path {
            Pattern::Exact(_) => (3, 0),
            Pattern::Regex(regex) => (2, regex.as_str().len()),
            Pattern::Prefix(prefix) => (1, prefix.len()),
            Pattern::PrefixRegex(_, len) => (1, *len),
            Pattern::StringPrefix(prefix) => (1, prefix.trim_end_matches('/').len()),
            Pattern::Suffix(_) => (1, 1),
            Pattern::All => (2, usize::MAX),
        };
        (kind, len, self.method.is_some(), self.headers.len(), self.query.len())
    }

    /// The whole segments with which all matching paths begin, if a table can be indexed by them.
    pub(crate) fn key(&self) -> Option<&str> {
        match &self.path {
            Pattern::Exact(path) | Pattern::Prefix(path) => Some(path.trim_end_matches('/')),
            _ => None,
        }
    }

    /// Replaces `$1` to `$9` by the groups of a matching path.
    pub(crate) fn expand(&self, path: &str, template: &str) -> String {
        let groups = if let Pattern::PrefixRegex(regex, _) = &self.path { regex.captures(path) } else { None };
        let mut pieces = template.split('$');
        let mut text = pieces.next().unwrap_or_default().to_owned();
        for (digit, rest) in pieces.filter_map(|piece| piece.split_at_checked(1)) {
            let group = groups.as_ref().zip(digit.parse().ok()).and_then(|(groups, number)| groups.get(number));
            text.extend([group.map_or("", |group| group.as_str()), rest]);
        }
        text
    }

    /// The length of the matched path prefix.
    pub(crate) fn prefix_len(&self) -> usize {
        if let Pattern::Prefix(prefix) = &self.path { prefix.len() } else { 0 }
    }

    pub(crate) fn matches(&self, request: &Request<'_>) -> bool {
        let has_header = |(name, pattern): &(HeaderName, Pattern)| {
            let values = request.head.headers.get_all(name);
            let len = values.iter().map(|value| value.len() + 1).sum::<usize>();
            let is_possible = len > 0 && !matches!(pattern, Pattern::Exact(exact) if exact.len() + 1 != len);
            is_possible
                && pattern
                    .matches(&Vec::from_iter(values.iter().map(|it| String::from_utf8_lossy(it.as_bytes()))).join(","))
        };
        let has_parameter = |(name, pattern): &(String, Pattern)| {
            request.query().get(name.as_str()).is_some_and(|value| pattern.matches(value))
        };
        self.path.matches(&request.path)
            && self.method.as_ref().is_none_or(|method| *method == request.head.method)
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
    }
}

/// A request with a normalized path, while it is matched.
pub(crate) struct Request<'a> {
    head: &'a Parts,
    /// In canonical form.
    pub(crate) path: Cow<'a, str>,
    query: OnceCell<HashMap<Cow<'a, str>, Cow<'a, str>>>,
}

impl<'a> Request<'a> {
    pub(crate) fn new(head: &'a Parts) -> Self {
        Self { head, path: canonical(head.uri.path()), query: OnceCell::new() }
    }

    /// The first value of each parameter.
    fn query(&self) -> &HashMap<Cow<'a, str>, Cow<'a, str>> {
        self.query.get_or_init(|| {
            let all = Vec::from_iter(form_urlencoded::parse(self.head.uri.query().unwrap_or_default().as_bytes()));
            all.into_iter().rev().collect()
        })
    }
}
