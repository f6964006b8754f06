//! The controllers and the scheduler. They run on the server that holds their Leases, and stand by
//! on others.

use anyhow::Result;
use skep_apiserver::ApiServer;
use skep_informer::Informers;
use tokio_util::sync::CancellationToken;

use crate::leader_election::Candidate;

/// The Lease of upstream's kube-controller-manager. If that program does a part of the work, it
/// needs the Lease for itself.
const CONTROLLERS_LEASE: &str = "kube-controller-manager";
const REMAINING_CONTROLLERS_LEASE: &str = "skep-controller-manager";
const SCHEDULER_LEASE: &str = "kube-scheduler";

pub(crate) struct Workers {
    pub(crate) api: ApiServer,
    /// Identifies this server in the Leases.
    pub(crate) identity: String,
    pub(crate) controllers: skep_controllers::Options,
    /// `None` if the scheduler does not run here.
    pub(crate) scheduler: Option<skep_scheduler::Options>,
}

impl Workers {
    /// Works until `stop` is cancelled.
    ///
    /// # Errors
    /// A controller or the scheduler failed.
    pub(crate) async fn run(self, stop: CancellationToken) -> Result<()> {
        while !stop.is_cancelled() {
            // Controllers and scheduler share the watches and caches, so they also end together:
            // when this server loses one of the Leases.
            self.work(stop.child_token()).await?;
        }
        Ok(())
    }

    async fn work(&self, stop: CancellationToken) -> Result<()> {
        let lease = match self.controllers.disabled.is_empty() {
            true => CONTROLLERS_LEASE,
            false => REMAINING_CONTROLLERS_LEASE,
        };
        let candidate = |lease, component| {
            let client = self.api.client(&format!("system:{lease}"), &["system:masters"]);
            Candidate::new(client, lease, component, self.identity.clone(), &stop)
        };
        let manager = candidate(lease, CONTROLLERS_LEASE);
        let client = manager.client(self.api.service("system:kube-controller-manager", &[]));
        let informers = Informers::new(client, stop.clone());
        let controllers = skep_controllers::run(informers.clone(), self.controllers.clone(), stop.clone());
        let controllers = manager.lead(&stop, controllers);
        let Some(options) = self.scheduler.clone() else { return controllers.await };
        let scheduler = candidate(SCHEDULER_LEASE, "default-scheduler");
        let client = scheduler.client(self.api.service("system:kube-scheduler", &[]));
        let scheduling = skep_scheduler::run(client, informers, options, stop.clone());
        let (controlled, scheduled) = tokio::join!(controllers, scheduler.lead(&stop, scheduling));
        controlled.and(scheduled)
    }
}
