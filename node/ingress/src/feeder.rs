//! Sends changes to the proxy's process, and replaces it if it fails.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Secret};
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_fair::FairQueue;
use skep_httproute::{NAMESPACE, PART_KEY, Part, REPORT_ANNOTATION, Report};
use skep_informer::{EventType, Recorder};
use skep_netmodel::ObjectName;
use skep_netstream::v1::Kind;
use skep_netstream::{Item, Mark, Replica};
use skep_proxy::{Input, Options, Process, SetAside};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use crate::Role;
use crate::addresses::{self, Addresses};
use crate::endpoints::{Backends, Endpoints, SERVICE_ENDPOINTS_MAX, Update};
use crate::metrics::Metrics;
use crate::routes::{Routes, Skipped};
use crate::tracer::{Question, Tracer};

/// The interval for reading the proxy's counters, and for retrying what has failed.
const INTERVAL: Duration = Duration::from_secs(2);
/// Changes wait while the Node is patched.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The events that are read before the next part is sent, so that a backlog is in the fair queue.
const EVENTS_PER_TURN: usize = 64;
/// After sending endpoints for this long, the feeder reads new changes and sends a part.
const ENDPOINTS_TURN: Duration = Duration::from_millis(10);

pub(crate) struct Feeder<'a> {
    name: &'a str,
    options: &'a Options,
    client: &'a Client,
    recorder: &'a Recorder,
    routes: Routes,
    endpoints: Endpoints,
    addresses: Addresses,
    /// The parts that the process has yet to get, and their order.
    changed: BTreeSet<String>,
    queue: FairQueue<String>,
    /// The parts during which a process has failed, and that have not loaded since.
    suspects: BTreeSet<String>,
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
    /// The Services of each part, with their ports.
    parts: HashMap<String, BTreeSet<(ObjectName, String)>>,
    backends: Backends,
    /// The endpoints that are sent ahead of a part. Its further Services wait in the backlog.
    ahead_max: usize,
    /// The parts that have listeners.
    listening: BTreeSet<String>,
    /// Whether listeners have changed since the sockets were last opened.
    must_sync: bool,
    /// Whether all sockets are open.
    is_synced: bool,
    metrics: Metrics,
}

impl<'a> Feeder<'a> {
    pub(crate) fn new(
        name: &'a str,
        options: &'a Options,
        client: &'a Client,
        recorder: &'a Recorder,
    ) -> Self {
        let (changed, unlisted, is_listed, running, report) = Default::default();
        let routes = Routes::new();
        let endpoints = Endpoints::default();
        let (addresses, queue, suspects) = Default::default();
        Self {
            name,
            options,
            client,
            recorder,
            routes,
            endpoints,
            addresses,
            changed,
            queue,
            suspects,
            unlisted,
            is_listed,
            running,
            report,
        }
    }

