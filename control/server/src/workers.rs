//! The controllers and the scheduler. They run on the server that holds their Leases, and stand by
//! on others.
//!
//! They have threads of their own, so the API responds and the Leases are renewed however long a
//! reconcile or a scheduling cycle computes.

use anyhow::{Context as _, Result};
use futures::FutureExt as _;
use skep_apiserver::ApiServer;
use skep_informer::Informers;
use skep_supervisor::supervise;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::leader_election::Candidate;

/// The Lease of upstream's kube-controller-manager. If that binary does a part of the work, it
/// needs the Lease for itself.
const CONTROLLERS_LEASE: &str = "kube-controller-manager";
const REMAINING_CONTROLLERS_LEASE: &str = "skep-controller-manager";
const SCHEDULER_LEASE: &str = "kube-scheduler";

/// The runtime of the controllers and the scheduler. Their requests can start tasks of the API
/// server on it, so it must live as long as the API server.
pub(crate) struct Threads {
    runtime: Option<Runtime>,
    pub(crate) handle: Handle,
}

impl Threads {
    pub(crate) fn start() -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("skep:control")
            .enable_all()
            .build();
        let runtime = runtime.context("start the threads of the controllers")?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // Dropping a runtime would wait for its threads, which a task must not do.
        self.runtime
            .take()
            .into_iter()
            .for_each(Runtime::shutdown_background);
    }
}

pub(crate) struct Workers {
    /// The handle of [`Threads`].
    pub(crate) threads: Handle,
    pub(crate) api: ApiServer,
    /// Identifies this server in the Leases.
    pub(crate) identity: String,
    pub(crate) controllers: skep_controllers::Options,
    /// `None` if the scheduler does not run here.
    pub(crate) scheduler: Option<skep_scheduler::Options>,
}

impl Workers {
    /// Works until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let lead = || async {
            // Controllers and scheduler share the watches and caches, so they also end together:
            // when this server loses one of the Leases.
            while !stop.is_cancelled() {
                let term = stop.child_token();
                let _end = term.clone().drop_guard();
                if let Err(error) = self.work(term).await {
                    return tracing::error!(
                        error = format!("{error:#}"),
                        "controllers or scheduler failed"
                    );
                }
            }
        };
        supervise("leader", &stop, lead).await;
    }

    /// Starts `work` on the controllers' threads when it is first polled.
    fn isolate<F>(&self, work: F) -> impl Future<Output = Result<()>> + use<F>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let threads = self.threads.clone();
        async move { AbortOnDropHandle::new(threads.spawn(work)).await? }
    }

    /// A client whose requests are served on the controllers' threads. Otherwise a tenant could
    /// keep the API's threads busy through the writes of a controller.
    fn client(&self, leader: &Candidate, user: &str) -> kube::Client {
        // A client dispatches its requests from a task on the runtime in which it was created.
        let _runtime = self.threads.enter();
        leader.client(self.api.service(user, &[]))
    }

    async fn work(&self, stop: CancellationToken) -> Result<()> {
        let lease = match self.controllers.disabled.is_empty() {
            true => CONTROLLERS_LEASE,
            false => REMAINING_CONTROLLERS_LEASE,
        };
        let candidate = |lease, component| {
            let client = self
                .api
                .client(&format!("system:{lease}"), &["system:masters"]);
            Candidate::new(client, lease, component, self.identity.clone(), &stop)
        };
        let manager = candidate(lease, CONTROLLERS_LEASE);
        let client = self.client(&manager, "system:kube-controller-manager");
        let informers = Informers::new(client, stop.clone());
        let controllers =
            skep_controllers::run(informers.clone(), self.controllers.clone(), stop.clone());
        let controllers = manager.lead(&stop, self.isolate(controllers.map(Ok)));
        let Some(options) = self.scheduler.clone() else {
            return controllers.await;
        };
        let scheduler = candidate(SCHEDULER_LEASE, "default-scheduler");
        let client = self.client(&scheduler, "system:kube-scheduler");
        let scheduling = skep_scheduler::run(client, informers, options, stop.clone());
        let (controlled, scheduled) =
            tokio::join!(controllers, scheduler.lead(&stop, self.isolate(scheduling)));
        controlled.and(scheduled)
    }
}
