//! `/metrics`: the kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_cri::v1;
use skep_telemetry::{
    Buckets, Component, Counter, Family, Histogram, Histograms, Labels, Sample, labels,
    write_metric,
};

use super::volume_metrics;
use crate::context::{Context, SharedContext};
use crate::volume::write_volume_counts;

static POD_START: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration from first seeing a pod until it runs";
    let seconds = [1_u32, 2, 3, 4, 5, 6, 8, 10, 20, 30, 45];
    let minutes = [1_u32, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 45, 60];
    let bounds = seconds
        .into_iter()
        .chain(minutes.map(|minutes| minutes * 60))
        .map(f64::from);
    let buckets = Buckets::of([0.5].into_iter().chain(bounds));
    Component::Node
        .registry()
        .histogram("kubelet_pod_start_duration_seconds", help, &buckets)
});
static POD_WORKER: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Duration of a pod's sync, including the work that it starts";
    Component::Node.registry().histograms(
        "kubelet_pod_worker_duration_seconds",
        help,
        Buckets::default(),
    )
});
static CGROUPS: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Duration of operations on the cgroups of pods";
    Component::Node.registry().histograms(
        "kubelet_cgroup_manager_duration_seconds",
        help,
        Buckets::default(),
    )
});
static RELIST: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration of listing the pods in the runtime";
    Component::Node.registry().histogram(
        "kubelet_pleg_relist_duration_seconds",
        help,
        &Buckets::default(),
    )
});
static RELIST_INTERVAL: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Interval between two lists of the pods in the runtime";
    Component::Node.registry().histogram(
        "kubelet_pleg_relist_interval_seconds",
        help,
        &Buckets::default(),
    )
});

/// Evicted pods by signal. It is not in the registry, which would add `_total` to upstream's name.
static EVICTIONS: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());

static TERMINATED: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Component::Node
        .registry()
        .counters("kubelet_terminated_containers", "Terminated containers")
});

/// Counts the end of a container. `kind` is `container`, `init_container` or `ephemeral_container`.
pub(crate) fn count_termination(kind: &str, exit_code: i32, reason: &str) {
    let labels = vec![
        ("container_type", kind.to_owned()),
        ("exit_code", exit_code.to_string()),
        ("reason", reason.to_owned()),
    ];
    TERMINATED.get_or_create(&labels).inc();
}

/// Records how long a pod took until it ran.
pub(crate) fn observe_pod_start(took: Duration) {
    POD_START.observe(took.as_secs_f64());
}

/// Records a pod's sync. `operation` is `create`, `update`, `sync` or `kill`.
pub(crate) fn observe_pod_sync(operation: &str, took: Duration) {
    POD_WORKER
        .get_or_create(&vec![("operation_type", operation.to_owned())])
        .observe(took.as_secs_f64());
}

/// Records how long an operation on a pod's cgroup takes: `create`, `update` or `destroy`.
pub(crate) fn time_cgroup<T>(operation: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let done = work();
    CGROUPS
        .get_or_create(&vec![("operation_type", operation.to_owned())])
        .observe(began.elapsed().as_secs_f64());
    done
}

/// Records a relist that has just ended, given its start time and that of the previous one.
pub(crate) fn observe_relist(began: Instant, previous: Option<Instant>) {
    RELIST.observe(began.elapsed().as_secs_f64());
    if let Some(previous) = previous {
        RELIST_INTERVAL.observe(began.duration_since(previous).as_secs_f64());
    }
}

/// Counts an evicted pod.
pub(crate) fn count_eviction(signal: &str) {
    *EVICTIONS.lock().entry(signal.to_owned()).or_default() += 1;
}

/// Metrics of this process, of running pods and containers, and of claimed volumes.
///
/// # Errors
/// The runtime does not respond.
pub(crate) async fn kubelet_metrics(
    context: &SharedContext,
    pods: Vec<Arc<Pod>>,
) -> Result<String, skep_cri::Error> {
    LazyLock::force(&POD_START);
    let shared = context.clone();
    let all = pods.clone();
    // Collecting reads from the kernel and the disk.
    let collected = tokio::task::spawn_blocking(move || {
        let mut text = Component::Node.metrics();
        write_volume_counts(&mut text, &shared, &all);
        text
    });
    let mut text = collected.await.unwrap_or_default();
    write_evictions(&mut text, context);
    let version = context.options.version.as_str();
    let mut parts = version.trim_start_matches('v').split('.');
    let major = parts.next().unwrap_or_default();
    let minor = parts.next().unwrap_or_default();
    let build = [Sample::new(
        labels([("git_version", version), ("major", major), ("minor", minor)]),
        1.0,
    )];
    write_metric(
        &mut text,
        "kubernetes_build_info",
        "gauge",
        "Build version, as labels",
        build,
    );
    let name = labels([("node", context.options.node_name.as_str())]);
    write_metric(
        &mut text,
        "kubelet_node_name",
        "gauge",
        "The node's name, as a label",
        [Sample::new(name, 1.0)],
    );
    let sandboxes = context
        .cri
        .list_pod_sandbox(v1::ListPodSandboxRequest::default())
        .await?
        .items;
    let ready = sandboxes
        .iter()
        .filter(|sandbox| sandbox.state() == v1::PodSandboxState::SandboxReady)
        .count();
    write_metric(
        &mut text,
        "kubelet_running_pods",
        "gauge",
        "Running pods",
        [Sample::new("", ready as f64)],
    );
    let containers = context
        .cri
        .list_containers(v1::ListContainersRequest::default())
        .await?
        .containers;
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
    let states = states
        .into_iter()
        .map(|(state, count)| Sample::new(labels([("container_state", state)]), count.into()));
    write_metric(
        &mut text,
        "kubelet_running_containers",
        "gauge",
        "Containers, by state",
        states,
    );
    text.push_str(&volume_metrics(context, pods).await);
    Ok(text)
}

/// Signals with a threshold start at 0, so that a rate shows their first eviction.
fn write_evictions(text: &mut String, context: &Context) {
    let mut counts = EVICTIONS.lock();
    for threshold in &context.options.eviction.thresholds {
        counts.entry(threshold.signal.to_string()).or_default();
    }
    let samples = counts.iter().map(|(signal, count)| {
        Sample::new(
            labels([("eviction_signal", signal.as_str())]),
            (*count).into(),
        )
    });
    write_metric(
        text,
        "kubelet_evictions",
        "counter",
        "Evicted pods, by signal",
        samples,
    );
}
