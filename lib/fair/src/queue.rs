//! Start-time fair queuing (Goyal, Vin and Cheng, 1996), for costs that are known only afterwards.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Charged when a turn begins, so that tenants alternate before any cost is known.
const TURN_COST: Duration = Duration::from_micros(1);

/// A queue that serves the tenant that has used the least time, and each tenant's items in order.
///
/// An idle tenant earns no credit. It is forgotten when the others have caught up with it, or have
/// nothing to do. Operations take amortized logarithmic time. The caller bounds the length.
#[derive(Debug)]
pub struct FairQueue<T> {
    tenants: HashMap<Arc<str>, Tenant<T>>,
    /// Tenants that may start an item or be forgotten, by time used and arrival.
    order: BTreeMap<(Duration, u64), Arc<str>>,
    /// Virtual time: what the last tenant served had used.
    clock: Duration,
    arrivals: u64,
    running_max: usize,
    len: usize,
}

#[derive(Debug)]
struct Tenant<T> {
    items: VecDeque<T>,
    running: usize,
    used: Duration,
    /// Key in [`FairQueue::order`].
    place: Option<(Duration, u64)>,
}

/// An item in progress, to be returned to [`FairQueue::finish`].
#[derive(Debug)]
#[must_use = "the tenant is busy until its turn is finished"]
pub struct Turn(Arc<str>);

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl<T> FairQueue<T> {
    /// A queue in which a tenant has at most `running_max` unfinished turns, and at least one.
    #[must_use]
    pub fn new(running_max: usize) -> Self {
        let tenants = HashMap::new();
        let order = BTreeMap::new();
        Self {
            tenants,
            order,
            clock: Duration::ZERO,
            arrivals: 0,
            running_max: running_max.max(1),
            len: 0,
        }
    }

    /// Number of waiting items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no item waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Number of a tenant's waiting items.
    #[must_use]
    pub fn len_of(&self, tenant: &str) -> usize {
        self.tenants
            .get(tenant)
            .map_or(0, |tenant| tenant.items.len())
    }

    /// Adds an item behind the tenant's others.
    pub fn push(&mut self, tenant: &str, item: T) {
        let name = self
            .tenants
            .get_key_value(tenant)
            .map_or_else(|| tenant.into(), |(name, _)| Arc::clone(name));
        let new = Tenant {
            items: VecDeque::new(),
            running: 0,
            used: self.clock,
            place: None,
        };
        let tenant = self.tenants.entry(Arc::clone(&name)).or_insert(new);
        tenant.items.push_back(item);
        self.len += 1;
        if tenant.place.is_none() {
            self.charge(name, Duration::ZERO);
        }
    }

    /// Takes the next item. `None` if only tenants at their limit of turns have items.
    pub fn pop(&mut self) -> Option<(Turn, T)> {
        loop {
            let ((used, _), name) = self.order.pop_first()?;
            let Some(tenant) = self.tenants.get_mut(&name) else {
                continue;
            };
            tenant.place = None;
            if let Some(item) = tenant.items.pop_front() {
                tenant.running += 1;
                self.len -= 1;
                self.clock = used;
                self.charge(Arc::clone(&name), TURN_COST);
                return Some((Turn(name), item));
            }
            if tenant.running == 0 {
                self.tenants.remove(&name);
            }
        }
    }

    /// Ends a turn, and charges its tenant the time that it took.
    pub fn finish(&mut self, turn: Turn, cost: Duration) {
        if let Some(tenant) = self.tenants.get_mut(&turn.0) {
            tenant.running = tenant.running.saturating_sub(1);
        }
        self.charge(turn.0, cost);
    }

    /// Adds to a tenant's time, and moves it to its place in the order.
    fn charge(&mut self, name: Arc<str>, cost: Duration) {
        let Some(tenant) = self.tenants.get_mut(&name) else {
            return;
        };
        if let Some(place) = tenant.place.take() {
            self.order.remove(&place);
        }
        tenant.used = tenant.used.saturating_add(cost).max(self.clock);
        if tenant.running < self.running_max {
            self.arrivals += 1;
            self.order
                .insert(*tenant.place.insert((tenant.used, self.arrivals)), name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is an item of the tenant with that name.
    fn push(queue: &mut FairQueue<char>, items: &str) {
        items
            .chars()
            .for_each(|item| queue.push(&item.to_string(), item));
    }

    /// Capital letters take 35 ms, others 10 ms.
    fn serve(queue: &mut FairQueue<char>, count: usize) -> String {
        let next = || {
            let (turn, item) = queue.pop()?;
            queue.finish(
                turn,
                Duration::from_millis(if item.is_uppercase() { 35 } else { 10 }),
            );
            Some(item)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    #[test]
    fn tenants_get_equal_time() {
        let mut queue = FairQueue::default();
        push(&mut queue, "AAAAbbbbbb");
        assert_eq!(serve(&mut queue, 99), "AbbbbAbbAA");
        assert!(queue.is_empty() && queue.tenants.is_empty() && queue.order.is_empty());
    }

    #[test]
    fn a_late_tenant_neither_waits_for_the_backlog_nor_has_credit() {
        let mut queue = FairQueue::default();
        push(&mut queue, "aaaaaaaa");
        assert_eq!(serve(&mut queue, 4), "aaaa");
        push(&mut queue, "bbb");
        assert_eq!(serve(&mut queue, 99), "bababaa");
    }

    #[test]
    fn a_tenant_keeps_its_debt_between_items() {
        let mut queue = FairQueue::default();
        push(&mut queue, "Abbbbb");
        assert_eq!(serve(&mut queue, 2), "Ab");
        push(&mut queue, "A");
        assert_eq!(serve(&mut queue, 99), "bbbAb");
    }

    #[test]
    fn a_tenant_at_its_limit_is_passed_over() {
        let mut queue = FairQueue::new(1);
        push(&mut queue, "aabb");
        let (turn, _) = queue.pop().unwrap();
        assert_eq!(serve(&mut queue, 99), "bb");
        queue.finish(turn, Duration::ZERO);
        assert_eq!(serve(&mut queue, 99), "a");
    }
}
