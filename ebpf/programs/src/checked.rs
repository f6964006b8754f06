//! Global functions: the verifier checks each once, independently. Other functions are checked
//! again at every call. Global functions are exported, and take the context, numbers and pointers
//! that may be null.
//!
//! The verifier requires their return type to be an integer or an enum without fields, so a
//! `Result` is flattened into a `*Code` enum. A global function counts its own drops, except those
//! of malformed packets.

use skep_logic::Malformed;

use crate::TcVerdict;

/// A `Result<TcVerdict, Malformed>` as the result of a global function.
#[repr(i32)]
pub(crate) enum TcCode {
    Malformed = -2,
    Next = TcVerdict::Next as i32,
    Drop = TcVerdict::Drop as i32,
    Redirect = TcVerdict::Redirect as i32,
}

impl TcCode {
    #[inline(always)]
    pub(crate) fn encode(result: Result<TcVerdict, Malformed>) -> Self {
        match result {
            Err(Malformed) => Self::Malformed,
            Ok(TcVerdict::Next) => Self::Next,
            Ok(TcVerdict::Drop) => Self::Drop,
            Ok(TcVerdict::Redirect) => Self::Redirect,
        }
    }

    #[inline(always)]
    pub(crate) fn decode(self) -> Result<TcVerdict, Malformed> {
        match self {
            Self::Malformed => Err(Malformed),
            Self::Next => Ok(TcVerdict::Next),
            Self::Drop => Ok(TcVerdict::Drop),
            Self::Redirect => Ok(TcVerdict::Redirect),
        }
    }
}

/// A `Result<bool, Malformed>` as the result of a global function.
#[repr(u32)]
pub(crate) enum BoolCode {
    False,
    True,
    Malformed,
}

impl BoolCode {
    #[inline(always)]
    pub(crate) fn encode(result: Result<bool, Malformed>) -> Self {
        match result {
            Ok(false) => Self::False,
            Ok(true) => Self::True,
            Err(Malformed) => Self::Malformed,
        }
    }

    #[inline(always)]
    pub(crate) fn decode(self) -> Result<bool, Malformed> {
        match self {
            Self::False => Ok(false),
            Self::True => Ok(true),
            Self::Malformed => Err(Malformed),
        }
    }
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
