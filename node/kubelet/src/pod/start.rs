//! Starts one container: image, environment, mounts, devices, create, start, `postStart`.

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use futures::future::OptionFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodIP};
use skep_clock::TimestampExt as _;
use skep_cri::v1;
use tokio_util::sync::CancellationToken;

use super::features::Features;
use super::network::Wait;
use super::status::Failure;
use super::{PodKey, hook};
use crate::config::{ContainerInput, container_config, hostname, hosts_file};
use crate::context::SharedContext;
use crate::env::{self, Sources};
use crate::{devices, image, usual_paths, volume};

/// The message of the event for missing service links.
const SERVICE_LINKS_OMITTED: &str = "This namespace has too many Services to announce them in environment variables: \
                                     only those of the Service kubernetes are set. Find Services by DNS. A pod that \
                                     needs no such variables can say so with enableServiceLinks: false.";

/// The sandbox that a container starts in, and the instance's restart count.
#[derive(Debug, Clone)]
pub(crate) struct Placement {
    pub(crate) sandbox: String,
    pub(crate) sandbox_attempt: u32,
    pub(crate) ips: Vec<IpAddr>,
    pub(crate) attempt: u32,
    /// The number of restarts of all the pod's containers.
    pub(crate) round: u32,
    /// For an ephemeral container: the id of the container whose process namespace it shares.
    pub(crate) target: Option<String>,
}

/// Starts a container. Reports a failure as an event, and returns it for the pod's status.
/// A pull or a `postStart` hook may never end, so neither is waited for once the pod is `ending`.
/// The container is created after `network`.
pub(crate) async fn start(
    context: SharedContext,
    pod: Arc<Pod>,
    key: PodKey,
    container: Container,
    placement: Placement,
    (ending, network): (CancellationToken, Option<Wait>),
) -> Result<(), Failure> {
    let at = Some(container.name.as_str());
    let failed = |reason: &str, message: String| {
        let now = Timestamp::now();
        Failure {
            reason: reason.to_owned(),
            message,
            since: now,
            retry_at: now.plus(super::plan::RETRY),
        }
    };
    let refused = |reason: &str, message: String| {
        context
            .recorder
            .warning(&pod, at, "Failed", format!("Error: {message}"));
        failed(reason, message)
    };
    let sandbox = super::sandbox::config(&context, &pod, &key, placement.sandbox_attempt);
    let Some(image) = ending
        .run_until_cancelled(image::ensure(&context, &pod, &container, &sandbox))
        .await
    else {
        return Ok(());
    };
    let not_pulled = |error: image::ImageError| Failure {
        retry_at: error.retry_at,
        ..failed(error.reason, error.message)
    };
    let image = image.map_err(not_pulled)?;
    if super::containers(&pod).all(|own| own.name != container.name) {
        // An ephemeral container may be the first to use a volume.
        let mounted = super::sandbox::ensure_volumes(
            context.clone(),
            pod.clone(),
            key.clone(),
            volume::Trigger::Update,
        );
        mounted.await.map_err(|error| match error {
            volume::Error::Image { error, .. } => not_pulled(error),
            error => refused("CreateContainerConfigError", crate::chain(error)),
        })?;
    }
    if ending
        .run_until_cancelled(OptionFuture::from(network))
        .await
        .is_none()
    {
        return Ok(());
    }
    // One container of a pod at a time, so that its limits do not multiply with the containers.
    let alone = context.creating.lock(&key.uid).await;
    let mut config = config(&context, &pod, &key, &container, &placement, image)
        .await
        .map_err(|message| refused("CreateContainerConfigError", message))?;
    let cdi = devices::add_to(&context, &pod, &key, &container, &mut config).await;
    let cdi = cdi.map_err(|message| refused("CreateContainerError", message))?;
    let log_dir = context
        .options
        .log_dir(&key.namespace, &key.name, &key.uid)
        .join(&container.name);
    fs::create_dir_all(&log_dir).map_err(|error| {
        refused(
            "CreateContainerError",
            format!("log directory {}: {error}", log_dir.display()),
        )
    })?;
    let request = v1::CreateContainerRequest {
        pod_sandbox_id: placement.sandbox.clone(),
        config: Some(config),
        sandbox_config: Some(sandbox),
    };
    let permit = crate::pools::STARTS.acquire(&key.namespace).await;
    let created = context.cri.create_container(request).await;
    drop(alone);
    let id = created
        .map_err(|error| refused("CreateContainerError", error.message()))?
        .container_id;
    if let Some(cdi) = cdi
        && let Err(error) = context.cri.edit_spec(&id, |spec| cdi.apply(spec)).await
    {
        // The next attempt has the same name in the runtime.
        let _removed = super::cleanup::remove_container(&context, &id).await;
        return Err(refused(
            "CreateContainerError",
            format!("CDI device injection failed: {}", error.message()),
        ));
    }
    context
        .recorder
        .normal(&pod, at, "Created", "Container created");
    let started = context
        .cri
        .start_container(v1::StartContainerRequest {
            container_id: id.clone(),
        })
        .await;
    drop(permit);
    started.map_err(|error| refused("RunContainerError", error.message()))?;
    context
        .recorder
        .normal(&pod, at, "Started", "Container started");
    let post_start = container
        .lifecycle
        .as_ref()
        .and_then(|lifecycle| lifecycle.post_start.clone());
    if let Some(hook) = post_start {
        let run = hook::run(
            &context,
            &pod,
            &container,
            &id,
            placement.ips.first().copied(),
            &hook,
        );
        if let Some(Err(error)) = ending.run_until_cancelled(run).await {
            // The hook's output may hold secrets, and Events have more readers than the pod.
            context
                .recorder
                .warning(&pod, at, "FailedPostStartHook", "PostStartHook failed");
            context
                .recorder
                .normal(&pod, at, "Killing", "FailedPostStartHook");
            let request = v1::StopContainerRequest {
                container_id: id,
                timeout: super::grace_s(&pod),
            };
            if let Some(Err(error)) = ending
                .run_until_cancelled(context.cri.stop_container(request))
                .await
            {
                tracing::warn!(
                    pod = %key,
                    container = container.name,
                    %error,
                    "failed to stop container"
                );
            }
            return Err(failed(
                "PostStartHookError",
                format!("PostStartHook failed: {error}"),
            ));
        }
    }
    Ok(())
}

