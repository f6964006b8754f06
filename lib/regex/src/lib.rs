//! Regular expressions from objects and requests (ADR 330).
//!
//! [`Regex::new`] is the only constructor; clippy bans those of the `regex` crate. The syntax and
//! the matches are that crate's, but compiling and matching spend the steps of a [`Budget`].
//!
//! Invariants:
//! * the cost depends only on the pattern and the text, so all servers and nodes agree on it;
//! * a search that runs out of steps is an error, never a mismatch;
//! * a compiled expression has no cache, so its memory does not grow.

#![forbid(unsafe_code)]

mod budget;
mod compile;
mod cost;
mod search;
#[cfg(test)]
mod tests;

pub use budget::{Budget, Exhausted};
pub use compile::{Anchor, Error, Options, Regex, check};
pub use regex_syntax::escape;
pub use search::Groups;
