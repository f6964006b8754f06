//! The conditions of exports, imports and links.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};

const MESSAGE_LEN_MAX: usize = 1_024;

/// A condition without its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) kind: &'static str,
    pub(super) holds: bool,
    pub(super) reason: String,
    pub(super) message: String,
}

impl Verdict {
    pub(super) fn new(kind: &'static str, holds: bool, reason: &str, message: &str) -> Self {
        Self {
            kind,
            holds,
            reason: reason.to_owned(),
            message: shortened(message),
        }
    }

    /// Replaces the condition of its type. The time stays if the status does.
    pub(super) fn set(&self, conditions: &mut Vec<Condition>, of: &ObjectMeta, now: Timestamp) {
        let status = if self.holds { "True" } else { "False" };
        let at = conditions.iter().position(|it| it.type_ == self.kind);
        let same = at
            .map(|at| &conditions[at])
            .filter(|it| it.status == status);
        let condition = Condition {
            type_: self.kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason.clone(),
            message: self.message.clone(),
            observed_generation: of.generation,
            last_transition_time: same.map_or(Time(now), |it| it.last_transition_time.clone()),
        };
        match at {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    }
}

/// A message may quote a linked cluster's text.
pub(super) fn shortened(message: &str) -> String {
    let printable = message.chars().filter(|it| !it.is_control());
    printable.take(MESSAGE_LEN_MAX).collect()
}
