//! Divides a table of a node among namespaces.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use crate::ObjectName;

/// Admits objects to a table that has a limit per namespace and one in total.
///
/// The smallest objects are admitted first, with ties broken by name. The result thus does not
/// depend on the order of the calls, and an object never displaces a smaller one.
#[derive(Debug)]
pub struct Quota {
    namespace_max: u64,
    sizes: HashMap<Arc<ObjectName>, u64>,
    namespaces: BTreeMap<String, Level>,
    /// The objects that their namespaces have admitted.
    total: Level,
    /// Whether a limit has ever been exceeded. Until then, the levels have sums but no claims.
    is_ordered: bool,
}

/// Why an object was not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    size: u64,
    limit: u64,
    scope: &'static str,
}

/// An object's size and name.
type Claim = (u64, Arc<ObjectName>);

/// Claims in ascending order. The longest prefix that fits is admitted.
#[derive(Debug)]
struct Level {
    limit: u64,
    used: u128,
    admitted: BTreeSet<Claim>,
    refused: BTreeSet<Claim>,
}

impl Quota {
    /// An empty table.
    pub fn new(namespace_max: u64, total_max: u64) -> Self {
        Self {
            namespace_max,
            sizes: HashMap::new(),
            namespaces: BTreeMap::new(),
            total: Level::new(total_max),
            is_ordered: false,
        }
    }

    /// Sets the size of an object; 0 removes it. Returns the other objects that may have been
    /// admitted or displaced.
    pub fn set(&mut self, name: &ObjectName, size: u64) -> BTreeSet<Arc<ObjectName>> {
        let former = self.size(name);
        // Sums are enough until a limit is exceeded, which most clusters never do.
        if former == size || (!self.is_ordered && self.set_within_limits(name, former, size)) {
            return BTreeSet::new();
        }

        self.ensure_ordered();
        let namespace = self
            .namespaces
            .entry(name.namespace.clone())
            .or_insert_with(|| Level::new(self.namespace_max));

        if let Some((name, former)) = self.sizes.remove_entry(name) {
            let claim = (former, name);
            namespace.remove(&claim);
            self.total.remove(&claim);
        }
        if size > 0 {
            let name = Arc::new(name.clone());
            self.sizes.insert(Arc::clone(&name), size);
            if namespace.insert((size, Arc::clone(&name))) {
                self.total.insert((size, name));
            }
        }

        // Only what a namespace admits competes for the total.
        let mut moved = namespace.balance();
        for claim in &moved {
            if namespace.admitted.contains(claim) {
                self.total.insert(claim.clone());
            } else {
                self.total.remove(claim);
            }
        }
        if namespace.admitted.is_empty() && namespace.refused.is_empty() {
            self.namespaces.remove(&name.namespace);
        }

        moved.extend(self.total.balance());
        moved
            .into_iter()
            .map(|(_, other)| other)
            .filter(|other| **other != *name)
            .collect()
    }

    /// The size of an object, whether it is admitted or not.
    pub(crate) fn size(&self, name: &ObjectName) -> u64 {
        self.sizes.get(name).copied().unwrap_or(0)
    }

    /// `None` if the object is admitted, or needs no entries.
    pub fn refusal(&self, name: &ObjectName) -> Option<Refusal> {
        if !self.is_ordered {
            return None;
        }
        let (name, &size) = self.sizes.get_key_value(name)?;
        let claim = (size, Arc::clone(name));
        let levels = [
            (self.namespaces.get(&name.namespace)?, "the namespace"),
            (&self.total, "all namespaces"),
        ];
        let (level, scope) = levels
            .into_iter()
            .find(|(level, _)| level.refused.contains(&claim))?;
        Some(Refusal {
            size,
            limit: level.limit,
            scope,
        })
    }

    /// Sets a size while all objects are admitted. Returns `false` if it does not fit.
    fn set_within_limits(&mut self, name: &ObjectName, former: u64, size: u64) -> bool {
        let namespace = self
            .namespaces
            .entry(name.namespace.clone())
            .or_insert_with(|| Level::new(self.namespace_max));
        let [own, all] = [namespace.used, self.total.used]
            .map(|used| used + u128::from(size) - u128::from(former));
        if own > u128::from(namespace.limit) || all > u128::from(self.total.limit) {
            return false;
        }

        namespace.used = own;
        self.total.used = all;
        if own == 0 {
            self.namespaces.remove(&name.namespace);
        }
        if size > 0 {
            self.sizes.insert(Arc::new(name.clone()), size);
        } else {
            self.sizes.remove(name);
        }
        true
    }

