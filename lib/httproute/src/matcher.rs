//! Matches requests against rules.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;

use http::request::Parts;
use http::{HeaderName, Method};
use serde::{Deserialize, Serialize};
use skep_ingress_annotations::{Annotations, is_pattern};
use skep_regex::{Anchor, Budget, Exhausted, Options, Regex};

use crate::closed::literal_start;
use crate::path::{canonical, normalize};

/// The length of the path in a rule of an Ingress or a route. A rule with a longer one is not
/// served.
#[doc(alias = "limit")]
pub(crate) const PATH_BYTES_MAX: usize = 1_024;
/// The steps for compiling all regular expressions of one Ingress or route. With more, its paths
/// get 500, and it gets an Event.
#[doc(alias = "limit")]
const COMPILE_STEPS_MAX: usize = 1 << 24;
/// The memory of a compiled regular expression of an Ingress or a route. With a larger one, the
/// object's paths get 500, and it gets an Event.
#[doc(alias = "limit")]
const REGEX_BYTES_MAX: usize = 1 << 18;
/// The bytes that one step copies, hashes or compares.
pub(crate) const BYTES_PER_STEP: usize = 16;
/// The steps for trying one condition.
const CONDITION_STEPS: usize = 4;
/// Longer starts of paths are cut, so that they count as one entry.
const START_BYTES_MAX: usize = 63;

const REGEX: &str = "RegularExpression";
/// A path type for a regular expression that is not compiled: only its literal start must match.
const REGEX_START: &str = "RegularExpressionStart";
/// The same for [`PREFIX_REGEX`], as the path's name: older proxies skip unknown types.
const START: &str = "start";
/// A type for headers and query parameters: any value.
const PRESENT: &str = "Present";
/// A path type: a regular expression for the start of the path, in any case, as in ingress-nginx.
const PREFIX_REGEX: &str = "PrefixRegularExpression";
/// A path type: the start of the path, also within a segment.
const STRING_PREFIX: &str = "StringPrefix";
/// A path type: all paths with a start, with a precedence above all but exact ones.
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
    /// Empty for the path, except in a closed part.
    pub name: String,
    /// A regular expression must match the whole value.
    pub value: String,
}

enum Pattern {
    Exact(String),
    /// With its length.
    Regex(Regex, usize),
    /// Whole segments, without the last `/`.
    Prefix(String),
    /// With the length by which it ranks among prefixes.
    PrefixRegex(Regex, usize),
    StringPrefix(String),
    /// Begins with `/`.
    Suffix(String),
    /// The start of the text in any case, with the first two parts of its [`Precedence`].
    Start(String, (u8, usize)),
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

/// The budget for the regular expressions of one Ingress or route.
#[must_use]
pub fn compile_budget() -> Budget {
    Budget::new(COMPILE_STEPS_MAX)
}

impl Match {
    fn of_path(kind: &str, value: &str) -> Self {
        let path = ValueMatch {
            r#type: kind.to_owned(),
            value: value.to_owned(),
            name: String::new(),
        };
        Self {
            path: Some(path),
            ..Self::default()
        }
    }

    /// The match for a path of an Ingress.
    ///
    /// # Errors
    /// The path is too long, or is not a valid regular expression within the budget.
    pub fn of_ingress(
        path: &str,
        path_type: &str,
        annotations: &Annotations,
        budget: &mut Budget,
    ) -> Result<Self, String> {
        let restricts = annotations.restricts();
        let one = Self::of_ingress_unchecked(
            path,
            path_type,
            annotations.is_regex(path, restricts),
            restricts,
        );
        Matcher::new(&one, budget).map(|_| one)
    }

    /// The same without compiling, for a part that will be closed.
    #[must_use]
    pub fn of_ingress_unchecked(
        path: &str,
        path_type: &str,
        use_regex: bool,
        restricts: bool,
    ) -> Self {
        // A restriction must cover all that it may in ingress-nginx, where `use-regex` of one
        // Ingress applies to the whole host.
        let kind = match path_type {
            // Other special characters may be meant literally.
            "Exact" if !(use_regex && (path.contains(".*") || path.contains(".+"))) => "Exact",
            _ if use_regex || (restricts && is_pattern(path)) => PREFIX_REGEX,
            "ImplementationSpecific" if restricts => STRING_PREFIX,
            _ => "PathPrefix",
        };
        Self::of_path(kind, if path.is_empty() { "/" } else { path })
    }

