//! Rules in schemas (`x-kubernetes-validations`): checks them in definitions, and evaluates them
//! for objects.

use std::collections::BTreeMap;

use serde_json::Value;
use skep_cel::{
    Activation, Budget, Failure, Outcome, Program, ResultValue, multiplies_by, occurrences_max,
};
use skep_registry::{Errors, FieldError, FieldErrorKind, Path};
use skep_schema::{Additional, Structural};

use crate::object::CustomObject;
use crate::validate::{OldItems, join};

/// The estimated cost of one CEL rule of a schema. A definition with a more expensive rule is
/// refused.
#[doc(alias = "limit")]
const RULE_COST_MAX: u64 = 10_000_000;
/// The estimated cost of all CEL rules of a schema. A definition that exceeds it is refused.
#[doc(alias = "limit")]
const SCHEMA_COST_MAX: u64 = 100_000_000;

/// The supported reasons of a rule.
pub(crate) const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// The parsed rules of a schema and of those inside it.
pub(crate) struct Rules {
    own: Vec<Rule>,
    properties: BTreeMap<String, Rules>,
    /// The rules of `additionalProperties`.
    values: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
}

struct Rule {
    text: String,
    /// The parsed rule, or its parse error.
    program: Result<Program, String>,
    message: String,
    message_expression: Option<Result<Program, String>>,
    reason: FieldErrorKind,
    field_path: String,
    optional_old: Option<bool>,
    uses_old: bool,
}

impl Rules {
    pub(crate) fn read(schema: &Structural) -> Self {
        Self {
            own: schema.rules.iter().map(Rule::read).collect(),
            properties: schema
                .properties
                .iter()
                .map(|(key, child)| (key.clone(), Self::read(child)))
                .collect(),
            values: match &schema.additional {
                Some(Additional::Fit(child)) => Some(Box::new(Self::read(child))),
                _ => None,
            },
            items: schema.items.as_deref().map(Self::read).map(Box::new),
        }
    }
}

impl Rule {
    fn read(rule: &Value) -> Self {
        let text = |key: &str| rule.get(key).and_then(Value::as_str).unwrap_or_default();
        let expression = text("messageExpression").trim();
        let program = Program::read(text("rule"));
        Self {
            text: text("rule").to_owned(),
            uses_old: program
                .as_ref()
                .is_ok_and(|program| program.names("oldSelf")),
            program,
            message: text("message").to_owned(),
            message_expression: (!expression.is_empty()).then(|| Program::read(expression)),
            reason: match text("reason") {
                "FieldValueRequired" => FieldErrorKind::Required,
                "FieldValueForbidden" => FieldErrorKind::Forbidden,
                "FieldValueDuplicate" => FieldErrorKind::Duplicate,
                _ => FieldErrorKind::Invalid,
            },
            field_path: text("fieldPath").to_owned(),
            optional_old: rule.get("optionalOldSelf").and_then(Value::as_bool),
        }
    }

    fn failure_message(&self) -> String {
        match self.message.trim() {
            "" => format!("failed rule: {}", self.text.trim()),
            message => message.to_owned(),
        }
    }

    /// The rule's name in error messages.
    fn label(&self) -> &str {
        match self.message.trim() {
            "" => self.text.trim(),
            message => message,
        }
    }
}

/// Whether the rule uses `oldSelf`.
pub(crate) fn uses_old_self(text: &str) -> bool {
    Program::read(text).is_ok_and(|program| program.names("oldSelf"))
}

/// Checks that the rules of a schema can be parsed, use existing fields, and are not too expensive.
pub(crate) fn check_schema(errors: &mut Errors, path: &Path<'_>, schema: &Structural) {
    let mut total = 0_u64;
    check_rules(errors, path, schema, true, Some(1), &mut total);
    if total > SCHEMA_COST_MAX {
        let detail = too_expensive(
            "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema",
            total,
            SCHEMA_COST_MAX,
        );
        errors.forbidden(path, &detail);
    }
}