    fn ensure_ordered(&mut self) {
        if std::mem::replace(&mut self.is_ordered, true) {
            return;
        }

        // No limit has been exceeded so far, so every object is admitted.
        self.total.admitted = self
            .sizes
            .iter()
            .map(|(name, size)| (*size, Arc::clone(name)))
            .collect();
        for claim in &self.total.admitted {
            if let Some(namespace) = self.namespaces.get_mut(&claim.1.namespace) {
                namespace.admitted.insert(claim.clone());
            }
        }
    }
}

impl Level {
    fn new(limit: u64) -> Self {
        Self {
            limit,
            used: 0,
            admitted: BTreeSet::new(),
            refused: BTreeSet::new(),
        }
    }

    /// Returns whether the claim is admitted until the next [`Level::balance`].
    fn insert(&mut self, claim: Claim) -> bool {
        // The admitted claims must stay a prefix of the order.
        if self.refused.first().is_some_and(|first| *first < claim) {
            self.refused.insert(claim);
            return false;
        }
        self.used += u128::from(claim.0);
        self.admitted.insert(claim)
    }

    fn remove(&mut self, claim: &Claim) {
        if self.admitted.remove(claim) {
            self.used -= u128::from(claim.0);
        }
        self.refused.remove(claim);
    }

    /// Moves the boundary to where the claims fit. Returns the claims that changed sides.
    fn balance(&mut self) -> Vec<Claim> {
        let limit = u128::from(self.limit);
        let mut moved = Vec::new();
        while self.used > limit
            && let Some(last) = self.admitted.pop_last()
        {
            self.used -= u128::from(last.0);
            self.refused.insert(last.clone());
            moved.push(last);
        }
        while self
            .refused
            .first()
            .is_some_and(|first| self.used + u128::from(first.0) <= limit)
            && let Some(first) = self.refused.pop_first()
        {
            self.used += u128::from(first.0);
            self.admitted.insert(first.clone());
            moved.push(first);
        }
        moved
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { size, limit, scope } = self;
        write!(
            f,
            "at least {size} entries are needed, and the limit for {scope} is {limit} in total"
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The admitted objects, computed from scratch.
    fn admitted(sizes: &BTreeMap<ObjectName, u64>) -> BTreeSet<ObjectName> {
        let mut sorted: Vec<_> = sizes.iter().map(|(name, size)| (*size, name)).collect();
        sorted.sort_unstable();
        let mut by_namespace = BTreeMap::new();
        let mut total = 0;
        sorted.retain(|(size, name)| {
            let used: &mut u64 = by_namespace.entry(&name.namespace).or_default();
            *used += size;
            *used <= 10 && {
                total += size;
                total <= 16
            }
        });
        sorted.into_iter().map(|(_, name)| name.clone()).collect()
    }

    proptest! {
        #[test]
        fn the_smallest_objects_are_admitted_in_any_order(
            changes in prop::collection::vec((0..3_u8, 0..5_u8, 0..12_u64), 1..60),
        ) {
            let mut quota = Quota::new(10, 16);
            let mut sizes = BTreeMap::new();
            for (namespace, name, size) in changes {
                let name = ObjectName::new(namespace.to_string(), name.to_string());
                let before = admitted(&sizes);
                sizes.insert(name.clone(), size);
                let moved = quota.set(&name, size);
                let after = admitted(&sizes);
                let served: BTreeSet<_> = sizes.keys().filter(|name| quota.refusal(name).is_none()).cloned().collect();
                prop_assert_eq!(&served, &after);
                prop_assert!(before.symmetric_difference(&after).all(|other| *other == name || moved.contains(other)));
            }
            sizes.keys().for_each(|name| drop(quota.set(name, 0)));
            prop_assert!(quota.namespaces.is_empty() && quota.sizes.is_empty() && quota.total.used == 0);
        }
    }
}
