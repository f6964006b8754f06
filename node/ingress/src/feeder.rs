//! Sends changes to the proxy's process, and replaces it if it fails.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_httproute::{NAMESPACE, PART_KEY, Part, REPORT_ANNOTATION, Report};
use skep_informer::{EventType, Recorder};
use skep_netstream::Replica;
use skep_proxy::{Input, Options, Ports, Process};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::Role;
use crate::endpoints::Endpoints;
use crate::metrics::Metrics;
use crate::routes::{Routes, Skipped};

/// The interval for reading the proxy's counters, and for retrying what has failed.
const INTERVAL: Duration = Duration::from_secs(2);
/// Changes wait while the Node is patched.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Feeder<'a> {
    name: &'a str,
    options: &'a Options,
    client: &'a Client,
    recorder: &'a Recorder,
    routes: Routes,
    endpoints: Endpoints,
    /// The parts that the process has yet to get.
    changed: BTreeSet<String>,
    /// The parts that a running list has not had yet.
    unlisted: BTreeSet<String>,
    is_listed: bool,
    running: Option<Running>,
    /// The process's sockets.
    report: Report,
}

/// A process, and what it has got.
struct Running {
    process: Process,
    /// The Services of each part.
    parts: HashMap<String, BTreeSet<String>>,
    /// The number of parts that use each Service.
    services: HashMap<String, usize>,
    /// Whether all changes are in effect, and all sockets are open.
    is_synced: bool,
    metrics: Metrics,
}

impl<'a> Feeder<'a> {
    pub(crate) fn new(name: &'a str, options: &'a Options, client: &'a Client, recorder: &'a Recorder) -> Self {
        let (changed, unlisted, is_listed, running, report) = Default::default();
        let (routes, endpoints) = (Routes::new(), Endpoints::new());
        Self { name, options, client, recorder, routes, endpoints, changed, unlisted, is_listed, running, report }
    }

