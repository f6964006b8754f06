//! Server-side apply (KEP-555), like `sigs.k8s.io/structured-merge-diff`: field ownership, and
//! merging applied configurations.
//!
//! [`Managers`] is the entry type: the decoded `metadata.managedFields`.
//! [`Managers::apply_configuration`] merges a configuration, and [`Managers::update`] tracks every
//! other write. Both read JSON objects with the [`ObjectShape`](skep_schema::ObjectShape) of their
//! kind. All served versions of a kind are assumed to have the same fields.
//!
//! Invariants: No input causes a panic. Applying a configuration twice has the same result as once.
//! The merged object has all values of the configuration. Fields without an owner stay. Callers
//! pass the time.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod element;
mod fields;
mod last_applied;
mod managers;
mod merge;
mod set;
mod typed;

pub use element::{Element, ElementError, Scalar, path_text};
pub use fields::FieldsError;
pub use last_applied::LAST_APPLIED;
pub use managers::{
    ManagerId, Managers, ManagersError, Operation, Owned, is_reset, same_but_for_times,
};
pub use merge::{Conflict, Kind, Refusal, Writer, conflicts_text};
pub use set::Set;
pub use typed::{Changes, ValidationError, check, compare, created, errors_text, fields, overlay};

#[cfg(test)]
mod tests;