    pub(crate) async fn run(
        mut self,
        mut role: watch::Receiver<Role>,
        replica: &Replica,
        tracer: &Tracer,
    ) -> Infallible {
        let mut questions = tracer.subscribe();
        let secrets = Api::<Secret>::namespaced(self.client.clone(), NAMESPACE);
        let mut events = pin!(watcher(secrets, Config::default().page_size(100)).default_backoff());
        let reader = replica.reader(&[Kind::Node, Kind::Service, Kind::Slice]);
        let mut items = reader.items();
        let mut tick = interval(INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.report = role.borrow().report.clone();
        let mut mark = None;
        let mut has_endpoints = false;
        let mut has_failed = false;
        let mut reported = self.report.clone();
        loop {
            let mut is_tick = false;
            let mut failure = None;
            let has_work = self
                .running
                .as_ref()
                .is_some_and(|it| it.backends.has_work || !self.queue.is_empty());
            let resumes_at = self
                .running
                .as_ref()
                .and_then(|it| it.backends.backlog.resumes_at());
            tokio::select! {
                Some(first) = events.next() => {
                    let ready = std::iter::from_fn(|| events.next().now_or_never()?).take(EVENTS_PER_TURN);
                    std::iter::once(first).chain(ready).for_each(|event| match event {
                        Ok(event) => self.observe(event),
                        Err(error) => tracing::warn!(%error, "failed to watch routes; retrying"),
                    });
                }
                Some(first) = items.next() => (mark, has_endpoints) = (self.observe_update(first, &mut items).await, true),
                Ok(()) = role.changed() => reported = role.borrow().report.clone(),
                Some(question) = questions.recv() => failure = self.answer(question).await.err(),
                _ = tick.tick() => (is_tick, has_failed) = (true, false),
                Some(error) = async { Some(self.running.as_mut()?.process.exited().await) } => failure = Some(error),
                () = tokio::task::yield_now(), if has_work => {}
                () = sleep_until(resumes_at.unwrap_or_else(Instant::now).into()), if resumes_at.is_some() => {}
            }
            if !self.is_listed || !has_endpoints {
                continue;
            }
            if failure.is_none() && (self.running.is_some() || !has_failed) {
                failure = self.apply(is_tick).await.err();
                has_failed |= failure.is_some();
            }
            if let Some(error) = failure {
                // A reader without pending changes counts as current, so it starts a new list.
                drop(items);
                (items, mark, has_endpoints) = (reader.items(), None, false);
                self.replace(&error).await;
            }
            if let Some(Running { backends, .. }) = &mut self.running {
                mark.take()
                    .into_iter()
                    .for_each(|mark| backends.backlog.end(mark));
                backends.backlog.mark();
            }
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

    async fn answer(&mut self, (request, sender): Question) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        let mut trace = running.process.trace(request).await?;
        if let Some(trace) = &mut trace {
            trace.decisions.extend(
                self.routes
                    .refusal(&trace.object)
                    .map(|skipped| skipped.message),
            );
            let labels = self.routes.labels(&trace.object);
            trace.object = labels
                .map(|[kind, namespace, name]| format!("{kind} {namespace}/{name}"))
                .unwrap_or_default();
        }
        let _canceled = sender.send(trace);
        Ok(())
    }

    /// Reads one update of the network stream, and returns its end.
    async fn observe_update(
        &mut self,
        mut item: Item,
        rest: &mut BoxStream<'static, Item>,
    ) -> Option<Mark> {
        loop {
            match item {
                Item::End(mark) => return Some(mark),
                Item::Slice(event) => self.endpoints.observe(event),
                Item::Node(event) => self.addresses.observe(event, addresses::of_node),
                Item::Service(event) => {
                    self.endpoints.observe_service(&event);
                    self.addresses.observe(event, addresses::of_service);
                }
                _ => {}
            }
            tokio::task::consume_budget().await;
            item = rest.next().await?;
        }
    }

    fn observe(&mut self, event: Event<Secret>) {
        match event {
            Event::Init => self.unlisted = self.routes.names(),
            Event::Apply(secret) | Event::InitApply(secret) => {
                self.unlisted.remove(&secret.name_any());
                decode(&secret)
                    .into_iter()
                    .for_each(|part| self.set(&secret.name_any(), Some(part)));
            }
            Event::Delete(secret) => self.set(&secret.name_any(), None),
            Event::InitDone => {
                std::mem::take(&mut self.unlisted)
                    .iter()
                    .for_each(|name| self.set(name, None));
                self.is_listed = true;
            }
        }
    }

    fn set(&mut self, name: &str, part: Option<Part>) {
        self.routes
            .set(name, part)
            .into_iter()
            .for_each(|key| self.enqueue(key));
    }

    fn enqueue(&mut self, ObjectName { namespace, name }: ObjectName) {
        self.routes
            .refusal(&name)
            .into_iter()
            .for_each(|skipped| warn(self.recorder, &name, skipped));
        if self.changed.insert(name.clone()) {
            self.queue.push(&namespace, name);
        }
    }

    /// Starts a process if there is none. Then sends the addresses that have changed, the next
    /// endpoints and the next part, and waits until they are in effect.
    async fn apply(&mut self, is_tick: bool) -> io::Result<()> {
        if self.running.is_none() {
            self.start().await?;
        }
        self.send_endpoints().await?;
        if let Some((turn, name)) = self.queue.pop() {
            self.changed.remove(&name);
            let began = Instant::now();
            let sent = self.send_part(&name).await;
            self.queue.finish(turn, began.elapsed());
            sent?;
        }
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        if std::mem::take(&mut running.must_sync) || (is_tick && !running.is_synced) {
            let synced = running.process.sync(self.report.clone()).await?;
            (self.report, running.is_synced) = (synced.report, synced.is_complete);
        }
        if is_tick {
            running
                .metrics
                .update(running.process.stats().await?, |name| {
                    self.routes.labels(name)
                });
        }
        Ok(())
    }

    /// Starts a process with all parts. It takes over at its first sync.
    async fn start(&mut self) -> io::Result<()> {
        let process = Process::start(self.options).await?;
        let metrics = Metrics::new();
        let (parts, listening) = Default::default();
        let backends = Backends::new();
        let running = Running {
            process,
            parts,
            backends,
            ahead_max: usize::MAX,
            listening,
            must_sync: true,
            is_synced: false,
            metrics,
        };
        // A process that fails at once says nothing about a part.
        self.running.insert(running).process.flush().await?;
        (self.changed, self.queue) = Default::default();
        self.addresses.resend();
        self.send_endpoints().await?;
        for name in self.routes.names() {
            self.send_part(&name).await?;
        }
        // The closed forms of parts that were just set aside.
        for name in self.changed.clone() {
            self.send_part(&name).await?;
        }
        self.running
            .iter_mut()
            .for_each(|running| running.ahead_max = SERVICE_ENDPOINTS_MAX);
        Ok(())
    }

    async fn send_endpoints(&mut self) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        let addresses = Vec::from_iter(self.addresses.take_changed());
        if !addresses.is_empty() {
            for change in addresses {
                running.process.apply(change).await?;
            }
            running.process.flush().await?;
        }
        self.endpoints
            .take_changed()
            .iter()
            .for_each(|service| running.backends.push(service));
        let first = Instant::now();
        while first.elapsed() < ENDPOINTS_TURN {
            let began = Instant::now();
            let Some((turn, service)) = running.backends.pop(began) else {
                break;
            };
            let entries = running
                .set_endpoints(&service, &self.endpoints, self.recorder)
                .await?;
            running.process.flush().await?;
            running
                .backends
                .backlog
                .finish(turn, entries as u64, began.elapsed(), Instant::now());
        }
        Ok(())
    }

    /// Each part has the process's timeout to itself, so a failure has one suspect.
    async fn send_part(&mut self, name: &str) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        let sent = running
            .set_part(
                name,
                self.routes.served(name),
                &self.endpoints,
                self.recorder,
            )
            .await;
        let why = match &sent {
            Ok(why) => {
                self.suspects.remove(name);
                *why
            }
            Err(_) => (!self.suspects.insert(name.to_owned())).then_some(SetAside::Failed),
        };
        if let Some(why) = why {
            self.routes
                .set_aside(name, why)
                .into_iter()
                .for_each(|key| self.enqueue(key));
        }
        sent.map(drop)
    }

