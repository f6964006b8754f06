//! The tenant's requests in the two phases of a round.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use http::Method;
use serde::Serialize;

use super::case::{Case, Goal, padded};
use super::client::{Client, tenant_request};
use super::stage::{NAMESPACE, Stage};

/// The shortest time between two API requests of a client. Clients without a pause would keep all
/// CPUs busy with ordinary objects too, which would hide the difference.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for HTTP requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// The revisions of each object in a round.
const REVISIONS: usize = 4;

/// The tenant's requests in all phases of one type.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Sent {
    /// API requests and HTTP requests.
    pub requests: usize,
    /// Their size.
    pub bytes: usize,
    /// Those without a status of 2xx.
    pub refused: usize,
}

pub(super) struct Load<'a> {
    stage: &'a Stage,
    /// The worst objects, each with its ordinary counterpart.
    targets: Vec<[Target; 2]>,
    /// For each client, the index of its target and its first action.
    clients: Vec<(usize, Action)>,
}

#[derive(Clone, Copy)]
pub(super) enum Phase {
    Worst,
    Ordinary,
}

/// A request that a client has sent.
pub(super) struct Entry {
    /// Since the start of the phase.
    time: Duration,
    action: Action,
    bytes: usize,
    is_success: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Create,
    Update,
    Delete,
    DryRun,
    Request,
}

struct Target {
    case: Case,
    collection: String,
    bodies: Vec<Vec<u8>>,
}

/// A client during a phase.
struct Sender<'a> {
    stage: &'a Stage,
    client: Client,
    began: Instant,
    log: Vec<Entry>,
}

impl<'a> Load<'a> {
    pub(super) fn new(
        stage: &'a Stage,
        cases: &[&Case],
        round: usize,
        concurrency: usize,
    ) -> Result<Self> {
        let mut targets = Vec::new();
        let mut clients = Vec::new();
        for (index, &case) in cases.iter().enumerate() {
            let kind = stage.kind(case)?;
            let example = Case::new(&case.example, &kind.examples[&case.example], case.goal);
            let [mut worst, mut ordinary] = [
                case.clone(),
                Case {
                    text_bytes: case.text_bytes,
                    ..example
                },
            ]
            .map(|case| Target {
                case,
                collection: kind.path(NAMESPACE),
                bodies: Vec::new(),
            });
            for revision in round * REVISIONS..(round + 1) * REVISIONS {
                let objects = [
                    worst.case.render(revision)?,
                    ordinary.case.render(revision)?,
                ];
                let bytes = objects[0]
                    .to_string()
                    .len()
                    .max(objects[1].to_string().len());
                for (target, object) in [&mut worst, &mut ordinary].into_iter().zip(objects) {
                    target.bodies.push(padded(object, bytes));
                }
            }
            targets.push([worst, ordinary]);
            let (owner, others) = match case.goal {
                Goal::Write => (Action::Create, Action::DryRun),
                Goal::Request => (Action::Delete, Action::Request),
            };
            clients.push((index, owner));
            clients.extend(vec![(index, others); concurrency]);
        }
        Ok(Self {
            stage,
            targets,
            clients,
        })
    }

    /// Creates the objects that get HTTP requests. During the phase, they could wait behind the
    /// tenant's other objects, and never be served.
    pub(super) fn prepare(&self, phase: Phase) -> Result<()> {
        let client = Client::connect(&self.stage.tenant)?;
        let targets = self.targets.iter().map(|it| &it[phase as usize]);
        for Target {
            case,
            collection,
            bodies,
        } in targets.filter(|target| target.case.goal == Goal::Request)
        {
            let status = client.send(Method::POST, collection, bodies[0].clone());
            if status != 201 {
                eprintln!("failed to create {}: status {status}", case.name());
            }
        }
        Ok(())
    }

