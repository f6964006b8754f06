//! Explains a selector that matches nothing by the object that comes nearest.

use std::fmt::Display;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_kubernetes::selector::Operator;

use crate::finding::some_of;
use crate::index::{Index, cost};
use crate::object::Labels;

/// The largest [`distance`] of a typo: two swapped characters.
const TYPO_DISTANCE: usize = 2;

/// Why a selector matches nothing.
pub(crate) struct Miss {
    pub(crate) cause: String,
    pub(crate) remedy: String,
    /// Whether an object differs only by a character or two.
    pub(crate) is_typo: bool,
}

/// Why a selector does not match one object.
pub(crate) struct Mismatch {
    /// The requirements that the object fails.
    pub(crate) wanted: String,
    /// The object's labels in their place.
    pub(crate) found: String,
    /// Whether one label differs, and only by a character or two.
    pub(crate) is_typo: bool,
}

struct Requirement<'a> {
    key: &'a str,
    operator: &'a str,
    values: &'a [String],
}

/// A requirement that an object fails.
struct Difference<'a> {
    wanted: &'a Requirement<'a>,
    /// The object's label with the same key, or else with the same value.
    label: Option<(&'a String, &'a String)>,
    distance: usize,
}

/// `candidates` has the name and the labels of each object that the selector could have matched.
pub(crate) fn explain<'a, N: Display>(
    index: &Index<'_>,
    noun: &str,
    selector: &LabelSelector,
    candidates: impl Iterator<Item = (N, &'a Labels)>,
) -> Miss {
    let wanted = requirements(selector);
    let cost = cost(selector);
    let nearest = candidates
        .take_while(|(_, labels)| index.charge_hint(cost * labels.len().max(1)))
        .map(|(name, labels)| {
            (
                name,
                Vec::from_iter(wanted.iter().filter_map(|it| it.difference(labels))),
            )
        })
        .filter(|(_, all)| {
            !all.is_empty() && (all.len() < wanted.len() || all.iter().any(|it| it.label.is_some()))
        })
        .min_by_key(|(_, all)| (all.len(), all.iter().map(|it| it.distance).max()));
    let mut miss = Miss {
        cause: format!(
            "no {noun} matches {}",
            some_of(wanted.iter().map(Requirement::text))
        ),
        remedy: format!("correct the selector, or create or label the {noun}s"),
        is_typo: false,
    };
    if let Some((name, all)) = nearest.filter(|_| index.charge_hint(0)) {
        miss.cause = format!(
            "{}; the nearest, {name}, has {}",
            miss.cause,
            some_of(all.iter().map(Difference::text))
        );
        if let [
            Difference {
                wanted,
                label: Some((key, value)),
                distance: ..=TYPO_DISTANCE,
            },
        ] = all.as_slice()
        {
            miss.remedy = format!(
                "change {} to {key}={value} in the selector, or label the {noun}s",
                wanted.text()
            );
            miss.is_typo = true;
        }
    }
    miss
}

/// `None` if the labels match.
pub(crate) fn compare(selector: &LabelSelector, labels: &Labels) -> Option<Mismatch> {
    let wanted = requirements(selector);
    let all = Vec::from_iter(wanted.iter().filter_map(|it| it.difference(labels)));
    let farthest = all.iter().map(|it| it.distance).max()?;
    Some(Mismatch {
        wanted: some_of(all.iter().map(|it| it.wanted.text())),
        found: some_of(all.iter().map(Difference::text)),
        is_typo: all.len() == 1 && farthest <= TYPO_DISTANCE,
    })
}

/// Whether two names differ only by a character or two.
pub fn is_typo(a: &str, b: &str) -> bool {
    a != b && distance(a, b) <= TYPO_DISTANCE
}

fn requirements(selector: &LabelSelector) -> Vec<Requirement<'_>> {
    let pairs = selector.match_labels.iter().flatten();
    let pairs = pairs.map(|(key, value)| Requirement {
        key,
        operator: "In",
        values: std::slice::from_ref(value),
    });
    let expressions = selector.match_expressions.iter().flatten();
    let expressions = expressions.map(|it| Requirement {
        key: &it.key,
        operator: &it.operator,
        values: it.values.as_deref().unwrap_or_default(),
    });
    pairs.chain(expressions).collect()
}

impl Requirement<'_> {
    fn difference<'a>(&'a self, labels: &'a Labels) -> Option<Difference<'a>> {
        let own = labels.get_key_value(self.key);
        let operator = Operator::from_api(self.operator)?;
        if operator.holds(own.map(|(_, value)| value.as_str()), Some(self.values)) {
            return None;
        }
        let alike = labels
            .iter()
            .filter(|(_, value)| self.values.contains(value));
        let label = own.or_else(|| alike.min_by_key(|(key, _)| distance(key, self.key)));
        let near = label
            .filter(|_| operator == Operator::In)
            .and_then(|(key, value)| {
                self.values
                    .iter()
                    .map(|wanted| distance(wanted, value).max(distance(key, self.key)))
                    .min()
            });
        Some(Difference {
            wanted: self,
            label,
            distance: near.unwrap_or(usize::MAX),
        })
    }

    fn text(&self) -> String {
        match (self.operator, self.values) {
            ("In", [value]) => format!("{}={value}", self.key),
            ("Exists", _) => self.key.to_owned(),
            ("DoesNotExist", _) => format!("!{}", self.key),
            (operator, values) => format!(
                "{} {} ({})",
                self.key,
                operator.to_lowercase(),
                some_of(values.iter())
            ),
        }
    }
}

impl Difference<'_> {
    fn text(&self) -> String {
        self.label.map_or_else(
            || format!("no label {}", self.wanted.key),
            |(key, value)| format!("{key}={value}"),
        )
    }
}

/// The length of what differs between a common start and a common end, ignoring case. Unlike an
/// edit distance, it takes linear time. Texts with nothing in common are never a typo apart.
fn distance(a: &str, b: &str) -> usize {
    let same = |(a, b): &(u8, u8)| a.eq_ignore_ascii_case(b);
    let start = a.bytes().zip(b.bytes()).take_while(same).count();
    let end = a
        .bytes()
        .rev()
        .zip(b.bytes().rev())
        .take_while(same)
        .count();
    match (start + end).min(a.len()).min(b.len()) {
        0 => a.len().max(b.len()) + TYPO_DISTANCE,
        common => a.len().max(b.len()) - common,
    }
}
