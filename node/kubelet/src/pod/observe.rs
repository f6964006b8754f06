//! Reads pods from the runtime: one pod in full, or fingerprints of all pods, which show what
//! changed. The latter is upstream's pod lifecycle event generator (`pkg/kubelet/pleg`).

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LinuxContainerUser, Pod};
use skep_cri::v1::{self, ContainerState, PodSandboxState};

use super::PodKey;
use super::runtime::{Container, Exit, Runtime, Sandbox, State};
use crate::config::{ANNOTATION, LABEL};
use crate::context::Context;
use crate::volume::message_file;

/// The termination message of a container. Only the end of a longer one is kept.
#[doc(alias = "limit")]
const TERMINATION_MESSAGE_BYTES_MAX: usize = 4096;
/// The termination messages of a pod. Each container gets an equal part, as upstream.
#[doc(alias = "limit")]
const POD_TERMINATION_MESSAGES_BYTES_MAX: usize = 12 << 10;
/// With `FallbackToLogsOnError`, the message is the end of the log, up to this size.
const LOG_MESSAGE_BYTES_MAX: usize = 2048;
const LOG_MESSAGE_LINES_MAX: usize = 80;

/// Reads one pod. Caches state that no longer changes.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    sandboxes: HashMap<String, Sandbox>,
    containers: HashMap<String, Container>,
    /// Nothing suggests that the runtime has changed since the last call, so the next asks nothing.
    pub(super) is_current: bool,
}

impl Observer {
    pub(crate) async fn observe(
        &mut self,
        context: &Context,
        key: &PodKey,
        pod: &Pod,
    ) -> Result<Runtime, skep_cri::Error> {
        if self.is_current {
            let sandboxes = self.sandboxes.values().cloned();
            let containers = self.containers.values().cloned();
            let mut runtime = Runtime {
                sandboxes: sandboxes.collect(),
                containers: containers.collect(),
            };
            runtime.sort();
            return Ok(runtime);
        }
        let selector = HashMap::from([(LABEL.pod_uid.to_owned(), key.uid.clone())]);
        let filter = v1::PodSandboxFilter {
            label_selector: selector.clone(),
            ..v1::PodSandboxFilter::default()
        };
        let listed = context
            .cri
            .list_pod_sandbox(v1::ListPodSandboxRequest {
                filter: Some(filter),
            })
            .await?
            .items;
        let mut runtime = Runtime::default();
        for item in listed {
            if let Some(sandbox) = self.sandbox(context, &item).await? {
                runtime.sandboxes.push(sandbox);
            }
        }
        let filter = v1::ContainerFilter {
            label_selector: selector,
            ..v1::ContainerFilter::default()
        };
        let listed = context
            .cri
            .list_containers(v1::ListContainersRequest {
                filter: Some(filter),
            })
            .await?
            .containers;
        let message_bytes =
            POD_TERMINATION_MESSAGES_BYTES_MAX / super::containers(pod).count().max(1);
        for item in listed {
            if let Some(mut container) = self.container(context, key, &item).await? {
                if let State::Exited(Exit { message, .. }) = &mut container.state {
                    message.truncate(message.floor_char_boundary(message_bytes));
                }
                runtime.containers.push(container);
            }
        }
        runtime.sort();
        self.count_terminations(&runtime, pod);
        self.sandboxes = runtime
            .sandboxes
            .iter()
            .map(|sandbox| (sandbox.id.clone(), sandbox.clone()))
            .collect();
        self.containers = runtime
            .containers
            .iter()
            .map(|container| (container.id.clone(), container.clone()))
            .collect();
        self.is_current = true;
        context.stats.track(&key.uid, runtime.clone());
        Ok(runtime)
    }

