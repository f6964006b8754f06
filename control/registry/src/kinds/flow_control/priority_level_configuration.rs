//! PriorityLevelConfiguration.

use jiff::Timestamp;
use k8s_openapi::api::flowcontrol::v1::{
    LimitedPriorityLevelConfiguration, PriorityLevelConfiguration, PriorityLevelConfigurationSpec,
    QueuingConfiguration,
};

use super::{CATCH_ALL, EXEMPT, priority_levels, validate_conditions};
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::metadata::MetadataField;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

const QUEUES_MAX: i32 = 10_000_000;
/// The bits of a flow's hash that can be used to choose its queues.
const HASH_BITS_MAX: u32 = 60;
/// An annotation of `v1beta3` only.
const PRESERVE_ZERO: &str = "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

pub(crate) struct PriorityLevelConfigurations;

impl Kind for PriorityLevelConfigurations {
    type Object = PriorityLevelConfiguration;

    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Type", "Limited or Exempt."),
        table::text(
            "NominalConcurrencyShares",
            "Share of the server's concurrency limit.",
        ),
        table::text("Queues", "Number of queues."),
        table::text("HandSize", "Number of queues that each flow can use."),
        table::text("QueueLengthLimit", "Maximum number of requests in a queue."),
        table::AGE,
    ];

    with_status!(PriorityLevelConfiguration);
    with_generations!(PriorityLevelConfiguration);

    fn default(object: &mut PriorityLevelConfiguration) {
        if let Some(exempt) = &mut object.spec.exempt {
            exempt.nominal_concurrency_shares.get_or_insert(0);
            exempt.lendable_percent.get_or_insert(0);
        }
        let Some(limited) = &mut object.spec.limited else {
            return;
        };
        limited.nominal_concurrency_shares.get_or_insert(30);
        limited.lendable_percent.get_or_insert(0);
        let Some(queuing) = &mut limited.limit_response.queuing else {
            return;
        };
        for (field, default) in [
            (&mut queuing.queues, 64),
            (&mut queuing.hand_size, 8),
            (&mut queuing.queue_length_limit, 50),
        ] {
            if field.unwrap_or(0) == 0 {
                *field = Some(default);
            }
        }
    }

    fn validate(errors: &mut Errors, object: &PriorityLevelConfiguration) {
        let path = Path::root("spec");
        let name = object.metadata.name.as_deref().unwrap_or_default();
        if object
            .metadata
            .annotations
            .as_ref()
            .is_some_and(|annotations| annotations.contains_key(PRESERVE_ZERO))
        {
            let detail = format!("annotation '{PRESERVE_ZERO}' is forbidden");
            errors.forbidden(&Path::root("metadata.annotations"), &detail);
        }
        validate_spec(errors, &path, &object.spec, name);
        validate_fixed(errors, &path, &object.spec, name);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &PriorityLevelConfiguration,
        _: &PriorityLevelConfiguration,
    ) {
        let conditions = new
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        validate_conditions(errors, conditions.map(|condition| condition.type_.as_str()));
    }

    fn row(object: &PriorityLevelConfiguration, now: Timestamp) -> Vec<Cell> {
        let limited = object.spec.limited.as_ref();
        let queuing = limited.and_then(|limited| limited.limit_response.queuing.as_ref());
        let number = |value: Option<i32>| value.map_or_else(|| Cell::from("<none>"), Cell::from);
        vec![
            table::name(&object.metadata),
            Cell::from(object.spec.type_.as_str()),
            number(limited.and_then(|limited| limited.nominal_concurrency_shares)),
            number(queuing.and_then(|queuing| queuing.queues)),
            number(queuing.and_then(|queuing| queuing.hand_size)),
            number(queuing.and_then(|queuing| queuing.queue_length_limit)),
            table::age(&object.metadata, now),
        ]
    }
}

/// Administrators can only change how much of the exempt level others can borrow.
fn validate_fixed(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &PriorityLevelConfigurationSpec,
    name: &str,
) {
    if ![CATCH_ALL, EXEMPT].contains(&name) {
        return;
    }
    let fixed = priority_levels()
        .into_iter()
        .find(|level| level.metadata.name.as_deref() == Some(name));
    let Some(mut fixed) = fixed.map(|level| level.spec) else {
        return;
    };
    let mut except = "";
    if name == EXEMPT {
        fixed.exempt.clone_from(&spec.exempt);
        except = " except the 'spec.exempt' field";
    }
    if fixed != *spec {
        let value = serde_json::to_value(spec).unwrap_or_default();
        errors.invalid(
            path,
            value,
            &format!("spec of '{name}'{except} must equal the fixed value"),
        );
    }
}

fn validate_spec(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &PriorityLevelConfigurationSpec,
    name: &str,
) {
    let kind = spec.type_.as_str();
    if (name == EXEMPT) != (kind == "Exempt") {
        errors.invalid(
            &path.child("type"),
            kind,
            "must be 'Exempt' if and only if `name` is 'exempt'",
        );
    }
    let exempt_at = path.child("exempt");
    let limited_at = path.child("limited");
    match (kind, &spec.exempt, &spec.limited) {
        ("Exempt", exempt, limited) => {
            if limited.is_some() {
                errors.forbidden(&limited_at, "must be nil if the type is not Limited");
            }
            if let Some(exempt) = exempt {
                validate_shares(
                    errors,
                    &exempt_at,
                    exempt.nominal_concurrency_shares,
                    exempt.lendable_percent,
                );
            }
        }
        ("Limited", exempt, limited) => {
            if exempt.is_some() {
                errors.forbidden(&exempt_at, "must be nil if the type is Limited");
            }
            match limited {
                Some(limited) => validate_limited(errors, &limited_at, limited),
                None => errors.required(&limited_at, "must not be empty when type is Limited"),
            }
        }
        (other, ..) => errors.not_supported(&path.child("type"), other, &["Exempt", "Limited"]),
    }
}

