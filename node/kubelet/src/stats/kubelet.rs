//! `/metrics`: the kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skep_cri::v1;
use skep_telemetry::{Counter, Family, Histogram, Labels, Registry, Sample, labels, write_metric};

use super::volume_metrics;
use crate::context::SharedContext;

static POD_START: LazyLock<Family<Labels, Histogram>> = LazyLock::new(|| {
    let help = "Duration from first seeing a pod until it runs";
    Registry::global().durations("kubelet_pod_start_duration", help)
});

static TERMINATED: LazyLock<Family<Labels, Counter>> =
    LazyLock::new(|| Registry::global().counters("kubelet_terminated_containers", "Terminated containers"));

/// Counts the end of a container. `kind` is `container`, `init_container` or `ephemeral_container`.
pub(crate) fn count_termination(kind: &str, exit_code: i32, reason: &str) {
    let labels =
        vec![("container_type", kind.to_owned()), ("exit_code", exit_code.to_string()), ("reason", reason.to_owned())];
    TERMINATED.get_or_create(&labels).inc();
}

/// Records how long a pod took until it ran.
pub(crate) fn observe_pod_start(took: Duration) {
    POD_START.get_or_create(&Labels::new()).observe(took.as_secs_f64());
}

/// Metrics of this process, of running pods and containers, and of claimed volumes.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn kubelet_metrics(context: &SharedContext, pods: Vec<Arc<Pod>>) -> Result<String, skep_cri::Error> {
    // Collecting may read from the kernel.
    let mut text = tokio::task::spawn_blocking(|| Registry::global().encode()).await.unwrap_or_default();
    let name = labels([("node", context.options.node_name.as_str())]);
    write_metric(&mut text, "kubelet_node_name", "gauge", "The node's name, as a label", [Sample::new(name, 1.0)]);
    let sandboxes = context.cri.list_pod_sandbox(v1::ListPodSandboxRequest::default()).await?.items;
    let ready = sandboxes.iter().filter(|sandbox| sandbox.state() == v1::PodSandboxState::SandboxReady).count();
    write_metric(&mut text, "kubelet_running_pods", "gauge", "Running pods", [Sample::new("", ready as f64)]);
    let containers = context.cri.list_containers(v1::ListContainersRequest::default()).await?.containers;
    let mut states = BTreeMap::from([("created", 0), ("exited", 0), ("running", 0)]);
    for container in &containers {
        let state = match container.state() {
            v1::ContainerState::ContainerCreated => "created",
            v1::ContainerState::ContainerExited => "exited",
            v1::ContainerState::ContainerRunning => "running",
            v1::ContainerState::ContainerUnknown => "unknown",
        };
        *states.entry(state).or_insert(0) += 1;
    }
    let states =
        states.into_iter().map(|(state, count)| Sample::new(labels([("container_state", state)]), count.into()));
    write_metric(&mut text, "kubelet_running_containers", "gauge", "Containers, by state", states);
    text.push_str(&volume_metrics(context, pods).await);
    Ok(text)
}
