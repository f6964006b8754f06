use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The only source of randomness in a simulation.
pub(crate) struct Random(Mutex<StdRng>);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(Mutex::new(StdRng::seed_from_u64(seed)))
    }

    pub(crate) fn between(&self, range: Range<u64>) -> u64 {
        self.0.lock().random_range(range)
    }

    pub(crate) fn chance(&self, percent: u64) -> bool {
        self.between(0..100) < percent
    }

    pub(crate) fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.between(range))
    }

    /// One of the items. `None` if there are none.
    pub(crate) fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        let len = items.len() as u64;
        if len == 0 {
            None
        } else {
            items
                .get(usize::try_from(self.between(0..len)).ok()?)
                .cloned()
        }
    }
}

/// Replaces the function of the C library, from which the standard library and tokio get the seeds
/// of their hash maps and of `select!`. They must be the same each time.
///
/// # Safety
/// As for `getrandom(2)`: `buffer` has room for `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, _flags: u32) -> isize {
    // SAFETY: the caller promises room for `len` bytes.
    unsafe { std::ptr::write_bytes(buffer, 0x5a, len) };
    len.cast_signed()
}
