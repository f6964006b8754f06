//! Asks all nodes about the Services that may be idle, in one request for each node and round.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use skep_balancing::sleep::{ACTIVITY_PATH, ACTIVITY_SERVICES_MAX, Activity, Phase, Sleep};
use skep_fair::FairQueue;
use skep_reconcile::WorkQueue;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::plan::{Answer, WORKLOAD_SERVICES_MAX};
use crate::objects::{ObjectKey, Objects};

const NODES_AT_ONCE: usize = 32;
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = ACTIVITY_SERVICES_MAX * 128;
/// The pause after a round is as long as the round, and at least this.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// A workload's Services as `namespace/name`, with the state that nodes should have.
pub(super) type Question = Vec<(String, Sleep)>;

#[derive(Default)]
pub(super) struct Poller {
    state: Mutex<State>,
    asked: Notify,
}

/// A workload has at most one question and one answer. Its next reconcile takes the answer.
#[derive(Default)]
struct State {
    questions: HashMap<ObjectKey, Question>,
    order: FairQueue<ObjectKey>,
    answers: HashMap<ObjectKey, (Question, Answer)>,
}

impl Poller {
    /// The workload is queued when the answer is there.
    pub(super) fn ask(&self, key: &ObjectKey, question: Question) {
        let mut state = self.state.lock();
        if state.questions.insert(key.clone(), question).is_none() {
            state.order.push(&key.namespace, key.clone());
        }
        self.asked.notify_one();
    }

    /// Drops an answer to another question.
    pub(super) fn take(&self, key: &ObjectKey, question: &Question) -> Option<Answer> {
        self.state
            .lock()
            .answers
            .remove(key)
            .filter(|(asked, _)| asked == question)
            .map(|(_, answer)| answer)
    }

    /// The workloads that have an answer, also deleted ones.
    pub(super) fn keys(&self) -> Vec<ObjectKey> {
        self.state.lock().answers.keys().cloned().collect()
    }

    /// Never returns.
    pub(super) async fn run(
        &self,
        client: &Client,
        nodes: &Objects<Node>,
        queue: &WorkQueue<ObjectKey>,
    ) {
        loop {
            let began = Instant::now();
            let (keys, questions) = self.next_round();
            if keys.is_empty() {
                self.asked.notified().await;
                continue;
            }
            let answers = ask_all(client, nodes.keys(), &questions).await;
            for (key, answer) in keys.into_iter().zip(questions.into_iter().zip(answers)) {
                self.state.lock().answers.insert(key.clone(), answer);
                queue.add(key, "Node");
            }
            sleep(began.elapsed().max(PAUSE_MIN)).await;
        }
    }

    fn next_round(&self) -> (Vec<ObjectKey>, Vec<Question>) {
        let mut state = self.state.lock();
        let mut len = 0;
        let next = || {
            let (turn, key) = (len + WORKLOAD_SERVICES_MAX <= ACTIVITY_SERVICES_MAX)
                .then(|| state.order.pop())??;
            let question = state.questions.remove(&key).unwrap_or_default();
            state
                .order
                .finish(turn, Duration::from_millis(question.len() as u64));
            len += question.len();
            Some((key, question))
        };
        std::iter::from_fn(next).unzip()
    }
}

/// Stops as soon as no workload can be idle.
pub(super) async fn ask_all(
    client: &Client,
    nodes: Vec<ObjectKey>,
    questions: &[Question],
) -> Vec<Answer> {
    let names: Vec<&str> = questions
        .iter()
        .flatten()
        .map(|(name, _)| name.as_str())
        .collect();
    let body = serde_json::to_vec(&names).unwrap_or_default();
    // By what clients have sent, and by what backends have received.
    let mut answers = vec![[Answer::Idle, Answer::Idle]; questions.len()];
    let asked = nodes.into_iter().map(|node: ObjectKey| {
        let report = timeout(
            NODE_TIMEOUT,
            ask(client.clone(), node.name.clone(), body.clone()),
        );
        async move { (report.await.ok().flatten(), node.name) }
    });
    let mut reports = futures::stream::iter(asked).buffer_unordered(NODES_AT_ONCE);
    while answers.as_flattened().contains(&Answer::Idle)
        && let Some((report, node)) = reports.next().await
    {
        let mut report = report
            .filter(|all| all.len() == names.len())
            .into_iter()
            .flatten();
        for (question, [sent, delivered]) in questions.iter().zip(&mut answers) {
            for (_, sleep) in question {
                let own = report.next();
                let add = |answer: &mut Answer, idle_s: fn(Activity) -> u32| {
                    let own = own.map_or_else(
                        || Answer::Silent(node.clone()),
                        |it| evaluate(sleep, it, idle_s),
                    );
                    *answer = own.max(answer.clone());
                };
                add(sent, |it| it.idle_s);
                add(delivered, |it| it.delivered_idle_s);
            }
        }
    }
    answers
        .into_iter()
        .map(|[sent, delivered]| sent.min(delivered))
        .collect()
}

async fn ask(client: Client, node: String, body: Vec<u8>) -> Option<Vec<Option<Activity>>> {
    let request = http::Request::post(format!("/api/v1/nodes/{node}/proxy{ACTIVITY_PATH}"));
    let request = request
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(Body::from(body))
        .ok()?;
    let response = client
        .send(request)
        .await
        .ok()
        .filter(|response| response.status().is_success())?;
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
        .collect()
        .await
        .ok()?;
    serde_json::from_slice(&body.to_bytes()).ok()
}

fn evaluate(sleep: &Sleep, activity: Option<Activity>, idle_s: fn(Activity) -> u32) -> Answer {
    match activity {
        Some(it) if idle_s(it) < sleep.idle_s => Answer::Busy(sleep.idle_s - idle_s(it)),
        Some(it)
            if sleep.phase != Phase::Draining || it.draining_since_s == Some(sleep.since_s) =>
        {
            Answer::Idle
        }
        _ => Answer::Behind,
    }
}
