//! Evaluates methods of strings and lists.

use std::cmp::Ordering;
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use jiff::SignedDuration;
use jiff::tz::Offset;
use skep_regex::{Budget, Exhausted, Regex};

use crate::eval::{EvalError, Evaluation, Result, error, no_overload};
use crate::number;
use crate::value::Val;
use crate::work::{self, VALUE_BYTES};

/// Padding is optional.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

pub(super) fn base64(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).ok()
}

/// Parses a duration in Go's format: `1h30m`, `-1.5s`, `250ms`.
pub(super) fn duration(text: &str) -> Option<SignedDuration> {
    skep_kubernetes::duration::parse(text).ok()
}

/// Parses an offset such as `+02:00` or `-05:30`.
pub(super) fn offset(name: &str) -> Option<Offset> {
    let (negative, rest) = match name.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, name.strip_prefix('+').unwrap_or(name)),
    };
    let (hours, minutes) = rest.split_once(':')?;
    let seconds = hours
        .parse::<i32>()
        .ok()?
        .checked_mul(3600)?
        .checked_add(minutes.parse::<i32>().ok()?.checked_mul(60)?)?;
    Offset::from_seconds(if negative { -seconds } else { seconds }).ok()
}

/// A value as CEL prints it.
pub(super) fn display(value: &Val<'_>) -> String {
    match value {
        Val::Null => "null".to_owned(),
        Val::Bool(value) => value.to_string(),
        Val::Int(value) => value.to_string(),
        Val::UInt(value) => value.to_string(),
        Val::Double(value) => double(*value, f64::to_string),
        Val::Text(value) if work::charge(value.len()) => value.to_string(),
        Val::Bytes(value) if work::charge(value.len()) => {
            String::from_utf8_lossy(value).into_owned()
        }
        Val::Duration(value) => {
            let seconds = value.as_secs_f64();
            format!("{seconds}s")
        }
        Val::Time(value) => format!("{value}Z"),
        Val::Type(name) => (*name).to_owned(),
        Val::Ip(address) => address.to_string(),
        Val::Cidr(network) => network.to_string(),
        Val::Quantity(quantity) => quantity.to_string(),
        other => match (other.items(), other.entries()) {
            (Some(items), _) => charged(format!(
                "[{}]",
                items.iter().map(display).collect::<Vec<_>>().join(", ")
            )),
            (_, Some(entries)) => {
                let mut entries: Vec<_> = entries
                    .iter()
                    .map(|(key, value)| (display(key), display(value)))
                    .collect();
                entries.sort();
                let entries: Vec<_> = entries
                    .iter()
                    .map(|(key, value)| format!("{key}: {value}"))
                    .collect();
                charged(format!("{{{}}}", entries.join(", ")))
            }
            _ => other.type_name().to_owned(),
        },
    }
}

/// The text, or none once the work is exhausted.
fn charged(text: String) -> String {
    if work::charge(text.len()) {
        text
    } else {
        String::new()
    }
}

/// Compiles a pattern and searches with it, at the expression's cost.
fn search<T>(
    pattern: &str,
    search: impl FnOnce(&Regex, &mut Budget) -> std::result::Result<T, Exhausted>,
) -> Result<T> {
    if !work::charge(pattern.len()) {
        return Err(EvalError::Spent);
    }
    let regex = crate::pattern::compile(pattern)
        .or_else(|_| error(format!("error parsing regexp: `{pattern}`")))?;
    crate::pattern::search(|budget| search(&regex, budget)).ok_or(EvalError::Spent)
}

fn find<'a>(pattern: &str, text: &str, count_max: usize) -> Result<Vec<Val<'a>>> {
    let found = search(pattern, |regex, budget| regex.find(text, count_max, budget))?;
    let found = found
        .into_iter()
        .take_while(|_| work::charge(4 * VALUE_BYTES));
    Ok(found
        .map(|range| Val::text(text.get(range).unwrap_or_default()))
        .collect())
}

fn index_of(text: &[char], what: &[char], from: usize) -> Option<usize> {
    if what.is_empty() {
        return Some(from.min(text.len()));
    }
    (from..text.len()).find(|at| text.get(*at..).is_some_and(|rest| rest.starts_with(what)))
}

fn int<'a>(at: Option<usize>) -> Val<'a> {
    Val::Int(at.and_then(|at| i64::try_from(at).ok()).unwrap_or(-1))
}

fn place(index: i64, len: usize) -> Result<usize> {
    match usize::try_from(index) {
        Ok(index) if index <= len => Ok(index),
        _ => error(format!("index out of range: {index}")),
    }
}

