//! Parsers for the values of annotations. An error says what would be valid.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use http::HeaderName;
use ipnet::IpNet;
use skep_regex::{Budget, Options, Regex};

/// The steps for compiling an Ingress's `canary-by-header-pattern`. With more, the Ingress is not
/// served.
#[doc(alias = "limit")]
const HEADER_PATTERN_STEPS_MAX: usize = 1 << 17;
/// Address ranges in one annotation of an Ingress or a Gateway. With more, it is not served.
#[doc(alias = "limit")]
const RANGES_MAX: usize = 4_096;
const NAMES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 4_096;

pub(crate) type Parsed<T> = Result<T, String>;

/// Compiles a canary's pattern. Its budget is small, because annotations are parsed often.
///
/// # Errors
/// The pattern is malformed or too expensive.
pub fn header_pattern(text: &str) -> Parsed<Regex> {
    let options = Options {
        is_for_ascii: true,
        ..Options::new(HEADER_PATTERN_STEPS_MAX)
    };
    Regex::new(text, options, &mut Budget::new(HEADER_PATTERN_STEPS_MAX))
        .map_err(|why| format!("must be a regular expression: {why}"))
}

/// The values of Go's `strconv.ParseBool`.
pub(crate) fn boolean(value: &str) -> Parsed<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

pub(crate) fn number(range: RangeInclusive<u32>) -> impl Fn(&str) -> Parsed<u32> {
    move |value| {
        let number = value.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| {
            format!(
                "must be an integer from {} to {}",
                range.start(),
                range.end()
            )
        })
    }
}

pub(crate) fn seconds(value: &str) -> Parsed<Duration> {
    let seconds = value
        .strip_suffix('s')
        .unwrap_or(value)
        .parse::<u32>()
        .ok()
        .filter(|seconds| *seconds > 0);
    seconds
        .map(|seconds| Duration::from_secs(seconds.into()))
        .ok_or_else(|| "must be a number of seconds".to_owned())
}

/// A size of nginx, in bytes.
pub(crate) fn size(value: &str) -> Parsed<u64> {
    let value = value.to_ascii_lowercase();
    let units = [('k', 1 << 10), ('m', 1 << 20), ('g', 1 << 30)];
    let (digits, unit) = units
        .iter()
        .find_map(|(c, unit)| Some((value.strip_suffix(*c)?, *unit)))
        .unwrap_or((&value, 1));
    let bytes = digits
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(unit));
    bytes.ok_or_else(|| "must be a size such as 512k or 8m, or 0 for no limit".to_owned())
}

pub(crate) fn one_of<T: Copy>(choices: &[(&str, T)]) -> impl Fn(&str) -> Parsed<T> {
    move |value| {
        let found = choices
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(value));
        let names = || {
            choices
                .iter()
                .map(|(name, _)| *name)
                .collect::<Vec<_>>()
                .join(", ")
        };
        found
            .map(|(_, choice)| *choice)
            .ok_or_else(|| format!("must be one of {}", names()))
    }
}

pub(crate) fn items(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(crate) fn ranges(value: &str) -> Parsed<Vec<IpNet>> {
    let parse = |item: &str| {
        item.parse()
            .ok()
            .or_else(|| item.parse::<IpAddr>().ok().map(IpNet::from))
    };
    let ranges: Option<Vec<IpNet>> = items(value).take(RANGES_MAX + 1).map(parse).collect();
    ranges
        .filter(|ranges| (1..=RANGES_MAX).contains(&ranges.len()))
        .ok_or_else(|| format!("must be 1 to {RANGES_MAX} addresses or CIDRs, separated by commas"))
}

/// Text that can be the value of a header.
pub(crate) fn text(value: &str) -> Parsed<String> {
    let is_valid =
        value.len() <= TEXT_BYTES_MAX && value.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    is_valid
        .then(|| value.to_owned())
        .ok_or_else(|| format!("must be up to {TEXT_BYTES_MAX} ASCII characters"))
}

/// Text in which nginx would find no variable.
pub(crate) fn literal(value: &str) -> Parsed<String> {
    if value.contains('$') {
        Err("must have no variables of nginx".to_owned())
    } else {
        text(value)
    }
}

/// The name of a header or a cookie.
pub(crate) fn token(value: &str) -> Parsed<String> {
    value
        .parse::<HeaderName>()
        .map_err(|_| "must be a name of letters, digits and hyphens".to_owned())?;
    text(value)
}

pub(crate) fn tokens(value: &str) -> Parsed<Vec<String>> {
    let names: Vec<String> = items(&text(value)?).map(token).collect::<Parsed<_>>()?;
    if names.len() > NAMES_MAX {
        Err(format!("must have at most {NAMES_MAX} names"))
    } else {
        Ok(names)
    }
}

pub(crate) fn path(value: &str) -> Parsed<String> {
    let is_valid =
        value.starts_with('/') && !value.starts_with("//") && !value.contains([' ', ';', '#']);
    if is_valid {
        text(value)
    } else {
        Err("must be a path that begins with /".to_owned())
    }
}
