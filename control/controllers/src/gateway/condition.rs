//! Gateway API status conditions.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::GATEWAY_CONTROLLER;

/// Why something is not served.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }

    /// Prefixes the message with the field path.
    pub(super) fn at(self, field: impl std::fmt::Display) -> Self {
        Self::new(self.reason, format!("{field}: {}", self.message))
    }
}

/// Builds one list of conditions.
#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    /// The object that currently has the list.
    pub(super) previous: &'a Value,
    pub(super) generation: Option<i64>,
    pub(super) now: Timestamp,
}

impl Conditions<'_> {
    /// A condition that is true, with its type as the reason, unless there is a problem.
    pub(super) fn unless(&self, kind: &str, problem: Option<&Problem>) -> Value {
        match problem {
            Some(problem) => self.with(kind, false, problem.reason, &problem.message),
            None => self.with(kind, true, kind, ""),
        }
    }

    pub(super) fn with(&self, kind: &str, holds: bool, reason: &str, message: &str) -> Value {
        let status = if holds { "True" } else { "False" };
        let same = items(&self.previous["conditions"])
            .find(|it| it["type"] == kind && it["status"] == status);
        let since = same.map_or_else(
            || json!(self.now.to_string()),
            |it| it["lastTransitionTime"].clone(),
        );
        let message: String = message.chars().take(1_024).collect();
        json!({"type": kind, "status": status, "reason": reason, "message": message,
            "observedGeneration": self.generation, "lastTransitionTime": since})
    }

    /// These conditions, plus those of other types that other controllers set.
    pub(super) fn list(&self, mut own: Vec<Value>) -> Vec<Value> {
        let is_other = |it: &&Value| own.iter().all(|one| one["type"] != it["type"]);
        let others: Vec<Value> = items(&self.previous["conditions"])
            .filter(is_other)
            .cloned()
            .collect();
        own.extend(others);
        own
    }
}

/// The items of a list that may be missing.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The condition of a type, in an object that has a list of them.
pub(super) fn find<'a>(holder: &'a Value, kind: &str) -> &'a Value {
    items(&holder["conditions"])
        .find(|one| one["type"] == kind)
        .unwrap_or(&Value::Null)
}

pub(super) fn holds(holder: &Value, kind: &str) -> bool {
    find(holder, kind)["status"] == "True"
}

/// Whether an entry of `parents` or `ancestors` is this controller's.
pub(super) fn is_own(entry: &Value) -> bool {
    entry["controllerName"] == GATEWAY_CONTROLLER
}

/// The status with these own entries in its list `field`, unless it is up to date. Other
/// controllers also have entries, and may order them differently.
pub(super) fn with_entries(
    status: &Value,
    field: &str,
    mut own: Vec<Value>,
    entries_max: usize,
) -> Option<Value> {
    let (previous, others): (Vec<Value>, Vec<Value>) =
        items(&status[field]).cloned().partition(is_own);
    own.truncate(entries_max.saturating_sub(others.len()));
    (previous != own).then(|| json!({field: ([others, own].concat())}))
}
