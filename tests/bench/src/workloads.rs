//! Measures how fast controllers create pods, beside a client that creates the same pods itself.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use skep_benchmark::Unit;
use tokio::task::JoinHandle;

use crate::api::{IDLE_WAIT, PODS, pod_spec, wait_until_idle};
use crate::connection::Connection;
use crate::load;
use crate::report::row;
use crate::server::{Measured as _, Server};

const ROUNDS: usize = 5;
const WITHIN: Duration = Duration::from_secs(120);

/// The pod creators, in the order of each round.
const CREATORS: [Creator; 3] = [
    Creator { name: "client", path: PODS },
    Creator { name: "job", path: "/apis/batch/v1/namespaces/default/jobs" },
    Creator { name: "statefulset", path: "/apis/apps/v1/namespaces/default/statefulsets" },
];

struct Creator {
    name: &'static str,
    /// The resource that the client creates.
    path: &'static str,
}

/// The pods per second of one creation, and the server's CPU time for each.
struct Creation {
    rate: f64,
    cpu_us: f64,
}

/// Creates this many pods in each way, several times in turn.
pub(crate) async fn run(skep: &Path, pods: usize, connections: usize) -> Result<()> {
    let server = Server::start(skep).await?;
    let mut connections = server.endpoint()?.connect_all(connections).await?;
    wait_until_idle(&mut connections[0]).await?;
    // The first requests find cold caches.
    for creator in &CREATORS {
        creator.create(&server, &mut connections, 0, pods).await?;
    }
    let mut created = [const { Vec::new() }; CREATORS.len()];
    for round in 1..=ROUNDS {
        for (creator, created) in CREATORS.iter().zip(&mut created) {
            created.push(creator.create(&server, &mut connections, round, pods).await?);
        }
    }
    for (creator, of_creator) in CREATORS.iter().zip(&created) {
        let all = |value: fn(&Creation) -> f64| of_creator.iter().map(value).collect::<Vec<_>>();
        row(creator.name, "pods_rate", Unit::PerSecond, &all(|creation| creation.rate));
        row(creator.name, "pod_cpu", Unit::Microseconds, &all(|creation| creation.cpu_us));
    }
    Ok(())
}

impl Creator {
    async fn create(
        &self,
        server: &Server,
        connections: &mut [Connection],
        round: usize,
        pods: usize,
    ) -> Result<Creation> {
        let app = format!("{}-{round}", self.name);
        let watch = watch(&mut connections[0], &app, pods).await?;
        let (began, cpu, path) = (Instant::now(), server.cpu()?, self.path);
        if self.name == "client" {
            let body =
                json!({"metadata": {"generateName": format!("{app}-"), "labels": {"app": app}}, "spec": pod_spec()});
            let body = Bytes::from(body.to_string());
            load::run(server, connections, (0, pods), move |_| (Method::POST, path.to_owned(), body.clone())).await?;
        } else {
            connections[0].json(Method::POST, path, &self.workload(&app, pods)).await?;
        }
        let all = tokio::time::timeout(WITHIN, watch).await.context("the pods were not created in time")???;
        let cpu = server.cpu()? - cpu;
        // Events and status follow.
        tokio::time::sleep(IDLE_WAIT).await;
        let count = pods as f64;
        Ok(Creation { rate: count / (all - began).as_secs_f64(), cpu_us: cpu.as_secs_f64() * 1e6 / count })
    }

    fn workload(&self, app: &str, pods: usize) -> Value {
        let mut template = json!({"metadata": {"labels": {"app": app}}, "spec": pod_spec()});
        let spec = if self.name == "job" {
            template["spec"]["restartPolicy"] = json!("Never");
            json!({"parallelism": pods, "completions": pods, "template": template})
        } else {
            let selector = json!({"matchLabels": {"app": app}});
            json!({"podManagementPolicy": "Parallel", "replicas": pods, "selector": selector, "template": template})
        };
        json!({"metadata": {"name": app}, "spec": spec})
    }
}

/// Watches pods until this many were created. Returns when the last one arrived.
async fn watch(connection: &mut Connection, app: &str, pods: usize) -> Result<JoinHandle<Result<Instant>>> {
    let path = format!("{PODS}?watch=true&labelSelector=app%3D{app}");
    let answer = connection.open(Method::GET, &path, Bytes::new()).await?;
    ensure!(answer.status() == StatusCode::OK, "{path}: {}", answer.status());
    let mut body = answer.into_body();
    Ok(tokio::spawn(async move {
        let (mut created, mut line) = (0, Vec::new());
        while let Some(frame) = body.frame().await {
            for byte in frame?.data_ref().into_iter().flatten() {
                if *byte != b'\n' {
                    line.push(*byte);
                    continue;
                }
                created += usize::from(line.starts_with(br#"{"type":"ADDED""#));
                line.clear();
            }
            if created == pods {
                return Ok(Instant::now());
            }
        }
        anyhow::bail!("the watch ended after {created} pods")
    }))
}
