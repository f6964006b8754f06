//! The dashboard: pages about the cluster at `/ui`, rendered by the server. So it works without the
//! pod network, and needs neither a Node.js build nor a token that scripts can read.
//!
//! [`Dashboard`] is the entry point. The API server passes it the requests below `/ui` ([`Site`]).
//! `route` finds the page. A page calls the API as its user (`api`), and renders the responses as
//! HTML. The script (`assets/script.js`) only does what HTML cannot: it updates pages, follows
//! logs, and holds the connection of a shell.
//!
//! Invariants:
//! * Everything on a page comes from requests that its user may make. The counts on the overview
//!   (`summary`) and the map of connections (`network`) are shared by all users, but each user sees
//!   only counts of objects that they may list, and the map only with access to `nodes/proxy`.
//!   Findings (`check`) are shared only by users who may list the same kinds.
//! * A request that changes something comes from a page of this site (`session`).
//! * No page needs another host, and its Content-Security-Policy allows none.
//!
//! Tasks: one watch for each resource that `summary` counts. While the connection map is open,
//! there is a stream from each node (`network::traffic`). Each check is a task, and a thread of
//! low priority.
//!
//! [`Site`]: skep_apiserver::Site

#![forbid(unsafe_code)]

mod answer;
mod api;
mod assets;
mod check;
mod escape;
mod frame;
mod kind;
mod network;
mod page;
mod resource;
mod route;
mod session;
mod summary;
mod table;
mod tone;
mod turns;
mod visit;

use std::pin::Pin;
use std::sync::Arc;

use http::{Request, Response};
use skep_apiserver::{Body, Caller, Site};
use tokio_util::sync::CancellationToken;

use self::check::Checker;
use self::network::FlowCollector;
use self::summary::Summary;
use self::visit::Shared;

/// The pages at `/ui`.
pub struct Dashboard {
    shared: Arc<Shared>,
}

impl Dashboard {
    /// Starts to count what the overview shows. `client` must be allowed to watch all objects, and
    /// to get `nodes/proxy`. Everything ends when `stop` is cancelled.
    #[must_use]
    pub fn start(client: &kube::Client, stop: &CancellationToken) -> Self {
        let summary = Summary::start(client, stop);
        let collector = FlowCollector::new(client, stop);
        let checker = Arc::new(Checker::new(Arc::clone(&summary)));
        let shared = Shared {
            summary,
            checker,
            collector,
        };
        Self {
            shared: Arc::new(shared),
        }
    }
}

impl Site for Dashboard {
    fn prefix(&self) -> &str {
        "ui"
    }

    fn answer(
        &self,
        request: Request<Body>,
        caller: Caller,
    ) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        Box::pin(route::answer(Arc::clone(&self.shared), request, caller))
    }
}
