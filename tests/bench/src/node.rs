//! Compares Skep's kubelet with direct runtime calls and with upstream's kubelet. `docs/guides/operations/nodes.md`
//! describes the metrics.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use serde_json::json;
use skep_benchmark::{Row, Turns, Unit};
use skep_cri::{Cgroups, v1};
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{self, Fleet, SERVER};
use skep_testkit::kubelet::{self, Kubelet};

use crate::server::{cpu_of, memory};

const CLUSTER: &str = "bench-node";
const NODE: &str = "bench-node-1";
const IMAGE: &str = "docker.io/library/skep-pause:1";
const SUBJECTS: [&str; 3] = ["skep", "cri", "kubelet"];
/// How many pods start at once, how often, and the pause after each turn, in which the kernel frees
/// namespaces and cgroups.
const STARTS: [(usize, usize, Duration); 2] = [(1, 10, Duration::from_millis(500)), (50, 5, Duration::from_secs(4))];
const MASKED_PATHS: &str = "/proc/acpi /proc/asound /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats \
    /proc/sched_debug /proc/scsi /proc/timer_list /proc/timer_stats /sys/devices/virtual/powercap /sys/firmware";
const READONLY_PATHS: &str = "/proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger";
const IDLE_PODS: usize = 110;
const SETTLE: Duration = Duration::from_secs(20);
/// As long as the slowest periodic work of both.
const IDLE: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Upstream kubelet binary to compare with.
    #[arg(long)]
    peer: Option<PathBuf>,
    #[arg(long)]
    kubectl: PathBuf,
    /// Image archive to import. May be repeated.
    #[arg(long = "image")]
    images: Vec<PathBuf>,
}

pub(crate) async fn run(skep: &Path, args: &Args) -> Result<()> {
    let artifacts = Artifacts { skep: skep.to_owned(), kubectl: args.kubectl.clone(), images: args.images.clone() };
    let fleet = Fleet::start(CLUSTER, &artifacts, fleet::Options { nodes: 1, ..fleet::Options::default() })?;
    let kubeconfig = Kubeconfig::read_from(fleet.kubeconfig(SERVER))?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let pods = Api::<Pod>::namespaced(config.try_into()?, "default");
    let cri = skep_cri::Client::connect(&fleet.node_dir(NODE).join("run/containerd.sock"))?;
    let mut kubelet = None;
    if let Some(program) = &args.peer {
        kubelet = Some(Kubelet::start(&fleet, program, &args.images)?);
    }
    let subjects = &SUBJECTS[..2 + usize::from(kubelet.is_some())];
    for (count, rounds, pause) in STARTS {
        let mut samples = vec![Vec::new(); subjects.len()];
        let turns = Turns::new(subjects.len(), rounds, Turns::seed());
        // The single pods have warmed everything up.
        for turn in turns.filter(|turn| turn.round.is_some() || count == 1) {
            let took = match subjects[turn.subject] {
                "cri" => start_bare(&cri, count).await?,
                "skep" => start(&pods, NODE, count).await?,
                _ => start(&pods, kubelet::NODE, count).await?,
            };
            eprintln!("{}: {count} pods in {took:.2?}", subjects[turn.subject]);
            samples[turn.subject].extend(turn.round.map(|_| took.as_secs_f64() * 1000.0));
            remove(&pods).await?;
            if let Some(kubelet) = &kubelet {
                remove_sandboxes(kubelet).await?;
            }
            tokio::time::sleep(pause).await;
        }
        for (subject, samples) in subjects.iter().zip(samples) {
            Row::new(subject, "start_time", Unit::Milliseconds, samples).with("pods", count).print();
        }
    }
    idle(&pods, "skep", NODE, fleet.node_pid(NODE)?.unsigned_abs()).await?;
    if let Some(kubelet) = &kubelet {
        idle(&pods, "kubelet", kubelet::NODE, kubelet.pid()).await?;
    }
    Ok(())
}

/// The time from the creation of the pods until a watch shows all as ready.
async fn start(pods: &Api<Pod>, node: &str, count: usize) -> Result<Duration> {
    let mut events = std::pin::pin!(pods.watch(&WatchParams::default(), "0").await?);
    let began = Instant::now();
    try_join_all((0..count).map(|_| async {
        let spec = json!({
            "nodeName": node, "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": IMAGE}],
        });
        let pod = skep_codec::from_value(json!({"metadata": {"generateName": "p"}, "spec": spec}))?;
        anyhow::Ok(pods.create(&PostParams::default(), &pod).await?)
    }))
    .await?;
    let mut ready = BTreeSet::new();
    while ready.len() < count {
        let event = events.try_next().await?.with_context(|| format!("pods on {node} did not get ready"))?;
        if let WatchEvent::Modified(pod) = event {
            let conditions = pod.status.and_then(|status| status.conditions).unwrap_or_default();
            let is_ready = conditions.iter().any(|held| held.type_ == "Ready" && held.status == "True");
            ready.extend(pod.metadata.name.filter(|_| is_ready));
        }
    }
    Ok(began.elapsed())
}

