//! A user in another namespace, whom the tenant must not disturb.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};
use skep_testkit::cluster::Cluster;
use tokio_util::sync::CancellationToken;

use crate::api::{Api, JSON, eventually};
use crate::flood::during_flood;

pub(crate) const NAME: &str = "neighbor";
pub(crate) const NAMESPACE: &str = "/api/v1/namespaces/neighbor";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/neighbor/deployments";
const START_INTERVAL: Duration = Duration::from_secs(10);
const GET_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct Neighbor {
    api: Api,
    /// The cluster IP of the Service that lives through the run.
    address: String,
}

/// Percentiles of the duration of a get.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Latency {
    /// The median, in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile, in milliseconds.
    pub p99_ms: f64,
}

impl Neighbor {
    pub(crate) async fn start(admin: &Api, cluster: &Cluster) -> Result<Self> {
        let api = admin.new_user(NAME).await?;
        admin.grant(NAME, "edit", NAME).await?;
        eventually("the role edit", async || {
            Ok(api.get(DEPLOYMENTS).await.is_ok())
        })
        .await?;
        let address = deploy(&api, cluster, "steady").await?;
        Ok(Self { api, address })
    }

    /// Checks until `stop`, and at least once, that the Service answers, that a new Deployment
    /// and Service come up, and that the pod's log can be read, during a flood if `floods`.
    /// Returns how long each start took.
    pub(crate) async fn check(
        &self,
        cluster: &Cluster,
        floods: bool,
        stop: &CancellationToken,
    ) -> Result<Vec<Duration>> {
        let mut starts = Vec::new();
        loop {
            ensure!(
                answers(cluster, &self.address).await?,
                "the Service of another namespace does not answer"
            );
            let name = format!("new-{}", starts.len());
            let began = Instant::now();
            deploy(&self.api, cluster, &name).await?;
            starts.push(began.elapsed());
            let read = async {
                self.read_log(&name)
                    .await
                    .context("another user cannot read a pod's log")
            };
            if floods {
                during_flood(cluster, read).await?;
            } else {
                read.await?;
            }
            for path in [
                format!("{DEPLOYMENTS}/{name}"),
                format!("{NAMESPACE}/services/{name}"),
            ] {
                self.api
                    .expect_success(Method::DELETE, &path, JSON, Vec::new())
                    .await?;
            }
            if stop
                .run_until_cancelled(tokio::time::sleep(START_INTERVAL))
                .await
                .is_none()
            {
                return Ok(starts);
            }
        }
    }

    async fn read_log(&self, deployment: &str) -> Result<()> {
        let pods = self
            .api
            .get(&format!(
                "{NAMESPACE}/pods?labelSelector=app%3D{deployment}"
            ))
            .await?;
        let pod = pods["items"][0]["metadata"]["name"]
            .as_str()
            .context("the Deployment has no pod")?;
        let answer = self
            .api
            .send(
                Method::GET,
                &format!("{NAMESPACE}/pods/{pod}/log"),
                "*/*",
                Vec::new(),
            )
            .await?;
        ensure!(answer.status.is_success(), "{}", answer.text());
        Ok(())
    }

    /// Times gets until `stop`, on a thread of its own so that the generator does not delay them.
    pub(crate) async fn time_gets(&self, stop: &CancellationToken) -> Result<Latency> {
        let api = self.api.clone();
        let stop = stop.clone();
        let timing = async move {
            let api = api.reconnect()?;
            let mut times = Vec::new();
            let path = format!("{NAMESPACE}/services/steady");
            api.get(&path).await?;
            while stop
                .run_until_cancelled(tokio::time::sleep(GET_INTERVAL))
                .await
                .is_some()
            {
                let began = Instant::now();
                api.get(&path)
                    .await
                    .context("a request of another user failed")?;
                times.push(began.elapsed());
            }
            times.sort_unstable();
            let percentile = |rank: usize| {
                times
                    .get(times.len() * rank / 100)
                    .map_or(0.0, |time| time.as_secs_f64() * 1e3)
            };
            Ok(Latency {
                p50_ms: percentile(50),
                p99_ms: percentile(99),
            })
        };
        let runtime = || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
        };
        tokio::task::spawn_blocking(move || runtime()?.block_on(timing)).await?
    }
}

/// Creates a Deployment and a Service, and returns the cluster IP once it answers.
async fn deploy(api: &Api, cluster: &Cluster, name: &str) -> Result<String> {
    let metadata = json!({"name": name});
    let labels = json!({"app": name});
    let container = json!({"name": "echo", "image": "skep-echo:v1", "args": ["serve"]});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    let spec = json!({
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    });
    api.create(DEPLOYMENTS, &json!({"metadata": metadata, "spec": spec}))
        .await?;
    let spec = json!({"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]});
    let service: Value = api
        .create(
            &format!("{NAMESPACE}/services"),
            &json!({"metadata": metadata, "spec": spec}),
        )
        .await?;
    let address = service["spec"]["clusterIP"]
        .as_str()
        .context("the Service has no cluster IP")?;
    eventually("a new pod and Service of another namespace", async || {
        answers(cluster, address).await
    })
    .await?;
    Ok(address.to_owned())
}

async fn answers(cluster: &Cluster, address: &str) -> Result<bool> {
    let mut command = tokio::process::Command::from(cluster.on_node("busybox")?);
    command.args([
        "timeout",
        "20",
        "busybox",
        "wget",
        "-q",
        "-O",
        "-",
        &format!("http://{address}/healthz"),
    ]);
    Ok(command.output().await?.status.success())
}