    async fn replace(&mut self, error: &io::Error) {
        tracing::error!(
            %error,
            "the ingress proxy failed, and its connections are closed; restarting it"
        );
        if let Some(running) = self.running.take() {
            running.process.kill().await;
            // So that a proxy that crashes at once takes little CPU time.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn patch_node(&self) -> io::Result<()> {
        let patch = Patch::Merge(json!({
            "metadata": {
                "annotations": {REPORT_ANNOTATION: json!(self.report).to_string()},
            },
        }));
        let nodes = Api::<Node>::all(self.client.clone());
        let params = PatchParams::default();
        tokio::time::timeout(REPORT_TIMEOUT, nodes.patch(self.name, &params, &patch))
            .await?
            .map(drop)
            .map_err(io::Error::other)
    }
}

impl Running {
    /// New Services come before the part, and unused ones go after it.
    async fn set_part(
        &mut self,
        name: &str,
        part: Option<Part>,
        endpoints: &Endpoints,
        recorder: &Recorder,
    ) -> io::Result<Option<SetAside>> {
        let listens = part.as_ref().is_some_and(|part| !part.listeners.is_empty());
        self.must_sync |= self.listening.remove(name) || listens;
        self.listening.extend(listens.then(|| name.to_owned()));
        let used = BTreeSet::from_iter(
            part.iter()
                .flat_map(Part::targets)
                .filter_map(|it| Some((ObjectName::parse(&it.service)?, it.port.clone()))),
        );
        let new = used
            .iter()
            .filter_map(|(service, port)| self.backends.acquire(service, port).then_some(service));
        let mut sent = 0;
        for service in BTreeSet::from_iter(new) {
            match sent < self.ahead_max {
                true => sent += self.set_endpoints(service, endpoints, recorder).await?,
                false => self.backends.push(service),
            }
        }

        let former = match part {
            Some(_) => self.parts.insert(name.to_owned(), used),
            None => self
                .parts
                .remove(name)
                .inspect(|_| self.metrics.remove(name)),
        };
        self.process
            .apply(Input::Part(name.to_owned(), part.map(Box::new)))
            .await?;
        former
            .into_iter()
            .flatten()
            .for_each(|(service, port)| self.backends.release(&service, port));
        self.process.flush().await
    }

    /// Returns the number of entries.
    async fn set_endpoints(
        &mut self,
        service: &ObjectName,
        endpoints: &Endpoints,
        recorder: &Recorder,
    ) -> io::Result<usize> {
        let Update {
            ports,
            entries,
            problem,
        } = self.backends.update(service, &endpoints.slices(service));
        if let Some(message) = problem {
            let ObjectName { namespace, name } = service.clone();
            let [api_version, kind, namespace, name] =
                ["v1".to_owned(), "Service".to_owned(), namespace, name].map(Some);
            let object = ObjectReference {
                api_version,
                kind,
                namespace,
                name,
                ..Default::default()
            };
            recorder.event(EventType::Warning, object, "LimitExceeded", message);
        }
        let change = endpoints.frontends(service, &self.backends);
        self.process
            .apply(change.unwrap_or_else(|| Input::Endpoints(service.to_string(), ports)))
            .await
            .map(|()| entries)
    }
}

fn warn(
    recorder: &Recorder,
    secret: &str,
    Skipped {
        object,
        reason,
        message,
    }: Skipped,
) {
    tracing::warn!(secret, problem = message, "ignoring a part of the routes");
    recorder.event(EventType::Warning, object, reason, message);
}

fn decode(secret: &Secret) -> Option<Part> {
    let decoded = serde_json::from_slice(&secret.data.as_ref()?.get(PART_KEY)?.0);
    // The error's text may quote a key.
    let warn = |error: &serde_json::Error| {
        tracing::warn!(
            secret = secret.name_any(),
            column = error.column(),
            "ignoring routes that are not valid JSON"
        );
    };
    decoded.inspect_err(warn).ok()
}