    pub(crate) async fn run(mut self, mut role: watch::Receiver<Role>, replica: &Replica) -> Infallible {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), NAMESPACE);
        let mut events = pin!(watcher(secrets, Config::default().page_size(100)).default_backoff());
        let (mut updates, mut tick) = (pin!(self.endpoints.follow(replica)), interval(INTERVAL));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.report = role.borrow().report.clone();
        let (mut mark, mut has_endpoints, mut has_failed, mut reported) = (None, false, false, self.report.clone());
        loop {
            let mut is_tick = false;
            tokio::select! {
                Some(event) = events.next() => match event {
                    Ok(event) => self.observe(event),
                    Err(error) => tracing::warn!(%error, "failed to watch routes; retrying"),
                },
                Some(end) = updates.next() => (mark, has_endpoints) = (Some(end), true),
                Ok(()) = role.changed() => reported = role.borrow().report.clone(),
                _ = tick.tick() => (is_tick, has_failed) = (true, false),
                Some(error) = async { Some(self.running.as_mut()?.process.exited().await) } => self.replace(&error).await,
            }
            if !self.is_listed || !has_endpoints {
                continue;
            }
            if (self.running.is_some() || !has_failed)
                && let Err(error) = self.apply(is_tick).await
            {
                self.replace(&error).await;
                has_failed = true;
            }
            mark.take().into_iter().for_each(|mark| mark.done());
            if self.report != reported && !has_failed {
                match self.patch_node().await {
                    Ok(()) => reported.clone_from(&self.report),
                    Err(error) => {
                        tracing::warn!(%error, "failed to report Gateway sockets; retrying");
                        has_failed = true;
                    }
                }
            }
        }
    }

    fn observe(&mut self, event: Event<Secret>) {
        match event {
            Event::Init => self.unlisted = self.routes.names(),
            Event::Apply(secret) | Event::InitApply(secret) => {
                self.unlisted.remove(&secret.name_any());
                decode(&secret).into_iter().for_each(|part| self.set(&secret.name_any(), Some(part)));
            }
            Event::Delete(secret) => self.set(&secret.name_any(), None),
            Event::InitDone => {
                std::mem::take(&mut self.unlisted).iter().for_each(|name| self.set(name, None));
                self.is_listed = true;
            }
        }
    }

    fn set(&mut self, name: &str, part: Option<Part>) {
        for name in self.routes.set(name, part) {
            self.routes.refusal(&name).into_iter().for_each(|skipped| warn(self.recorder, &name, skipped));
            self.changed.insert(name);
        }
    }

    /// Starts a process if there is none, and waits until all changes are in effect.
    async fn apply(&mut self, is_tick: bool) -> io::Result<()> {
        let running = match &mut self.running {
            Some(running) => running,
            none => {
                self.changed = self.routes.names();
                let (process, metrics) = (Process::start(self.options).await?, Metrics::new());
                none.insert(Running {
                    process,
                    parts: HashMap::new(),
                    services: HashMap::new(),
                    is_synced: false,
                    metrics,
                })
            }
        };
        // A new process, or a retry for its sockets.
        let mut must_sync = !running.is_synced && (is_tick || running.parts.is_empty());
        for service in
            self.endpoints.take_changed().into_iter().filter(|service| running.services.contains_key(service))
        {
            running.process.apply(Input::Endpoints(service.clone(), self.endpoints.ports(&service))).await?;
            must_sync = true;
        }
        for name in std::mem::take(&mut self.changed) {
            running.set_part(&name, self.routes.served(&name), &self.endpoints).await?;
            must_sync = true;
        }
        if must_sync {
            let synced = running.process.sync(self.report.clone()).await?;
            (self.report, running.is_synced) = (synced.report, synced.is_complete);
            for name in synced.panicked.iter().take(running.parts.len()) {
                let why = "the ingress proxy panicked, which is a bug in Skep";
                self.routes.skipped(name, "NodePanicked", why).into_iter().for_each(|it| warn(self.recorder, name, it));
            }
        }
        if is_tick {
            running.metrics.update(running.process.stats().await?, |name| self.routes.labels(name));
        }
        Ok(())
    }

    async fn replace(&mut self, error: &io::Error) {
        tracing::error!(%error, "the ingress proxy failed, and its connections are closed; restarting it");
        if let Some(running) = self.running.take() {
            running.process.kill().await;
            // So that a proxy that crashes at once takes little CPU time.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn patch_node(&self) -> io::Result<()> {
        let patch =
            Patch::Merge(json!({"metadata": {"annotations": {REPORT_ANNOTATION: json!(self.report).to_string()}}}));
        let (nodes, params) = (Api::<Node>::all(self.client.clone()), PatchParams::default());
        tokio::time::timeout(REPORT_TIMEOUT, nodes.patch(self.name, &params, &patch))
            .await?
            .map(drop)
            .map_err(io::Error::other)
    }
}

impl Running {
    /// New Services come before the part, and unused ones go after it.
    async fn set_part(&mut self, name: &str, part: Option<Part>, endpoints: &Endpoints) -> io::Result<()> {
        let used: BTreeSet<String> = part.iter().flat_map(|part| part.targets()).map(|it| it.service.clone()).collect();
        for service in &used {
            let users = self.services.entry(service.clone()).or_default();
            *users += 1;
            if *users == 1 {
                self.process.apply(Input::Endpoints(service.clone(), endpoints.ports(service))).await?;
            }
        }

        let former = match part {
            Some(_) => self.parts.insert(name.to_owned(), used),
            None => self.parts.remove(name).inspect(|_| self.metrics.remove(name)),
        };
        self.process.apply(Input::Part(name.to_owned(), part.map(Box::new))).await?;
        for service in former.into_iter().flatten() {
            let users = self.services.entry(service.clone()).or_insert(1);
            *users -= 1;
            if *users == 0 {
                self.services.remove(&service);
                self.process.apply(Input::Endpoints(service, Ports::new())).await?;
            }
        }
        Ok(())
    }
}

fn warn(recorder: &Recorder, secret: &str, Skipped { object, reason, message }: Skipped) {
    tracing::warn!(secret, problem = message, "ignoring a part of the routes");
    recorder.event(EventType::Warning, object, reason, message);
}

fn decode(secret: &Secret) -> Option<Part> {
    let decoded = serde_json::from_slice(&secret.data.as_ref()?.get(PART_KEY)?.0);
    // The error's text may quote a key.
    let warn = |error: &serde_json::Error| {
        tracing::warn!(secret = secret.name_any(), column = error.column(), "ignoring routes that are not valid JSON");
    };
    decoded.inspect_err(warn).ok()
}
