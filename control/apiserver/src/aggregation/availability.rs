//! Probes extension API servers, and maintains the condition `Available` of their APIServices.
//!
//! Each APIService has a task. It probes at intervals, and whenever the Service or its endpoints
//! change. A probe reads the server's discovery, which becomes a part of this server's.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition,
};
use serde_json::Value;
use skep_registry::{Registry, typed_mut};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::forward::read;
use super::{Aggregator, Document, Remote};
use crate::cache::Event;
use crate::extension::{Address, Missing};
use crate::object::{Cached, Served};
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::write::{self, Part, WriteOptions, Writer};

/// The probe interval while the server is available.
const PERIOD: Duration = Duration::from_secs(30);

/// The initial backoff after a failed probe. It doubles up to [`PERIOD`].
const RETRY_WAIT: Duration = Duration::from_millis(100);

const TIMEOUT: Duration = Duration::from_secs(5);

/// How many endpoints a probe tries.
const ATTEMPTS: usize = 3;

/// The maximum size of a server's document, in bytes.
const DOCUMENT_LEN_MAX: usize = 16 << 20;

/// Why a server is not available: the condition's reason and message.
struct Unavailable {
    reason: &'static str,
    message: String,
}

/// Spawns the task that starts and stops the probe task of each APIService.
pub(crate) fn start(
    aggregator: &Arc<Aggregator>,
    writer: &Arc<Writer>,
    registry: &Registry,
    stop: &CancellationToken,
) {
    let find = |group, plural| Served::find(registry, group, "v1", plural);
    let (Some(api_services), Some(services), Some(slices)) = (
        find("apiregistration.k8s.io", "apiservices"),
        find("", "services"),
        find("discovery.k8s.io", "endpointslices"),
    ) else {
        return;
    };
    let prober = Arc::new(Prober {
        aggregator: Arc::clone(aggregator),
        writer: Arc::clone(writer),
        api_services,
        services,
        slices,
    });
    crate::task::spawn("api-services", stop, move || {
        let prober = Arc::clone(&prober);
        async move {
            let mut probed = HashMap::new();
            loop {
                prober.supervise(&mut probed).await;
                tokio::time::sleep(RETRY_WAIT).await;
            }
        }
    });
}

/// The tasks by APIService, with the state for which they were started.
type Probed = HashMap<String, (Remote, AbortOnDropHandle<()>)>;

struct Prober {
    aggregator: Arc<Aggregator>,
    writer: Arc<Writer>,
    api_services: Served,
    services: Served,
    slices: Served,
}

impl Prober {
    /// Watches the APIServices until the watch ends.
    async fn supervise(self: &Arc<Self>, probed: &mut Probed) {
        let Ok(mut subscription) =
            self.writer
                .storage
                .cache
                .subscribe(&self.api_services, "", None)
        else {
            return;
        };
        loop {
            let all = self.aggregator.remotes.all();
            probed.retain(|name, _| all.iter().any(|remote| remote.name == *name));
            self.aggregator.retain_documents(&all);
            for remote in all {
                // A change of the condition alone does not restart the task.
                let remote = Remote {
                    available: false,
                    ..Remote::clone(&remote)
                };
                if probed
                    .get(&remote.name)
                    .is_none_or(|(known, _)| *known != remote)
                {
                    let prober = Arc::clone(self);
                    let started = remote.clone();
                    let probe = async move {
                        crate::task::restarting("api-service", || prober.probe(&started)).await;
                    };
                    let task = AbortOnDropHandle::new(tokio::spawn(probe));
                    probed.insert(remote.name.clone(), (remote, task));
                }
            }
            if subscription.events.recv().await.is_none() {
                return;
            }
        }
    }

