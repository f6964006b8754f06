//! The processes in the pods of `skep bench cluster`.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_benchmark::{Turns, Unit, World, settings};
use skep_guard::{stop_on_signals, stopping};
use skep_lab_args::Pod;

use super::api::{Api, collection};
use super::objects::{self, ROLLOUT, ROLLOUT_REPLICAS};
use crate::catalog::{FIRST_PORT, PORT};
use crate::load::{Load, OwnHost, Server, answering_port, answers, failures_during};

/// The subjects: a pod's own address, and its Service.
pub(crate) const DIRECT: &str = "direct";
pub(crate) const SERVICE: &str = "service";
/// A rollout takes seconds. Four are enough for a comparison.
const ROLLOUTS_MAX: u32 = 4;
/// How long clients go on after a rollout, while the last old pod stops.
const AFTER_ROLLOUT: Duration = Duration::from_secs(2);
/// The timeout of an attempt at an endpoint on the same node, which bounds the resolution.
const ATTEMPT: Duration = Duration::from_millis(10);

/// The measurements of a client pod.
#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) namespace: String,
    /// The first is on the client's node.
    pub(super) targets: Vec<Target>,
    /// The Service of the Deployment.
    pub(super) rollout: Ipv4Addr,
    pub(super) rounds: u32,
    /// Requests per second in the open loop.
    pub(super) rate: u32,
    /// In seconds.
    pub(super) timeout: u64,
    pub(super) seed: u64,
    /// Gets the results.
    pub(super) world: World,
}

/// A server pod and its Service.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) path: String,
    pub(super) pod: Ipv4Addr,
    pub(super) service: Ipv4Addr,
}

/// Serves until a signal, or measures and prints a [`World`] as one line of JSON.
pub(crate) fn run(role: &Pod) -> Result<()> {
    // The first process of a container ignores signals that it does not handle.
    stop_on_signals()?;
    let Pod::Measure { job } = role else {
        let _server = Server::start(&OwnHost, &[Ipv4Addr::UNSPECIFIED.into()], 2)?;
        while !stopping() {
            sleep(ATTEMPT);
        }
        return Ok(());
    };
    let mut job: Job =
        serde_json::from_str(job).context("the image has another version than `skep bench`")?;
    let api = Api::connect(None, None, Duration::from_secs(job.timeout))?;
    // First, because a new Service answers only after the proxy has caught up with all others.
    job.follow_changes(&api)?;
    job.take_turns(&api)?;
    job.roll_out(&api)?;
    println!("{}", serde_json::to_string(&job.world)?);
    Ok(())
}

impl Job {
    /// Creates Services, and moves the endpoint of each to another port. The first does not count.
    fn follow_changes(&mut self, api: &Api) -> Result<()> {
        let namespace = &self.namespace;
        let pod = self.targets[0].pod;
        for round in 0..=self.rounds {
            let name = format!("new-{round}");
            let service = objects::service(&name, None);
            let slice = objects::slice(&name, [pod], FIRST_PORT);
            let [service_path, slice_path] =
                [&service, &slice].map(|it| format!("{}/{name}", collection(namespace, it)));
            api.create(namespace, &slice)?;
            let began = Instant::now();
            let address = SocketAddr::from((api.create_service(namespace, &service)?, PORT));
            let answers_from = |port| {
                until(api, address, || {
                    answering_port(address, ATTEMPT).is_ok_and(|it| it == port)
                })
            };
            answers_from(FIRST_PORT)?;
            let created = began.elapsed();
            let began = Instant::now();
            api.send(
                Method::PATCH,
                &slice_path,
                Some(&objects::slice(&name, [pod], FIRST_PORT + 1)),
            )?;
            answers_from(FIRST_PORT + 1)?;
            for (metric, took) in [
                ("new_service", created),
                ("changed_endpoint", began.elapsed()),
            ] {
                if round > 0 {
                    self.world.add(
                        SERVICE,
                        metric,
                        Unit::Milliseconds,
                        took.as_secs_f64() * 1e3,
                    );
                }
            }
            [slice_path, service_path]
                .iter()
                .try_for_each(|path| api.delete(path))?;
        }
        Ok(())
    }

    fn take_turns(&mut self, api: &Api) -> Result<()> {
        let loads = [
            Load::Connect,
            Load::OpenLoop(self.rate),
            Load::NewConnections,
            Load::Requests,
            Load::Datagrams,
            Load::Stream,
        ];
        for Target { path, pod, service } in &self.targets {
            let subjects = [
                (DIRECT, SocketAddr::from((*pod, FIRST_PORT))),
                (SERVICE, SocketAddr::from((*service, PORT))),
            ];
            for (_, address) in subjects {
                until(api, address, || answers(&OwnHost, address, false).is_ok())?;
            }
            let at = settings([("path", path.as_str())]);
            for load in loads {
                for turn in Turns::new(subjects.len(), self.rounds as usize, self.seed) {
                    ensure!(!stopping(), "interrupted");
                    let (subject, address) = subjects[turn.subject];
                    let seen = load.run(&OwnHost, address)?;
                    for (metric, unit, value) in load
                        .measurements(&seen)
                        .into_iter()
                        .filter(|_| turn.round.is_some())
                    {
                        self.world.add_at(subject, metric, unit, &at, value);
                    }
                }
            }
        }
        Ok(())
    }

    fn roll_out(&mut self, api: &Api) -> Result<()> {
        let path = format!(
            "/apis/apps/v1/namespaces/{}/deployments/{ROLLOUT}",
            self.namespace
        );
        let wait = || {
            api.wait("the rollout", &path, |it| {
                let has_all = |field: &&str| it["status"][field] == ROLLOUT_REPLICAS;
                let is_seen = it["status"]["observedGeneration"] == it["metadata"]["generation"];
                Ok(is_seen
                    && ["replicas", "updatedReplicas", "availableReplicas"]
                        .iter()
                        .all(has_all))
            })
        };
        let address = SocketAddr::from((self.rollout, PORT));
        let mut deployment = wait()?;
        until(api, address, || answers(&OwnHost, address, false).is_ok())?;
        for _ in 0..self.rounds.min(ROLLOUTS_MAX) {
            let annotations =
                json!({"skep.io/rollout": deployment["metadata"]["generation"].to_string()});
            let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
            let (done, failed) = failures_during(&OwnHost, address, || {
                api.send(Method::PATCH, &path, Some(&patch))?;
                wait().inspect(|_| sleep(AFTER_ROLLOUT))
            })?;
            deployment = done?;
            self.world
                .add(SERVICE, "rollout_failures", Unit::Count, failed as f64);
        }
        Ok(())
    }
}

fn until(api: &Api, address: SocketAddr, answers: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !answers() {
        ensure!(!stopping(), "interrupted");
        ensure!(
            began.elapsed() < api.timeout,
            "{address} does not answer (--timeout): does a policy deny it?"
        );
        sleep(Duration::from_micros(500));
    }
    Ok(())
}
