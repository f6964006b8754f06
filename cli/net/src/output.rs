//! Filters, merges, sorts and prints rows of any type.

pub(super) mod cell;
pub(super) mod filter;
pub(super) mod merge;
pub(super) mod printer;
pub(super) mod text;
