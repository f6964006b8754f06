//! Asks for the wake of a Service: at the node's server, or else through the node's report.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use skep_clock::InstantExt as _;
use skep_netmodel::sleep::report::{REPORT_WAKES_MAX, Report};
use skep_netstream::Client;
use tokio::sync::watch;
use tokio::time::sleep;

use super::queue::Call;

/// The pause after a call that woke nothing, which bounds the calls that denied clients cause.
const DENIAL_PAUSE: Duration = Duration::from_millis(100);
/// How long a request stays in the report. A call is repeated before then.
const REQUEST_TTL: Duration = Duration::from_secs(2);

/// A call, and whether the policies allow it; `None` if that is not known.
pub(super) type Answer = (Call, Option<bool>);

pub(super) struct Waker {
    /// `None` in a cluster without the network stream (ADR 413).
    server: Option<Client>,
    report: watch::Sender<Report>,
    /// When each request leaves the report.
    expiry: HashMap<String, Instant>,
}

impl Waker {
    pub(super) fn new(server: Option<Client>, report: watch::Sender<Report>) -> Self {
        let mut waker = Self {
            server,
            report,
            expiry: HashMap::new(),
        };
        // An earlier run of the loop may have left requests.
        waker.expire(Instant::now());
        waker
    }

    /// Whether [`Waker::expire`] has nothing left to do.
    pub(super) fn is_idle(&self) -> bool {
        self.expiry.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.expiry.len() < REPORT_WAKES_MAX
    }

    pub(super) fn wake(&mut self, call: Call) -> BoxFuture<'static, Answer> {
        if let Some(server) = &self.server {
            return ask(server.clone(), call).boxed();
        }

        let service = call.port.service.to_string();
        self.expiry
            .insert(service.clone(), Instant::now().plus(REQUEST_TTL));
        let wake = call.wake(rand::random());
        self.report
            .send_modify(|report| drop(report.wakes.insert(service, wake)));
        ready((call, None)).boxed()
    }

    /// Removes old requests from the report.
    pub(super) fn expire(&mut self, now: Instant) {
        self.expiry.retain(|_, until| now < *until);
        self.report.send_if_modified(|report| {
            let before = report.wakes.len();
            report
                .wakes
                .retain(|service, _| self.expiry.contains_key(service));
            report.wakes.len() < before
        });
    }
}

async fn ask(server: Client, call: Call) -> Answer {
    let service = &call.port.service;
    let answer = server.wake(call.request()).await;
    let is_allowed = answer
        .inspect_err(|error| tracing::debug!(%error, %service, "failed to ask for a wake"))
        .ok();
    if is_allowed != Some(true) {
        sleep(DENIAL_PAUSE).await;
    }
    (call, is_allowed)
}
