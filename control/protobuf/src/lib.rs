//! Converts objects between JSON and Kubernetes' protobuf form.
//!
//! Clients with compiled types send and ask for bodies of the type
//! `application/vnd.kubernetes.protobuf`: four magic bytes, then a `runtime.Unknown` with the
//! object's type and message. [`decode`] returns the JSON that the same client would have sent, and
//! [`encode`] makes its body from JSON, so that all other code knows only this form.
//!
//! The table `fields.tsv` describes the messages of all built-in kinds in the stable groups.
//! `./x tables` writes it from Kubernetes' Go types. The line of a message has its name, and `kind`
//! if it can be a body, or `union` if JSON has the value of the one field that is set. A line for
//! each field follows: JSON name, number, shape, type, and possibly a flag. The shape is `one`,
//! `list`, `map`, `lists` for a map of lists, `items` for a list in a message of its own, or
//! `inline` for a message whose fields are in the parent. `omitzero` means that JSON leaves out a
//! zero. These fields are plain values with `omitempty` in Go, and are always in the message.
//! Pointers are in the message only if they are set, and keep their zero. `null` and `zero` mean
//! that JSON always has the field, and say with which value if it is not set. [`marshal`] follows
//! these flags.
//!
//! Invariants: no input causes a panic. The depth of messages is limited. Unknown fields are
//! skipped, as the format requires.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod decode;
mod encode;
mod envelope;
mod error;
mod fields;
mod marshal;
mod place;
mod scalar;
mod table;

pub use envelope::{Kind, MEDIA_TYPE, decode, encode, event, head};
pub use error::{DecodeError, Malformed};
pub use marshal::marshal;
pub use place::Place;
