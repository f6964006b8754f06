//! Node, pod and volume stats: the Summary API, and the kubelet's metrics (ADR 422).
//!
//! Nothing is sampled in the background. A request reads what it needs from the kernel into a
//! `Snapshot`, which `summary`, `resource` and `cadvisor` encode. The list of containers is what
//! the pod workers last observed.

mod cadvisor;
mod cgroup;
mod claims;
mod disk;
mod files;
mod kubelet;
mod process;
mod rates;
mod resource;
mod runtime;
mod snapshot;
mod summary;
mod usages;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub(crate) use self::cadvisor::cadvisor_metrics;
pub(crate) use self::kubelet::{
    count_container_start, count_eviction, count_termination, kubelet_metrics, observe_pod_start,
    observe_pod_sync, observe_relist, observe_sandbox_start, observe_worker_start, time_cgroup,
};
pub(crate) use self::resource::resource_metrics;
pub(crate) use self::summary::summary;
pub(crate) use self::usages::{PodUsage, usages};

use crate::context::{Context, SharedContext};
use crate::node::MachineInfo;
use crate::pod::Runtime;

/// Requests for stats that read from the kernel or encode at the same time. Further ones wait.
#[doc(alias = "limit")]
const STATS_READERS_MAX: usize = 2;

/// What requests for stats share.
pub(crate) struct Stats {
    machine: MachineInfo,
    started: Timestamp,
    /// By pod uid. An entry is removed when the pod's worker ends.
    observed: Mutex<BTreeMap<String, Arc<Runtime>>>,
    rates: Mutex<rates::Rates>,
    runtime: tokio::sync::Mutex<runtime::RuntimeStats>,
    readers: Arc<Semaphore>,
}

/// How much a request reads. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Detail {
    /// CPU time.
    Cpu,
    /// Memory and swap.
    Memory,
    /// The rest of the Summary API: pressure, processes and networks.
    Summary,
    /// The rest of cAdvisor's metrics.
    All,
}

impl Stats {
    pub(crate) fn new(machine: MachineInfo) -> Self {
        Self {
            machine,
            started: Timestamp::now(),
            observed: Mutex::default(),
            rates: Mutex::default(),
            runtime: tokio::sync::Mutex::default(),
            readers: Arc::new(Semaphore::new(STATS_READERS_MAX)),
        }
    }

    /// Records a pod's sandboxes and containers.
    pub(crate) fn track(&self, uid: &str, runtime: Runtime) {
        self.observed
            .lock()
            .insert(uid.to_owned(), Arc::new(runtime));
    }

    pub(crate) fn forget(&self, uid: &str) {
        self.observed.lock().remove(uid);
    }
}

/// Runs work that reads many files or encodes much text, on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(
    context: &SharedContext,
    work: impl FnOnce(&Context) -> T + Send + 'static,
) -> T {
    let permit = Arc::clone(&context.stats.readers).acquire_owned().await;
    let context = context.clone();
    let done = tokio::task::spawn_blocking(move || {
        // The work continues if the client disconnects, so the thread holds the permit.
        let _permit = permit;
        work(&context)
    });
    match done.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The async runtime is shutting down, and drops this task too.
        Err(Err(_)) => std::future::pending().await,
    }
}
