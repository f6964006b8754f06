//! Role-based access control, as data and pure functions.
//!
//! [`Index`] is the entry type: roles, and bindings by subject. It decides on a request by the
//! bindings of the user and its groups only. [`missing_rules`] prevents privilege escalation:
//! nobody can grant rules that they do not have. [`cluster_roles`] and related functions return the
//! default roles and bindings.
//!
//! Invariants: nothing here reads a clock, a random source or a file. No function panics on input.

#![forbid(unsafe_code)]

mod action;
mod escalation;
mod index;
mod policy;
mod reconcile;
mod rule;

pub use action::Action;
pub use escalation::{TooComplex, compact, describe, missing_rules};
pub use index::{Binding, Denial, Grant, Index, RoleKey, RoleNotFound, Subject, UserInfo};
pub use policy::{cluster_role_bindings, cluster_roles, node_rules, role_bindings, roles};
pub use reconcile::{AnyBinding, Repair, repair_binding, repair_cluster_role, repair_role};
pub use rule::{aggregate, allows};