pub(super) fn method<'a>(
    run: &mut Evaluation<'a>,
    target: &Val<'a>,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    let Val::Text(text) = target else {
        return no_overload();
    };
    run.spend(1 + text.len() / 10)?;
    let chars = || text.chars().collect::<Vec<char>>();
    Ok(match (name, args) {
        ("contains", [Val::Text(part)]) => {
            run.spend(text.len().saturating_mul(part.len()) / 100)?;
            Val::Bool(text.contains(&**part))
        }
        ("startsWith", [Val::Text(part)]) => Val::Bool(text.starts_with(&**part)),
        ("endsWith", [Val::Text(part)]) => Val::Bool(text.ends_with(&**part)),
        ("matches", [Val::Text(pattern)]) => {
            run.spend(pattern.len() / 4 + text.len() / 4)?;
            Val::Bool(search(pattern, |regex, budget| {
                regex.is_match(text.as_bytes(), budget)
            })?)
        }
        ("find", [Val::Text(pattern)]) => {
            run.spend(pattern.len() / 4 + text.len() / 4)?;
            find(pattern, text, 1)?
                .pop()
                .unwrap_or_else(|| Val::text(""))
        }
        ("findAll", [Val::Text(pattern), rest @ ..]) => {
            run.spend(pattern.len() / 4 + text.len() / 4)?;
            let limit = match rest {
                [] => usize::MAX,
                [Val::Int(limit)] => usize::try_from(*limit).unwrap_or(usize::MAX),
                _ => return no_overload(),
            };
            Val::list(find(pattern, text, limit)?)
        }
        ("charAt", [Val::Int(at)]) => {
            let chars = chars();
            let at = place(*at, chars.len())?;
            Val::text(chars.get(at).map(char::to_string).unwrap_or_default())
        }
        ("indexOf" | "lastIndexOf", [Val::Text(part), rest @ ..]) => {
            let chars = chars();
            let part = part.chars().collect::<Vec<char>>();
            run.spend(chars.len().saturating_mul(part.len().max(1)) / 10)?;
            let from = match rest {
                [] if name == "indexOf" => 0,
                [] => chars.len(),
                [Val::Int(from)] => place(*from, chars.len())?,
                _ => return no_overload(),
            };
            if name == "indexOf" {
                int(index_of(&chars, &part, from))
            } else {
                int((0..=from.min(chars.len()))
                    .rev()
                    .find(|at| chars.get(*at..).is_some_and(|rest| rest.starts_with(&part))))
            }
        }
        ("lowerAscii", []) => Val::text(text.to_ascii_lowercase()),
        ("upperAscii", []) => Val::text(text.to_ascii_uppercase()),
        ("trim", []) => Val::text(text.trim()),
        ("reverse", []) => Val::text(text.chars().rev().collect::<String>()),
        ("replace", [Val::Text(from), Val::Text(to), rest @ ..]) => {
            let limit = match rest {
                [] => usize::MAX,
                [Val::Int(limit)] => usize::try_from(*limit).unwrap_or(usize::MAX),
                _ => return no_overload(),
            };
            let times = text.matches(&**from).take(limit).count();
            run.spend((text.len() + times.saturating_mul(to.len())) / 10)?;
            Val::text(text.replacen(&**from, to, limit))
        }
        ("split", [Val::Text(by), rest @ ..]) => {
            run.spend(text.len())?;
            let parts: Vec<&str> = match (rest, by.is_empty()) {
                ([], true) => text.split("").filter(|part| !part.is_empty()).collect(),
                ([], false) => text.split(&**by).collect(),
                ([Val::Int(0)], _) => Vec::new(),
                ([Val::Int(limit)], _) => text
                    .splitn(usize::try_from(*limit).unwrap_or(usize::MAX), &**by)
                    .collect(),
                _ => return no_overload(),
            };
            Val::list(parts.into_iter().map(Val::text).collect())
        }
        ("substring", [Val::Int(from), rest @ ..]) => {
            let chars = chars();
            let from = place(*from, chars.len())?;
            let to = match rest {
                [] => chars.len(),
                [Val::Int(to)] => place(*to, chars.len())?,
                _ => return no_overload(),
            };
            if from > to {
                return error(format!("invalid substring range. start: {from}, end: {to}"));
            }
            Val::text(chars.iter().take(to).skip(from).collect::<String>())
        }
        ("format", [list]) => match list.items() {
            Some(items) => Val::text(formatted(run, text, &items)?),
            None => return no_overload(),
        },
        _ => return no_overload(),
    })
}

