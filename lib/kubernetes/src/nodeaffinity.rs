//! Node selectors: which nodes the affinity of a pod or of a volume matches.
//! Upstream: `k8s.io/component-helpers/scheduling/corev1/nodeaffinity`.

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
};

use crate::selector::{Operator, matches_map};

/// Whether `nodeSelector` and the required node affinity of a pod match a node.
#[must_use]
pub fn selects_node(spec: &PodSpec, node: &Node) -> bool {
    spec.node_selector
        .as_ref()
        .is_none_or(|pairs| matches_map(pairs, node.metadata.labels.as_ref()))
        && required_node_affinity(spec).is_none_or(|required| selector_matches(required, node))
}

/// The node affinity that a pod requires.
#[must_use]
pub fn required_node_affinity(spec: &PodSpec) -> Option<&NodeSelector> {
    spec.affinity
        .as_ref()?
        .node_affinity
        .as_ref()?
        .required_during_scheduling_ignored_during_execution
        .as_ref()
}

/// Whether a node selector matches a node. One matching term is enough.
#[must_use]
pub fn selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    selector
        .node_selector_terms
        .iter()
        .any(|term| term_matches(term, node))
}

/// Whether a node matches a term. A term without requirements matches no node.
fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let label = |key: &str| {
        node.metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(key))
            .map(String::as_str)
    };
    let field = |key: &str| {
        node.metadata
            .name
            .as_deref()
            .filter(|_| key == "metadata.name")
    };
    expressions
        .iter()
        .all(|requirement| meets(requirement, label(&requirement.key)))
        && fields
            .iter()
            .all(|requirement| meets(requirement, field(&requirement.key)))
}

fn meets(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let operator = match requirement.operator.as_str() {
        "Gt" => Some(Operator::GreaterThan),
        "Lt" => Some(Operator::LessThan),
        other => Operator::from_api(other),
    };
    operator.is_some_and(|operator| operator.holds(value, requirement.values.as_deref()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn node() -> Node {
        from_value(json!({"metadata": {"name": "a", "labels": {"zone": "x", "disks": "4"}}}))
            .unwrap()
    }

    fn matches(term: Value) -> bool {
        selector_matches(
            &from_value(json!({"nodeSelectorTerms": [term]})).unwrap(),
            &node(),
        )
    }

    #[test]
    fn all_requirements_of_one_term_must_hold() {
        let requirement = |key: &str, operator: &str, values: &[&str]| {
            json!({
                "key": key,
                "operator": operator,
                "values": values,
            })
        };
        for (key, operator, values, expected) in [
            ("zone", "In", ["x", "y"].as_slice(), true),
            ("zone", "In", &["y"], false),
            ("zone", "NotIn", &["x"], false),
            ("rack", "NotIn", &["x"], true),
            ("zone", "Exists", &[], true),
            ("rack", "DoesNotExist", &[], true),
            ("disks", "Gt", &["3"], true),
            ("disks", "Lt", &["4"], false),
            ("zone", "Gt", &["3"], false),
            ("zone", "Like", &["x"], false),
        ] {
            let term = json!({"matchExpressions": [requirement(key, operator, values)]});
            assert_eq!(matches(term), expected, "{key} {operator} {values:?}");
        }
        let both = [
            requirement("zone", "In", &["x"]),
            requirement("rack", "Exists", &[]),
        ];
        assert!(!matches(json!({"matchExpressions": both})));
        assert!(matches(
            json!({"matchFields": [requirement("metadata.name", "In", &["a"])]})
        ));
        assert!(!matches(json!({})), "an empty term");
        let terms = json!([{}, {"matchExpressions": [requirement("zone", "Exists", &[])]}]);
        assert!(selector_matches(
            &from_value(json!({"nodeSelectorTerms": terms})).unwrap(),
            &node()
        ));
    }
}
