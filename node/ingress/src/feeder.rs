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
use kube::runtime::watcher::{Config, Error as WatchError, Event, watcher};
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
        Self {
            name,
            options,
            client,
            recorder,
            routes: Routes::new(),
            endpoints: Endpoints::default(),
            addresses: Addresses::default(),
            changed: BTreeSet::new(),
            queue: FairQueue::default(),
            suspects: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            is_listed: false,
            running: None,
            report: Report::default(),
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
        // After a failure, the next attempt waits for a tick.
        let mut has_failed = false;
        let mut reported = self.report.clone();

        loop {
            let mut is_tick = false;
            let mut failure = None;
            let backends = self.running.as_ref().map(|running| &running.backends);
            let has_work = backends.is_some_and(|it| it.has_work || !self.queue.is_empty());
            let resumes_at = backends.and_then(|it| it.backlog.resumes_at());
            let resumed = sleep_until(resumes_at.unwrap_or_else(Instant::now).into());
            tokio::select! {
                Some(first) = events.next() => {
                    let ready = std::iter::from_fn(|| events.next().now_or_never()?);
                    self.observe_all(std::iter::once(first).chain(ready.take(EVENTS_PER_TURN)));
                }
                Some(first) = items.next() => {
                    mark = self.observe_update(first, &mut items).await;
                    has_endpoints = true;
                }
                Ok(()) = role.changed() => reported = role.borrow().report.clone(),
                Some(question) = questions.recv() => failure = self.answer(question).await.err(),
                _ = tick.tick() => {
                    is_tick = true;
                    has_failed = false;
                }
                Some(error) = self.exited() => failure = Some(error),
                () = tokio::task::yield_now(), if has_work => {}
                () = resumed, if resumes_at.is_some() => {}
            }

            // A process with a partial table would take over from one that has all routes.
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
                items = reader.items();
                mark = None;
                has_endpoints = false;
                self.replace(&error).await;
            }

            self.acknowledge(&mut mark);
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

    /// Waits until the process exits. `None` if there is none.
    async fn exited(&mut self) -> Option<io::Error> {
        Some(self.running.as_mut()?.process.exited().await)
    }

    /// Hands the end of an update to the backlog, which acknowledges it once its endpoints are
    /// sent.
    fn acknowledge(&mut self, mark: &mut Option<Mark>) {
        // Without a process, no request reaches the new endpoints.
        let Some(Running { backends, .. }) = &mut self.running else {
            return;
        };
        if let Some(mark) = mark.take() {
            backends.backlog.end(mark);
        }
        backends.backlog.mark();
    }

    async fn answer(&mut self, (request, sender): Question) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        let mut trace = running.process.trace(request).await?;
        if let Some(trace) = &mut trace {
            // The proxy knows only the Secret's name, and not why a part is closed.
            if let Some(skipped) = self.routes.refusal(&trace.object) {
                trace.decisions.push(skipped.message);
            }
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
            // A full list is ready all at once, and would starve the other tasks.
            tokio::task::consume_budget().await;
            item = rest.next().await?;
        }
    }

    fn observe_all(&mut self, events: impl Iterator<Item = Result<Event<Secret>, WatchError>>) {
        for event in events {
            match event {
                Ok(event) => self.observe(event),
                Err(error) => tracing::warn!(%error, "failed to watch routes; retrying"),
            }
        }
    }

    fn observe(&mut self, event: Event<Secret>) {
        match event {
            Event::Init => self.unlisted = self.routes.names(),
            Event::Apply(secret) | Event::InitApply(secret) => {
                self.unlisted.remove(&secret.name_any());
                // A part that cannot be decoded keeps its last valid form.
                if let Some(part) = decode(&secret) {
                    self.set(&secret.name_any(), Some(part));
                }
            }
            Event::Delete(secret) => self.set(&secret.name_any(), None),
            Event::InitDone => {
                // These were deleted while the watch was down.
                for name in std::mem::take(&mut self.unlisted) {
                    self.set(&name, None);
                }
                self.is_listed = true;
            }
        }
    }

    fn set(&mut self, name: &str, part: Option<Part>) {
        for key in self.routes.set(name, part) {
            self.enqueue(key);
        }
    }

    fn enqueue(&mut self, ObjectName { namespace, name }: ObjectName) {
        if let Some(skipped) = self.routes.refusal(&name) {
            warn(self.recorder, &name, skipped);
        }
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
            // The namespace is charged for its time even if the part has failed.
            self.queue.finish(turn, began.elapsed());
            sent?;
        }

        let Some(running) = &mut self.running else {
            return Ok(());
        };
        // A port that another process holds may have become free.
        if std::mem::take(&mut running.must_sync) || (is_tick && !running.is_synced) {
            let synced = running.process.sync(self.report.clone()).await?;
            self.report = synced.report;
            running.is_synced = synced.is_complete;
        }
        if is_tick {
            let stats = running.process.stats().await?;
            running
                .metrics
                .update(stats, |name| self.routes.labels(name));
        }
        Ok(())
    }

    /// Starts a process with all parts. It takes over at its first sync.
    async fn start(&mut self) -> io::Result<()> {
        let process = Process::start(self.options).await?;
        let running = Running {
            process,
            parts: HashMap::new(),
            backends: Backends::new(),
            // The process must have all endpoints when it takes over.
            ahead_max: usize::MAX,
            listening: BTreeSet::new(),
            must_sync: true,
            is_synced: false,
            metrics: Metrics::new(),
        };

        // A process that fails at once says nothing about a part.
        self.running.insert(running).process.flush().await?;

        // All parts are sent below, so the queued ones need no turn.
        self.changed.clear();
        self.queue = FairQueue::default();
        self.addresses.resend();
        self.send_endpoints().await?;
        for name in self.routes.names() {
            self.send_part(&name).await?;
        }
        // The closed forms of parts that were just set aside.
        for name in self.changed.clone() {
            self.send_part(&name).await?;
        }

        if let Some(running) = &mut self.running {
            running.ahead_max = SERVICE_ENDPOINTS_MAX;
        }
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

        for service in self.endpoints.take_changed() {
            running.backends.push(&service);
        }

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
            let backlog = &mut running.backends.backlog;
            backlog.finish(turn, entries as u64, began.elapsed(), Instant::now());
        }
        Ok(())
    }

    /// Each part has the process's timeout to itself, so a failure has one suspect.
    async fn send_part(&mut self, name: &str) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        let part = self.routes.served(name);
        let sent = running
            .set_part(name, part, &self.endpoints, self.recorder)
            .await;

        let why = match &sent {
            Ok(why) => {
                self.suspects.remove(name);
                *why
            }
            Err(_) => {
                // One failure may have another cause, such as a lack of memory.
                let is_first_failure = self.suspects.insert(name.to_owned());
                (!is_first_failure).then_some(SetAside::Failed)
            }
        };
        if let Some(why) = why {
            for key in self.routes.set_aside(name, why) {
                self.enqueue(key);
            }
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
        if listens {
            self.listening.insert(name.to_owned());
        }

        let targets = part.iter().flat_map(Part::targets);
        let used: BTreeSet<_> = targets
            .filter_map(|it| Some((ObjectName::parse(&it.service)?, it.port.clone())))
            .collect();
        let new = used
            .iter()
            .filter_map(|(service, port)| self.backends.acquire(service, port).then_some(service));
        let mut sent = 0;
        for service in BTreeSet::from_iter(new) {
            if sent < self.ahead_max {
                sent += self.set_endpoints(service, endpoints, recorder).await?;
            } else {
                // A part with many large Services must not hold up other namespaces.
                self.backends.push(service);
            }
        }

        let former = match part {
            Some(_) => self.parts.insert(name.to_owned(), used),
            None => self
                .parts
                .remove(name)
                .inspect(|_| self.metrics.remove(name)),
        };
        let change = Input::Part(name.to_owned(), part.map(Box::new));
        self.process.apply(change).await?;

        for (service, port) in former.into_iter().flatten() {
            self.backends.release(&service, port);
        }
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
            let object = ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Service".to_owned()),
                namespace: Some(service.namespace.clone()),
                name: Some(service.name.clone()),
                ..Default::default()
            };
            recorder.event(EventType::Warning, object, "LimitExceeded", message);
        }

        // A Service that scales to zero is reached through its cluster IP instead.
        let change = endpoints
            .frontends(service, &self.backends)
            .unwrap_or_else(|| Input::Endpoints(service.to_string(), ports));
        self.process.apply(change).await?;
        Ok(entries)
    }
}

fn warn(recorder: &Recorder, secret: &str, skipped: Skipped) {
    let Skipped {
        object,
        reason,
        message,
    } = skipped;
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
