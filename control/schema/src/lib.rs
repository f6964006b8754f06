//! The schemas of API types: for OpenAPI documents, patches and field ownership.
//!
//! [`Definitions`] collects OpenAPI schemas: those of built-in types, from the types and a table of
//! further facts, and those of custom resources. [`ObjectShape`] is the part of a schema that
//! merging needs: the fields, the keys of lists, and the values that are replaced as a whole.
//! [`Structural`] is the form that validation, defaults and CEL need.
//!
//! Invariants: no schema causes a panic. Shapes can be recursive, as JSON schemas are, so code that
//! walks a shape must walk a value along with it.

#![forbid(unsafe_code)]

#[deny(clippy::indexing_slicing, clippy::string_slice)]
mod default;
mod definitions;
mod facts;
mod gnostic;
mod inline;
mod read;
mod shape;
#[deny(clippy::indexing_slicing, clippy::string_slice)]
mod structural;
mod v2;
mod v3;

pub use default::{DEFAULTED_BYTES_MAX, defaults_fit, set_defaults};
pub use definitions::{Definitions, Gvk};
pub use gnostic::encode as encode_v2;
pub use inline::inline;
pub use shape::{Field, Key, ObjectShape, Patch, PatchStrategy, Shape, ShapeId, Shapes};
pub use structural::{Additional, Checks, Structural};
pub use v2::definitions as v2_definitions;
