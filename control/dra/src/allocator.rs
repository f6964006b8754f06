//! Allocates devices for the claims of one pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceClaim, ResourceClaim};

use crate::budget::Budget;
use crate::inventory::Inventory;
use crate::request::{Request, claim_key};
use crate::result::allocation;
use crate::search::Search;
use crate::selector::Selectors;

/// The maximum number of devices per claim.
pub(crate) const DEVICES_MAX: usize = 32;

/// Why allocation failed. The messages match upstream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The node has too few free devices that match.
    #[error("cannot allocate all claims")]
    NoDevices,
    /// Like `NoDevices`, but a driver has published an invalid pool.
    #[error("invalid resource pools were encountered")]
    InvalidPool,
    /// A request for all devices has to wait for a driver.
    #[error(
        "request {0} asks for all devices, but a resource pool is currently being updated or invalid"
    )]
    UnknownDevices(String),
    /// There are too many combinations to try.
    #[error("gave up trying to allocate devices")]
    TooHard,
    /// The budget for all nodes is exceeded. Every further search fails too.
    #[error(
        "the pod's claims exceed the cost limit of a scheduling attempt; use fewer or simpler requests and selectors"
    )]
    TooExpensive,
    /// A request names a class that does not exist.
    #[error("request {request}: device class {class} does not exist")]
    NoClass {
        /// The request's name.
        request: String,
        /// The class's name.
        class: String,
    },
    /// A claim needs more devices than its status can list.
    #[error("claim {0}: number of requested devices {1} exceeds the claim limit of {DEVICES_MAX}")]
    TooMany(String, usize),
    /// A selector failed to evaluate. This is an error in the claim or the class, not in one node.
    #[error("{0}")]
    Selector(String),
}

/// Claims that need devices on the same node, for one scheduling attempt.
#[derive(Debug)]
pub struct Allocator {
    pub(crate) claims: Vec<Arc<ResourceClaim>>,
    /// The requests of all claims, in order.
    pub(crate) requests: Vec<Request>,
    pub(crate) budget: Arc<Budget>,
}

pub(crate) fn spec(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

impl Allocator {
    /// Reads the claims and their classes.
    ///
    /// # Errors
    /// A class is missing, or a selector is invalid, so that no node can satisfy the claims.
    pub fn new(inventory: &Inventory, claims: Vec<Arc<ResourceClaim>>) -> Result<Self, Error> {
        Self::with_budget(inventory, claims, Arc::default())
    }

    /// An allocator with one more claim, which shares this one's budget.
    ///
    /// # Errors
    /// As for [`Allocator::new`].
    pub fn with_claim(&self, inventory: &Inventory, claim: ResourceClaim) -> Result<Self, Error> {
        Self::with_budget(
            inventory,
            [self.claims(), &[Arc::new(claim)]].concat(),
            Arc::clone(&self.budget),
        )
    }

    fn with_budget(
        inventory: &Inventory,
        claims: Vec<Arc<ResourceClaim>>,
        budget: Arc<Budget>,
    ) -> Result<Self, Error> {
        let mut requests = Vec::new();
        let mut parsed = Selectors::default();
        for (index, claim) in claims.iter().enumerate() {
            let mut least: usize = 0;
            for request in spec(claim)
                .into_iter()
                .flat_map(|spec| spec.requests.iter().flatten())
            {
                let request = Request::new(inventory, &mut parsed, (index, claim), request)?;
                budget.spend(
                    request
                        .alternatives
                        .iter()
                        .map(|it| 1 + it.selectors.len() as u64)
                        .sum(),
                )?;
                let counts = request
                    .alternatives
                    .iter()
                    .map(|alternative| alternative.count.unwrap_or(1));
                least = least.saturating_add(counts.min().unwrap_or(0));
                requests.push(request);
            }
            if least > DEVICES_MAX {
                return Err(Error::TooMany(claim_key(claim), least));
            }
        }
        Ok(Self {
            claims,
            requests,
            budget,
        })
    }

    /// The claims, in the order of [`Allocator::allocate`].
    #[must_use]
    pub fn claims(&self) -> &[Arc<ResourceClaim>] {
        &self.claims
    }

    /// The allocation of each claim, for a pod on this node.
    ///
    /// # Errors
    /// The node cannot satisfy the claims, the search exceeds its limit, or a selector fails.
    pub fn allocate(
        &self,
        inventory: &Inventory,
        node: &Node,
    ) -> Result<Vec<AllocationResult>, Error> {
        let search = Search::run(self, inventory, node)?;
        let of_claim = |(index, claim): (usize, &Arc<ResourceClaim>)| {
            allocation(claim, node, &search.choices(index))
        };
        Ok(self.claims.iter().enumerate().map(of_claim).collect())
    }

    /// The sum of the indexes of the alternatives that the requests get on this node. 0 is best.
    ///
    /// # Errors
    /// As for [`Allocator::allocate`].
    pub fn rank(&self, inventory: &Inventory, node: &Node) -> Result<usize, Error> {
        Search::run(self, inventory, node).map(|search| search.rank())
    }

    /// Whether nodes can differ in their [`Allocator::rank`].
    #[must_use]
    pub fn has_alternatives(&self) -> bool {
        self.requests
            .iter()
            .any(|request| request.alternatives.len() > 1)
    }
}
