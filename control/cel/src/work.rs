//! Meters the work of CEL expressions and of schema validation.
//!
//! Upstream's cost model counts steps, but one step can copy, compare or print a value of any size.
//! So the functions that touch values charge this meter, and return early when it is exhausted.
//! Their results are then meaningless: the code that started the meter must check [`is_exhausted`]
//! before using them. The meter is thread-local; the metered code is synchronous.

use std::cell::Cell;

/// How much data one CEL expression can create, copy and compare, with the variables that it
/// evaluates. An expression that needs more fails like one that exceeds its cost limit.
#[doc(alias = "limit")]
pub(crate) const EXPRESSION_WORK_BYTES_MAX: usize = 128 << 20;

/// The charge for one value, in addition to the length of its text.
pub const VALUE_BYTES: usize = 48;

thread_local! {
    /// The remaining bytes. 0 means exhausted.
    static LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// Meters this thread until it is dropped. An outer meter is suspended meanwhile.
pub struct Meter {
    bytes_max: usize,
    outer: usize,
}

impl Meter {
    /// Starts with `bytes_max` left.
    #[must_use]
    pub fn start(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            outer: LEFT.replace(bytes_max),
        }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.bytes_max - LEFT.get()
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        LEFT.set(self.outer);
    }
}

/// Charges the current meter, if there is one. Returns whether the work may be done.
pub fn charge(bytes: usize) -> bool {
    let left = match LEFT.get() {
        usize::MAX => return true,
        left => left.saturating_sub(bytes),
    };
    LEFT.set(left);
    left > 0
}

pub(crate) fn left_bytes() -> usize {
    LEFT.get()
}

/// Whether the current meter has nothing left.
#[must_use]
pub fn is_exhausted() -> bool {
    LEFT.get() == 0
}