/// Formats a double. Infinity has its own form.
fn double(value: f64, form: impl FnOnce(&f64) -> String) -> String {
    match value {
        f64::INFINITY => "Infinity".to_owned(),
        f64::NEG_INFINITY => "-Infinity".to_owned(),
        value => form(&value),
    }
}

/// Formats a value for one clause such as `%d`.
fn clause(clause: char, places: usize, item: &Val<'_>) -> Option<String> {
    let sign = |value: i64| if value < 0 { "-" } else { "" };
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Some(match (clause, item) {
        ('s', item) => display(item),
        ('d', Val::Int(_) | Val::UInt(_)) => display(item),
        ('d', Val::Double(value)) if !value.is_finite() => display(item),
        ('f', Val::Double(value)) => double(*value, |value| format!("{value:.places$}")),
        ('e', Val::Double(value)) => double(*value, |value| {
            let text = format!("{value:.places$e}");
            // The exponent has a sign and at least two digits.
            let Some((digits, exponent)) = text.split_once('e') else {
                return text;
            };
            let (sign, exponent) = exponent
                .strip_prefix('-')
                .map_or(('+', exponent), |exponent| ('-', exponent));
            format!("{digits}e{sign}{exponent:0>2}")
        }),
        // Large integers lose precision, as in upstream.
        ('f' | 'e', Val::Int(value)) => {
            return self::clause(clause, places, &Val::Double(*value as f64));
        }
        ('f' | 'e', Val::UInt(value)) => {
            return self::clause(clause, places, &Val::Double(*value as f64));
        }
        ('b', Val::Int(value)) => format!("{}{:b}", sign(*value), value.unsigned_abs()),
        ('b', Val::UInt(value)) => format!("{value:b}"),
        ('b', Val::Bool(value)) => u8::from(*value).to_string(),
        ('o', Val::Int(value)) => format!("{}{:o}", sign(*value), value.unsigned_abs()),
        ('o', Val::UInt(value)) => format!("{value:o}"),
        ('x', Val::Int(value)) => format!("{}{:x}", sign(*value), value.unsigned_abs()),
        ('x', Val::UInt(value)) => format!("{value:x}"),
        ('x', Val::Text(value)) => hex(value.as_bytes()),
        ('x', Val::Bytes(value)) => hex(value),
        ('X', item) => self::clause('x', places, item)?.to_uppercase(),
        _ => return None,
    })
}

/// A quoted string in Go's syntax.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{b}' => out.push_str("\\v"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\\' | '"' => out.extend(['\\', c]),
            other => out.push(other),
        }
    }
    out.push('"');
    out
}

/// Evaluates `"%s is %d".format([..])`.
fn formatted(run: &mut Evaluation<'_>, text: &str, items: &[Val<'_>]) -> Result<String> {
    let mut out = String::new();
    let mut items = items.iter();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }
        let mut precision = String::new();
        if chars.peek() == Some(&'.') {
            chars.next();
            while let Some(digit) = chars.next_if(char::is_ascii_digit) {
                precision.push(digit);
            }
        }
        let Some(clause) = chars.next() else {
            return error("unexpected end of string");
        };
        if clause == '%' {
            out.push('%');
            continue;
        }
        let Some(item) = items.next() else {
            return error("index out of range");
        };
        let places = precision.parse::<usize>().unwrap_or(6).min(100);
        let Some(text) = self::clause(clause, places, item) else {
            return error(format!("unrecognized formatting clause \"{clause}\""));
        };
        run.spend(text.len() / 10)?;
        out.push_str(&text);
    }
    Ok(out)
}

