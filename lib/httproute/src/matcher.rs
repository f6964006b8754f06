//! Matches requests against rules.

use http::request::Parts;
use http::{HeaderName, Method};
use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::path::{canonical, normalize};

/// The memory of a compiled regular expression of a route, and of its cache. A rule with a larger
/// one is not accepted, and the status of the route says so.
#[doc(alias = "limit")]
const REGEX_BYTES_MAX: usize = 1 << 18;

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

impl Pattern {
    fn new(kind: &str, value: &str) -> Result<Self, String> {
        let compile = |text: &str| {
            let compiled = RegexBuilder::new(text).size_limit(REGEX_BYTES_MAX).dfa_size_limit(REGEX_BYTES_MAX).build();
            compiled.map_err(|error| format!("value is not a valid regular expression: {error}"))
        };
        match kind {
            "Exact" => Ok(Self::Exact(value.to_owned())),
            // Compile it alone first, so that its brackets cannot pair with the wrapping ones.
            "RegularExpression" => compile(value).and_then(|_| compile(&format!("^(?:{value})$"))).map(Self::Regex),
            other => Err(format!("type is {other:?}, but must be Exact or RegularExpression")),
        }
    }

    fn of_path(path: &ValueMatch) -> Result<Self, String> {
        let normal = || {
            normalize(&path.value)
                .map(|normal| canonical(&normal).into_owned())
                .ok_or_else(|| format!("value {:?} is not an absolute path", path.value))
        };
        match path.r#type.as_str() {
            "PathPrefix" => Ok(Self::Prefix(normal()?.trim_end_matches('/').to_owned())),
            "Exact" => Ok(Self::Exact(normal()?)),
            other => Self::new(other, &path.value),
        }
    }

    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(exact) => text == exact,
            Self::Regex(regex) => regex.is_match(text),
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
        };
        (kind, len, self.method.is_some(), self.headers.len(), self.query.len())
    }

    /// The length of the matched path prefix.
    pub(crate) fn prefix_len(&self) -> usize {
        if let Pattern::Prefix(prefix) = &self.path { prefix.len() } else { 0 }
    }

    /// `path` is the canonical form of the request's path.
    pub(crate) fn matches(&self, path: &str, request: &Parts) -> bool {
        let has_header = |(name, pattern): &(HeaderName, Pattern)| {
            let values = request.headers.get_all(name).iter();
            let values: Vec<_> = values.map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
            !values.is_empty() && pattern.matches(&values.join(","))
        };
        let has_parameter = |(name, pattern): &(String, Pattern)| {
            let mut all = form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
            all.find(|(key, _)| key == name).is_some_and(|(_, value)| pattern.matches(&value))
        };
        self.path.matches(path)
            && self.method.as_ref().is_none_or(|method| *method == request.method)
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
    }
}
