//! Compares Skep's node with upstream's kubelet.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use serde_json::json;
use skep_benchmark::{Plot, PlotKind, Results, Turns, Unit, World, settings};
use skep_cri::v1;
use skep_testkit::cluster::Artifacts;
use skep_testkit::fleet::{self, Fleet, SERVER};
use skep_testkit::kubelet::{self, Kubelet};

use crate::server::{MIB, cpu_of, memory};

const CLUSTER: &str = "bench-node";
const NODE: &str = "bench-node-1";
const IMAGE: &str = "docker.io/library/skep-pause:1";
/// Each subject with its node.
const SUBJECTS: [(&str, &str); 2] = [("skep", NODE), ("kubelet", kubelet::NODE)];
const METHOD: &str = "Both nodes have a containerd with the same settings, and the same CNI plugin. `start_time` ends \
    when a watch shows all pods as ready. `idle_cpu` is the daemon's CPU time per second. Skep's daemon includes the \
    service proxy, the DNS server and the pod network.";
/// How many pods start at once, how often, and the pause after each turn, in which the kernel frees
/// namespaces and cgroups.
const STARTS: [(usize, usize, Duration); 2] = [
    (1, 10, Duration::from_millis(500)),
    (50, 5, Duration::from_secs(4)),
];
const IDLE_PODS: usize = 110;
const SETTLE: Duration = Duration::from_secs(20);
/// As long as the slowest periodic work of both.
const IDLE: Duration = Duration::from_secs(60);

pub(crate) async fn run(artifacts: &Artifacts, peer: &Path, results: &mut Results) -> Result<()> {
    let fleet = Fleet::start(
        CLUSTER,
        artifacts,
        fleet::Options {
            nodes: 1,
            ..fleet::Options::default()
        },
    )?;
    let kubeconfig = Kubeconfig::read_from(fleet.kubeconfig(SERVER))?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let pods = Api::<Pod>::namespaced(config.try_into()?, "default");
    let kubelet = Kubelet::start(&fleet, peer, &artifacts.images)?;
    for (count, rounds, pause) in STARTS {
        let mut world = World::new(settings([("pods", count)]));
        // The single pods have warmed everything up.
        for turn in Turns::new(SUBJECTS.len(), rounds, results.seed)
            .filter(|turn| turn.round.is_some() || count == 1)
        {
            let (subject, node) = SUBJECTS[turn.subject];
            let took = start(&pods, node, count).await?;
            eprintln!("{subject}: {count} pods in {took:.2?}");
            if turn.round.is_some() {
                world.add(
                    subject,
                    "start_time",
                    Unit::Milliseconds,
                    took.as_secs_f64() * 1e3,
                );
            }
            remove(&pods).await?;
            remove_sandboxes(&kubelet).await?;
            tokio::time::sleep(pause).await;
        }
        let plot = Plot::new(
            &format!("start-{count}"),
            "Time until pods are ready",
            "start_time",
            PlotKind::Bars,
        );
        results.plots.push(plot.at(world.settings.clone()));
        results.add(world);
    }
    for ((subject, node), pid) in SUBJECTS
        .into_iter()
        .zip([fleet.node_pid(NODE)?.unsigned_abs(), kubelet.pid()])
    {
        results.add(idle(&pods, subject, node, pid).await?);
    }
    results.method = vec![METHOD.to_owned()];
    results.baseline = Some(SUBJECTS[1].0.to_owned());
    Ok(())
}

/// The time from the creation of the pods until a watch shows all as ready.
async fn start(pods: &Api<Pod>, node: &str, count: usize) -> Result<Duration> {
    let mut events = std::pin::pin!(pods.watch(&WatchParams::default(), "0").await?);
    let began = Instant::now();
    try_join_all((0..count).map(|_| async {
        let spec = json!({
            "nodeName": node,
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": IMAGE}],
        });
        let pod = skep_codec::from_value(json!({
            "metadata": {"generateName": "p"},
            "spec": spec,
        }))?;
        anyhow::Ok(pods.create(&PostParams::default(), &pod).await?)
    }))
    .await?;
    let mut ready = BTreeSet::new();
    while ready.len() < count {
        let event = events
            .try_next()
            .await?
            .with_context(|| format!("pods on {node} did not get ready"))?;
        if let WatchEvent::Modified(pod) = event {
            let conditions = pod
                .status
                .and_then(|status| status.conditions)
                .unwrap_or_default();
            let is_ready = conditions
                .iter()
                .any(|it| it.type_ == "Ready" && it.status == "True");
            ready.extend(pod.metadata.name.filter(|_| is_ready));
        }
    }
    Ok(began.elapsed())
}

async fn remove(pods: &Api<Pod>) -> Result<()> {
    pods.delete_collection(&DeleteParams::default(), &ListParams::default())
        .await?;
    while !pods
        .list(&ListParams::default().limit(1))
        .await?
        .items
        .is_empty()
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Upstream's kubelet removes the sandboxes of deleted pods up to a minute later, which would be in
/// the turn of another subject.
async fn remove_sandboxes(kubelet: &Kubelet) -> Result<()> {
    let cri = skep_cri::Client::connect(&kubelet.socket)?;
    for sandbox in cri
        .list_pod_sandbox(v1::ListPodSandboxRequest::default())
        .await?
        .items
    {
        // This fails if the kubelet is removing it.
        let _removed = cri
            .remove_pod_sandbox(v1::RemovePodSandboxRequest {
                pod_sandbox_id: sandbox.id,
            })
            .await;
    }
    Ok(())
}

async fn idle(pods: &Api<Pod>, subject: &str, node: &str, pid: u32) -> Result<World> {
    eprintln!("{subject}: {IDLE_PODS} idle pods");
    start(pods, node, IDLE_PODS).await?;
    tokio::time::sleep(SETTLE).await;
    let before = cpu_of(&pid.to_string())?;
    tokio::time::sleep(IDLE).await;
    let cores = cpu_of(&pid.to_string())?
        .saturating_sub(before)
        .div_duration_f64(IDLE);
    let mut world = World::new(settings([("pods", IDLE_PODS)]));
    world.add(subject, "idle_cpu", Unit::Milliseconds, cores * 1e3);
    for (metric, field) in [("rss", "VmRSS:"), ("rss_anon", "RssAnon:")] {
        world.add(subject, metric, Unit::Mebibytes, memory(pid, field)? / MIB);
    }
    remove(pods).await.map(|()| world)
}
