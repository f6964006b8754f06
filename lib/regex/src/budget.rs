//! The work that one object or request may cause.

/// A number of steps, each a few nanoseconds. After the first failure, all spending fails.
#[derive(Debug)]
pub struct Budget(Option<usize>);

/// A [`Budget`] has too few steps left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the budget for regular expressions is exhausted")]
pub struct Exhausted;

impl Budget {
    /// A budget of `steps`.
    #[must_use]
    pub fn new(steps: usize) -> Self {
        Self(Some(steps))
    }

    /// The remaining steps.
    #[must_use]
    pub fn left(&self) -> usize {
        self.0.unwrap_or(0)
    }

    /// Whether spending has failed.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.0.is_none()
    }

    /// Pays for work before it is done.
    ///
    /// # Errors
    /// Fewer than `steps` are left.
    pub fn spend(&mut self, steps: usize) -> Result<(), Exhausted> {
        self.0 = self.0.and_then(|left| left.checked_sub(steps));
        self.0.map(drop).ok_or(Exhausted)
    }

    pub(crate) fn exhaust(&mut self) -> Exhausted {
        self.0 = None;
        Exhausted
    }
}
