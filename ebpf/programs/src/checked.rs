//! Global functions: the verifier checks each once, independently. Other functions are checked
//! again at every call. Global functions are exported, return a number, and take the context,
//! numbers and pointers that may be null.

use skep_logic::Malformed;

/// Result of a global function: the packet is malformed. It is neither a tc verdict nor a count.
pub(crate) const MALFORMED: i32 = -2;

/// From the result of a global function.
#[inline(always)]
pub(crate) fn verdict(code: i32) -> Result<i32, Malformed> {
    if code == MALFORMED { Err(Malformed) } else { Ok(code) }
}

/// To the result of a global function.
#[inline(always)]
pub(crate) fn code(verdict: Result<i32, Malformed>) -> i32 {
    verdict.unwrap_or(MALFORMED)
}

/// As [`code`], without a value.
#[inline(always)]
pub(crate) fn done(result: Result<(), Malformed>) -> i32 {
    code(result.map(|()| 0))
}

/// As [`verdict`], without a value.
#[inline(always)]
pub(crate) fn is_done(code: i32) -> Result<(), Malformed> {
    verdict(code).map(|_| ())
}

/// Pointer arguments of a global function, as references. Returns `$otherwise` if one is null. The
/// verifier knows from the type how much memory a pointer has.
macro_rules! arguments {
    ($($name:ident),+ or $otherwise:expr) => {
        // SAFETY: the verifier has checked that the pointers are valid for their type during the
        // call.
        $(let Some($name) = (unsafe { $name.as_ref() }) else { return $otherwise };)+
    };
    (mut $($name:ident),+ or $otherwise:expr) => {
        // SAFETY: as above, and callers hold no other reference.
        $(let Some($name) = (unsafe { $name.as_mut() }) else { return $otherwise };)+
    };
}
pub(crate) use arguments;
