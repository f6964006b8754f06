//! The search for devices on one node: depth first, request by request, with backtracking.
//!
//! The search is limited by steps, not by a timeout as in kube-scheduler, so its result does not
//! depend on the machine's load.

use std::collections::HashMap;
use std::rc::Rc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSliceSpec};
use skep_kubernetes::Quantity;

use crate::allocator::{Allocator, DEVICES_MAX, Error, spec};
use crate::capacity::{Amounts, amount, consumption};
use crate::inventory::{Inventory, Usage};
use crate::pool::{CounterId, PoolState, Reach, consumed_counters};
use crate::request::Alternative;
use crate::taint::Rules;

/// Steps of the device search for a pod's ResourceClaims on one node. Beyond the limit, the node
/// does not fit.
#[doc(alias = "limit")]
const STEPS_MAX: u32 = 100_000;

/// A device that the node can use.
#[derive(Clone, Copy)]
pub(crate) struct Offer<'a> {
    pub(crate) slice: &'a ResourceSliceSpec,
    pub(crate) device: &'a Device,
    /// The index of its pool's counters.
    pool: usize,
    /// The device's usage by existing allocations.
    usage: Option<&'a Usage>,
}

/// A device that an alternative selects.
struct Candidate<'a> {
    /// The index of the offer.
    offer: usize,
    consumed: Amounts<'a>,
}

/// A device that a request gets.
#[derive(Clone)]
pub(crate) struct Choice<'a> {
    claim: usize,
    index: usize,
    pub(crate) offer: Offer<'a>,
    pub(crate) alternative: &'a Alternative,
    pub(crate) consumed: Amounts<'a>,
}

pub(crate) struct Search<'a> {
    allocator: &'a Allocator,
    rules: &'a Rules,
    offers: Vec<Offer<'a>>,
    /// The remaining counters of each pool.
    counters: Vec<HashMap<CounterId<'a>, Quantity>>,
    /// The states of the pools whose devices are left out.
    left_out: Vec<PoolState>,
    /// By request and alternative. Selectors are evaluated when the search gets there.
    candidates: HashMap<(usize, usize), Rc<[Candidate<'a>]>>,
    chosen: Vec<Choice<'a>>,
    /// The alternative of each request so far.
    alternatives: Vec<usize>,
    steps: u32,
}

impl Offer<'_> {
    pub(crate) fn is_shared(&self) -> bool {
        self.device.allow_multiple_allocations == Some(true)
    }

    /// An attribute by its name with a domain.
    fn attribute(&self, name: &str) -> Option<&DeviceAttribute> {
        let attributes = self.device.attributes.as_ref()?;
        attributes
            .get(name)
            .or_else(|| attributes.get(name.strip_prefix(&self.slice.driver)?.strip_prefix('/')?))
    }
}

impl<'a> Search<'a> {
    /// Finds devices for all requests.
    pub(crate) fn run(
        allocator: &'a Allocator,
        inventory: &'a Inventory,
        node: &Node,
    ) -> Result<Self, Error> {
        allocator.budget.spend(0)?;
        let mut offers = Vec::new();
        let mut counters = Vec::new();
        let mut left_out = Vec::new();
        for (pool, taken) in inventory.pools(node.metadata.name.as_deref().unwrap_or_default()) {
            let usage = |device: &Device| taken.and_then(|taken| taken.get(&device.name));
            let mut reachable = pool
                .devices()
                .filter(|(slice, device)| Reach::of(slice, device).includes(node));
            if pool.state != PoolState::Complete {
                left_out.extend(reachable.next().map(|_| pool.state));
                continue;
            }
            offers.extend(reachable.map(|(slice, device)| Offer {
                slice,
                device,
                pool: counters.len(),
                usage: usage(device),
            }));
            let mut left = pool.counters();
            if !left.is_empty() {
                let in_use = pool.devices().filter(|(_, device)| usage(device).is_some());
                in_use.for_each(|(_, device)| count(&mut left, device, |left, taken| left - taken));
            }
            counters.push(left);
        }
        allocator.budget.add_devices(offers.len());
        // A pod has to wait for devices with binding conditions, so others come first.
        offers.sort_by_key(|offer| {
            offer
                .device
                .binding_conditions
                .as_ref()
                .is_some_and(|list| !list.is_empty())
        });
        let candidates = HashMap::new();
        let chosen = Vec::new();
        let alternatives = Vec::new();
        let rules = &inventory.rules;
        let mut search = Self {
            allocator,
            rules,
            offers,
            counters,
            left_out,
            candidates,
            chosen,
            alternatives,
            steps: 0,
        };
        let is_satisfied = search.satisfy(0);
        allocator.budget.spend_steps(search.steps.into())?;
        match is_satisfied? {
            true => Ok(search),
            false if search.left_out.contains(&PoolState::Invalid) => Err(Error::InvalidPool),
            false => Err(Error::NoDevices),
        }
    }

