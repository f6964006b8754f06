//! DynamicResources: a pod fits where its ResourceClaims have devices, or can get them (KEP-4381).

mod bind;
mod extended;
mod ledger;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use parking_lot::Mutex;
use skep_dra::{Allocator, Error};
use skep_kubernetes::nodeaffinity::selector_matches;
use skep_kubernetes::resourceclaim::{
    allocation, check_owner, claim_name, claim_names, consumers, extended_claim, is_reserved_for,
    pod_claims,
};

use crate::framework::{
    Attempt, ClusterEvent, Cycle, CycleState, EventKind, NodeScore, Plugin, PostFilterResult,
    PreFilterResult, Refusal, SCORE_MAX, Verdict, scale_to_highest,
};
use crate::handle::Handle;
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;
use crate::profile::{Args, Made, Point};
use crate::snapshot::Snapshot;
pub(super) use extended::Providers;
use extended::{Provided, plan_claim};
use ledger::Ledger;

const CLAIM: &str = "ResourceClaim";
/// The maximum number of pods that a claim can be reserved for.
const CONSUMERS_MAX: usize = 256;

pub(super) const POINTS: &[Point] = &[
    Point::PreEnqueue,
    Point::Filter,
    Point::PostFilter,
    Point::Score,
    Point::Reserve,
    Point::PreBind,
];

pub(super) fn make(args: &Args, handle: &Handle) -> Made {
    args.none(DynamicResources(
        Ledger::of(handle),
        handle.shared(|| Providers::new(handle)),
    ))
}

struct DynamicResources(Arc<Ledger>, Arc<Providers>);

/// The claims of the pod, at the start of an attempt.
struct Claims {
    /// The claims that have devices.
    allocated: Vec<Arc<ResourceClaim>>,
    /// The allocator for the other claims.
    allocator: Arc<Allocator>,
    /// The pod's extended resources that classes provide, unless it has a claim for them.
    provided: Provided,
    /// Allocators for the other claims plus a new one, by the extended resources for which a node
    /// has no device plugin.
    extended: Mutex<BTreeMap<Provided, Arc<Allocator>>>,
    /// An allocated claim whose devices block the pod, and that no other pod uses.
    obstacle: OnceLock<Arc<ResourceClaim>>,
    /// A selector failed on some node. The pod gets no node, so that the error is noticed.
    problem: OnceLock<String>,
}

type Observed = Result<Claims, Refusal>;

/// The allocations that Reserve chose.
struct Reserved {
    allocator: Arc<Allocator>,
    /// In the order of the allocator's claims.
    chosen: Vec<AllocationResult>,
    /// If not empty, the last claim is for these resources, and is not created yet.
    provided: Provided,
}

fn observed(state: &CycleState) -> Option<&Claims> {
    state.read::<Observed>()?.as_ref().ok()
}

fn refusal(why: impl ToString) -> Refusal {
    Refusal::unresolvable(why.to_string())
}

impl Claims {
    /// The extended resources that need a claim on a node.
    fn provided_on(&self, node: &NodeInfo) -> Provided {
        let mut provided = self.provided.clone();
        provided.retain(|resource, _| node.allocatable.get(resource) == 0);
        provided
    }

    fn note_obstacle(&self, claim: &Arc<ResourceClaim>, pod: &PodInfo) {
        if consumers(claim)
            .iter()
            .all(|consumer| consumer.uid == pod.uid())
        {
            self.obstacle.get_or_init(|| Arc::clone(claim));
        }
    }
}

