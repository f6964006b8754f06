//! Validation of `meta/v1` conditions.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::field::{Errors, Path, repeats};
use crate::names;

const STATUSES: [&str; 3] = ["False", "True", "Unknown"];
const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// Validates a list of conditions.
pub(crate) fn validate_conditions(errors: &mut Errors, path: &Path<'_>, conditions: &[Condition]) {
    let repeated = repeats(conditions, |condition| &condition.type_);
    for (i, condition) in conditions.iter().enumerate() {
        let path = path.index(i);
        if repeated.contains(&i) {
            errors.duplicate(&path.child("type"), condition.type_.as_str());
        }
        errors.invalid_each(
            &path.child("type"),
            &condition.type_,
            names::qualified_name(&condition.type_),
        );
        errors.one_of(&path.child("status"), condition.status.as_str(), &STATUSES);
        if let Some(generation) = condition
            .observed_generation
            .filter(|generation| *generation < 0)
        {
            errors.invalid(
                &path.child("observedGeneration"),
                generation,
                "must be greater than or equal to zero",
            );
        }
        // A missing time is decoded as the epoch.
        if condition.last_transition_time.0 == Timestamp::UNIX_EPOCH {
            errors.required(&path.child("lastTransitionTime"), "");
        }
        let at = path.child("reason");
        errors.required_name(&at, &condition.reason, names::condition_reason);
        errors.max_bytes(&at, condition.reason.len(), REASON_BYTES_MAX);
        errors.max_bytes(
            &path.child("message"),
            condition.message.len(),
            MESSAGE_BYTES_MAX,
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_part_of_a_condition_is_checked() {
        let condition = |kind: &str, status: &str, reason: &str| -> Condition {
            let value = json!({"type": kind, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": "2024-01-01T00:00:00Z"});
            skep_codec::from_value(value).unwrap()
        };
        let text = |conditions: &[Condition]| -> Vec<String> {
            let mut errors = Errors::new();
            validate_conditions(&mut errors, &Path::root("c"), conditions);
            errors
                .into_vec()
                .into_iter()
                .map(|error| error.field)
                .collect()
        };
        assert_eq!(
            text(&[
                condition("Ready", "True", "A:b,C_1"),
                condition("x.y/Z", "False", "R")
            ]),
            [""; 0]
        );
        assert_eq!(
            text(&[condition("R", "Yes", "1"), condition("R", "True", "")]),
            ["c[0].status", "c[0].reason", "c[1].type", "c[1].reason"]
        );
    }
}
