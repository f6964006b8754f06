//! The difference between two versions of a long list of backends (ADR 357).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::{Backend, ServiceSpec, Tiers};

/// A shorter list costs about as much as one full slice, and is always computed and written whole.
pub(crate) const EDITED_BACKENDS_MIN: usize = 128;

/// Two versions of a long list that is not hashed, which differ only in some backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The spec before.
    pub former: Arc<ServiceSpec>,
    /// The spec of a [`crate::Change::Set`].
    pub next: Arc<ServiceSpec>,
    /// The backends to take out of `former`, sorted. One that changes, if only in its [`Tiers`], is
    /// also in `added`.
    pub removed: Vec<Backend>,
    /// The backends to put in afterwards, sorted.
    pub added: Vec<Backend>,
}

impl Edit {
    /// The edit that changes nothing. `None` if the spec is always written whole.
    pub fn unchanged(spec: &Arc<ServiceSpec>) -> Option<Self> {
        let edit = Self {
            former: Arc::clone(spec),
            next: Arc::clone(spec),
            removed: Vec::new(),
            added: Vec::new(),
        };
        (edit.is_long() && !spec.options.algorithm.is_hashed()).then_some(edit)
    }

    /// Replaces some backends of a port that has endpoints before and after.
    pub(crate) fn new(
        former: &Arc<ServiceSpec>,
        changed: [Vec<Backend>; 2],
        tiers: Option<Arc<Tiers>>,
    ) -> Self {
        let backends = splice(&former.backends, &changed);
        let name = former.name.clone();
        let frontends = former.frontends.clone();
        let sources = former.sources.clone();
        let [removed, added] = changed;
        // The port has endpoints, so an empty list means that its traffic policy allows none.
        let remote_only = backends.is_empty();
        let next = ServiceSpec {
            name,
            frontends,
            backends,
            remote_only,
            sources,
            tiers,
            ..**former
        };
        Self {
            former: Arc::clone(former),
            next: Arc::new(next),
            removed,
            added,
        }
    }

    pub(crate) fn is_long(&self) -> bool {
        self.former.backends.len().min(self.next.backends.len()) >= EDITED_BACKENDS_MIN
    }

    /// The addresses and ports that change.
    pub(crate) fn ends(&self) -> impl Iterator<Item = SocketAddr> {
        self.removed.iter().chain(&self.added).map(Backend::end)
    }
}

/// The items that only the first set has, and those that only the second has.
pub(crate) fn differences<T: Copy + Ord>([before, after]: &[BTreeSet<T>; 2]) -> [Vec<T>; 2] {
    [
        before.difference(after).copied().collect(),
        after.difference(before).copied().collect(),
    ]
}

/// A sorted list without some items and with others. The rest is copied without comparisons.
pub(crate) fn splice<T: Copy + Ord>(mut rest: &[T], [removed, added]: &[Vec<T>; 2]) -> Vec<T> {
    let mut steps = Vec::from_iter(
        removed
            .iter()
            .map(|item| (item, false))
            .chain(added.iter().map(|item| (item, true))),
    );
    // For equal items, the removal sorts before the addition.
    steps.sort_unstable();
    let mut all = Vec::with_capacity((rest.len() + added.len()).saturating_sub(removed.len()));
    for (item, is_added) in steps {
        let (lower, higher) = rest.split_at(rest.partition_point(|other| other < item));
        all.extend_from_slice(lower);
        all.extend(is_added.then_some(*item));
        rest = higher.strip_prefix(&[*item]).unwrap_or(higher);
    }
    all.extend_from_slice(rest);
    all
}