    /// Counts terminations, except those from before this process first saw the pod.
    fn count_terminations(&self, runtime: &Runtime, pod: &Pod) {
        if self.sandboxes.is_empty() {
            return;
        }
        let is_new = |it: &&Container| {
            self.containers
                .get(&it.id)
                .is_none_or(|known| known.exit().is_none())
        };
        for (name, exit) in runtime
            .containers
            .iter()
            .filter(is_new)
            .filter_map(|container| Some((&container.name, container.exit()?)))
        {
            let kind = super::container_type(pod, name);
            crate::stats::count_termination(kind, exit.code, &exit.reason);
        }
    }

    async fn sandbox(
        &self,
        context: &Context,
        item: &v1::PodSandbox,
    ) -> Result<Option<Sandbox>, skep_cri::Error> {
        let ready = item.state == PodSandboxState::SandboxReady as i32;
        let known = self
            .sandboxes
            .get(&item.id)
            .filter(|known| known.ready == ready && !(ready && known.ips.is_empty()));
        if let Some(known) = known {
            return Ok(Some(known.clone()));
        }
        let request = v1::PodSandboxStatusRequest {
            pod_sandbox_id: item.id.clone(),
            verbose: false,
        };
        let status = match context.cri.pod_sandbox_status(request).await {
            Ok(answer) => answer.status,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        };
        Ok(Some(Sandbox {
            id: item.id.clone(),
            attempt: item
                .metadata
                .as_ref()
                .map_or(0, |metadata| metadata.attempt),
            ready,
            created: timestamp(item.created_at),
            ips: sandbox_ips(context, status),
        }))
    }

    async fn container(
        &self,
        context: &Context,
        key: &PodKey,
        item: &v1::Container,
    ) -> Result<Option<Container>, skep_cri::Error> {
        let same = |known: &&Container| {
            matches!(
                (&known.state, ContainerState::try_from(item.state)),
                (State::Created, Ok(ContainerState::ContainerCreated))
                    | (State::Running { .. }, Ok(ContainerState::ContainerRunning))
                    | (State::Exited(_), Ok(ContainerState::ContainerExited))
            )
        };
        if let Some(known) = self.containers.get(&item.id).filter(same) {
            return Ok(Some(known.clone()));
        }
        let request = v1::ContainerStatusRequest {
            container_id: item.id.clone(),
            verbose: false,
        };
        let status = match context.cri.container_status(request).await {
            Ok(answer) => answer.status.unwrap_or_default(),
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        };
        let name = item
            .labels
            .get(LABEL.container)
            .cloned()
            .unwrap_or_default();
        let attempt = item
            .metadata
            .as_ref()
            .map_or(0, |metadata| metadata.attempt);
        let state = match ContainerState::try_from(status.state) {
            Ok(ContainerState::ContainerCreated) => State::Created,
            Ok(ContainerState::ContainerRunning) => State::Running {
                started: timestamp(status.started_at),
            },
            Ok(ContainerState::ContainerExited) => State::Exited(Exit {
                code: status.exit_code,
                reason: reason(&status),
                message: termination_message(context, key, &name, attempt, &status).await,
                started: timestamp(status.started_at),
                finished: timestamp(status.finished_at),
            }),
            _ => State::Unknown,
        };
        let recursive = status
            .mounts
            .into_iter()
            .filter(|mount| mount.recursive_read_only);
        Ok(Some(Container {
            id: item.id.clone(),
            sandbox: item.pod_sandbox_id.clone(),
            name,
            attempt,
            round: item
                .annotations
                .get(ANNOTATION.round)
                .and_then(|round| round.parse().ok())
                .unwrap_or(0),
            user: status
                .user
                .and_then(|user| user.linux)
                .map(|user| LinuxContainerUser {
                    uid: user.uid,
                    gid: user.gid,
                    supplemental_groups: Some(user.supplemental_groups),
                }),
            recursive_mounts: recursive.map(|mount| mount.container_path).collect(),
            hash: item
                .annotations
                .get(ANNOTATION.hash)
                .cloned()
                .unwrap_or_default(),
            image: status.image.map(|image| image.image).unwrap_or_default(),
            image_id: status.image_ref,
            created: timestamp(item.created_at),
            state,
        }))
    }
}