    /// Sends the worst objects for a while, and deletes them. Returns each client's requests.
    pub(super) fn send_worst(
        &self,
        duration: Duration,
        sent: &mut Sent,
    ) -> Result<Vec<Vec<Entry>>> {
        // The API delays large writes. The other clients go on meanwhile, since a quiet time would
        // lower the probes' means.
        let writers = Arc::new(());
        self.run_clients(sent, |index, sender| {
            let target = &self.targets[self.clients[index].0][Phase::Worst as usize];
            let first = self.clients[index].1;
            let interval = if first == Action::Request {
                REQUEST_INTERVAL
            } else {
                WRITE_INTERVAL
            };
            let mut action = first;
            let mut time = interval * index as u32 / self.clients.len() as u32;
            let writer = (first == Action::Create).then(|| Arc::clone(&writers));
            let waits_for_writers = || writer.is_none() && Arc::strong_count(&writers) > 1;
            while (time < duration || waits_for_writers()) && !skep_testkit::stopping() {
                if first == Action::Delete {
                    std::thread::sleep(REQUEST_INTERVAL);
                    time = sender.began.elapsed();
                    continue;
                }
                action = match (action, sender.send(target, action, time)?) {
                    (Action::Create, true) => Action::Update,
                    // Objects with immutable fields are replaced.
                    (Action::Update, false) => Action::Delete,
                    (Action::Delete, _) => Action::Create,
                    _ => action,
                };
                time = sender.began.elapsed().max(time + interval);
            }
            if matches!(first, Action::Create | Action::Delete) {
                sender.send(target, Action::Delete, duration.max(sender.began.elapsed()))?;
            }
            Ok(())
        })
    }

    /// Repeats requests at the same times, with ordinary objects of the same sizes.
    pub(super) fn send_ordinary(&self, logs: &[Vec<Entry>], sent: &mut Sent) -> Result<()> {
        let repeat = |index: usize, sender: &mut Sender<'_>| {
            let target = &self.targets[self.clients[index].0][Phase::Ordinary as usize];
            logs[index]
                .iter()
                .try_for_each(|entry| sender.send(target, entry.action, entry.time).map(drop))
        };
        self.run_clients(sent, repeat).map(drop)
    }

    fn run_clients(
        &self,
        sent: &mut Sent,
        work: impl Fn(usize, &mut Sender<'_>) -> Result<()> + Sync,
    ) -> Result<Vec<Vec<Entry>>> {
        let clients = self
            .clients
            .iter()
            .map(|_| Client::connect(&self.stage.tenant))
            .collect::<Result<Vec<_>>>()?;
        let began = Instant::now();
        let work = &work;
        let logs = std::thread::scope(|scope| {
            let spawn = |(index, client)| {
                let mut sender = Sender {
                    stage: self.stage,
                    client,
                    began,
                    log: Vec::new(),
                };
                scope.spawn(move || work(index, &mut sender).map(|()| sender.log))
            };
            let threads: Vec<_> = clients.into_iter().enumerate().map(spawn).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("clients do not panic"))
                .collect::<Result<Vec<_>>>()
        })?;
        for entry in logs.iter().flatten() {
            sent.requests += 1;
            sent.bytes += entry.bytes;
            sent.refused += usize::from(!entry.is_success);
        }
        Ok(logs)
    }
}

impl Sender<'_> {
    /// Sends a request, not before `time`. Returns whether it succeeded.
    fn send(&mut self, target: &Target, action: Action, time: Duration) -> Result<bool> {
        std::thread::sleep(time.saturating_sub(self.began.elapsed()));
        let Target {
            case,
            collection,
            bodies,
        } = target;
        let client = &self.client;
        let path = format!("{collection}/{}", case.name());
        let body = &bodies[self.log.len() % bodies.len()];
        let (bytes, status) = match action {
            Action::Create => (
                body.len(),
                client.send(Method::POST, collection, body.clone()),
            ),
            Action::Update => (body.len(), client.send(Method::PATCH, &path, body.clone())),
            Action::Delete => client
                .delete(&format!("{path}?gracePeriodSeconds=0"))
                .map(|()| (0, 200))?,
            Action::DryRun => {
                // Another name, since the object exists.
                let renamed = str::from_utf8(body)?.replacen("-write\"", "-trial\"", 1);
                (
                    body.len(),
                    client.send(Method::POST, &format!("{collection}?dryRun=All"), renamed),
                )
            }
            Action::Request => {
                let request = tenant_request(&case.host().unwrap_or_default(), case.text_bytes);
                (request.len(), self.stage.request(case, &request)?)
            }
        };
        let is_success = (200..300).contains(&status);
        self.log.push(Entry {
            time,
            action,
            bytes,
            is_success,
        });
        Ok(is_success)
    }
}
