//! Scale to zero in a cluster without Skep's API server (ADR 413).
//!
//! A second loop, keyed by Service, does what that server would: it gives annotated Services their
//! state, and turns the nodes' requests for a wake into a condition if the policies allow them.

mod coverage;
mod policy;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use parking_lot::Mutex;
use skep_balancing::Invalid;
use skep_balancing::sleep::report::Wake;
use skep_balancing::sleep::{Settings, State};
use skep_informer::{Recorder, reference};
use skep_reconcile::{Options, Reconciler, Requeue, WorkQueue};

use self::coverage::Coverage;
use self::policy::Policies;
use super::health::Obstacle;
use super::run::BACKOFF_MAX;
use crate::context::{Context, now, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};

/// The requests to wake one Service that wait for the chart's controller. Nodes repeat further
/// ones.
#[doc(alias = "limit")]
const SERVICE_WAKES_MAX: usize = 64;

/// The settings for scale to zero with the chart.
#[derive(Clone, Debug, Default)]
pub struct ScaleToZeroAddon {
    /// The namespaces whose workloads may be scaled.
    pub namespaces: BTreeSet<String>,
    /// Whether a node may have kube-proxy instead of Skep.
    pub takes_turns: bool,
    /// Whether Skep enforces network policies.
    pub has_policies: bool,
}

/// Clones share everything.
#[derive(Clone)]
pub(super) struct Addon {
    namespaces: Arc<BTreeSet<String>>,
    services: Objects<Service>,
    coverage: Coverage,
    policies: Option<Arc<Policies>>,
    /// By Service. Its next successful reconcile removes them.
    wakes: Arc<Mutex<HashMap<ObjectKey, Vec<Wake>>>>,
    queue: WorkQueue<ObjectKey>,
    recorder: Recorder,
}

pub(super) struct Observed {
    service: Arc<Service>,
    /// The requests that were read, and whether the policies allow one.
    wakes: usize,
    is_called: bool,
    now: Timestamp,
}

impl Addon {
    /// `workloads` is the queue of the controller, which gets all keys when what may sleep changes.
    pub(super) fn new(
        context: &Context,
        options: ScaleToZeroAddon,
        workloads: &WorkQueue<ObjectKey>,
    ) -> Self {
        let queue = context.queue::<Self>("scale-to-zero-services");
        let services = Objects::<Service>::namespaced(&context.informers);
        services.enqueue_if(&queue, "Service", |it| Settings::parse(it) != Ok(None));

        let queues = [queue.clone(), workloads.clone()];
        let resync = move || queues.iter().for_each(WorkQueue::resync);
        Self {
            namespaces: Arc::new(options.namespaces),
            services,
            coverage: Coverage::follow(context, options.takes_turns, resync),
            policies: options
                .has_policies
                .then(|| Arc::new(Policies::new(context))),
            wakes: Arc::default(),
            queue,
            recorder: context.recorder("scale-to-zero-controller"),
        }
    }

    pub(super) async fn run(self, context: &Context) {
        let options = Options {
            backoff_max: BACKOFF_MAX,
            ..context.reconcile.clone()
        };
        let queue = self.queue.clone();
        context.run_with(self, queue, options).await;
    }

    pub(super) fn may_scale(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.coverage.suspended_for().is_some()
    }

    pub(super) fn unserved(&self) -> Option<Obstacle> {
        self.coverage.unserved()
    }

    /// Takes a node's request.
    pub(super) fn request(&self, service: &ObjectKey, wake: &Wake) {
        if !self.may_scale(&service.namespace) || self.services.get(service).is_none() {
            return;
        }
        let mut all = self.wakes.lock();
        let wakes = all.entry(service.clone()).or_default();
        if wakes.len() < SERVICE_WAKES_MAX {
            wakes.push(wake.clone());
        }
        self.queue.add(service.clone(), "Lease");
    }
}

impl Reconciler for Addon {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Result<Option<State>, Invalid>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(services);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(service) = self
            .services
            .get(key)
            .filter(|_| self.may_scale(&key.namespace))
        else {
            self.wakes.lock().remove(key);
            return Ok(None);
        };
        let wakes = self.wakes.lock().get(key).cloned().unwrap_or_default();
        let is_called = match &self.policies {
            Some(policies) if !wakes.is_empty() => policies.allow_any(&service, &wakes).await?,
            _ => !wakes.is_empty(),
        };
        Ok(Some(Observed {
            service,
            wakes: wakes.len(),
            is_called,
            now: now(),
        }))
    }

    /// The state to write, if it changes.
    fn plan(observed: &Observed) -> Self::Plan {
        let Some(settings) = Settings::parse(&observed.service)? else {
            return Ok(None);
        };
        Ok(match State::of(&observed.service) {
            Some(mut state) if state.target == settings.target => {
                (observed.is_called && state.request_wake(observed.now)).then_some(state)
            }
            // The controller first restores the former target, and removes its state.
            Some(_) => None,
            None => Some(State::new(settings.target, observed.now)),
        })
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Self::Plan,
    ) -> Result<(), Error> {
        if let Ok(Some(state)) = plan
            && !self.is_suspended()
        {
            let set = |service: &mut Service| State::set(service, Some(state));
            self.services.update_status(&observed.service, set).await?;
        }

        let mut all = self.wakes.lock();
        let mut left = all.remove(key).unwrap_or_default();
        left.drain(..observed.wakes.min(left.len()));
        all.extend((!left.is_empty()).then(|| (key.clone(), left)));
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Self::Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        if let Err(Invalid {
            annotation, detail, ..
        }) = plan
        {
            let message = format!("Not scaling to zero: the annotation {annotation} {detail}");
            let service = reference(observed.service.as_ref());
            warning(&self.recorder, service, "InvalidAnnotation", message);
        }
        // A suspension that expires causes no event.
        let suspended_for = self
            .coverage
            .suspended_for()
            .filter(|_| matches!(plan, Ok(Some(_))));
        Ok(suspended_for.map_or(Requeue::No, Requeue::After))
    }
}
