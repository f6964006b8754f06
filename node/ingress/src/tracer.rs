//! Passes the questions of `skep net explain` to the proxy.

use std::io;
use std::time::Duration;

use skep_httproute::{Trace, TraceRequest};
use tokio::sync::{mpsc, oneshot, watch};

/// The questions of `skep net explain` that wait for a node's ingress proxy. Further ones fail.
#[doc(alias = "limit")]
const TRACES_QUEUED_MAX: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type Question = (TraceRequest, oneshot::Sender<Option<Trace>>);

/// Asks the node's proxy how it would handle a request.
#[derive(Clone, Default)]
pub struct Tracer(watch::Sender<Option<mpsc::Sender<Question>>>);

impl Tracer {
    /// Returns `None` if no proxy listens on the request's port.
    ///
    /// # Errors
    /// The proxy is busy, or is being started.
    pub async fn trace(self, request: TraceRequest) -> io::Result<Option<Trace>> {
        // The queue closes when the node is no longer chosen.
        let Some(queue) = self.0.borrow().clone().filter(|queue| !queue.is_closed()) else {
            return Ok(None);
        };

        let (sender, answer) = oneshot::channel();
        queue
            .try_send((request, sender))
            .map_err(|_| io::Error::other("too many questions are waiting"))?;
        tokio::time::timeout(TIMEOUT, answer)
            .await?
            .map_err(|_| io::Error::other("it is starting"))
    }

    /// The questions from now on.
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<Question> {
        let (sender, receiver) = mpsc::channel(TRACES_QUEUED_MAX);
        self.0.send_replace(Some(sender));
        receiver
    }
}