impl DynamicResources {
    /// The claims of a pod, each once.
    fn claims(&self, pod: &PodInfo) -> Result<Vec<Arc<ResourceClaim>>, Refusal> {
        let mut claims: Vec<Arc<ResourceClaim>> = Vec::new();
        for entry in pod_claims(&pod.pod) {
            let Some(name) = claim_name(&pod.pod, entry).map_err(refusal)? else {
                continue;
            };
            let missing = || {
                refusal(format!(
                    "could not find ResourceClaim \"{}/{name}\"",
                    pod.namespace()
                ))
            };
            let claim = self
                .0
                .claims
                .get(pod.namespace(), name)
                .ok_or_else(missing)?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(refusal(format!(
                    "resourceclaim \"{name}\" is being deleted"
                )));
            }
            check_owner(&pod.pod, entry, &claim).map_err(refusal)?;
            if claims
                .iter()
                .all(|other| other.metadata.name != claim.metadata.name)
            {
                claims.push(claim);
            }
        }
        claims.extend(self.extended_claim(pod));
        Ok(claims)
    }

    /// The claim that an earlier attempt created for the pod's extended resources.
    fn extended_claim(&self, pod: &PodInfo) -> Option<Arc<ResourceClaim>> {
        let claim = self.0.claims.get(
            pod.namespace(),
            &extended_claim(&pod.pod)?.resource_claim_name,
        )?;
        claim.metadata.deletion_timestamp.is_none().then_some(claim)
    }

    /// The allocator for the claims that need devices on a node.
    fn allocator_on(
        &self,
        claims: &Claims,
        pod: &PodInfo,
        node: &NodeInfo,
    ) -> Result<Arc<Allocator>, Error> {
        let provided = claims.provided_on(node);
        if provided.is_empty() {
            return Ok(Arc::clone(&claims.allocator));
        }
        let mut known = claims.extended.lock();
        if let Some(allocator) = known.get(&provided) {
            return Ok(Arc::clone(allocator));
        }
        let claim = plan_claim(&pod.pod, &provided).0;
        let allocator = Arc::new(
            claims
                .allocator
                .with_claim(&self.0.read().inventory, claim)?,
        );
        known.insert(provided, Arc::clone(&allocator));
        Ok(allocator)
    }

    fn observe_claims(&self, pod: &PodInfo, provided: Provided) -> Observed {
        let books = self.0.read();
        let (allocated, pending): (Vec<_>, Vec<_>) = self
            .claims(pod)?
            .into_iter()
            .partition(|claim| allocation(claim).is_some());
        if allocated.iter().any(|claim| {
            consumers(claim).len() >= CONSUMERS_MAX && !is_reserved_for(claim, &pod.pod)
        }) {
            return Err(refusal("resourceclaim in use"));
        }
        if let Some(claim) = pending.iter().find(|claim| books.is_in_flight(claim)) {
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            return Err(refusal(format!(
                "resource claim {}/{name} is in the process of being allocated",
                pod.namespace()
            )));
        }
        let allocator = Arc::new(Allocator::new(&books.inventory, pending).map_err(refusal)?);
        let (extended, obstacle, problem) = Default::default();
        let provided = if self.extended_claim(pod).is_some() {
            Provided::new()
        } else {
            provided
        };
        let claims = Claims {
            allocated,
            allocator,
            provided,
            extended,
            obstacle,
            problem,
        };
        if let Some(failed) = claims
            .allocated
            .iter()
            .find(|claim| bind::readiness(claim).is_err())
        {
            claims.note_obstacle(failed, pod);
        }
        Ok(claims)
    }

    fn filter(&self, claims: &Claims, pod: &PodInfo, info: &NodeInfo) -> Verdict {
        let Some(node) = info.node.as_deref() else {
            return Ok(());
        };
        for claim in &claims.allocated {
            let selector =
                allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
            if selector.is_some_and(|selector| !selector_matches(selector, node)) {
                claims.note_obstacle(claim, pod);
                return Err(Refusal::unresolvable(
                    "resourceclaim not available on the node",
                ));
            }
        }
        let allocator = self.allocator_on(claims, pod, info).map_err(refusal)?;
        if allocator.claims().is_empty() {
            return Ok(());
        }
        allocator
            .allocate(&self.0.read().inventory, node)
            .map(drop)
            .map_err(|error| {
                if let Error::Selector(why) = &error {
                    claims.problem.get_or_init(|| why.clone());
                }
                refusal(error)
            })
    }
}