    /// Probes a server in a loop.
    async fn probe(&self, remote: &Remote) {
        let mut retry = RETRY_WAIT;
        loop {
            let changed = self.changed(remote);
            let found = self.check(remote).await;
            retry = if found.is_ok() {
                RETRY_WAIT
            } else {
                retry.saturating_mul(2).min(PERIOD)
            };
            let mut wait = if found.is_ok() { PERIOD } else { retry };
            let reported = match found {
                Ok(document) => {
                    self.aggregator.set_document(&remote.name, document);
                    self.report(remote, "True", "Passed", "all checks passed")
                        .await
                }
                Err(Unavailable { reason, message }) => {
                    if self
                        .aggregator
                        .remotes
                        .find(&remote.group, &remote.version)
                        .is_some_and(|remote| remote.available)
                    {
                        crate::metrics::count_unavailable(&remote.name, reason);
                    }
                    self.report(remote, "False", reason, &message).await
                }
            };
            if let Err(error) = reported
                && error.code() != StatusCode::NOT_FOUND
            {
                tracing::debug!(
                    api_service = remote.name,
                    %error,
                    "failed to update APIService condition"
                );
                wait = wait.min(RETRY_WAIT.saturating_mul(10));
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = changed => retry = RETRY_WAIT,
            }
        }
    }

    /// Waits for a change of the Service or its endpoints.
    fn changed(&self, remote: &Remote) -> impl Future<Output = ()> + use<> {
        let cache = &self.writer.storage.cache;
        let (namespace, name) = match &remote.server.address {
            Address::Service {
                namespace, name, ..
            } => (namespace.clone(), name.clone()),
            Address::Url(_) => Default::default(),
        };
        let watch = |served: &Served, prefix: &str| {
            cache
                .subscribe(served, prefix, Some(cache.revision(cache.shard(served))))
                .map(|subscription| subscription.events)
                .ok()
        };
        let mut service = watch(&self.services, &format!("{namespace}/{name}"));
        let mut slices = watch(&self.slices, &format!("{namespace}/"));
        async move {
            let key = format!("{namespace}/{name}");
            tokio::select! {
                () = next(&mut service, |object| *object.key == *key) => {}
                () = next(&mut slices, |object| object.selectable.labels.get("kubernetes.io/service-name") == Some(name.as_str())) => {}
            }
        }
    }

    async fn check(&self, remote: &Remote) -> Result<Document, Unavailable> {
        if let (
            Some(missing),
            Address::Service {
                namespace,
                name,
                port,
                ..
            },
        ) = (
            self.aggregator.clients.missing(&remote.server),
            &remote.server.address,
        ) {
            return Err(lacking(&missing, namespace, name, *port));
        }
        let mut failure = String::new();
        for _ in 0..ATTEMPTS {
            match tokio::time::timeout(TIMEOUT, self.discover(remote)).await {
                Ok(Ok(document)) => return Ok(document),
                Ok(Err(why)) => failure = why,
                Err(_) => failure = "context deadline exceeded".to_owned(),
            }
        }
        let url = format!("{}{}", remote.server.url(), remote.root());
        let message = format!("failing or missing response from {url}: {failure}");
        Err(Unavailable {
            reason: "FailedDiscoveryCheck",
            message,
        })
    }

    async fn discover(&self, remote: &Remote) -> Result<Document, String> {
        let root = remote.root();
        let list = self.document(remote, &root).await?;
        let list =
            list.ok_or_else(|| format!("bad status from {}{root}: 404", remote.server.url()))?;
        let index = self.document(remote, "/openapi/v3").await;
        let mut document =
            Document::new(&list, index.as_ref().ok().and_then(Option::as_ref), &root);
        let previous = self
            .aggregator
            .last_document(&remote.name)
            .map(|it| it.openapi.clone());
        if index.is_err() {
            document.openapi.v3 = previous.as_ref().and_then(|it| it.v3.clone());
        }
        match previous {
            // An unchanged hash in the URL means an unchanged document.
            Some(previous)
                if previous.v2.is_some()
                    && previous.v3.is_some()
                    && previous.v3 == document.openapi.v3 =>
            {
                document.openapi = previous;
            }
            _ => match (self.document(remote, "/openapi/v2").await, previous) {
                // The old hash stays too, so that the next probe tries again.
                (Err(_), Some(previous)) if previous.v2.is_some() => document.openapi = previous,
                (v2, _) => document.openapi.v2 = v2.ok().flatten().map(Arc::new),
            },
        }
        Ok(document)
    }

