//! Paths: `.spec.size`, `.status.conditions[?(@.type=="Ready")].status`.

use std::cell::Cell;
use std::str::FromStr;

use serde_json::Value;

use crate::Error;

/// A parsed path.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath(Vec<Step>);

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Key(String),
    Index(i64),
    All,
    /// All descendants.
    Below,
    /// Start, end and stride.
    Slice(Option<i64>, Option<i64>, usize),
    Union(Vec<Step>),
    /// Elements with a path whose value compares to a literal.
    Filter {
        path: JsonPath,
        operator: Operator,
        literal: Value,
    },
    /// Elements that have a path.
    Has(JsonPath),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// The number of values that a search may still visit.
struct Budget(Cell<usize>);

/// The length of a JSON path. A longer path is malformed, and its printer column stays empty.
#[doc(alias = "limit")]
const JSON_PATH_BYTES_MAX: usize = 512;

/// How many values the JSON path of a printer column can visit in one object. Beyond that, its cell
/// is empty.
#[doc(alias = "limit")]
const VISITED_VALUES_MAX: usize = 100_000;

impl JsonPath {
    /// Returns `None` if the path is malformed or too long. The length also bounds how deeply
    /// filters are nested.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > JSON_PATH_BYTES_MAX {
            return None;
        }
        let text = text.trim();
        let mut rest = text.strip_prefix(['$', '@']).unwrap_or(text);
        let mut steps = Vec::new();
        while !rest.is_empty() {
            rest = match rest.strip_prefix('.') {
                Some(rest) if rest.starts_with('.') => {
                    steps.push(Step::Below);
                    rest
                }
                Some(rest) => {
                    let (key, rest) = read_name(rest);
                    match key.as_str() {
                        "" => {}
                        "*" => steps.push(Step::All),
                        _ => steps.push(Step::Key(key)),
                    }
                    rest
                }
                None => {
                    let (inner, rest) = split_outside(rest.strip_prefix('[')?, "]")?;
                    steps.push(union(inner)?);
                    rest
                }
            };
        }
        Some(Self(steps))
    }

    /// All values at the path, in order.
    pub fn find<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        self.search(value, &Budget(Cell::new(usize::MAX)))
    }

    /// Like [`JsonPath::find`], for an untrusted path. Empty if the search visits too many values.
    pub fn find_bounded<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let budget = Budget(Cell::new(VISITED_VALUES_MAX));
        let found = self.search(value, &budget);
        if budget.charge(0) { found } else { Vec::new() }
    }

    fn search<'a>(&self, value: &'a Value, budget: &Budget) -> Vec<&'a Value> {
        let mut found = vec![value];
        for step in &self.0 {
            let visited = found.into_iter().take_while(|_| budget.charge(1));
            found = visited.flat_map(|value| step.of(value, budget)).collect();
        }
        found
    }
}

/// Parses the relaxed syntax of command lines, where the braces and the first dot are optional.
impl FromStr for JsonPath {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let path = text
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'))
            .unwrap_or(text)
            .trim();
        let dot = if path.starts_with(['.', '[', '$', '@', '{']) {
            ""
        } else {
            "."
        };
        Self::parse(&format!("{dot}{path}")).ok_or_else(|| Error::Path(text.to_owned()))
    }
}

impl Budget {
    /// Returns whether the values may be visited.
    fn charge(&self, values: usize) -> bool {
        self.0.set(self.0.get().saturating_sub(values));
        self.0.get() > 0
    }
}

/// Reads a name up to the next `.` or `[`. A backslash escapes a character.
fn read_name(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.chars();
    loop {
        let rest = chars.as_str();
        match chars.next() {
            None | Some('.' | '[') => return (name, rest),
            Some('\\') => name.extend(chars.next()),
            Some(c) => name.push(c),
        }
    }
}