fn validate_shares(
    errors: &mut Errors,
    path: &Path<'_>,
    shares: Option<i32>,
    lendable: Option<i32>,
) {
    if let Some(shares) = shares.filter(|shares| *shares < 0) {
        errors.invalid(
            &path.child("nominalConcurrencyShares"),
            shares,
            "must be a non-negative integer",
        );
    }
    if let Some(percent) = lendable.filter(|percent| !(0..=100).contains(percent)) {
        errors.invalid(
            &path.child("lendablePercent"),
            percent,
            "must be between 0 and 100, inclusive",
        );
    }
}

fn validate_limited(
    errors: &mut Errors,
    path: &Path<'_>,
    limited: &LimitedPriorityLevelConfiguration,
) {
    validate_shares(
        errors,
        path,
        limited.nominal_concurrency_shares,
        limited.lendable_percent,
    );
    if let Some(percent) = limited
        .borrowing_limit_percent
        .filter(|percent| *percent < 0)
    {
        let detail = "if specified, must be a non-negative integer";
        errors.invalid(&path.child("borrowingLimitPercent"), percent, detail);
    }
    let path = path.child("limitResponse");
    let at = path.child("queuing");
    match (
        limited.limit_response.type_.as_str(),
        &limited.limit_response.queuing,
    ) {
        ("Queue", Some(queuing)) => validate_queuing(errors, &at, queuing),
        ("Queue", None) => errors.required(
            &at,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        ("Reject", Some(_)) => errors.forbidden(
            &at,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        ("Reject", None) => {}
        (other, _) => errors.not_supported(&path.child("type"), other, &["Queue", "Reject"]),
    }
}

fn validate_queuing(errors: &mut Errors, path: &Path<'_>, queuing: &QueuingConfiguration) {
    let [length, queues, hand] = [
        queuing.queue_length_limit,
        queuing.queues,
        queuing.hand_size,
    ]
    .map(|number| number.unwrap_or(0));
    for (field, number) in [
        ("queueLengthLimit", length),
        ("queues", queues),
        ("handSize", hand),
    ] {
        if number <= 0 {
            errors.invalid(&path.child(field), number, "must be positive");
        }
    }
    if queues > QUEUES_MAX {
        errors.invalid(
            &path.child("queues"),
            queues,
            &format!("must not be greater than {QUEUES_MAX}"),
        );
    }
    if hand <= 0 {
        return;
    }
    let at = path.child("handSize");
    let bits = (f64::from(queues.max(1)).log2() * f64::from(hand)).ceil();
    if hand > queues {
        errors.invalid(
            &at,
            hand,
            &format!("should not be greater than queues ({queues})"),
        );
    } else if bits > f64::from(HASH_BITS_MAX) {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS_MAX}"
        );
        errors.invalid(&at, hand, &detail);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(object: &PriorityLevelConfiguration) -> Vec<String> {
        PriorityLevelConfigurations::create_errors(object)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn level(name: &str, spec: &Value) -> PriorityLevelConfiguration {
        PriorityLevelConfigurations::defaulted(json!({"metadata": {"name": name}, "spec": spec}))
    }

    #[test]
    fn initial_levels_are_valid_and_keep_their_defaults() {
        for wanted in priority_levels() {
            let mut level = wanted.clone();
            PriorityLevelConfigurations::default(&mut level);
            assert_eq!((text(&level), &level), (Vec::new(), &wanted));
        }
        let exempt = json!({"type": "Exempt", "exempt": {"lendablePercent": 50}});
        assert_eq!(text(&level("exempt", &exempt)), Vec::<String>::new());
        let rejects = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
        assert!(
            text(&level("catch-all", &rejects))[0]
                .ends_with("spec of 'catch-all' must equal the fixed value")
        );
    }

    #[test]
    fn queues_get_defaults_and_limits() {
        let queued = |queuing: Value| {
            level(
                "a",
                &json!({
                    "type": "Limited",
                    "limited": {"limitResponse": {"type": "Queue", "queuing": queuing}},
                }),
            )
        };
        let good = queued(json!({}));
        assert_eq!(text(&good), Vec::<String>::new());
        let row = PriorityLevelConfigurations::row(&good, Timestamp::UNIX_EPOCH);
        assert_eq!(
            row[1..6],
            [json!("Limited"), json!(30), json!(64), json!(8), json!(50)]
        );
        assert_eq!(
            text(&queued(json!({"queues": 4}))),
            [
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 8: should not be greater than queues (4)"
            ]
        );
        assert_eq!(
            text(&queued(json!({"queues": 1024}))),
            [
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 8: required entropy bits of deckSize 1024 \
                 and handSize 8 should not be greater than 60"
            ]
        );
        assert_eq!(
            text(&level("a", &json!({"type": "Exempt"}))),
            [
                "spec.type: Invalid value: \"Exempt\": must be 'Exempt' if and only if `name` is 'exempt'"
            ]
        );
    }
}