    /// `None` if the server has no such document.
    async fn document(&self, remote: &Remote, path: &str) -> Result<Option<Value>, String> {
        let url = format!("{}{path}", remote.server.url());
        let answer = read(&self.aggregator, remote, path)
            .await
            .map_err(|why| format!("Get {url:?}: {why}"))?;
        match answer.status().as_u16() {
            200..300 => {}
            404 => return Ok(None),
            code => return Err(format!("bad status from {url}: {code}")),
        }
        let body = Limited::new(answer.into_body(), DOCUMENT_LEN_MAX)
            .collect()
            .await;
        let body = body.map_err(|error| format!("Get {url:?}: {error}"))?;
        serde_json::from_slice(&body.to_bytes())
            .map_err(|error| format!("{url} is not JSON: {error}"))
    }

    /// Sets the condition, if it differs.
    async fn report(
        &self,
        remote: &Remote,
        status: &str,
        reason: &str,
        message: &str,
    ) -> Result<(), ApiError> {
        let target = Target {
            served: self.api_services.clone(),
            namespace: None,
            name: remote.name.clone(),
        };
        let mut change = |_: &Cached, old: &dyn skep_registry::Object| {
            let mut new = old.clone_object();
            new.meta_mut().resource_version = None;
            if let Some(object) = typed_mut::<APIService>(&mut *new) {
                set_available(object, status, reason, message);
            }
            Ok(new)
        };
        let options = WriteOptions::by_server().with_subresource("status");
        write::update(&self.writer, &options, &target, Part::Server, &mut change)
            .await
            .map(|_| ())
    }
}

/// Waits for an event that concerns an object.
async fn next(events: &mut Option<mpsc::Receiver<Arc<Event>>>, concerns: impl Fn(&Cached) -> bool) {
    let Some(events) = events else {
        return std::future::pending().await;
    };
    while let Some(event) = events.recv().await {
        if concerns(&event.change.object) {
            return;
        }
    }
    // The cache was reloaded, or there were too many events.
    tokio::time::sleep(RETRY_WAIT).await;
}

/// Upstream's reason and message.
fn lacking(missing: &Missing, namespace: &str, name: &str, port: u16) -> Unavailable {
    let (reason, message) = match missing {
        Missing::Service => (
            "ServiceNotFound",
            format!("service/{name} in {namespace:?} is not present"),
        ),
        Missing::Port => (
            "ServicePortError",
            format!("service/{name} in {namespace:?} is not listening on port {port}"),
        ),
        Missing::Slices => (
            "EndpointsNotFound",
            format!("cannot find endpointslices for service/{name} in {namespace:?}"),
        ),
        Missing::Endpoints(port) => {
            let message = format!(
                "endpointslices for service/{name} in {namespace:?} have no addresses with port name {port:?}"
            );
            ("MissingEndpoints", message)
        }
    };
    Unavailable { reason, message }
}

fn set_available(object: &mut APIService, status: &str, reason: &str, message: &str) {
    let conditions = object
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let previous = conditions
        .iter()
        .find(|condition| condition.type_ == "Available" && condition.status == status);
    let since = previous
        .and_then(|it| it.last_transition_time.clone())
        .unwrap_or_else(|| Time(Timestamp::now()));
    let condition = APIServiceCondition {
        type_: "Available".to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(since),
    };
    match conditions
        .iter_mut()
        .find(|condition| condition.type_ == "Available")
    {
        Some(previous) => *previous = condition,
        None => conditions.push(condition),
    }
}