impl Plugin for DynamicResources {
    fn events_to_register(&self) -> &'static [EventKind] {
        use EventKind::{Node, Object, PodRemoved};
        // Devices that were chosen for a pod are free again if its binding fails.
        &[
            Node,
            PodRemoved,
            Object(CLAIM),
            Object("DeviceClass"),
            Object("DeviceTaintRule"),
            Object("ResourceSlice"),
        ]
    }

    fn is_helped_by(&self, pod: &PodInfo, event: ClusterEvent<'_>, _: &Snapshot) -> bool {
        match event {
            ClusterEvent::Object {
                kind: CLAIM,
                namespace,
                name,
            } => {
                let is_own =
                    namespace == pod.namespace() && claim_names(&pod.pod).any(|own| own == name);
                let may_be_released = |claim: Arc<ResourceClaim>| allocation(&claim).is_none();
                is_own
                    || self
                        .0
                        .claims
                        .get(namespace, name)
                        .is_none_or(may_be_released)
            }
            _ => true,
        }
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> Verdict {
        self.claims(pod).map(drop)
    }

    fn observe(&self, pod: &PodInfo, state: &mut CycleState) {
        let provided = self.1.of(&pod.resources.requests);
        if pod_claims(&pod.pod).next().is_some() || !provided.is_empty() {
            state.write(self.observe_claims(pod, provided));
        }
    }

    fn pre_filter<'a>(&'a self, cycle: Cycle<'a>) -> PreFilterResult<'a> {
        let Some(claims) = cycle.state.read::<Observed>() else {
            return Ok(None);
        };
        let claims = claims.as_ref().map_err(Refusal::clone)?;
        claims
            .allocated
            .iter()
            .try_for_each(|claim| bind::readiness(claim).map(drop))
            .map_err(refusal)?;
        Ok(Some(Box::new(move |node| {
            self.filter(claims, cycle.pod, node)
        })))
    }

    fn post_filter<'a>(&'a self, attempt: Attempt<'a>) -> BoxFuture<'a, PostFilterResult> {
        Box::pin(async move {
            let Some(claims) = observed(attempt.state) else {
                return PostFilterResult::Unchanged(None);
            };
            let Some(claim) = claims.obstacle.get() else {
                return PostFilterResult::Unchanged(Some("still not schedulable".to_owned()));
            };
            match bind::deallocate(&self.0, attempt.client, claim).await {
                Ok(()) => {
                    PostFilterResult::Changed("deallocation of ResourceClaim completed".to_owned())
                }
                Err(why) => PostFilterResult::Unchanged(Some(why)),
            }
        })
    }

    /// Prefers nodes where requests get their first alternatives.
    fn pre_score<'a>(&'a self, cycle: Cycle<'a>, _: &[&NodeInfo]) -> Option<NodeScore<'a>> {
        let allocator = &observed(cycle.state)
            .filter(|claims| claims.allocator.has_alternatives())?
            .allocator;
        Some(Box::new(move |node| {
            let rank = node
                .node
                .as_ref()
                .and_then(|node| allocator.rank(&self.0.read().inventory, node).ok());
            rank.and_then(|rank| i64::try_from(rank).ok()).unwrap_or(0)
        }))
    }

    fn normalize(&self, scores: &mut [i64]) {
        scale_to_highest(scores);
        scores
            .iter_mut()
            .for_each(|score| *score = SCORE_MAX - *score);
    }

    fn reserve(
        &self,
        pod: &PodInfo,
        state: &mut CycleState,
        info: &NodeInfo,
    ) -> Result<(), String> {
        let (Some(claims), Some(node)) = (observed(state), &info.node) else {
            return Ok(());
        };
        if let Some(problem) = claims.problem.get() {
            return Err(problem.clone());
        }
        let allocator = self
            .allocator_on(claims, pod, info)
            .map_err(|error| error.to_string())?;
        let chosen = self
            .0
            .reserve(&allocator, node)
            .map_err(|error| error.to_string())?;
        let reserved = Reserved {
            allocator,
            chosen,
            provided: claims.provided_on(info),
        };
        state.write(reserved);
        Ok(())
    }

    /// Writes are not undone, because the pod may have been bound anyway. The next attempt uses or
    /// deallocates those devices, and the controller deallocates them if the pod is deleted.
    fn unreserve<'a>(&'a self, attempt: Attempt<'a>, _: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for claim in attempt
                .state
                .read::<Reserved>()
                .into_iter()
                .flat_map(|reserved| reserved.allocator.claims())
            {
                // A write without a response may have succeeded.
                if claim.metadata.name.is_some() {
                    let _unknown = bind::read(&self.0, attempt.client, claim).await;
                }
                self.0.end_reservation(claim);
            }
        })
    }

    fn pre_bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        _: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let Some((claims, reserved)) =
                observed(attempt.state).zip(attempt.state.read::<Reserved>())
            else {
                return Ok(());
            };
            let mut new = reserved.allocator.claims().to_vec();
            let mut planned = None;
            if let Some(last) = new.last_mut().filter(|_| !reserved.provided.is_empty()) {
                let created = bind::create_extended(&self.0, attempt, &reserved.provided).await?;
                planned = Some(std::mem::replace(last, Arc::new(created)));
            }
            let new = new.iter().zip(reserved.chosen.iter().map(Some));
            let all: Vec<_> = claims
                .allocated
                .iter()
                .map(|claim| (claim, None))
                .chain(new)
                .collect();
            for (claim, chosen) in &all {
                bind::reserve(&self.0, attempt, claim, *chosen).await?;
            }
            if let Some(planned) = planned {
                self.0.end_reservation(&planned);
            }
            for (claim, _) in all {
                bind::wait_until_ready(&self.0, claim).await?;
            }
            Ok(())
        })
    }
}
