//! The results of a check.

use serde::Serialize;

use crate::Kind;
use crate::object::Meta;

/// The characters in a cause or a remedy of `skep net check`. The rest is cut off.
#[doc(alias = "limit")]
const FINDING_CHARS_MAX: usize = 600;

/// The reason for a Service that leads to pods which scale to zero, and cannot wake them.
pub(crate) const CANNOT_WAKE: &str = "ServiceCannotWake";

/// How bad a finding is. The worst sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The object, or a part of it, cannot work.
    Error,
    /// A likely mistake that the objects alone cannot prove, or one with a small effect.
    Warning,
    /// A state that may explain a failure, but is usually intended or temporary.
    Note,
}

/// One problem of one object. Its texts may contain any character.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// The object's kind.
    pub kind: Kind,
    /// The object's namespace; empty if it is cluster-scoped.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// A stable identifier in CamelCase.
    pub reason: &'static str,
    /// What is wrong.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

/// A finding without its object.
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    pub(crate) reason: &'static str,
    pub(crate) cause: String,
    remedy: String,
}

impl Finding {
    /// Whether to show it to a user who has not asked for notes. A usual setup in which some
    /// clients fail is a note that everybody should see.
    pub fn is_prominent(&self) -> bool {
        self.severity != Severity::Note || self.reason == CANNOT_WAKE
    }
}

impl Severity {
    pub(crate) fn of(self, reason: &'static str, cause: &str, remedy: &str) -> Problem {
        Problem {
            severity: self,
            reason,
            cause: cut(cause),
            remedy: cut(remedy),
        }
    }

    /// This severity, or a note if the state is expected.
    pub(crate) fn unless(self, is_expected: bool) -> Self {
        if is_expected { Self::Note } else { self }
    }
}

impl Problem {
    pub(crate) fn at(self, kind: Kind, meta: &Meta) -> Finding {
        let Self {
            severity,
            reason,
            cause,
            remedy,
        } = self;
        Finding {
            severity,
            kind,
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            reason,
            cause,
            remedy,
        }
    }
}

pub(crate) fn cut(text: &str) -> String {
    match text.char_indices().nth(FINDING_CHARS_MAX) {
        Some((at, _)) => format!("{}…", text.split_at(at).0),
        None => text.to_owned(),
    }
}

/// The first few items, and the number of others.
pub(crate) fn some_of<T: ToString>(mut items: impl Iterator<Item = T>) -> String {
    let first = Vec::from_iter(items.by_ref().take(4).map(|item| item.to_string())).join(", ");
    match items.count() {
        0 if first.is_empty() => "none".to_owned(),
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