async fn remove(pods: &Api<Pod>) -> Result<()> {
    pods.delete_collection(&DeleteParams::default(), &ListParams::default()).await?;
    while !pods.list(&ListParams::default().limit(1)).await?.items.is_empty() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// The same with three direct calls per pod. The kubelet ignores sandboxes without its labels.
async fn start_bare(cri: &skep_cri::Client, count: usize) -> Result<Duration> {
    let (dir, cgroup) = (tempfile::tempdir()?, format!("/skep-{NODE}/bare"));
    let configs = (0..count).map(|number| bare_configs(&format!("bare-{number}"), dir.path(), &cgroup));
    let configs = configs.collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    let started = try_join_all(configs.into_iter().map(|(sandbox, container)| async move {
        let request = v1::RunPodSandboxRequest { config: Some(sandbox.clone()), ..Default::default() };
        let id = cri.run_pod_sandbox(request).await?.pod_sandbox_id;
        let (config, sandbox_config) = (Some(container), Some(sandbox));
        let request = v1::CreateContainerRequest { pod_sandbox_id: id.clone(), config, sandbox_config };
        let container_id = cri.create_container(request).await?.container_id;
        cri.start_container(v1::StartContainerRequest { container_id }).await?;
        anyhow::Ok(id)
    }))
    .await?;
    let took = began.elapsed();
    try_join_all(started.into_iter().map(|id| async move {
        cri.stop_pod_sandbox(v1::StopPodSandboxRequest { pod_sandbox_id: id.clone() }).await?;
        cri.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id: id }).await
    }))
    .await?;
    Cgroups::detect()?.remove(&cgroup)?;
    Ok(took)
}

/// Any kubelet's CRI configuration: a cgroup for the pod, a log, a PID namespace for the
/// container, masked paths, a hosts file and a termination message.
fn bare_configs(name: &str, dir: &Path, cgroup: &str) -> Result<(v1::PodSandboxConfig, v1::ContainerConfig)> {
    let dir = dir.join(name);
    std::fs::create_dir(&dir)?;
    let sandbox = v1::PodSandboxConfig {
        metadata: Some(v1::PodSandboxMetadata {
            uid: name.into(),
            name: name.into(),
            namespace: "default".into(),
            attempt: 0,
        }),
        hostname: name.into(),
        log_directory: dir.display().to_string(),
        linux: Some(v1::LinuxPodSandboxConfig { cgroup_parent: format!("{cgroup}/{name}"), ..Default::default() }),
        ..Default::default()
    };
    let mut mounts = Vec::new();
    for (file, path) in [("hosts", "/etc/hosts"), ("message", "/dev/termination-log")] {
        let host_path = dir.join(file).display().to_string();
        std::fs::write(&host_path, "")?;
        mounts.push(v1::Mount { container_path: path.into(), host_path, ..Default::default() });
    }
    let security = v1::LinuxContainerSecurityContext {
        namespace_options: Some(v1::NamespaceOption { pid: v1::NamespaceMode::Container.into(), ..Default::default() }),
        masked_paths: MASKED_PATHS.split_whitespace().map(str::to_owned).collect(),
        readonly_paths: READONLY_PATHS.split_whitespace().map(str::to_owned).collect(),
        ..Default::default()
    };
    let resources = v1::LinuxContainerResources { cpu_period: 100_000, cpu_shares: 2, ..Default::default() };
    let container = v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata { name: "c".into(), attempt: 0 }),
        image: Some(v1::ImageSpec { image: IMAGE.into(), ..Default::default() }),
        log_path: "0.log".into(),
        mounts,
        linux: Some(v1::LinuxContainerConfig { resources: Some(resources), security_context: Some(security) }),
        ..Default::default()
    };
    Ok((sandbox, container))
}

/// Upstream's kubelet removes the sandboxes of deleted pods up to a minute later, which would be in
/// the turn of another subject.
async fn remove_sandboxes(kubelet: &Kubelet) -> Result<()> {
    let cri = skep_cri::Client::connect(&kubelet.socket)?;
    for sandbox in cri.list_pod_sandbox(v1::ListPodSandboxRequest::default()).await?.items {
        // This fails if the kubelet is removing it.
        let _removed = cri.remove_pod_sandbox(v1::RemovePodSandboxRequest { pod_sandbox_id: sandbox.id }).await;
    }
    Ok(())
}

async fn idle(pods: &Api<Pod>, subject: &str, node: &str, pid: u32) -> Result<()> {
    eprintln!("{subject}: {IDLE_PODS} idle pods");
    start(pods, node, IDLE_PODS).await?;
    tokio::time::sleep(SETTLE).await;
    let before = cpu_of(&pid.to_string())?;
    tokio::time::sleep(IDLE).await;
    let cores = cpu_of(&pid.to_string())?.saturating_sub(before).div_duration_f64(IDLE);
    Row::new(subject, "idle_cores", Unit::Ratio, vec![cores]).with("pods", IDLE_PODS).print();
    for (metric, field) in [("rss", "VmRSS:"), ("rss_anon", "RssAnon:")] {
        let mib = memory(pid, field)? / crate::MIB;
        Row::new(subject, metric, Unit::Mebibytes, vec![mib]).with("pods", IDLE_PODS).print();
    }
    remove(pods).await
}