pub(super) fn of_list<'a>(
    run: &mut Evaluation<'a>,
    target: &Val<'a>,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    let Some(items) = target.items() else {
        return no_overload();
    };
    run.spend(items.len())?;
    match (name, args) {
        ("isSorted", []) => {
            let mut sorted = true;
            for pair in items.windows(2) {
                let [a, b] = pair else { continue };
                let Some(order) = a.compare(b) else {
                    return no_overload();
                };
                sorted &= order.is_le();
            }
            Ok(Val::Bool(sorted))
        }
        ("sum", []) => {
            let Some((first, rest)) = items.split_first() else {
                return Ok(Val::Int(0));
            };
            rest.iter().try_fold(first.clone(), |sum, item| {
                number::arithmetic("_+_", &sum, item)
            })
        }
        ("min" | "max", []) => number::min_or_max(&items, name == "max"),
        ("indexOf", [item]) => Ok(int(items.iter().position(|other| other.equals(item)))),
        ("lastIndexOf", [item]) => Ok(int(items.iter().rposition(|other| other.equals(item)))),
        ("join", rest) => {
            let by = match rest {
                [] => "",
                [Val::Text(by)] => by,
                _ => return no_overload(),
            };
            let mut parts = Vec::new();
            for item in &items {
                let Val::Text(text) = item else {
                    return no_overload();
                };
                run.spend(1 + (text.len() + by.len()) / 10)?;
                parts.push(&**text);
            }
            Ok(Val::text(parts.join(by)))
        }
        ("reverse", []) => Ok(Val::list(items.into_iter().rev().collect())),
        ("slice", [Val::Int(from), Val::Int(to)]) => {
            let from = place(*from, items.len())?;
            let to = place(*to, items.len())?;
            items.get(from..to).map_or_else(
                || error("invalid slice range"),
                |part| Ok(Val::list(part.to_vec())),
            )
        }
        ("distinct", []) => {
            run.spend(items.len().saturating_mul(items.len()) / 2)?;
            let mut distinct: Vec<Val<'a>> = Vec::new();
            for item in items {
                if !distinct.iter().any(|other| other.equals(&item)) {
                    distinct.push(item);
                }
            }
            Ok(Val::list(distinct))
        }
        ("flatten", []) => flattened(run, items, 1),
        ("flatten", [Val::Int(depth)]) if *depth < 0 => error("level must be non-negative"),
        ("flatten", [Val::Int(depth)]) => flattened(run, items, *depth),
        ("sort", []) => sorted(
            run,
            items.into_iter().map(|item| (item.clone(), item)).collect(),
        ),
        ("first", []) => Ok(items
            .into_iter()
            .next()
            .map_or(Val::Optional(None), Val::some)),
        ("last", []) => Ok(items
            .into_iter()
            .next_back()
            .map_or(Val::Optional(None), Val::some)),
        ("unwrapOpt", []) => {
            let mut values = Vec::new();
            for item in items {
                let Val::Optional(value) = item else {
                    return no_overload();
                };
                values.extend(value.map(Rc::unwrap_or_clone));
            }
            Ok(Val::list(values))
        }
        _ => no_overload(),
    }
}

/// Flattens nested lists to the given depth.
fn flattened<'a>(run: &mut Evaluation<'a>, items: Vec<Val<'a>>, depth: i64) -> Result<Val<'a>> {
    run.spend(items.len())?;
    if depth == 0 || !items.iter().any(|item| item.type_name() == "list") {
        return Ok(Val::list(items));
    }
    let inner = items
        .into_iter()
        .flat_map(|item| item.items().unwrap_or_else(|| vec![item]));
    flattened(run, inner.collect(), depth - 1)
}

/// The values in the order of their keys.
pub(super) fn sorted<'a>(
    run: &mut Evaluation<'a>,
    mut pairs: Vec<(Val<'a>, Val<'a>)>,
) -> Result<Val<'a>> {
    // Sorting takes more steps than there are elements, but not 16 times as many.
    run.spend(pairs.len().saturating_mul(16))?;
    if pairs
        .iter()
        .zip(pairs.iter().skip(1))
        .any(|((a, _), (b, _))| a.type_name() != b.type_name() || a.compare(b).is_none())
    {
        return no_overload();
    }
    pairs.sort_by(|(a, _), (b, _)| a.compare(b).unwrap_or(Ordering::Equal));
    Ok(Val::list(
        pairs.into_iter().map(|(_, value)| value).collect(),
    ))
}

/// Evaluates `base64.encode(b)`, `strings.quote(s)` and the like.
pub(super) fn qualified<'a>(
    run: &mut Evaluation<'a>,
    namespace: &str,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    match (namespace, name, args) {
        ("base64", "encode", [Val::Bytes(bytes)]) => {
            run.spend(bytes.len() / 10)?;
            Ok(Val::text(BASE64.encode(bytes)))
        }
        ("base64", "decode", [Val::Text(text)]) => {
            run.spend(text.len() / 10)?;
            base64(text).map_or_else(
                || error("illegal base64 data"),
                |bytes| Ok(Val::Bytes(bytes.into())),
            )
        }
        ("strings", "quote", [Val::Text(text)]) => {
            run.spend(text.len() / 10)?;
            Ok(Val::text(quoted(text)))
        }
        _ => no_overload(),
    }
}
