//! Kubernetes logic that several components must agree on. Upstream has most of it in
//! `k8s.io/apimachinery` and `k8s.io/component-helpers`; each module names its Go package.
//!
//! Invariant: no function panics on input.

#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod decoders;
pub mod duration;
pub mod nodeaffinity;
pub mod poddefaults;
mod quantity;
mod resource;
pub mod resourceclaim;
pub mod selector;
mod toleration;

pub use decoders::instantiate;
pub use quantity::{Quantity, QuantityError, canonical_quantity};
pub use resource::{Aggregate, aggregate_containers};
pub use toleration::tolerates;
