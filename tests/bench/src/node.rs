//! Compares Skep's kubelet with direct runtime calls and with upstream's kubelet. `docs/nodes.md`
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
use skep_cri::v1;
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{self, Fleet, SERVER};
use skep_testkit::kubelet::{self, Kubelet};

use crate::server::{cpu_of, memory};

const CLUSTER: &str = "bench-node";
const NODE: &str = "bench-node-1";
const IMAGE: &str = "docker.io/library/skep-pause:1";
const SUBJECTS: [&str; 3] = ["skep", "cri", "kubelet"];
/// How many pods start at once, and how often.
const STARTS: [(usize, usize); 2] = [(1, 10), (50, 2)];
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
    for (count, rounds) in STARTS {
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
        let pod = serde_json::from_value(json!({"metadata": {"generateName": "p"}, "spec": spec}))?;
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
    let began = Instant::now();
    let started = try_join_all((0..count).map(|number| async move {
        let name = format!("bare-{number}");
        let metadata = v1::PodSandboxMetadata { uid: name.clone(), name, namespace: "default".into(), attempt: 0 };
        let linux = v1::LinuxPodSandboxConfig { cgroup_parent: format!("/skep-{NODE}/bare"), ..Default::default() };
        let sandbox = Some(v1::PodSandboxConfig { metadata: Some(metadata), linux: Some(linux), ..Default::default() });
        let request = v1::RunPodSandboxRequest { config: sandbox.clone(), ..Default::default() };
        let id = cri.run_pod_sandbox(request).await?.pod_sandbox_id;
        let config = Some(v1::ContainerConfig {
            metadata: Some(v1::ContainerMetadata { name: "c".into(), attempt: 0 }),
            image: Some(v1::ImageSpec { image: IMAGE.into(), ..Default::default() }),
            linux: Some(v1::LinuxContainerConfig::default()),
            ..Default::default()
        });
        let request = v1::CreateContainerRequest { pod_sandbox_id: id.clone(), config, sandbox_config: sandbox };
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
    Ok(took)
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