/// Splits at the first `separator` outside of quotes and brackets.
pub(crate) fn split_outside<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        let (before, rest) = text.split_at(at);
        match (quote, c) {
            (_, '\\') => _ = chars.next(),
            (Some(open), c) if open == c => quote = None,
            (None, _) if depth == 0 && rest.starts_with(separator) => {
                return Some((before, rest.strip_prefix(separator)?));
            }
            (None, '\'' | '"') => quote = Some(c),
            (None, '[') => depth += 1,
            (None, ']') => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

fn union(mut inner: &str) -> Option<Step> {
    let mut steps = Vec::new();
    while let Some((first, rest)) = split_outside(inner, ",") {
        steps.push(bracket(first.trim())?);
        inner = rest;
    }
    steps.push(bracket(inner.trim())?);
    if steps.len() == 1 {
        steps.pop()
    } else {
        Some(Step::Union(steps))
    }
}

fn bracket(inner: &str) -> Option<Step> {
    if inner == "*" {
        return Some(Step::All);
    }
    if let Some(filter) = inner
        .strip_prefix("?(")
        .and_then(|rest| rest.strip_suffix(')'))
    {
        return self::filter(filter.trim());
    }
    if let Some(Value::String(key)) = literal(inner) {
        return Some(Step::Key(key));
    }
    if let Some((from, to)) = inner.split_once(':') {
        let bound = |text: &str| match text.trim() {
            "" => Some(None),
            text => text.parse::<i64>().ok().map(Some),
        };
        let (to, stride) = to.split_once(':').unwrap_or((to, ""));
        let stride = usize::try_from(bound(stride)?.unwrap_or(1_i64))
            .ok()
            .filter(|stride| *stride > 0)?;
        return Some(Step::Slice(bound(from)?, bound(to)?, stride));
    }
    inner.parse().ok().map(Step::Index)
}

fn filter(text: &str) -> Option<Step> {
    // kubectl has no logical operators or regular expressions.
    if ["&&", "||", "=~"]
        .iter()
        .any(|sign| split_outside(text, sign).is_some())
    {
        return None;
    }
    let operators = [
        ("==", Operator::Equal),
        ("!=", Operator::NotEqual),
        ("<=", Operator::LessOrEqual),
        (">=", Operator::GreaterOrEqual),
        ("<", Operator::Less),
        (">", Operator::Greater),
    ];
    for (sign, operator) in operators {
        if let Some((path, value)) = split_outside(text, sign) {
            return Some(Step::Filter {
                path: JsonPath::parse(path)?,
                operator,
                literal: literal(value.trim())?,
            });
        }
    }
    JsonPath::parse(text).map(Step::Has)
}

fn literal(text: &str) -> Option<Value> {
    for quote in ['\'', '"'] {
        if let Some(inner) = text
            .strip_prefix(quote)
            .and_then(|rest| rest.strip_suffix(quote))
        {
            return Some(Value::from(
                inner.replace(&format!("\\{quote}"), &quote.to_string()),
            ));
        }
    }
    skep_json::parse(text.as_bytes()).ok()
}

impl Step {
    fn of<'a>(&self, value: &'a Value, budget: &Budget) -> Vec<&'a Value> {
        let elements = |value: &'a Value| -> Vec<&'a Value> {
            match value {
                Value::Array(items) if budget.charge(items.len()) => items.iter().collect(),
                Value::Object(fields) if budget.charge(fields.len()) => fields.values().collect(),
                _ => Vec::new(),
            }
        };
        match self {
            Self::Key(key) => value.get(key).into_iter().collect(),
            Self::Index(index) => {
                let Some(items) = value.as_array() else {
                    return Vec::new();
                };
                place(*index, items.len())
                    .and_then(|index| items.get(index))
                    .into_iter()
                    .collect()
            }
            Self::All => elements(value),
            Self::Below => {
                let mut all = vec![value];
                let mut at = 0;
                while let Some(value) = all.get(at).copied() {
                    all.extend(elements(value));
                    at += 1;
                }
                all
            }
            Self::Union(steps) => steps
                .iter()
                .take_while(|_| budget.charge(1))
                .flat_map(|step| step.of(value, budget))
                .collect(),
            Self::Slice(from, to, stride) => {
                let Some(items) = value.as_array() else {
                    return Vec::new();
                };
                let from = from
                    .map_or(Some(0), |from| place(from, items.len()))
                    .unwrap_or(items.len());
                let to = to
                    .map_or(Some(items.len()), |to| place(to, items.len()))
                    .unwrap_or(0)
                    .min(items.len());
                items
                    .get(from..to)
                    .unwrap_or_default()
                    .iter()
                    .step_by(*stride)
                    .take_while(|_| budget.charge(1))
                    .collect()
            }
            Self::Filter {
                path,
                operator,
                literal,
            } => {
                let holds = |value: &&Value| {
                    path.search(value, budget)
                        .first()
                        .is_some_and(|v| operator.holds(v, literal))
                };
                elements(value).into_iter().filter(holds).collect()
            }
            Self::Has(path) => elements(value)
                .into_iter()
                .filter(|value| !path.search(value, budget).is_empty())
                .collect(),
        }
    }
}

