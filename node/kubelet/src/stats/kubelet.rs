//! `/metrics`: the kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_telemetry::{
    Buckets, Component, Counter, Family, Histogram, Histograms, Labels, Sample, labels,
    write_metric,
};

use super::blocking;
use super::cgroup::Controllers;
use super::claims::volume_metrics;
use super::snapshot::log_usage;
use crate::context::{Context, SharedContext};
use crate::pod::{PodKey, PodWorkers, State, terminal};
use crate::volume::write_volume_counts;

static POD_START: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration from first seeing a pod until it runs";
    pod_start_histogram("kubelet_pod_start_duration_seconds", help)
});
static POD_START_TOTAL: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration from the creation of a pod until it runs";
    pod_start_histogram("kubelet_pod_start_total_duration_seconds", help)
});
static WORKER_START: LazyLock<Histogram> = LazyLock::new(|| {
    let help = "Duration from first seeing a pod until its worker starts";
    let name = "kubelet_pod_worker_start_duration_seconds";
    Component::Node
        .registry()
        .histogram(name, help, &Buckets::default())
});
static SANDBOX_START: LazyLock<Histograms> = LazyLock::new(|| {
    let help = "Duration of starting a sandbox";
    let name = "kubelet_run_podsandbox_duration_seconds";
    Component::Node
        .registry()
        .histograms(name, help, Buckets::default())
});
static SANDBOX_ERRORS: Counters = LazyLock::new(|| {
    counters(
        "kubelet_run_podsandbox_errors",
        "Sandboxes that failed to start",
    )
});
static CONTAINERS_STARTED: Counters = LazyLock::new(|| {
    counters(
        "kubelet_started_containers",
        "Attempts to start a container",
    )
});
static CONTAINER_ERRORS: Counters = LazyLock::new(|| {
    counters(
        "kubelet_started_containers_errors",
        "Containers that failed to start",
    )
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

static TERMINATED: Counters =
    LazyLock::new(|| counters("kubelet_terminated_containers", "Terminated containers"));

/// These have no labels, for which the registry would write empty braces.
static PODS_STARTED: AtomicU64 = AtomicU64::new(0);
static POD_ERRORS: AtomicU64 = AtomicU64::new(0);
/// The time of the last relist, in Unix seconds.
static RELISTED_S: AtomicI64 = AtomicI64::new(0);

type Counters = LazyLock<Family<Labels, Counter>>;

fn counters(name: &str, help: &str) -> Family<Labels, Counter> {
    Component::Node.registry().counters(name, help)
}

fn pod_start_histogram(name: &str, help: &str) -> Histogram {
    let seconds = [1_u32, 2, 3, 4, 5, 6, 8, 10, 20, 30, 45];
    let minutes = [1_u32, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 45, 60];
    let bounds = seconds
        .into_iter()
        .chain(minutes.map(|minutes| minutes * 60))
        .map(f64::from);
    let buckets = Buckets::of([0.5].into_iter().chain(bounds));
    Component::Node.registry().histogram(name, help, &buckets)
}

/// Counts an attempt to start a container, with the reason if it failed.
pub(crate) fn count_container_start(kind: &str, failure: Option<&str>) {
    let mut labels = vec![("container_type", kind.to_owned())];
    CONTAINERS_STARTED.get_or_create(&labels).inc();
    if let Some(reason) = failure {
        labels.insert(0, ("code", reason.to_owned()));
        CONTAINER_ERRORS.get_or_create(&labels).inc();
    }
}

/// Records an attempt to start a sandbox with a runtime handler.
pub(crate) fn observe_sandbox_start(handler: String, took: Duration, succeeded: bool) {
    let labels = vec![("runtime_handler", handler)];
    PODS_STARTED.fetch_add(1, Relaxed);
    SANDBOX_START
        .get_or_create(&labels)
        .observe(took.as_secs_f64());
    if !succeeded {
        POD_ERRORS.fetch_add(1, Relaxed);
        SANDBOX_ERRORS.get_or_create(&labels).inc();
    }
}

/// Records how long a new pod waited for its worker.
pub(crate) fn observe_worker_start(took: Duration) {
    WORKER_START.observe(took.as_secs_f64());
}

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
pub(crate) fn observe_pod_start(pod: &Pod, took: Duration) {
    POD_START.observe(took.as_secs_f64());
    if let Some(created) = &pod.metadata.creation_timestamp {
        let total = Timestamp::now().duration_since(created.0);
        POD_START_TOTAL.observe(total.as_secs_f64().max(0.0));
    }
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
    RELISTED_S.store(Timestamp::now().as_second(), Relaxed);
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
pub(crate) async fn kubelet_metrics(context: &SharedContext, workers: &PodWorkers) -> String {
    for histogram in [&POD_START, &POD_START_TOTAL, &WORKER_START] {
        LazyLock::force(histogram);
    }
    let shared = workers.clone();
    let mut text = blocking(context, move |context| {
        let pods = shared.pods();
        let mut text = Component::Node.metrics();
        write_node(&mut text, context);
        write_evictions(&mut text, context);
        write_pod_counts(&mut text, &pods, &shared.api_pods());
        write_containers(&mut text, context, &pods);
        write_volume_counts(&mut text, context, &pods);
        text
    })
    .await;
    text.push_str(&volume_metrics(context, workers.pods()).await);
    text
}

fn write_node(text: &mut String, context: &Context) {
    let version = context.options.version.as_str();
    let mut parts = version.trim_start_matches('v').split('.');
    let major = parts.next().unwrap_or_default();
    let minor = parts.next().unwrap_or_default();
    let build = labels([("git_version", version), ("major", major), ("minor", minor)]);
    let node = labels([("node", context.options.node_name.as_str())]);
    let cgroups = Controllers::new(context.cgroups.hierarchies()).version();

    let mut gauge = |name, help, labels: &str, value| {
        write_metric(text, name, "gauge", help, [Sample::new(labels, value)]);
    };
    gauge(
        "kubernetes_build_info",
        "Build version, as labels",
        &build,
        1.0,
    );
    gauge(
        "kubelet_node_name",
        "The node's name, as a label",
        &node,
        1.0,
    );
    gauge(
        "kubelet_cgroup_version",
        "Version of cgroups",
        "",
        cgroups.into(),
    );
    let mirrors = context.mirrors.count() as f64;
    gauge("kubelet_mirror_pods", "Mirror pods", "", mirrors);
    let relisted = RELISTED_S.load(Relaxed) as f64;
    gauge(
        "kubelet_pleg_last_seen_seconds",
        "Time of the last relist",
        "",
        relisted,
    );

    let mut counter = |name, help, value: u64| {
        write_metric(text, name, "counter", help, [Sample::new("", value as f64)]);
    };
    let help = "Attempts to start a sandbox";
    counter(
        "kubelet_started_pods_total",
        help,
        PODS_STARTED.load(Relaxed),
    );
    let help = "Sandboxes that failed to start";
    counter(
        "kubelet_started_pods_errors_total",
        help,
        POD_ERRORS.load(Relaxed),
    );
    let help = "Always 0, because no queue of runtime events can overflow";
    counter("kubelet_pleg_discard_events", help, 0);
}

/// `from_api` are those of the pods that are not static.
fn write_pod_counts(text: &mut String, pods: &[Arc<Pod>], from_api: &[Arc<Pod>]) {
    let mut gauge = |name, help, counts: fn(&&Arc<Pod>) -> bool| {
        let [all, from_api] = [pods, from_api].map(|pods| pods.iter().filter(counts).count());
        let samples = [
            Sample::new(r#"static="""#, from_api as f64),
            Sample::new(r#"static="true""#, all.saturating_sub(from_api) as f64),
        ];
        write_metric(text, name, "gauge", help, samples);
    };
    gauge("kubelet_desired_pods", "Pods of this node", |_| true);
    gauge("kubelet_active_pods", "Pods that have not ended", |pod| {
        !terminal(pod)
    });
}

fn write_containers(text: &mut String, context: &Context, pods: &[Arc<Pod>]) {
    let observed = context.stats.observed.lock().clone();
    let ready = observed.values().filter_map(|it| it.ready_sandbox());
    let ready = [Sample::new("", ready.count() as f64)];
    write_metric(text, "kubelet_running_pods", "gauge", "Running pods", ready);

    let mut states = BTreeMap::from([("created", 0), ("exited", 0), ("running", 0)]);
    for container in observed.values().flat_map(|it| &it.containers) {
        let state = match container.state {
            State::Created => "created",
            State::Exited(_) => "exited",
            State::Running { .. } => "running",
            State::Unknown => "unknown",
        };
        *states.entry(state).or_insert(0) += 1;
    }
    let states = states
        .into_iter()
        .map(|(state, count)| Sample::new(labels([("container_state", state)]), count.into()));
    write_metric(
        text,
        "kubelet_running_containers",
        "gauge",
        "Containers, by state",
        states,
    );

    let mut logs = BTreeMap::new();
    for key in pods.iter().map(|pod| PodKey::of(pod)) {
        let dir = context.options.log_dir(&key.namespace, &key.name, &key.uid);
        let containers = observed
            .get(&key.uid)
            .into_iter()
            .flat_map(|it| &it.containers);
        for container in containers.filter(|it| it.running()) {
            let labels = labels([
                ("container", container.name.as_str()),
                ("namespace", &key.namespace),
                ("pod", &key.name),
                ("uid", &key.uid),
            ]);
            logs.insert(labels, log_usage(&dir.join(&container.name)).bytes);
        }
    }
    let logs = logs
        .into_iter()
        .map(|(labels, bytes)| Sample::new(labels, bytes as f64));
    let name = "kubelet_container_log_filesystem_used_bytes";
    write_metric(text, name, "gauge", "Size of a container's logs", logs);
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
