//! One scheduler's turn: a new server, its nodes, pods that wait, and then the scheduler.
//!
//! Our scheduler stands by while the benchmark holds its Lease. So both schedulers find all pods
//! pending, and the speed of their creation limits neither.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use skep_benchmark::Unit;
use skep_testkit::Process;
use tokio::task::JoinSet;

use super::Args;
use super::kubelets::{Kubelets, LEASES, lease};
use super::workload::{PRIORITY, Scenario, Workload, node, node_name, pod_name};
use crate::connection::Connection;
use crate::load::{self, percentile_ms};
use crate::objects::PODS;
use crate::server::{IDLE_WAIT, MIB, Measured as _, Server, cpu_of, memory};

const NODES: &str = "/api/v1/nodes";
const SCHEDULER_LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";
const CONNECTIONS: usize = 64;
const SETUP_WITHIN: Duration = Duration::from_secs(180);
/// Duration of the latency measurement.
const LATENCY_SECONDS: f64 = 10.0;
const CHURN_EVERY: Duration = Duration::from_millis(50);

/// Name, unit and value of a metric in one round.
type Measurement = (&'static str, Unit, f64);

/// Measures our scheduler, or the kube-scheduler `peer`.
pub(super) async fn measure(
    skep: &Path,
    peer: Option<&Path>,
    workload: Workload,
    args: &Args,
) -> Result<Vec<Measurement>> {
    let within = Duration::from_secs(args.seconds);
    let server = Server::start_with(skep, &["--cluster-cidr", "10.128.0.0/9"]).await?;
    let connections = server.endpoint()?.connect_all(CONNECTIONS).await?;
    let mut admin = connections[0].clone();
    let mut kubelets = prepare(&server, &connections, workload).await?;
    let peer = match peer {
        Some(program) => Some(start_peer(program, &server)?),
        None => hold_lease(&mut admin, &Value::Null).await.map(|()| None)?,
    };
    let of_peer = peer.as_ref().map(Process::id);
    let cpu = || {
        anyhow::Ok(
            server.cpu()? + of_peer.map_or(Ok(Duration::ZERO), |id| cpu_of(&id.to_string()))?,
        )
    };
    let has_begun = kubelets
        .wait(Instant::now() + SETUP_WITHIN, |seen| {
            seen.first_write.is_some()
        })
        .await?;
    let began = kubelets
        .seen()
        .first_write
        .filter(|_| has_begun)
        .context("the scheduler wrote nothing")?;
    let cpu_before = cpu()?;
    let mut churning = JoinSet::new();
    if workload.scenario == Scenario::Churn {
        churning.spawn(churn(admin.clone(), workload));
    }
    let is_done = kubelets
        .wait(began + within, |seen| {
            seen.bound.len() >= workload.pending()
        })
        .await?;
    let bound = kubelets.seen().bound.len();
    let last = kubelets.seen().bound.values().max().copied();
    let end = last.filter(|_| is_done).unwrap_or_else(Instant::now);
    ensure!(
        bound > 0,
        "no pod was bound in {within:?}; try more --seconds"
    );
    churning.try_join_next().transpose()?.transpose()?;
    drop(churning);
    let rate = bound as f64 / (end - began).as_secs_f64();
    let mut measurements = vec![
        ("pods_rate", Unit::PerSecond, rate),
        (
            "pod_cpu",
            Unit::Microseconds,
            (cpu()? - cpu_before).as_secs_f64() * 1e6 / bound as f64,
        ),
    ];
    if is_done && workload.scenario == Scenario::Plain {
        kubelets
            .wait(Instant::now() + SETUP_WITHIN, |seen| {
                seen.open_requests == 0
            })
            .await?;
        tokio::time::sleep(IDLE_WAIT).await;
        let rss = server.rss()? + of_peer.map_or(Ok(0.0), |id| memory(id, "VmRSS:"))?;
        measurements.push(("rss", Unit::Mebibytes, rss / MIB));
        if rate <= args.rate.into() {
            eprintln!("no latency: only {rate:.0} pods a second were bound; lower --rate");
            return Ok(measurements);
        }
        let mut each = latencies(&connections, &mut kubelets, workload, args.rate.into()).await?;
        for (name, share) in [("latency_p50", 0.5), ("latency_p99", 0.99)] {
            measurements.push((name, Unit::Milliseconds, percentile_ms(&mut each, share)));
        }
    }
    Ok(measurements)
}

/// Creates the nodes and all pods, while no scheduler works.
async fn prepare(
    server: &Server,
    connections: &[Connection],
    workload: Workload,
) -> Result<Kubelets> {
    let mut admin = connections[0].clone();
    let nodes = workload.size.nodes;
    let account = "/api/v1/namespaces/default/serviceaccounts/default";
    poll("the server to lead", async || {
        admin
            .read(account)
            .await
            .and(admin.read(SCHEDULER_LEASE).await)
            .is_ok()
    })
    .await?;
    hold_lease(&mut admin, &"bench".into()).await?;
    // The server notices it at its next renewal.
    tokio::time::sleep(IDLE_WAIT).await;
    let class = json!({"metadata": {"name": PRIORITY.0}, "value": PRIORITY.1});
    admin
        .json(
            Method::POST,
            "/apis/scheduling.k8s.io/v1/priorityclasses",
            &class,
        )
        .await?;
    load::run(server, connections, (0, nodes), |number| {
        post(LEASES, &lease(number))
    })
    .await?;
    load::run(server, connections, (0, nodes), |number| {
        post(NODES, &node(number))
    })
    .await?;
    let mut kubelets = Kubelets::start(&server.endpoint()?, nodes).await?;
    let all = workload.first_pending() + workload.pending();
    load::run(server, connections, (0, all), move |number| {
        post(PODS, &workload.pod(number))
    })
    .await?;
    poll("the nodes to lose their taints", async || {
        let list = admin.send(Method::GET, NODES, Bytes::new()).await;
        list.is_ok_and(|list| {
            !String::from_utf8_lossy(&list).contains("node.kubernetes.io/not-ready")
        })
    })
    .await?;
    kubelets
        .wait(Instant::now() + SETUP_WITHIN, |seen| {
            seen.open_requests == 0
        })
        .await?;
    ensure!(
        kubelets.seen().first_write.is_none(),
        "the scheduler did not stand by"
    );
    Ok(kubelets)
}

async fn poll(what: &str, mut holds: impl AsyncFnMut() -> bool) -> Result<()> {
    let began = Instant::now();
    while !holds().await {
        ensure!(
            began.elapsed() < SETUP_WITHIN,
            "timed out waiting for {what}"
        );
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

fn post(path: &str, object: &Value) -> (Method, String, Bytes) {
    (Method::POST, path.to_owned(), object.to_string().into())
}

/// Sets the holder of the scheduler's Lease, or frees it.
async fn hold_lease(admin: &mut Connection, holder: &Value) -> Result<()> {
    let patch = json!({"spec": {"holderIdentity": holder, "leaseDurationSeconds": 86_400}});
    admin
        .json(Method::PATCH, SCHEDULER_LEASE, &patch)
        .await
        .map(drop)
}

/// Starts kube-scheduler without its limit of 50 requests a second.
fn start_peer(program: &Path, server: &Server) -> Result<Process> {
    let mut command = Command::new(program);
    command
        .arg("--kubeconfig")
        .arg(server.kubeconfig())
        .args(["--secure-port=0", "--leader-elect=false"]);
    command.args(["--kube-api-qps=1000000", "--kube-api-burst=1000000"]);
    Process::spawn(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null()),
        Duration::from_secs(1),
    )
}

/// Keeps adding a node that is too small for any pod, removing the previous one, changing a label
/// of another, and replacing a pod that runs.
async fn churn(admin: Connection, workload: Workload) -> Result<()> {
    let mut tick = tokio::time::interval(CHURN_EVERY);
    let nodes = workload.size.nodes;
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    for step in 0.. {
        tick.tick().await;
        let mut new_node = node(nodes + step);
        let mut new_pod = workload.pod(workload.pending() + step);
        new_node["status"]["allocatable"]["pods"] = "0".into();
        new_pod["spec"]["nodeName"] = node_name(step % nodes).into();
        let label = json!({"metadata": {"labels": {"churn": step.to_string()}}});
        let mut requests = vec![
            post(NODES, &new_node),
            post(PODS, &new_pod),
            (
                Method::PATCH,
                format!("{NODES}/{}", node_name(step % nodes)),
                label.to_string().into(),
            ),
        ];
        if let Some(last) = step.checked_sub(1) {
            let gone = [
                format!("{NODES}/{}", node_name(nodes + last)),
                format!("{PODS}/{}", pod_name(workload.pending() + last)),
            ];
            requests.extend(gone.map(|path| (Method::DELETE, path, Bytes::new())));
        }
        let send = |(method, path, body): (Method, String, Bytes)| {
            let mut admin = admin.clone();
            async move { admin.send(method, &path, body).await }
        };
        futures::future::try_join_all(requests.into_iter().map(send)).await?;
    }
    Ok(())
}

/// Creates more pods at a steady rate. Returns the time from each request to its pod's binding.
async fn latencies(
    connections: &[Connection],
    kubelets: &mut Kubelets,
    workload: Workload,
    rate: f64,
) -> Result<Vec<Duration>> {
    let first = workload.pending();
    let count = ((rate * LATENCY_SECONDS) as usize).clamp(1, workload.pending());
    let began = Instant::now();
    let mut requests = JoinSet::new();
    let mut sent = Vec::new();
    for (index, connection) in (0..count).zip(connections.iter().cycle()) {
        tokio::time::sleep_until((began + Duration::from_secs_f64(index as f64 / rate)).into())
            .await;
        let mut connection = connection.clone();
        let (method, path, body) = post(PODS, &workload.pod(first + index));
        sent.push(Instant::now());
        requests.spawn(async move { connection.send(method, &path, body).await.map(drop) });
    }
    requests
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    let are_bound = kubelets
        .wait(Instant::now() + SETUP_WITHIN, |seen| {
            seen.bound.len() == first + count
        })
        .await?;
    ensure!(are_bound, "not all pods were bound");
    let seen = kubelets.seen();
    Ok((first..)
        .zip(sent)
        .map(|(number, sent)| seen.bound[&number] - sent)
        .collect())
}