/// Sets the pod's addresses, which the API's copy of the pod does not have yet.
/// A copy is made only if they are missing.
pub(super) fn set_pod_ips(pod: &mut Arc<Pod>, placement: &Placement, context: &SharedContext) {
    let own = if super::host_network(pod) {
        context.options.node_ips()
    } else {
        placement.ips.clone()
    };
    let own: Vec<PodIP> = own.iter().map(|ip| PodIP { ip: ip.to_string() }).collect();
    if pod
        .status
        .as_ref()
        .and_then(|status| status.pod_ips.as_ref())
        != Some(&own)
    {
        Arc::make_mut(pod).status.get_or_insert_default().pod_ips = Some(own);
    }
}

/// Reads the objects and files that a container's environment refers to.
async fn env_sources(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
    container: &Container,
) -> Result<Sources, String> {
    let mut sources = volume::fetch(context, pod, Sources::of(container)).await?;
    if container
        .env
        .iter()
        .flatten()
        .filter_map(|var| var.value_from.as_ref())
        .any(|from| from.file_key_ref.is_some())
    {
        let pod_dir = context.options.pod_dir(&key.uid);
        let container = container.clone();
        let read =
            tokio::task::spawn_blocking(move || volume::read_env_files(&pod_dir, &container));
        sources.env_files = read.await.map_err(|error| error.to_string())??;
    }
    Ok(sources)
}

async fn config(
    context: &SharedContext,
    pod: &Arc<Pod>,
    key: &PodKey,
    container: &Container,
    placement: &Placement,
    image: image::Image,
) -> Result<v1::ContainerConfig, String> {
    let sources = env_sources(context, pod, key, container).await?;
    let links = context.cache.service_links(pod, &context.services);
    if links.omitted {
        context
            .recorder
            .warning(pod, None, "ServiceLinksOmitted", SERVICE_LINKS_OMITTED);
    }
    let env = env::build(pod, container, &sources, &links.variables, &context.node);
    let env = env.map_err(|error| error.to_string())?;
    let owned = pod.clone();
    let own = container.clone();
    let vars = env.clone();
    let Features {
        recursive_read_only,
        ..
    } = Features::require(context, pod).await?;
    let attempt = placement.attempt;
    let pod_dir = context.options.pod_dir(&key.uid);
    let ips = placement.ips.clone();
    let domain = context.options.cluster_domain.clone();
    let mounts = tokio::task::spawn_blocking(move || {
        let path = pod_dir.join("etc-hosts");
        let written = write_hosts(&path, &owned, &ips, &domain);
        written.map_err(|source| volume::Error::File {
            what: "cannot write",
            path,
            source,
        })?;
        let input = volume::MountInput {
            pod: &owned,
            container: &own,
            attempt,
            pod_dir: &pod_dir,
            env: &vars,
            recursive_read_only,
        };
        Ok((
            volume::container_mounts(&input)?,
            volume::container_devices(&input)?,
        ))
    });
    let (mounts, devices) = mounts
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error: volume::Error| crate::chain(error))?;
    let target = placement.target.clone();
    let host = context.host;
    let input = ContainerInput {
        key,
        options: &context.options,
        attempt,
        round: placement.round,
        target,
        image_ref: &image.id,
        image_user: image.user,
        env,
        mounts,
        devices,
        host,
    };
    let mut config = container_config(pod, container, input)?;
    usual_paths::add_runtime_mounts(&context.options, &mut config.mounts);
    let security = config
        .linux
        .as_mut()
        .and_then(|linux| linux.security_context.as_mut());
    context.id_ranges.map(
        &key.uid,
        security.and_then(|it| it.namespace_options.as_mut()),
        &mut config.mounts,
    );
    Ok(config)
}

/// Overwrites the file in place: running containers have it mounted, and must never find it empty.
fn write_hosts(path: &Path, pod: &Pod, ips: &[IpAddr], cluster_domain: &str) -> io::Result<()> {
    let (host, full) = hostname(pod, cluster_domain);
    let base =
        super::host_network(pod).then(|| fs::read_to_string("/etc/hosts").unwrap_or_default());
    let text = hosts_file(pod, ips, &host, full.as_deref(), base.as_deref());
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))
}
