//! Admission decisions, as pure functions over typed objects.
//!
//! The API server's admission plugins call these functions, and so does the quota controller.
//! [`podsecurity`] implements the Pod Security Standards, [`limits`] LimitRanges, [`quota`]
//! ResourceQuotas, and [`resize`] the bounds of in-place resizes.
//!
//! Invariants: nothing here reads a clock or a cache. No function panics on input.

#![forbid(unsafe_code)]

mod amounts;
pub mod limits;
pub mod podsecurity;
pub mod quota;
pub mod resize;
mod resources;

pub use amounts::{Amount, Amounts};