/// `times` is the maximum cardinality of the schema's values in one object, or `None` if unbounded.
fn check_rules(
    errors: &mut Errors,
    path: &Path<'_>,
    schema: &Structural,
    root: bool,
    times: Option<u64>,
    total: &mut u64,
) {
    let list = path.child("x-kubernetes-validations");
    for (i, rule) in schema.rules.iter().map(Rule::read).enumerate() {
        let at = list.index(i);
        let value = || Value::from(rule.text.as_str());
        let check = |program: &Program| {
            program.check(
                schema,
                root || schema.embedded,
                rule.optional_old == Some(true),
            )
        };
        let checked = rule.program.as_ref().map_err(Clone::clone).and_then(check);
        if !rule.text.trim().is_empty() {
            match checked {
                Err(why) => errors.invalid(
                    &at.child("rule"),
                    value(),
                    &format!("compilation failed: {why}"),
                ),
                Ok(checked) if checked.kind != "bool" => {
                    errors.invalid(
                        &at.child("rule"),
                        value(),
                        "cel expression must evaluate to a bool",
                    );
                }
                Ok(checked) => {
                    let cost = checked
                        .cost
                        .saturating_mul(times.unwrap_or_else(|| occurrences_max(schema)));
                    *total = total.saturating_add(cost);
                    if cost > RULE_COST_MAX {
                        let detail = too_expensive("estimated rule cost", cost, RULE_COST_MAX);
                        errors.forbidden(&at.child("rule"), &detail);
                    }
                }
            }
        }
        if let Some(program) = &rule.message_expression {
            let at = at.child("messageExpression");
            match program.as_ref().map_err(Clone::clone).and_then(check) {
                Err(why) => errors.invalid(
                    &at,
                    value(),
                    &format!("messageExpression compilation failed: {why}"),
                ),
                Ok(checked) if checked.kind != "string" => {
                    errors.invalid(&at, value(), "messageExpression must evaluate to a string");
                }
                Ok(_) => {}
            }
        }
        if let (false, Some(optional)) = (rule.uses_old, rule.optional_old) {
            let detail = "may not be set if oldSelf is not used in rule";
            errors.invalid(&at.child("optionalOldSelf"), optional, detail);
        }
    }
    let properties = path.child("properties");
    for (key, child) in &schema.properties {
        check_rules(errors, &properties.key(key), child, false, times, total);
    }
    let many = times
        .zip(multiplies_by(schema))
        .map(|(times, many)| times.saturating_mul(many));
    if let Some(items) = &schema.items {
        check_rules(errors, &path.child("items"), items, false, many, total);
    }
    if let Some(Additional::Fit(child)) = &schema.additional {
        check_rules(
            errors,
            &path.child("additionalProperties"),
            child,
            false,
            many,
            total,
        );
    }
}

