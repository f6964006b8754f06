//! Byte budgets for data that the kubelet builds from a pod's spec.

/// The bytes that may still be used.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    used: usize,
    /// The subject of the limit, such as `a container's environment`.
    what: &'static str,
}

/// A budget is exceeded. Events show the text after the name of a field.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("exceeds the limit of {limit} bytes for {what}")]
pub(crate) struct Exceeded {
    limit: usize,
    what: &'static str,
}

impl Budget {
    pub(crate) fn new(limit: usize, what: &'static str) -> Self {
        Self {
            limit,
            used: 0,
            what,
        }
    }

    /// Takes bytes before they are allocated.
    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), Exceeded> {
        let used = self
            .used
            .checked_add(bytes)
            .filter(|used| *used <= self.limit);
        self.used = used.ok_or(Exceeded {
            limit: self.limit,
            what: self.what,
        })?;
        Ok(())
    }

    pub(crate) fn used(&self) -> usize {
        self.used
    }
}
