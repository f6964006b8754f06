//! The table of all resources that tenants, nodes and clients share (ADR 406).
//!
//! Each row names the owner that is charged, and the [`Rule`] that keeps one owner from taking
//! everything. `./x docs` generates `docs/reference/shares.md` from [`ALL`].
//!
//! Invariants:
//! * only this crate can construct a [`Pool`], a [`Quota`] or a [`Budget`], so none exists outside
//!   the table;
//! * no [`Owner`] stands for unknown clients, or for the host;
//! * a source file with a fair queue or a quota has a row, and so has each map that programs fill.
//!   The crate's test checks this, and fills each row as one owner while another must be served.

#![forbid(unsafe_code)]

mod ledger;
mod rule;
mod table;

pub use ledger::Ledger;
pub use rule::{Budget, Custom, Owner, Pool, Queue, Quota, Rule, Share};
pub use table::*;

/// The annotation with the credentials that a stored object is charged to, separated by a comma.
/// Only the API server sets it.
pub const CHARGED_TO: &str = "skep.io/charged-to";