    pub(crate) fn choices(&self, claim: usize) -> Vec<&Choice<'a>> {
        self.chosen
            .iter()
            .filter(|choice| choice.claim == claim)
            .collect()
    }

    pub(crate) fn rank(&self) -> usize {
        self.alternatives.iter().sum()
    }

    /// Satisfies this request and all later ones. On failure, the choices are restored.
    fn satisfy(&mut self, request: usize) -> Result<bool, Error> {
        let Some(own) = self.allocator.requests.get(request) else {
            return Ok(true);
        };
        for (index, alternative) in own.alternatives.iter().enumerate() {
            let candidates = self.candidates(request, index)?;
            let count = alternative.count.unwrap_or(candidates.len());
            if count == 0 || count.saturating_add(self.choices(own.claim).len()) > DEVICES_MAX {
                continue;
            }
            let usable: Vec<_> = candidates
                .iter()
                .filter(|one| self.fits(own.claim, alternative, one))
                .collect();
            self.step(candidates.len())?;
            self.alternatives.push(index);
            if self.choose(request, alternative, &usable, count)? {
                return Ok(true);
            }
            self.alternatives.pop();
        }
        Ok(false)
    }

    /// Takes `count` more of the candidates, in order, and continues with the next request.
    fn choose(
        &mut self,
        request: usize,
        alternative: &'a Alternative,
        candidates: &[&Candidate<'a>],
        count: usize,
    ) -> Result<bool, Error> {
        if count == 0 {
            return self.satisfy(request + 1);
        }
        let claim = self.allocator.requests[request].claim;
        for (at, candidate) in candidates
            .iter()
            .enumerate()
            .take((candidates.len() + 1).saturating_sub(count))
        {
            self.step(1)?;
            if !self.fits(claim, alternative, candidate) {
                continue;
            }
            let index = candidate.offer;
            let offer = self.offers[candidate.offer];
            let takes_counters = !alternative.is_admin && !self.is_in_use(index);
            let change_counters = |search: &mut Self, change| {
                if takes_counters {
                    self::count(&mut search.counters[offer.pool], offer.device, change);
                }
            };
            change_counters(self, |left, taken| left - taken);
            self.chosen.push(Choice {
                claim,
                index,
                offer,
                alternative,
                consumed: candidate.consumed.clone(),
            });
            // Drop devices that a constraint now rules out, so that a shortage is noticed before
            // their combinations are tried.
            let later = candidates[at + 1..].iter().copied().filter(|_| count > 1);
            let later: Vec<_> = later
                .filter(|one| self.meets_constraints(claim, alternative, &self.offers[one.offer]))
                .collect();
            if self.choose(request, alternative, &later, count - 1)? {
                return Ok(true);
            }
            self.chosen.pop();
            change_counters(self, |left, taken| left + taken);
        }
        Ok(false)
    }

    fn step(&mut self, devices: usize) -> Result<(), Error> {
        self.steps = self
            .steps
            .saturating_add(u32::try_from(devices).unwrap_or(u32::MAX));
        if self.steps > STEPS_MAX {
            Err(Error::TooHard)
        } else {
            Ok(())
        }
    }

    fn candidates(&mut self, request: usize, index: usize) -> Result<Rc<[Candidate<'a>]>, Error> {
        if let Some(known) = self.candidates.get(&(request, index)) {
            return Ok(Rc::clone(known));
        }
        let alternative = &self.allocator.requests[request].alternatives[index];
        if alternative.count.is_none() && !self.left_out.is_empty() {
            return Err(Error::UnknownDevices(alternative.name.clone()));
        }
        self.allocator.budget.spend(self.offers.len() as u64)?;
        let mut found = Vec::new();
        for (at, offer) in self.offers.iter().enumerate() {
            let is_taken =
                !alternative.is_admin && offer.usage.is_some_and(|usage| usage.whole > 0);
            if (alternative.count.is_none() || !is_taken)
                && alternative.selects(&offer.slice.driver, offer.device, &self.allocator.budget)?
                && let Some(consumed) = consumption(offer.device, alternative.capacity.as_ref())
            {
                found.push(Candidate {
                    offer: at,
                    consumed,
                });
            }
        }
        Ok(Rc::clone(
            self.candidates
                .entry((request, index))
                .or_insert(found.into()),
        ))
    }

    /// The choices that consume part of a device.
    fn takers(&self, offer: usize) -> impl Iterator<Item = &Choice<'a>> {
        self.chosen
            .iter()
            .filter(move |choice| choice.index == offer && !choice.alternative.is_admin)
    }

    fn is_in_use(&self, offer: usize) -> bool {
        self.offers[offer].usage.is_some() || self.takers(offer).next().is_some()
    }

    /// Whether a claim can have a device, after the choices so far.
    fn fits(&self, claim: usize, alternative: &Alternative, candidate: &Candidate<'_>) -> bool {
        let offer = &self.offers[candidate.offer];
        let is_own = |choice: &Choice<'_>| (choice.claim, choice.index) == (claim, candidate.offer);
        self.rules
            .allows(offer.slice, offer.device, &alternative.tolerations)
            && (offer.is_shared() || !self.chosen.iter().any(is_own))
            && (alternative.is_admin || self.has_room(candidate))
            && self.meets_constraints(claim, alternative, offer)
    }

    fn has_room(&self, candidate: &Candidate<'_>) -> bool {
        let offer = &self.offers[candidate.offer];
        if !self.is_in_use(candidate.offer) {
            let left = &self.counters[offer.pool];
            return consumed_counters(offer.device)
                .all(|(id, taken)| left.get(&id).is_some_and(|left| taken <= *left));
        }
        let is_enough =
            |(name, capacity): (&String, &k8s_openapi::api::resource::v1::DeviceCapacity)| {
                let before = offer.usage.and_then(|usage| usage.consumed.get(name));
                let chosen = self
                    .takers(candidate.offer)
                    .map(|choice| &choice.consumed)
                    .chain([&candidate.consumed]);
                let taken = chosen
                    .filter_map(|consumed| consumed.get(name.as_str()))
                    .chain(before);
                taken.copied().sum::<Quantity>() <= amount(&capacity.value)
            };
        offer.is_shared()
            && offer.usage.is_none_or(|usage| usage.whole == 0)
            && offer.device.capacity.iter().flatten().all(is_enough)
    }

    fn meets_constraints(
        &self,
        claim: usize,
        alternative: &Alternative,
        offer: &Offer<'_>,
    ) -> bool {
        let constraints = spec(&self.allocator.claims[claim])
            .into_iter()
            .flat_map(|spec| spec.constraints.iter().flatten());
        constraints
            .filter(|constraint| alternative.is_in(constraint.requests.as_ref()))
            .all(|constraint| {
                let name = constraint
                    .match_attribute
                    .as_ref()
                    .or(constraint.distinct_attribute.as_ref());
                let Some((name, own)) = name.and_then(|name| Some((name, offer.attribute(name)?)))
                else {
                    return false;
                };
                let is_bound = |choice: &&Choice<'_>| {
                    choice.claim == claim && choice.alternative.is_in(constraint.requests.as_ref())
                };
                let mut others = self.chosen.iter().filter(is_bound);
                others.all(|other| {
                    (other.offer.attribute(name) == Some(own))
                        == constraint.match_attribute.is_some()
                })
            })
    }
}

/// Changes the counters that a device consumes.
fn count<'a>(
    left: &mut HashMap<CounterId<'a>, Quantity>,
    device: &'a Device,
    change: fn(Quantity, Quantity) -> Quantity,
) {
    for (id, taken) in consumed_counters(device) {
        left.entry(id)
            .and_modify(|left| *left = change(*left, taken));
    }
}
