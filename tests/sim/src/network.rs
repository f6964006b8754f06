//! The network between members. It delays requests and answers, loses some, repeats some, and lets
//! some overtake others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use skep_raft::{Handler, NodeId, Transport, TransportError};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::bug::Bug;
use crate::random::Random;
use crate::trace::Trace;

/// Timeout for a lost answer, unless the member gives up earlier.
const LOST_AFTER: Duration = Duration::from_secs(15);
/// Each value that a client writes starts with this.
pub(crate) const VALUE_MARK: &str = "value-";

/// Network quality.
#[derive(Clone, Debug)]
pub(crate) struct Impairments {
    pub(crate) loss_percent: u64,
    pub(crate) repeat_percent: u64,
    pub(crate) delay_ms: Range<u64>,
}

impl Impairments {
    pub(crate) const NONE: Impairments = Impairments {
        loss_percent: 0,
        repeat_percent: 0,
        delay_ms: 1..3,
    };
}

pub(crate) struct Network {
    pub(crate) random: Arc<Random>,
    pub(crate) trace: Arc<Trace>,
    bug: Option<Bug>,
    state: Mutex<State>,
}

struct State {
    impairments: Impairments,
    /// Links that are cut, each in one direction.
    cuts: BTreeSet<(NodeId, NodeId)>,
    serving: BTreeMap<NodeId, Serving>,
    /// The last answer to each kind of request, for [`Bug::FalseAnswer`].
    answers: BTreeMap<u8, Bytes>,
}

/// A member that accepts requests.
#[derive(Clone)]
struct Serving {
    life: CancellationToken,
    handler: Arc<dyn Handler>,
}

impl Network {
    pub(crate) fn new(random: Arc<Random>, trace: Arc<Trace>, bug: Option<Bug>) -> Arc<Network> {
        let state = State {
            impairments: Impairments::NONE,
            cuts: BTreeSet::new(),
            serving: BTreeMap::new(),
            answers: BTreeMap::new(),
        };
        Arc::new(Network {
            random,
            trace,
            bug,
            state: Mutex::new(state),
        })
    }

    pub(crate) fn set_impairments(&self, impairments: Impairments) {
        self.state.lock().impairments = impairments;
    }

    /// Cuts the link from one member to another. The other direction still works.
    pub(crate) fn cut(&self, from: NodeId, to: NodeId) {
        self.state.lock().cuts.insert((from, to));
    }

    pub(crate) fn restore_links(&self) {
        self.state.lock().cuts.clear();
    }

    /// Takes as long as a message, and says whether it arrives.
    async fn carry(&self, from: NodeId, to: NodeId) -> bool {
        let Impairments {
            loss_percent,
            delay_ms,
            ..
        } = self.state.lock().impairments.clone();
        let is_lost = self.random.chance(loss_percent);
        tokio::time::sleep(self.random.millis(delay_ms)).await;
        !is_lost && !self.state.lock().cuts.contains(&(from, to))
    }

    async fn deliver(
        self: Arc<Self>,
        link: Link,
        to: NodeId,
        mut request: Bytes,
        answers: mpsc::Sender<Result<Bytes, TransportError>>,
    ) {
        let from = link.member;
        let kind = request.first().copied().unwrap_or_default();
        let arrives = self.carry(from, to).await;
        if link.life.is_cancelled() {
            return;
        }
        if !arrives {
            self.trace
                .note(format_args!("{from} → {to}: {} lost", Kind(kind)), &request);
            self.confirm_falsely(kind, &answers);
            return;
        }
        let Some(Serving { life, handler }) = self.state.lock().serving.get(&to).cloned() else {
            // The machine is there, but nobody listens.
            let _ = answers.try_send(Err(TransportError::NotSent(
                "connection refused".to_owned(),
            )));
            return;
        };
        if self.bug == Some(Bug::ChangedEntry) {
            request = change_value(request);
        }
        self.trace.note(
            format_args!("{from} → {to}: {}, {} bytes", Kind(kind), request.len()),
            &request,
        );
        let answer = tokio::select! {
            biased;
            () = life.cancelled() => return,
            answer = handler.handle(request) => answer,
        };
        let arrives = self.carry(to, from).await && !life.is_cancelled();
        if let Ok(answer) = &answer {
            let lost = if arrives { "" } else { " lost" };
            self.trace.note(
                format_args!("{to} → {from}: answer to {}{lost}", Kind(kind)),
                answer,
            );
            self.state.lock().answers.insert(kind, answer.clone());
        }
        if arrives {
            // The first answer counts. The member may have given up, too.
            let _ = answers.try_send(answer);
        }
    }

