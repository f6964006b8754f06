//! Matching of label selectors. Upstream: `k8s.io/apimachinery/pkg/labels`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The operator of a requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operator {
    /// `key=value`
    Equals,
    /// `key==value`
    DoubleEquals,
    /// `key!=value`
    NotEquals,
    /// `key in (a,b)`
    In,
    /// `key notin (a,b)`
    NotIn,
    /// `key`
    Exists,
    /// `!key`
    DoesNotExist,
    /// `key>1`
    GreaterThan,
    /// `key<1`
    LessThan,
}

impl Operator {
    /// The operator with this name in a `LabelSelector`, which cannot compare numbers.
    #[must_use]
    pub fn from_api(name: &str) -> Option<Self> {
        match name {
            "In" => Some(Self::In),
            "NotIn" => Some(Self::NotIn),
            "Exists" => Some(Self::Exists),
            "DoesNotExist" => Some(Self::DoesNotExist),
            _ => None,
        }
    }

    /// Whether a label's value satisfies a requirement with these values.
    #[must_use]
    pub fn holds(self, value: Option<&str>, values: Option<&[String]>) -> bool {
        let values = values.unwrap_or_default();
        self.decide(
            value,
            |value| values.iter().any(|listed| listed == value),
            values.first(),
        )
    }

    /// Like [`Operator::holds`], for a parsed requirement.
    #[must_use]
    pub fn holds_in_set(self, value: Option<&str>, values: &BTreeSet<String>) -> bool {
        self.decide(value, |value| values.contains(value), values.first())
    }

    fn decide(
        self,
        value: Option<&str>,
        is_listed: impl FnOnce(&str) -> bool,
        bound: Option<&String>,
    ) -> bool {
        let numbers = || Some((value?.parse::<i64>().ok()?, bound?.parse::<i64>().ok()?));
        match self {
            Self::Equals | Self::DoubleEquals | Self::In => value.is_some_and(is_listed),
            Self::NotEquals | Self::NotIn => !value.is_some_and(is_listed),
            Self::Exists => value.is_some(),
            Self::DoesNotExist => value.is_none(),
            Self::GreaterThan => numbers().is_some_and(|(value, bound)| value > bound),
            Self::LessThan => numbers().is_some_and(|(value, bound)| value < bound),
        }
    }
}

/// Whether the selector matches these labels. An empty selector matches everything; one with an
/// unknown operator matches nothing.
#[must_use]
pub fn matches(selector: &LabelSelector, labels: Option<&BTreeMap<String, String>>) -> bool {
    selector
        .match_labels
        .as_ref()
        .is_none_or(|pairs| matches_map(pairs, labels))
        && selector.match_expressions.iter().flatten().all(|one| {
            let value = labels
                .and_then(|labels| labels.get(&one.key))
                .map(String::as_str);
            Operator::from_api(&one.operator)
                .is_some_and(|operator| operator.holds(value, one.values.as_deref()))
        })
}

/// Whether the selector is empty and matches everything.
#[must_use]
pub fn is_empty(selector: &LabelSelector) -> bool {
    selector
        .match_labels
        .as_ref()
        .is_none_or(BTreeMap::is_empty)
        && selector
            .match_expressions
            .as_ref()
            .is_none_or(Vec::is_empty)
}

/// Whether the labels contain all pairs of a plain map, e.g. of a Service's selector.
#[must_use]
pub fn matches_map(
    selector: &BTreeMap<String, String>,
    labels: Option<&BTreeMap<String, String>>,
) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn expressions() {
        let labels: BTreeMap<String, String> =
            from_value(json!({"app": "web", "tier": "front"})).unwrap();
        for (expected, selector) in [
            (true, json!({})),
            (true, json!({"matchLabels": {"app": "web"}})),
            (false, json!({"matchLabels": {"app": "web", "x": "y"}})),
            (
                true,
                json!({
                    "matchExpressions": [{
                        "key": "app",
                        "operator": "In",
                        "values": ["db", "web"],
                    }],
                }),
            ),
            (
                false,
                json!({
                    "matchExpressions": [{
                        "key": "app",
                        "operator": "NotIn",
                        "values": ["web"],
                    }],
                }),
            ),
            (
                true,
                json!({
                    "matchExpressions": [{
                        "key": "none",
                        "operator": "NotIn",
                        "values": ["web"],
                    }],
                }),
            ),
            (
                true,
                json!({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}),
            ),
            (
                false,
                json!({"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}),
            ),
            (
                false,
                json!({"matchExpressions": [{"key": "tier", "operator": "Gt", "values": ["1"]}]}),
            ),
        ] {
            let parsed: LabelSelector = from_value(selector.clone()).unwrap();
            assert_eq!(matches(&parsed, Some(&labels)), expected, "{selector}");
        }
    }
}