/// A sandbox's addresses. The family of the node's primary address comes first.
fn sandbox_ips(context: &Context, status: Option<v1::PodSandboxStatus>) -> Vec<IpAddr> {
    let network = status.and_then(|status| status.network).unwrap_or_default();
    let all = std::iter::once(network.ip).chain(network.additional_ips.into_iter().map(|ip| ip.ip));
    let mut ips: Vec<IpAddr> = all.filter_map(|ip| ip.parse().ok()).collect();
    ips.sort_by_key(|ip| ip.is_ipv4() != context.options.node_ip.is_ipv4());
    ips
}

fn reason(status: &v1::ContainerStatus) -> String {
    match status.reason.as_str() {
        "" if status.exit_code == 0 => "Completed".to_owned(),
        "" => "Error".to_owned(),
        reason => reason.to_owned(),
    }
}

/// The termination message: from the container's message file, else from its log if the policy says
/// so, else from the runtime.
async fn termination_message(
    context: &Context,
    key: &PodKey,
    name: &str,
    attempt: u32,
    status: &v1::ContainerStatus,
) -> String {
    let path = message_file(&context.options.pod_dir(&key.uid), name, attempt);
    let written = tokio::task::spawn_blocking(move || read_end(&path))
        .await
        .unwrap_or_default();
    if !written.is_empty() {
        return written;
    }
    let policy = status
        .annotations
        .get(ANNOTATION.message_policy)
        .map(String::as_str);
    if policy == Some("FallbackToLogsOnError") && status.exit_code != 0 {
        let log = std::path::PathBuf::from(&status.log_path);
        let end = crate::log::last_lines(log, LOG_MESSAGE_LINES_MAX, LOG_MESSAGE_BYTES_MAX).await;
        if !end.is_empty() {
            return end;
        }
    }
    status.message.clone()
}

fn read_end(path: &Path) -> String {
    use std::io::{Read as _, Seek as _, SeekFrom};
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    let read = file.and_then(|mut file| {
        let most = TERMINATION_MESSAGE_BYTES_MAX as u64;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(most)))?;
        file.take(most).read_to_end(&mut bytes)
    });
    if read.is_err() {
        return String::new();
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Converts CRI's nanoseconds since the epoch.
fn timestamp(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// All pods in the runtime, with a fingerprint of their sandboxes and containers.
pub(crate) async fn relist(
    cri: &skep_cri::Client,
) -> Result<BTreeMap<PodKey, u64>, skep_cri::Error> {
    let sandboxes = cri
        .list_pod_sandbox(v1::ListPodSandboxRequest::default())
        .await?
        .items;
    let containers = cri
        .list_containers(v1::ListContainersRequest::default())
        .await?
        .containers;
    let mut parts: BTreeMap<PodKey, Vec<(String, i32)>> = BTreeMap::new();
    for item in sandboxes {
        parts
            .entry(labelled(&item.labels))
            .or_default()
            .push((item.id, item.state));
    }
    for item in containers {
        parts
            .entry(labelled(&item.labels))
            .or_default()
            .push((item.id, item.state));
    }
    let fingerprint = |mut parts: Vec<(String, i32)>| {
        parts.sort_unstable();
        let mut hasher = DefaultHasher::new();
        parts.hash(&mut hasher);
        hasher.finish()
    };
    let ours = parts.into_iter().filter(|(key, _)| !key.uid.is_empty());
    Ok(ours.map(|(key, parts)| (key, fingerprint(parts))).collect())
}

fn labelled(labels: &HashMap<String, String>) -> PodKey {
    let text = |label: &str| labels.get(label).cloned().unwrap_or_default();
    PodKey {
        namespace: text(LABEL.pod_namespace),
        name: text(LABEL.pod_name),
        uid: text(LABEL.pod_uid),
    }
}
