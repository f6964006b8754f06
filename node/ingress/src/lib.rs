//! The HTTP proxy that serves Gateways and Ingresses (ADR 280).
//!
//! [`run`] is the entry. It waits until the control plane chooses this node. Then it reads the
//! parts of the routing table, listens on a free port for each port of a Gateway, and reports these
//! in its Node. Services lead clients there.
//!
//! Invariants:
//! * a node that is not chosen has no watch, no socket and no table for this;
//! * a request keeps the rule that it matched, and no change closes a connection whose port stays;
//! * a socket is reported only after all parts were read;
//! * the node acknowledges a revision only when new requests go to its endpoints.
//!
//! Tasks: one for each listening socket, and one for each connection.

#![forbid(unsafe_code)]

mod body;
mod endpoints;
mod forward;
mod listener;
mod routes;
mod sockets;
mod upstream;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_httproute::{NAMESPACE, PART_KEY, PROXY_ANNOTATION, Part, REPORT_ANNOTATION, Report};
use skep_informer::{EventType, Events, Informer, Recorder};
use skep_netstream::Replica;
use skep_netstream::v1::Kind;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::endpoints::Endpoints;
use self::forward::Proxy;
use self::routes::{Routes, Skipped};
use self::sockets::Sockets;

/// The retry interval after a socket could not be opened or reported.
const RETRY: Duration = Duration::from_secs(2);

/// The proxy's settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's name.
    pub name: String,
    /// The node's addresses, on which the proxy listens.
    pub addresses: Vec<IpAddr>,
}

/// The proxy's role, from the Node object.
#[derive(Default, PartialEq)]
struct Role {
    is_chosen: bool,
    report: Report,
}

/// Runs until `stop`. `node` has the events of this node's Node, and `replica` the EndpointSlices.
pub async fn run(
    options: Options,
    client: Client,
    recorder: Recorder,
    (mut node, replica): (Events<Node>, Replica),
    stop: CancellationToken,
) {
    let (sender, mut role) = watch::channel(Role::default());
    let follow = async {
        while let Some(event) = node.next().await {
            let (Event::Apply(node) | Event::InitApply(node)) = event else { continue };
            let report = node.annotations().get(REPORT_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
            let is_chosen = node.annotations().contains_key(PROXY_ANNOTATION);
            let new = Role { is_chosen, report: report.unwrap_or_default() };
            sender.send_if_modified(|held| std::mem::replace(held, new) != *held);
        }
    };
    let work = async {
        while role.wait_for(|role| role.is_chosen).await.is_ok() {
            tracing::info!("this node serves Gateways and Ingresses");
            let (mut own, slices, mut items) = (role.clone(), Informer::new(), replica.reader(&[Kind::Slice]).items());
            let proxy = Arc::new(Proxy::new(Endpoints::new(&slices), stop.clone()));
            endpoints::apply_update(&mut items, &slices).await;
            tokio::select! {
                () = Box::pin(serve(&options, &client, &recorder, &mut own, proxy)) => return,
                () = async { loop { endpoints::apply_update(&mut items, &slices).await } } => {}
                _ = async { role.wait_for(|role| !role.is_chosen).await.is_ok() } => {}
            }
            tracing::info!("this node no longer serves Gateways and Ingresses");
        }
    };
    stop.run_until_cancelled(async { tokio::join!(follow, work) }).await;
}

/// Serves until it is dropped. Requests in progress go on after that, until the proxy stops.
async fn serve(
    options: &Options,
    client: &Client,
    recorder: &Recorder,
    role: &mut watch::Receiver<Role>,
    proxy: Arc<Proxy>,
) {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let mut events = pin!(watcher(secrets, Config::default().page_size(100)).default_backoff());
    let (mut sockets, mut sent) = (Sockets::new(Arc::clone(&proxy), options.addresses.clone()), None);
    let (mut unlisted, mut is_listed, mut has_failed) = (BTreeSet::new(), false, false);
    let mut routes = Routes::new();
    let set = |routes: &mut Routes, name: &str, part: Option<Part>| {
        for Skipped { object, reason, message } in routes.set(&mut proxy.table_mut(), name, part) {
            tracing::warn!(secret = name, problem = message, "ignoring a part of the routes");
            recorder.event(EventType::Warning, object, reason, message);
        }
    };
    loop {
        tokio::select! {
            Some(event) = events.next() => match event {
                Ok(Event::Init) => unlisted = routes.names(),
                Ok(Event::Apply(secret) | Event::InitApply(secret)) => {
                    unlisted.remove(&secret.name_any());
                    decode(&secret).into_iter().for_each(|part| set(&mut routes, &secret.name_any(), Some(part)));
                }
                Ok(Event::Delete(secret)) => set(&mut routes, &secret.name_any(), None),
                Ok(Event::InitDone) => {
                    std::mem::take(&mut unlisted).iter().for_each(|name| set(&mut routes, name, None));
                    is_listed = true;
                }
                Err(error) => tracing::warn!(%error, "failed to watch routes; retrying"),
            },
            Ok(()) = role.changed() => sent = None,
            () = tokio::time::sleep(RETRY), if has_failed => {}
        }
        if !is_listed {
            continue;
        }
        let held = sent.clone().unwrap_or_else(|| role.borrow().report.clone());
        has_failed = !sockets.ensure(&held);
        let report = sockets.report();
        if report != held {
            let patch = json!({"metadata": {"annotations": {REPORT_ANNOTATION: json!(report).to_string()}}});
            let nodes = Api::<Node>::all(client.clone());
            match nodes.patch(&options.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => sent = Some(report),
                Err(error) => {
                    tracing::warn!(%error, "failed to report Gateway sockets; retrying");
                    has_failed = true;
                }
            }
        }
    }
}

fn decode(secret: &Secret) -> Option<Part> {
    let decoded = serde_json::from_slice(&secret.data.as_ref()?.get(PART_KEY)?.0);
    // The error's text may quote a key.
    let warn = |error: &serde_json::Error| {
        tracing::warn!(secret = secret.name_any(), column = error.column(), "ignoring routes that are not valid JSON");
    };
    decoded.inspect_err(warn).ok()
}
