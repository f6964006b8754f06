//! JSONPath in the dialect of kubectl, which differs from RFC 9535.
//!
//! [`JsonPath`] is one path, as in printer columns, selectable fields and `--sort-by`.
//! [`Template`] is the argument of `-o jsonpath=`.
//!
//! Invariant: the length of a path and the depth of a template are bounded.

#![forbid(unsafe_code)]

mod path;
mod template;

pub use path::JsonPath;
pub use template::Template;

/// A syntax error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A path is malformed or too long.
    #[error("{0:?} is not a valid JSONPath")]
    Path(String),
    /// The text around the paths is malformed.
    #[error("{0} in the template")]
    Template(&'static str),
}
