//! Serves the users of one namespace, who must learn nothing of others (ADR 347).
//!
//! Nouns and parameters are refused or ignored unless they are listed here.

mod explain;
mod flows;
mod rows;
mod scope;

use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_fair::FairPool;
use tonic::{Code, Status};

use self::flows::Streams;
use self::scope::Scope;
use crate::status::{blocking, internal};
use crate::{InspectService, Query, read, v1};

const TURN_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of a node's response for `pods/network`. A larger one is an error.
#[doc(alias = "limit")]
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// An [`InspectService`] that is limited to the namespace of each request.
#[derive(Clone)]
pub(crate) struct TenantService {
    service: InspectService,
    turns: FairPool,
    streams: Streams,
}

impl TenantService {
    pub(crate) fn new(service: InspectService) -> Self {
        let turns = FairPool::new(skep_shares::TENANT_INSPECTIONS);
        Self {
            service,
            turns,
            streams: Streams::default(),
        }
    }

    /// The namespace's rows of a noun, as JSON.
    pub(crate) async fn get(
        &self,
        namespace: &str,
        noun: String,
        query: Query,
    ) -> Result<String, Status> {
        self.in_turn(namespace, move |service, scope| async move {
            answer(&service, scope, &noun, &query).await
        })
        .await
    }

    /// The flows of the namespace's pods.
    pub(crate) async fn flows(
        &self,
        namespace: &str,
        wanted: v1::WatchFlowsRequest,
    ) -> Result<BoxStream<'static, Vec<v1::FlowEvent>>, Status> {
        let streams = self.streams.clone();
        self.in_turn(namespace, move |service, scope| {
            streams.open(service, scope, wanted)
        })
        .await
    }

    /// Runs `work` when it is the namespace's turn. A task keeps the turn, because blocking reads
    /// continue after a client has left.
    async fn in_turn<T, F>(
        &self,
        namespace: &str,
        work: impl FnOnce(InspectService, Scope) -> F,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let Ok(Ok(turn)) = tokio::time::timeout(TURN_TIMEOUT, self.turns.acquire(namespace)).await
        else {
            return Err(Status::resource_exhausted("too many requests"));
        };

        let began = Instant::now();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let scope = Scope::observe(&self.service, namespace).await?;
        let work = work(self.service.clone(), scope);
        tokio::spawn(async move {
            let _client_left = sender.send(work.await);
            // Idling for as long as the work took limits all tenants to half of one CPU.
            tokio::time::sleep(began.elapsed()).await;
            drop(turn);
        });
        receiver
            .await
            .unwrap_or_else(|error| Err(Status::internal(error.to_string())))
            .map_err(public_error)
    }
}

async fn answer(
    service: &InspectService,
    scope: Scope,
    noun: &str,
    query: &Query,
) -> Result<String, Status> {
    let request = Request {
        service,
        scope,
        noun,
        query: Query::new(),
    };

    match noun {
        "service" => request.filter(rows::services).await,
        "backend" => {
            Request {
                noun: "service",
                ..request
            }
            .filter(|scope, all| read::backends(rows::services(scope, all)))
            .await
        }
        "service-stats" => {
            request
                .each(|scope, row: v1::ServiceStats| scope.owns(&row.service).then_some(row))
                .await
        }
        "endpoint" => request.each(rows::endpoint).await,
        "policy" => request.each(rows::policy).await,
        "identity" => request.each(rows::identity).await,
        "ct" | "nat" => {
            connections(
                service,
                request.scope,
                query.get("target").cloned(),
                noun == "nat",
            )
            .await
        }
        // The same as in a pod's resolv.conf.
        "resolver" => service.get(noun, Query::new()).await,
        "traffic" => {
            request
                .with(query, &["by", "limit", "service"])
                .scoped()
                .await
        }
        "dns" | "dns-names" | "dns-queries" | "dns-cache" => {
            request.with(query, &["after"]).scoped().await
        }
        "drops" => encode(&flows::drops(service, &request.scope).await?),
        "explain" => encode(&explain::answer(service, request.scope, query).await?),
        _ => Err(Status::invalid_argument(format!(
            "{noun} is about the whole node, and requires the permission to get nodes/proxy"
        ))),
    }
}

async fn connections(
    service: &InspectService,
    scope: Scope,
    target: Option<String>,
    only_nat: bool,
) -> Result<String, Status> {
    scope.check(target.as_deref().unwrap_or_default())?;
    let text = service.read(move |kernel| {
        let found = kernel.find_connections(|row| {
            // The real client is the source before translation, and the real server is the
            // destination after it.
            [row.before[0], row.after[1]]
                .iter()
                .any(|end| scope.pods.contains_key(&end.ip()))
                && (!only_nat || row.before != row.after)
        })?;
        // The target must not match what is hidden.
        let shown = found.into_iter().map(|row| rows::connection(&scope, row));
        let wanted = shown.filter(|row| target.as_ref().is_none_or(|target| row.matches(target)));
        Ok(encode(
            &wanted.map(crate::nouns::connection).collect::<Vec<_>>(),
        ))
    });
    text.await?
}

/// A request for the unfiltered rows of a noun.
struct Request<'a> {
    service: &'a InspectService,
    scope: Scope,
    noun: &'a str,
    query: Query,
}

impl Request<'_> {
    /// Passes on some parameters of the user.
    fn with(mut self, query: &Query, names: &[&str]) -> Self {
        self.query.extend(
            names
                .iter()
                .filter_map(|name| Some(((*name).to_owned(), query.get(*name)?.clone()))),
        );
        self
    }

    /// Answers a noun that filters by namespace itself, because it must do so before it aggregates.
    async fn scoped(mut self) -> Result<String, Status> {
        self.query
            .insert("namespace".to_owned(), self.scope.namespace);
        self.service.get(self.noun, self.query).await
    }

    /// Answers with the rows that `filter` keeps, in the form that it returns.
    async fn each<T: DeserializeOwned + Serialize + 'static>(
        self,
        filter: fn(&Scope, T) -> Option<T>,
    ) -> Result<String, Status> {
        self.filter(move |scope, all: Vec<T>| {
            all.into_iter()
                .filter_map(|row| filter(scope, row))
                .collect::<Vec<_>>()
        })
        .await
    }

    async fn filter<T: DeserializeOwned, U: Serialize>(
        self,
        filter: impl FnOnce(&Scope, T) -> U + Send + 'static,
    ) -> Result<String, Status> {
        let text = self.service.get(self.noun, self.query).await?;
        let scope = self.scope;
        let work = move || {
            let all = serde_json::from_str(&text).map_err(internal)?;
            encode(&filter(&scope, all))
        };
        blocking(work).await?
    }
}

fn encode(value: &impl Serialize) -> Result<String, Status> {
    let text = serde_json::to_string(value).map_err(internal)?;
    if text.len() > RESPONSE_BYTES_MAX {
        return Err(Status::invalid_argument(
            "the response is too large: ask for one Service or address",
        ));
    }
    Ok(text)
}

/// The error that a tenant may see. Kernel errors may name objects of other namespaces, and clients
/// take 404 to mean that the node is too old.
fn public_error(status: Status) -> Status {
    match status.code() {
        Code::InvalidArgument | Code::NotFound | Code::Unimplemented => {
            Status::invalid_argument(status.message())
        }
        Code::ResourceExhausted => status,
        _ => {
            tracing::warn!(
                error = status.message(),
                "failed to serve a request for pods/network"
            );
            Status::internal("cannot read the datapath: the node's log has the reason")
        }
    }
}
