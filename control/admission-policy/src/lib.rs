//! Admission policies, and how webhooks and policies match requests, as pure functions.
//!
//! A [`Request`] describes a write. A [`Matcher`] says whether the rules and selectors of a webhook
//! or a policy match it, and [`Conditions`] evaluate match conditions, which are expressions in
//! CEL.
//!
//! A [`Set`] has all validating or all mutating policies with their bindings. [`select`] finds
//! those that apply to a request, and [`validate`] and [`mutate`] evaluate them.
//! [`check_validating`] and the like check the expressions of new policies, and [`type_warnings`]
//! compares them with the schemas of the resources that they match.
//!
//! Invariant: each evaluation ends within upstream's cost limits.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod check;
mod cluster;
mod conditions;
mod definition;
mod matching;
mod mutate;
mod request;
mod select;
mod set;
mod validate;

pub use check::{check_conditions, check_mutating, check_validating, compile, type_warnings};
pub use cluster::Cluster;
pub use conditions::Conditions;
pub use definition::{Binding, MutatingPolicy, Policy, ValidatingPolicy};
pub use matching::{Labels, Matcher};
pub use mutate::{Reinvocation, mutate};
pub use request::{Document, Input, Request, Version};
pub use select::{Selected, select};
pub use set::{Bound, Set};
pub use skep_cel::{Access, AccessTarget, Authorizer, Decision, Schema};
pub use validate::{Refusal, Verdict, validate};

#[cfg(test)]
mod tests;
