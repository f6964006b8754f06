//! What each owner holds of a [`Budget`].

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

use crate::rule::Budget;

/// The amounts that owners of type `K` hold. An owner that holds nothing takes no memory.
#[derive(Debug)]
pub struct Ledger<K> {
    budget: Budget,
    used: u64,
    owners: HashMap<K, u64>,
}

impl<K: Eq + Hash> Ledger<K> {
    /// A ledger in which nobody holds anything.
    #[must_use]
    pub fn new(budget: Budget) -> Self {
        Self {
            budget,
            used: 0,
            owners: HashMap::new(),
        }
    }

    /// The amount that all owners hold together.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// Whether an owner would stay within its share with `amount` more.
    #[must_use]
    pub fn has_room<Q>(&self, owner: &Q, amount: u64) -> bool
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        let own = self.owners.get(owner).copied().unwrap_or(0);
        own.saturating_add(amount) <= self.budget.share(self.used - own)
    }

    /// Charges an owner, if it has room. Returns whether it was charged.
    #[must_use]
    pub fn take(&mut self, owner: K, amount: u64) -> bool {
        let has_room = self.has_room(&owner, amount);
        if has_room && amount > 0 {
            *self.owners.entry(owner).or_default() += amount;
            self.used += amount;
        }
        has_room
    }

    /// Returns an amount that an owner has taken.
    pub fn release<Q>(&mut self, owner: &Q, amount: u64)
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        let Some(own) = self.owners.get_mut(owner) else {
            return;
        };
        let amount = amount.min(*own);
        *own -= amount;
        self.used -= amount;
        if *own == 0 {
            self.owners.remove(owner);
        }
    }
}