/// Resolves an index, which is negative if it counts from the end.
fn place(index: i64, len: usize) -> Option<usize> {
    match usize::try_from(index) {
        Ok(index) => Some(index),
        Err(_) => len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?),
    }
}

impl Operator {
    fn holds(self, value: &Value, literal: &Value) -> bool {
        let order = match (value, literal) {
            (Value::String(a), Value::String(b)) => a.partial_cmp(b),
            _ => value
                .as_f64()
                .zip(literal.as_f64())
                .and_then(|(a, b)| a.partial_cmp(&b)),
        };
        match self {
            Self::Equal => value == literal || order.is_some_and(|order| order.is_eq()),
            Self::NotEqual => value != literal && !order.is_some_and(|order| order.is_eq()),
            Self::Less => order.is_some_and(|order| order.is_lt()),
            Self::LessOrEqual => order.is_some_and(|order| order.is_le()),
            Self::Greater => order.is_some_and(|order| order.is_gt()),
            Self::GreaterOrEqual => order.is_some_and(|order| order.is_ge()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_find_values() {
        let object = json!({
            "metadata": {"annotations": {"example.com/a": "b"}},
            "spec": {"list": [1, 2, 3]},
            "status": {
                "conditions": [
                    {"type": "A", "status": "False"},
                    {"type": "Ready", "status": "True"},
                ],
            },
        });
        let find = |path: &str| -> Vec<Value> {
            JsonPath::parse(path)
                .unwrap()
                .find(&object)
                .into_iter()
                .cloned()
                .collect()
        };
        assert_eq!(find(".spec.list[0]"), [json!(1)]);
        assert_eq!(find(".spec.list[-1]"), [json!(3)]);
        assert_eq!(find(".spec.list[1:]"), [json!(2), json!(3)]);
        assert_eq!(find(".spec.list[*]").len(), 3);
        assert_eq!(find(r".metadata.annotations.example\.com/a"), [json!("b")]);
        assert_eq!(find(".metadata.annotations['example.com/a']"), [json!("b")]);
        assert_eq!(
            find(".status.conditions[?(@.type==\"Ready\")].status"),
            [json!("True")]
        );
        assert_eq!(
            find(".status.conditions[?(@.type=='No')].status"),
            Vec::<Value>::new()
        );
        assert_eq!(find(".spec.list[::2]"), [json!(1), json!(3)]);
        assert_eq!(find(".spec.list[2, 0]"), [json!(3), json!(1)]);
        assert_eq!(
            find(".status.conditions[?(@.type!='==,]')]['type','status']").len(),
            4
        );
        assert_eq!(find("..type").len(), 2);
        assert_eq!(find(".nothing.here"), Vec::<Value>::new());
        assert!(JsonPath::parse("spec").is_none() && JsonPath::parse(".a[").is_none());
        assert!(
            JsonPath::parse(".a[::0]").is_none()
                && JsonPath::parse(".a[?(@.b=='x' && @.c=='y')]").is_none()
        );
    }

    #[test]
    fn only_untrusted_paths_have_a_budget() {
        let path = JsonPath::parse("[*]").unwrap();
        let list = json!(vec![0; VISITED_VALUES_MAX]);
        assert_eq!(
            (path.find(&list).len(), path.find_bounded(&list).len()),
            (VISITED_VALUES_MAX, 0)
        );
    }
}
