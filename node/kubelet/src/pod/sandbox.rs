//! Creates a pod's sandbox and its prerequisites.

use std::fs;
use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use skep_clock::TimestampExt as _;
use skep_cri::v1;
use skep_netmodel::ServiceTranslation;

use super::features::Features;
use super::status::Failure;
use super::{PodKey, cgroup};
use crate::cache::Kind;
use crate::config::{omitted_metadata, pod_dns, pod_resources, qos_class, sandbox_config};
use crate::context::{Context, SharedContext};
use crate::devices;
use crate::volume::{self, Trigger};

/// The reason of all failures but those of image volumes.
pub(super) const FAILED: &str = "FailedCreatePodSandBox";

/// Gets the volumes and devices, and creates the log directory, the cgroup and then the sandbox.
/// Reports failures as events.
pub(crate) async fn create(
    context: SharedContext,
    pod: Arc<Pod>,
    key: PodKey,
    attempt: u32,
) -> Result<(), Failure> {
    let failure = |reason: &str, message, retry_at: Option<Timestamp>| {
        let since = Timestamp::now();
        Failure {
            reason: reason.to_owned(),
            message,
            since,
            retry_at: retry_at.unwrap_or(since.plus(super::plan::RETRY)),
        }
    };
    let failed = |message| failure(FAILED, message, None);
    // Volumes and devices outlive a sandbox, and setting them up again would need the API.
    if !context.cache.is_prepared(&key.uid) {
        match ensure_volumes(context.clone(), pod.clone(), key.clone(), Trigger::Start).await {
            Ok(()) => devices::prepare(&context, &pod, &key)
                .await
                .map_err(failed)?,
            // A pull has its own back-off.
            Err(volume::Error::Image { error, .. }) => {
                return Err(failure(error.reason, error.message, Some(error.retry_at)));
            }
            Err(error) => return Err(failed(crate::chain(error))),
        }
    }
    run(context, pod, key, attempt).await.map_err(failed)
}

async fn run(
    context: SharedContext,
    pod: Arc<Pod>,
    key: PodKey,
    attempt: u32,
) -> Result<(), String> {
    let failed = |error: String| {
        context.recorder.warning(
            &pod,
            None,
            FAILED,
            format!("Failed to create pod sandbox: {error}"),
        );
        error
    };
    let spec = pod.spec.clone().unwrap_or_default();
    Features::require(&context, &pod).await.map_err(failed)?;
    if spec.host_users == Some(false) {
        context.id_ranges.assign(&key.uid).map_err(failed)?;
    }
    let runtime_handler = handler(&context, &pod).await.map_err(failed)?;
    let log_dir = context.options.log_dir(&key.namespace, &key.name, &key.uid);
    fs::create_dir_all(&log_dir)
        .map_err(|error| failed(format!("log directory {}: {error}", log_dir.display())))?;
    let cgroups = context.cgroups.clone();
    let cgroup = cgroup_of(&context, &pod, &key);
    let pids_max = context.options.resources.pod_pids_max;
    let made = tokio::task::spawn_blocking(move || {
        crate::stats::time_cgroup("create", || {
            cgroup::ensure(&cgroups, &cgroup, &pod_resources(&spec), pids_max)
        })
    });
    made.await
        .map_err(|error| failed(error.to_string()))?
        .map_err(failed)?;
    let mut config = config(&context, &pod, &key, attempt);
    if let Some(Err(error)) = config
        .annotations
        .get(ServiceTranslation::ANNOTATION)
        .map(|value| value.parse::<ServiceTranslation>())
    {
        let message = format!(
            "ignoring annotation {}: {error}",
            ServiceTranslation::ANNOTATION
        );
        context
            .recorder
            .warning(&pod, None, "InvalidAnnotation", message);
    }
    // The runtime passes annotations to the CNI plugin, but not the handler or the containers.
    let translation = ServiceTranslation::of_handler(&runtime_handler)
        .or_else(|| ServiceTranslation::of_init_containers(&pod));
    if let Some(translation) = translation {
        config.annotations.insert(
            ServiceTranslation::ANNOTATION.to_owned(),
            translation.to_string(),
        );
    }
    for (reason, message) in pod_dns(&pod, &context.options, &context.host_dns).warnings {
        context.recorder.warning(&pod, None, reason, message);
    }
    omitted_metadata(&pod).for_each(|message| {
        context
            .recorder
            .warning(&pod, None, "LimitExceeded", message);
    });
    let request = v1::RunPodSandboxRequest {
        config: Some(config),
        runtime_handler: runtime_handler.clone(),
    };
    let began = Instant::now();
    let started = context.cri.run_pod_sandbox(request).await;
    crate::stats::observe_sandbox_start(runtime_handler, began.elapsed(), started.is_ok());
    started.map(drop).map_err(|error| failed(error.to_string()))
}

/// The sandbox configuration, which is also sent with each container.
pub(super) fn config(
    context: &Context,
    pod: &Pod,
    key: &PodKey,
    attempt: u32,
) -> v1::PodSandboxConfig {
    let cgroup = cgroup_of(context, pod, key);
    let options = &context.options;
    let mut config = sandbox_config(pod, key, attempt, cgroup, options, &context.host_dns);
    let security = config
        .linux
        .as_mut()
        .and_then(|linux| linux.security_context.as_mut());
    context.id_ranges.map(
        &key.uid,
        security.and_then(|it| it.namespace_options.as_mut()),
        &mut [],
    );
    config
}

/// The cgroup that the pod has, or else that of a new pod of its QoS class.
fn cgroup_of(context: &Context, pod: &Pod, key: &PodKey) -> String {
    context.find_pod_cgroup(&key.uid).unwrap_or_else(|| {
        let class = pod.spec.as_ref().map_or("BestEffort", qos_class);
        context.options.pod_cgroups().of_pod(class, &key.uid)
    })
}

/// The runtime handler of the pod's RuntimeClass. Empty for the default one.
pub(super) async fn handler(context: &Context, pod: &Pod) -> Result<String, String> {
    let class = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.runtime_class_name.as_deref())
        .unwrap_or_default();
    if class.is_empty() {
        return Ok(String::new());
    }
    let found = context
        .cache
        .get::<RuntimeClass>(pod, Kind::RuntimeClass, class)
        .await;
    let found =
        found.map_err(|error| format!("RuntimeClass {class:?}: {}", crate::chain(error)))?;
    Ok(found
        .ok_or_else(|| format!("RuntimeClass {class:?} not found"))?
        .handler)
}

/// Mounts or updates the pod's volumes. Reports a failure as an event.
pub(crate) async fn ensure_volumes(
    context: SharedContext,
    pod: Arc<Pod>,
    key: PodKey,
    trigger: Trigger,
) -> Result<(), volume::Error> {
    let mounted = volume::mount_all(&context, &pod, &key, trigger).await;
    mounted.inspect_err(|error| {
        context
            .recorder
            .warning(&pod, None, "FailedMount", skep_informer::describe(error));
    })
}
