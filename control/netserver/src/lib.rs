//! Streams the network's state to nodes, and tracks the revision in each node's kernel (ADR 314).
//!
//! [`NetworkServer`] is the entry type; each API server has one. It reduces the objects in the
//! watch cache to entries (`record`), and keeps them in one `state`. Services, EndpointSlices,
//! Nodes and Namespaces are shared: all nodes read them from one `log`. Pods and policies are
//! private: a node gets those of its `interest`. Nodes acknowledge revisions, and servers tell each
//! other about their nodes in Leases (`peers`). On that rest the waits of pods (`wait`), and
//! `skep net wait` and `lag` (`site`). A `preview` of policies asks the nodes for the connections
//! that they have `observed`. A node can `wake` a Service that is scaled to zero.
//!
//! Invariants:
//! * an entry is encoded once. A write that changes no entry wakes no node;
//! * an update has all changes up to its revision that concern the node;
//! * no queue grows with a node's delay. A slow node gets only the last version of each entry;
//! * a node is never reported at a revision that it has not acknowledged, unless nothing since its
//!   acknowledgement concerns it;
//! * a node gets no pod's spec, and the labels of other nodes' pods only if its policies need them.
//!
//! Tasks: one follows the watch cache, one evaluates acknowledgements, one writes this server's
//! Lease, one does housekeeping. Each stream has one that reads acknowledgements. They share one
//! lock, which is never held across I/O. Requests of nodes and tenants take turns for it.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod cluster_policies;
mod departed;
mod follower;
mod history;
mod housekeeping;
mod hub;
mod interest;
mod log;
mod observed;
mod pacer;
mod peers;
mod preview;
mod progress;
mod record;
mod service;
mod services;
mod site;
mod state;
mod wait;
mod wake;

use std::sync::Arc;

use futures::FutureExt as _;
use skep_apiserver::{ApiServer, Caller, Site as _};
use skep_netstream::Transport;
use skep_supervisor::supervise;
use tokio_util::sync::CancellationToken;

use self::hub::Hub;
use self::preview::Previewer;
pub use self::record::Settings;
use self::service::StreamSite;
use self::site::ReportSite;
use self::wake::Waker;

/// The network stream of one API server.
#[derive(Clone)]
pub struct NetworkServer(Arc<Hub>, Arc<Previewer>, Arc<Waker>);

impl NetworkServer {
    /// Follows the watch cache of `api` until `stop`. `identity` identifies the server, also after
    /// a restart.
    pub fn start(
        api: &ApiServer,
        identity: &str,
        settings: Settings,
        stop: &CancellationToken,
    ) -> Self {
        let hub = Arc::new(Hub::default());
        let client = api.client("system:apiserver", &["system:masters"]);
        let previewer = Arc::new(Previewer::new(api, &hub, settings.clone()));
        let waker = Arc::new(Waker::new(client.clone(), settings.pod_ranges.clone()));
        api.set_advisor(Arc::downgrade(&previewer) as _);
        let own = Arc::clone(&hub);
        let api = api.clone();
        let lease = peers::lease_name(identity);
        let stop = stop.clone();
        tokio::spawn(async move {
            let until_stop = |work| stop.run_until_cancelled(work);
            tokio::join!(
                supervise("network-state", &stop, || until_stop(
                    own.ingest(api.feed(&record::SOURCES), &settings).boxed()
                )),
                supervise("network-progress", &stop, || until_stop(
                    own.evaluate().boxed()
                )),
                supervise("network-peers", &stop, || until_stop(
                    peers::publish(&own, &client, &lease).boxed()
                )),
                supervise("network-housekeeping", &stop, || until_stop(
                    housekeeping::run(&own, &client).boxed()
                )),
            );
        });
        Self(hub, previewer, waker)
    }

    /// The same API server, which also serves the stream and its reports.
    #[must_use]
    pub fn add_to(&self, api: ApiServer) -> ApiServer {
        api.with_site(Arc::new(StreamSite(
            Arc::clone(&self.0),
            Arc::clone(&self.2),
        )))
        .with_site(Arc::new(ReportSite::new(&self.0, &self.1)))
    }

    /// A transport for a node in this process.
    pub fn transport(&self, node: Caller) -> Transport {
        let site = Arc::new(StreamSite(Arc::clone(&self.0), Arc::clone(&self.2)));
        Transport::new(tower::service_fn(
            move |request: http::Request<tonic::body::Body>| {
                site.answer(request.map(service::boxed), node.clone())
                    .map(|answer| Ok(answer.map(tonic::body::Body::new)))
            },
        ))
    }
}