    fn confirm_falsely(&self, kind: u8, answers: &mpsc::Sender<Result<Bytes, TransportError>>) {
        if self.bug == Some(Bug::FalseAnswer)
            && kind == Kind::APPEND
            && let Some(answer) = self.state.lock().answers.get(&kind)
        {
            let _ = answers.try_send(Ok(answer.clone()));
        }
    }
}

/// The kind of a request, which is its first byte: see `Request` in `control/raft/src/message.rs`.
struct Kind(u8);

impl Kind {
    const APPEND: u8 = 0;
    const LEAD: u8 = 6;
    const NAMES: [&str; 7] = [
        "append", "vote", "pre-vote", "snapshot", "campaign", "applied", "lead",
    ];

    /// Whether the network may repeat such a request. A write is sent over a connection that
    /// delivers it at most once.
    fn is_repeatable(&self) -> bool {
        self.0 != Self::LEAD
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::NAMES.get(usize::from(self.0)).unwrap_or(&"request"))
    }
}

/// Changes the first value in a request, and keeps its length.
fn change_value(request: Bytes) -> Bytes {
    let mark = VALUE_MARK.as_bytes();
    let Some(at) = request
        .windows(mark.len())
        .position(|window| window == mark)
    else {
        return request;
    };
    let mut changed = request.to_vec();
    changed[at] = b'V';
    changed.into()
}

/// A member's access to the network, from its start to its end.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) network: Arc<Network>,
    pub(crate) member: NodeId,
    pub(crate) life: CancellationToken,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "link of member {}", self.member)
    }
}

/// Ends the acceptance of requests when it is dropped.
struct Listener(Link);

impl Drop for Listener {
    fn drop(&mut self) {
        let Link {
            network,
            member,
            life,
        } = &self.0;
        let mut state = network.state.lock();
        // The next start may have replaced it.
        if state
            .serving
            .get(member)
            .is_some_and(|serving| serving.life == *life)
        {
            state.serving.remove(member);
        }
    }
}

impl Transport for Link {
    fn serve(&self, handler: Arc<dyn Handler>) -> BoxFuture<'static, ()> {
        let serving = Serving {
            life: self.life.clone(),
            handler,
        };
        let _former = self
            .network
            .state
            .lock()
            .serving
            .insert(self.member, serving);
        let listener = Listener(self.clone());
        async move {
            listener.0.life.cancelled().await;
        }
        .boxed()
    }

    fn call(
        &self,
        target: NodeId,
        _: &str,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let link = self.clone();
        async move {
            let network = &link.network;
            let is_repeatable = request
                .first()
                .is_some_and(|kind| Kind(*kind).is_repeatable());
            let repeat_percent = network.state.lock().impairments.repeat_percent;
            let copies = if is_repeatable && network.random.chance(repeat_percent) {
                2
            } else {
                1
            };
            let (answer, mut answers) = mpsc::channel(copies);
            for _ in 0..copies {
                tokio::spawn(network.clone().deliver(
                    link.clone(),
                    target,
                    request.clone(),
                    answer.clone(),
                ));
            }
            drop(answer);
            if let Some(answer) = answers.recv().await {
                return answer;
            }
            tokio::time::sleep(LOST_AFTER).await;
            Err(TransportError::Lost("no answer".to_owned()))
        }
        .boxed()
    }
}
