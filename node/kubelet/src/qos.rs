//! The cgroups of the QoS classes. Under contention, Burstable pods together get the CPU time that
//! they request, and BestEffort pods what is left.

use std::time::Duration;

use crate::config::{Requests, all_pods_resources};
use crate::context::SharedContext;
use crate::pod::ensure_cgroup;

/// The weights are written again this often, as the kubelet does.
const RESYNC: Duration = Duration::from_secs(60);

/// Keeps the classes' CPU weights up to date.
pub(crate) async fn run(context: SharedContext) {
    let mut requested = context.allocations.burstable_cpu();
    loop {
        let burstable = *requested.borrow_and_update();
        let shared = context.clone();
        let written = tokio::task::spawn_blocking(move || apply(&shared, burstable)).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(error.to_string())) {
            tracing::warn!(error, "failed to set the CPU weights of the QoS classes");
        }

        let _resync = tokio::time::timeout(RESYNC, requested.changed()).await;
    }
}

fn apply(context: &SharedContext, burstable_millis: i64) -> Result<(), String> {
    let names = context.options.pod_cgroups();
    for (class, cpu) in [("Burstable", burstable_millis), ("BestEffort", 0)] {
        let limits = all_pods_resources(Requests { cpu, memory: -1 });
        ensure_cgroup(&context.cgroups, &names.of_class(class), &limits, None)?;
    }
    Ok(())
}