    pub(crate) fn of_start(start: &str, outranks_prefixes: bool) -> Self {
        Self::of_path(
            if outranks_prefixes {
                ALL_PATHS
            } else {
                PREFIX_REGEX
            },
            start,
        )
        .without_regexes()
    }

    /// A match with the same precedence that accepts at least the same requests.
    pub(crate) fn without_regexes(&self) -> Self {
        let mut wider = self.clone();
        if let Some(path) = &mut wider.path {
            if path.value.len() > PATH_BYTES_MAX {
                path.value = literal_start(&path.value)
                    .chars()
                    .take(PATH_BYTES_MAX)
                    .collect();
                PREFIX_REGEX.clone_into(&mut path.r#type);
            }
            match path.r#type.as_str() {
                REGEX => REGEX_START.clone_into(&mut path.r#type),
                PREFIX_REGEX => {
                    (path.name, path.value) = (START.to_owned(), padded_start(&path.value));
                }
                _ => {}
            }
        }
        for one in wider
            .headers
            .iter_mut()
            .chain(&mut wider.query_params)
            .filter(|one| one.r#type == REGEX)
        {
            (one.r#type, one.value) = (PRESENT.to_owned(), String::new());
        }
        wider
    }

    /// Text with which all matching paths begin, apart from its case.
    pub(crate) fn path_start(&self) -> String {
        match self
            .without_regexes()
            .path
            .map(|path| Pattern::of_path(&path, &mut Budget::new(0)))
        {
            Some(Ok(
                Pattern::Exact(start)
                | Pattern::Prefix(start)
                | Pattern::StringPrefix(start)
                | Pattern::Start(start, _),
            )) => start.chars().take(START_BYTES_MAX).collect(),
            _ => String::new(),
        }
    }

    /// The match for a `GRPCMethodMatch` of the type `Exact` or `RegularExpression`.
    #[must_use]
    pub fn of_grpc(kind: &str, service: Option<&str>, method: Option<&str>) -> Self {
        match (service, method) {
            (None, None) => Self::default(),
            _ if kind == REGEX => {
                let [service, method] =
                    [service, method].map(|it| it.unwrap_or("[^/]+").trim_matches(['^', '$']));
                Self::of_path(kind, &format!("/(?:{service})/(?:{method})"))
            }
            (Some(service), Some(method)) => {
                Self::of_path("Exact", &format!("/{service}/{method}"))
            }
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
        let path = self
            .path
            .iter()
            .filter(|path| path.r#type != PREFIX_REGEX || path.name != START);
        let values = path.chain(&self.headers).chain(&self.query_params);
        values.filter(|value| value.r#type.ends_with(REGEX)).count()
    }
}

/// A regular expression for the literal start of `pattern`, with the same rank among prefixes.
fn padded_start(pattern: &str) -> String {
    let start = literal_start(pattern);
    let rank = |text: &str| text.trim_end_matches('/').len();
    std::iter::repeat_n('^', rank(pattern) - rank(start))
        .chain(start.chars())
        .take(PATH_BYTES_MAX)
        .collect()
}

const WHOLE_VALUE: Options = Options {
    anchor: Anchor::Both,
    ..Options::new(REGEX_BYTES_MAX)
};
/// The canonical form of a path is ASCII. Headers have no encoding, and are matched by bytes.
const WHOLE_ASCII: Options = Options {
    is_for_ascii: true,
    ..WHOLE_VALUE
};
const PATH_PREFIX: Options = Options {
    anchor: Anchor::Start,
    ignores_case: true,
    ..WHOLE_ASCII
};

fn regex(value: &str, options: Options, budget: &mut Budget) -> Result<Regex, String> {
    Regex::new(value, options, budget)
        .map_err(|why| format!("value must be a regular expression: {why}"))
}

impl Pattern {
    fn new(kind: &str, value: &str, options: Options, budget: &mut Budget) -> Result<Self, String> {
        match kind {
            "Exact" => Ok(Self::Exact(value.to_owned())),
            REGEX => Ok(Self::Regex(regex(value, options, budget)?, value.len())),
            PRESENT => Ok(Self::StringPrefix(String::new())),
            other => Err(format!(
                "type is {other:?}, but must be Exact or RegularExpression"
            )),
        }
    }

    fn of_path(path: &ValueMatch, budget: &mut Budget) -> Result<Self, String> {
        let too_long = || format!("value must have at most {PATH_BYTES_MAX} bytes");
        let normal = || {
            let normal = normalize(&path.value).map(|normal| canonical(&normal).into_owned());
            let normal =
                normal.ok_or_else(|| format!("value {:?} is not an absolute path", path.value))?;
            Some(normal)
                .filter(|normal| normal.len() <= PATH_BYTES_MAX)
                .ok_or_else(too_long)
        };
        let prefix_len = path.value.trim_end_matches('/').len();
        match path.r#type.as_str() {
            _ if path.value.len() > PATH_BYTES_MAX => Err(too_long()),
            "PathPrefix" => Ok(Self::Prefix(normal()?.trim_end_matches('/').to_owned())),
            "Exact" => Ok(Self::Exact(normal()?)),
            STRING_PREFIX => Ok(Self::StringPrefix(normal()?)),
            ALL_PATHS => Ok(Self::Start(path.value.clone(), (2, usize::MAX))),
            REGEX_START => Ok(Self::Start(
                literal_start(&path.value).to_owned(),
                (2, path.value.len()),
            )),
            PREFIX_REGEX if path.name == START => Ok(Self::Start(
                literal_start(&path.value).to_owned(),
                (1, prefix_len),
            )),
            LAST_SEGMENT => Ok(Self::Suffix(normal()?)),
            PREFIX_REGEX => Ok(Self::PrefixRegex(
                regex(&path.value, PATH_PREFIX, budget)?,
                prefix_len,
            )),
            other => Self::new(other, &path.value, WHOLE_ASCII, budget),
        }
    }

    fn matches(&self, text: &str, budget: &mut Budget) -> Result<bool, Exhausted> {
        let (own, is_match) = match self {
            Self::Regex(regex, _) | Self::PrefixRegex(regex, _) => {
                return regex.is_match(text.as_bytes(), budget);
            }
            Self::Exact(exact) => (exact, text == exact),
            Self::StringPrefix(prefix) => (prefix, text.starts_with(prefix)),
            Self::Start(start, _) => (
                start,
                text.get(..start.len())
                    .is_some_and(|it| it.eq_ignore_ascii_case(start)),
            ),
            Self::Suffix(suffix) => (suffix, text.ends_with(suffix)),
            Self::Prefix(prefix) => (
                prefix,
                text.strip_prefix(prefix)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            ),
        };
        budget
            .spend(CONDITION_STEPS + own.len() / BYTES_PER_STEP)
            .map(|()| is_match)
    }
}

fn by_name<N: PartialEq>(
    field: &str,
    all: &[ValueMatch],
    parse: fn(&str) -> Option<N>,
    options: Options,
    budget: &mut Budget,
) -> Result<Vec<(N, Pattern)>, String> {
    let mut patterns: Vec<(N, Pattern)> = Vec::new();
    for (index, one) in all.iter().enumerate() {
        let name = parse(&one.name).ok_or_else(|| format!("{field}[{index}].name is not valid"))?;
        let pattern = Pattern::new(&one.r#type, &one.value, options, budget)
            .map_err(|why| format!("{field}[{index}].{why}"))?;
        if patterns.iter().all(|(earlier, _)| *earlier != name) {
            patterns.push((name, pattern));
        }
    }
    Ok(patterns)
}

impl Matcher {
    pub(crate) fn new(wanted: &Match, budget: &mut Budget) -> Result<Self, String> {
        let path = wanted
            .path
            .as_ref()
            .map_or(Ok(Pattern::Prefix(String::new())), |it| {
                Pattern::of_path(it, budget)
            });
        Ok(Self {
            path: path.map_err(|why| format!("path.{why}"))?,
            method: wanted
                .method
                .as_deref()
                .map(str::parse)
                .transpose()
                .map_err(|_| "method is not valid")?,
            headers: by_name(
                "headers",
                &wanted.headers,
                |name| name.parse().ok(),
                WHOLE_ASCII,
                budget,
            )?,
            query: by_name(
                "queryParams",
                &wanted.query_params,
                |name| Some(name.to_owned()),
                WHOLE_VALUE,
                budget,
            )?,
        })
    }

    /// The Gateway API's precedence, which leaves the rank of regular expressions unspecified.
    pub(crate) fn precedence(&self) -> Precedence {
        let (kind, len) = match &self.path {
            Pattern::Exact(_) => (3, 0),
            Pattern::Regex(_, len) => (2, *len),
            Pattern::Prefix(prefix) => (1, prefix.len()),
            Pattern::PrefixRegex(_, len) => (1, *len),
            Pattern::StringPrefix(prefix) => (1, prefix.trim_end_matches('/').len()),
            Pattern::Suffix(_) => (1, 1),
            Pattern::Start(_, rank) => *rank,
        };
        (
            kind,
            len,
            self.method.is_some(),
            self.headers.len(),
            self.query.len(),
        )
    }

    /// The whole segments with which all matching paths begin, if a table can be indexed by them.
    pub(crate) fn key(&self) -> Option<&str> {
        match &self.path {
            Pattern::Exact(path) | Pattern::Prefix(path) => Some(path.trim_end_matches('/')),
            _ => None,
        }
    }

    /// The groups of a matching path, by their numbers.
    pub(crate) fn groups(&self, path: &str, budget: &mut Budget) -> Result<Vec<String>, Exhausted> {
        let groups = if let Pattern::PrefixRegex(regex, _) = &self.path {
            regex.groups(path, budget)?
        } else {
            None
        };
        // A template has at most as many variables as there are groups.
        budget.spend(groups.map_or(0, |all| all.len() * path.len() / BYTES_PER_STEP))?;
        Ok(groups.into_iter().flatten().map(str::to_owned).collect())
    }

    /// Whether its only condition is the prefix in [`Matcher::key`].
    pub(crate) fn is_prefix_only(&self) -> bool {
        matches!(self.path, Pattern::Prefix(_))
            && self.method.is_none()
            && self.headers.is_empty()
            && self.query.is_empty()
    }

    /// The length of the matched path prefix.
    pub(crate) fn prefix_len(&self) -> usize {
        if let Pattern::Prefix(prefix) = &self.path {
            prefix.len()
        } else {
            0
        }
    }

    pub(crate) fn matches(
        &self,
        request: &Request<'_>,
        budget: &mut Budget,
    ) -> Result<bool, Exhausted> {
        if !self.path.matches(&request.path, budget)?
            || self
                .method
                .as_ref()
                .is_some_and(|it| it != request.head.method)
        {
            return Ok(false);
        }
        for (name, pattern) in &self.headers {
            let values = request.head.headers.get_all(name).iter();
            let values =
                Vec::from_iter(values.map(|value| String::from_utf8_lossy(value.as_bytes())));
            let text = values.join(",");
            budget.spend(
                (values.len() + 1) * CONDITION_STEPS
                    + (name.as_str().len() + text.len()) / BYTES_PER_STEP,
            )?;
            if values.is_empty() || !pattern.matches(&text, budget)? {
                return Ok(false);
            }
        }
        for (name, pattern) in &self.query {
            budget.spend(CONDITION_STEPS + name.len() / BYTES_PER_STEP)?;
            if !request
                .query()
                .get(name.as_str())
                .map_or(Ok(false), |value| pattern.matches(value, budget))?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A request with a normalized path, while it is matched.
pub(crate) struct Request<'a> {
    pub(crate) head: &'a Parts,
    /// In canonical form.
    pub(crate) path: Cow<'a, str>,
    query: OnceCell<HashMap<Cow<'a, str>, Cow<'a, str>>>,
}

impl<'a> Request<'a> {
    pub(crate) fn new(head: &'a Parts) -> Self {
        Self {
            head,
            path: canonical(head.uri.path()),
            query: OnceCell::new(),
        }
    }

    /// The first value of each parameter.
    fn query(&self) -> &HashMap<Cow<'a, str>, Cow<'a, str>> {
        self.query.get_or_init(|| {
            let all = Vec::from_iter(form_urlencoded::parse(
                self.head.uri.query().unwrap_or_default().as_bytes(),
            ));
            all.into_iter().rev().collect()
        })
    }
}
