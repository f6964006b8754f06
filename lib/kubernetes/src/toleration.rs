//! Tolerations. Upstream: `Toleration.ToleratesTaint` in `k8s.io/api/core/v1`.

use k8s_openapi::api::core::v1::{Taint, Toleration};

/// Whether a toleration matches a taint.
#[must_use]
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let Toleration {
        key,
        operator,
        value,
        effect,
        ..
    } = toleration;
    let [key, operator, value, effect, taint_value] = [key, operator, value, effect, &taint.value]
        .map(|text| text.as_deref().unwrap_or_default());
    (effect.is_empty() || effect == taint.effect)
        && match operator {
            // Without a key it matches every taint.
            "Exists" => key.is_empty() || key == taint.key,
            "" | "Equal" => key == taint.key && value == taint_value,
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn tolerations_cover_taints_as_upstream_says() {
        let taint: Taint =
            from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"})).unwrap();
        for (expected, toleration) in [
            (
                true,
                json!({"key": "k", "value": "v", "effect": "NoSchedule"}),
            ),
            (true, json!({"key": "k", "operator": "Equal", "value": "v"})),
            (true, json!({"key": "k", "operator": "Exists"})),
            (true, json!({"operator": "Exists"})),
            (false, json!({"key": "k", "value": "w"})),
            (false, json!({"key": "other", "operator": "Exists"})),
            (
                false,
                json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}),
            ),
            (false, json!({"value": "v"})),
        ] {
            let parsed: Toleration = from_value(toleration.clone()).unwrap();
            assert_eq!(tolerates(&parsed, &taint), expected, "{toleration}");
        }
    }
}
