//! Label selectors.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_kubernetes::selector::Operator;

use crate::identity::Labels;

/// A label selector that can be compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Selector {
    /// Each has an operator, a key and values.
    requirements: BTreeSet<(Operator, String, BTreeSet<String>)>,
}

impl Selector {
    /// `None` if an operator is unknown.
    pub(crate) fn parse(selector: &LabelSelector) -> Option<Self> {
        let mut requirements = BTreeSet::new();
        for (key, value) in selector.match_labels.iter().flatten() {
            requirements.insert((Operator::In, key.clone(), [value.clone()].into()));
        }
        for one in selector.match_expressions.iter().flatten() {
            let values = one.values.iter().flatten().cloned().collect();
            requirements.insert((Operator::from_api(&one.operator)?, one.key.clone(), values));
        }
        Some(Self { requirements })
    }

    /// Whether it selects everything.
    pub(crate) fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// The number of requirements.
    pub(crate) fn len(&self) -> usize {
        self.requirements.len()
    }

    /// The cost of matching and comparing it: one for each requirement, and for each 16 values.
    pub(crate) fn cost(&self) -> usize {
        self.requirements
            .iter()
            .map(|(_, _, values)| 1 + values.len() / 16)
            .sum()
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        let value = |key: &str| labels.get(key).map(String::as_str);
        self.requirements
            .iter()
            .all(|(operator, key, values)| operator.holds_in_set(value(key), values))
    }
}