/// Upstream's message for an estimate that exceeds the limit.
fn too_expensive(what: &str, cost: u64, limit: u64) -> String {
    // The factor is for the message only.
    let times = cost as f64 / limit as f64;
    let factor = match times {
        times if times > 100.0 => "more than 100x".to_owned(),
        times if times < 1.5 => format!("{times:.6}x"),
        times => format!("{times:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}

/// The object as rules see it, with only the names in its metadata.
pub(crate) fn with_meta(value: &Value, object: &CustomObject) -> Value {
    let mut whole = value.clone();
    if let Some(fields) = whole.as_object_mut() {
        let mut meta = serde_json::Map::new();
        for (key, text) in [
            ("name", &object.meta.name),
            ("generateName", &object.meta.generate_name),
        ] {
            if let Some(text) = text {
                meta.insert(key.to_owned(), Value::from(text.as_str()));
            }
        }
        fields.insert(
            "apiVersion".to_owned(),
            Value::from(object.types.api_version.as_str()),
        );
        fields.insert("kind".to_owned(), Value::from(object.types.kind.as_str()));
        fields.insert("metadata".to_owned(), Value::Object(meta));
    }
    whole
}

/// Evaluates the rules for an object, which replaces `old` in an update.
pub(crate) fn validate(
    new: &Value,
    old: Option<&Value>,
    rules: &Rules,
    schema: &Structural,
) -> Vec<FieldError> {
    let mut walk = Walk {
        found: Errors::new(),
        budget: Budget::of_request(),
        spent: false,
    };
    walk.node(new, old, rules, schema, "", Unchanged::No);
    walk.found.into_vec()
}

/// Whether the value, or one of its ancestors, is unchanged.
#[derive(Clone, Copy, PartialEq)]
enum Unchanged {
    No,
    Yes,
}

struct Walk {
    found: Errors,
    budget: Budget,
    /// Whether an error has reported that the budget is exhausted.
    spent: bool,
}

impl Walk {
    #[allow(clippy::too_many_arguments)]
    fn node(
        &mut self,
        value: &Value,
        old: Option<&Value>,
        rules: &Rules,
        schema: &Structural,
        path: &str,
        above: Unchanged,
    ) {
        if value.is_null() || self.spent || self.found.is_full() {
            return;
        }
        let same = if old == Some(value) {
            Unchanged::Yes
        } else {
            above
        };
        for rule in &rules.own {
            self.rule(
                rule,
                value,
                old.filter(|old| !old.is_null()),
                schema,
                path,
                same,
            );
            if self.spent || self.found.is_full() {
                return;
            }
        }
        match value {
            Value::Object(fields) => {
                for (key, child) in fields {
                    let child_rules = rules.properties.get(key).or(rules.values.as_deref());
                    let (Some(child_rules), Some(child_schema)) =
                        (child_rules, schema.child(key).0)
                    else {
                        continue;
                    };
                    let place = match schema.properties.contains_key(key) {
                        true => join(path, key),
                        false => skep_json::cut_path(format!("{path}[{key}]")),
                    };
                    let atomic = schema.map_type.as_deref() == Some("atomic");
                    let before = old.and_then(|old| old.get(key)).filter(|_| !atomic);
                    self.node(child, before, child_rules, child_schema, &place, same);
                }
            }
            Value::Array(items) => {
                let (Some(item_rules), Some(item_schema)) = (&rules.items, &schema.items) else {
                    return;
                };
                let old = OldItems::new(old, schema);
                for (i, item) in items.iter().enumerate() {
                    let before = old.correlated(item);
                    let place = format!("{path}[{i}]");
                    self.node(item, before, item_rules, item_schema, &place, same);
                }
            }
            _ => {}
        }
    }

    #[allow(clippy::too_many_arguments)]
    fn rule(
        &mut self,
        rule: &Rule,
        value: &Value,
        old: Option<&Value>,
        schema: &Structural,
        path: &str,
        unchanged: Unchanged,
    ) {
        let optional = rule.optional_old == Some(true);
        if rule.text.trim().is_empty() || (rule.uses_old && old.is_none() && !optional) {
            return;
        }
        let field = if path.is_empty() { "<nil>" } else { path };
        let program = match &rule.program {
            Ok(program) => program,
            Err(why) => return self.invalid(field, schema, &format!("rule compile error: {why}")),
        };
        let activation = Activation {
            value,
            old,
            optional,
            schema,
        };
        let said = match program.run(&activation, &mut self.budget) {
            Outcome::Value(ResultValue::Bool(true)) => return,
            Outcome::Value(ResultValue::Bool(false)) => None,
            Outcome::Value(_) => Some("expected bool result evaluating rule".to_owned()),
            Outcome::Spent => {
                self.spent = true;
                let detail = "validation failed due to running out of cost budget, no further validation rules will \
                              be run";
                return self.invalid(field, schema, detail);
            }
            Outcome::Failed(why @ Failure::NoOverload) => Some(format!(
                "'{why}': call arguments did not match a supported operator, function or macro signature for rule: {}",
                rule.label()
            )),
            Outcome::Failed(why) => Some(format!("{why} evaluating rule: {}", rule.label())),
        };
        if let Some(detail) = said {
            return self.invalid(field, schema, &detail);
        }
        if !rule.uses_old && unchanged == Unchanged::Yes {
            return;
        }
        let message = rule.message_expression.as_ref().and_then(|expression| {
            let Ok(program) = expression else { return None };
            match program.run(&activation, &mut self.budget) {
                Outcome::Value(ResultValue::Text(text)) => {
                    let text = text.trim();
                    (!text.is_empty() && !text.contains(['\n', '\r']) && text.len() <= 5 * 1024)
                        .then(|| text.to_owned())
                }
                _ => None,
            }
        });
        let detail = message.unwrap_or_else(|| rule.failure_message());
        let place = match rule.field_path.as_str() {
            "" => field.to_owned(),
            below => join(path, below.trim_start_matches('.')),
        };
        let shown = if value.is_object() || value.is_array() {
            String::new()
        } else {
            format!(": {value}")
        };
        let message = match rule.reason {
            FieldErrorKind::Required => format!("Required value: {detail}"),
            FieldErrorKind::Forbidden => format!("Forbidden: {detail}"),
            FieldErrorKind::Duplicate => format!("Duplicate value{shown}: {detail}"),
            _ => format!("Invalid value{shown}: {detail}"),
        };
        self.found.add(FieldError {
            kind: rule.reason,
            field: place,
            message,
        });
    }

    fn invalid(&mut self, field: &str, schema: &Structural, detail: &str) {
        let message = format!("Invalid value: \"{}\": {detail}", schema.kind);
        self.found.add(FieldError {
            kind: FieldErrorKind::Invalid,
            field: field.to_owned(),
            message,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_factors_are_not_spelled_out() {
        assert!(
            too_expensive("estimated rule cost", RULE_COST_MAX * 200, RULE_COST_MAX)
                .contains("more than 100x")
        );
    }
}
