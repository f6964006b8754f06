//! Serves the users of one namespace, who must learn nothing of others (ADR 347).
//!
//! Nouns and parameters are refused or ignored unless they are listed here. Tables are read only as
//! far as they are the namespace's, and `rows` checks each row again.

mod budget;
mod explain;
mod flows;
mod rows;
mod scope;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use skep_bpf::{Error, Inspector, OpenConnections};
use skep_fair::FairPool;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use self::budget::Budget;
use self::flows::Streams;
use self::scope::Scope;
use crate::{InspectService, Query, linked, nouns, read, stats, v1};

const TURN_TIMEOUT: Duration = Duration::from_secs(20);
/// Connections that are scanned before a request checks its budget again.
const SCANNED_CONNECTIONS: usize = 16_384;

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
        let client_left = CancellationToken::new();
        let _guard = client_left.clone().drop_guard();
        self.in_turn(namespace, move |service, scope| async move {
            let budget = Budget::new(client_left);
            let request = Request {
                service: service.clone(),
                scope,
                query,
                budget,
            };
            answer(&service, &noun, request).await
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

async fn answer(service: &InspectService, noun: &str, request: Request) -> Result<String, Status> {
    match noun {
        "service" => request.read_counted(service, Request::services).await,
        "backend" => request.read_counted(service, Request::backends).await,
        "service-stats" => request.read_counted(service, Request::stats).await,
        "activity" => {
            let all = service.activity(request.query.get("service")).into_iter();
            let own = all.filter(|row| rows::is_own_activity(&request.scope, row));
            request.budget.encode_rows(Some(own))
        }
        "endpoint" => request.read(service, Request::endpoints).await,
        "policy" => {
            let policies_of = service.policies_of();
            let read = move |kernel: &Inspector| request.policy(kernel, &policies_of);
            service.read(read).await?
        }
        "identity" => request.read(service, Request::identities).await,
        "ct" | "nat" => {
            let only_nat = noun == "nat";
            request.scope.check(request.parameter("target"))?;
            let read = move |kernel: &Inspector| request.connections(kernel, only_nat);
            service.read(read).await?
        }
        // The same as in a pod's resolv.conf.
        "resolver" => service.get(noun, Query::new()).await,
        "traffic" => {
            let query = request.into_query(&["by", "limit", "service"]);
            service.get(noun, query).await
        }
        "dns" | "dns-names" | "dns-queries" | "dns-cache" => {
            service.get(noun, request.into_query(&["after"])).await
        }
        "drops" => {
            let counters = flows::drops(service, &request.scope).await?;
            request.budget.encode(&counters)
        }
        "explain" => {
            let explanation = explain::answer(service, request.scope, &request.query).await?;
            request.budget.encode(&explanation)
        }
        _ => Err(Status::invalid_argument(format!(
            "{noun} is about the whole node, and requires the permission to get nodes/proxy"
        ))),
    }
}

/// A request of a namespace's user.
struct Request {
    service: InspectService,
    scope: Scope,
    query: Query,
    budget: Budget,
}

/// The JSON or the refusal, unless a map cannot be read.
type Answer = Result<Result<String, Status>, Error>;

impl Request {
    fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }

    /// Some parameters of the user, for a noun that filters by namespace before it aggregates.
    fn into_query(mut self, names: &[&str]) -> Query {
        self.query.retain(|name, _| names.contains(&name.as_str()));
        self.query
            .insert("namespace".to_owned(), self.scope.namespace);
        self.query
    }

    async fn read(
        self,
        service: &InspectService,
        read: fn(&Self, &Inspector) -> Answer,
    ) -> Result<String, Status> {
        service.read(move |kernel| read(&self, kernel)).await?
    }

    async fn read_counted(
        self,
        service: &InspectService,
        read: fn(&Self, &Inspector, Option<&OpenConnections>) -> Answer,
    ) -> Result<String, Status> {
        let answer = service.read_counted(move |kernel, open| read(&self, kernel, open));
        answer.await?
    }

    /// The namespace's service ports whose names begin with the parameter `prefix`.
    fn select_services(
        &self,
        kernel: &Inspector,
        open: Option<&OpenConnections>,
        is_distinct: bool,
    ) -> Result<Option<impl Iterator<Item = v1::Service>>, Error> {
        let prefix = self.parameter("prefix");
        let is_selected = |name: &str| self.scope.owns(name) && name.starts_with(prefix);
        let admit = |rows, bytes| self.budget.admit(rows, bytes);
        let found = kernel.select_services(&is_selected, is_distinct, &admit)?;

        let message = move |row| {
            let mut message = read::service(row, open);
            linked::name_backends(&mut message, |address| self.service.cluster_at(address));
            message
        };
        Ok(found.map(move |all| rows::services(&self.scope, all.into_iter().map(message))))
    }

    fn services(&self, kernel: &Inspector, open: Option<&OpenConnections>) -> Answer {
        let rows = self.select_services(kernel, open, false)?;
        Ok(self.budget.encode_rows(rows))
    }

    fn backends(&self, kernel: &Inspector, open: Option<&OpenConnections>) -> Answer {
        let services = self.select_services(kernel, open, true)?;
        let rows = services.map(|all| all.flat_map(|service| service.backends));
        Ok(self.budget.encode_rows(rows))
    }

    fn stats(&self, kernel: &Inspector, open: Option<&OpenConnections>) -> Answer {
        let found = kernel.select_service_stats(&|name| self.scope.owns(name))?;
        let rows = found.into_iter().map(|row| stats::service_stats(row, open));
        Ok(self.budget.encode_rows(Some(rows)))
    }

    /// The node's limit on pods bounds the rows of others.
    fn endpoints(&self, kernel: &Inspector) -> Answer {
        let all = read::endpoints(kernel, true)?.into_iter();
        let rows = all.filter_map(|row| rows::endpoint(&self.scope, row));
        Ok(self.budget.encode_rows(Some(rows)))
    }

    fn policy(
        &self,
        kernel: &Inspector,
        policies_of: &dyn Fn(IpAddr, bool) -> Vec<String>,
    ) -> Answer {
        let is_selected = |text: &str| rows::is_own_id(&self.scope, text);
        let admit = |rows, bytes| self.budget.admit(rows, bytes);
        let found = kernel.select_policy(&is_selected, &admit)?;

        let isolation = kernel.isolation(&is_selected)?.into_iter();
        let isolation = isolation.map(|row| read::isolation_row(row, policies_of));

        let rows = found.map(|rules| {
            let all = rules.into_iter().map(read::policy_row).chain(isolation);
            all.filter_map(|row| rows::policy(&self.scope, row))
        });
        Ok(self.budget.encode_rows(rows))
    }

    fn identities(&self, kernel: &Inspector) -> Answer {
        let is_selected = |text: &str| rows::is_own_id(&self.scope, text);
        let admit = |rows, bytes| self.budget.admit(rows, bytes);
        let found = kernel.select_identities(&is_selected, &admit)?;

        let shown = |row| rows::identity(&self.scope, read::identity(row));
        let rows = found.map(|all| all.into_iter().filter_map(shown));
        Ok(self.budget.encode_rows(rows))
    }

    fn connections(&self, kernel: &Inspector, only_nat: bool) -> Answer {
        let target = self.query.get("target");
        let is_own = |address| self.scope.pods.contains_key(&address);
        let mut found = Vec::new();
        let mut keep = |row: skep_bpf::ConnectionRow| {
            if only_nat && row.before == row.after {
                return;
            }
            // The target must not match what is hidden.
            let row = rows::connection(&self.scope, row);
            if target.is_none_or(|it| row.matches(it)) && self.budget.admit(1, row.service.len()) {
                found.push(row);
            }
        };

        let mut next = Some(0);
        while let Some(bucket) = next.filter(|_| self.budget.admit(0, 0)) {
            next = kernel.scan_connections_of(bucket, SCANNED_CONNECTIONS, is_own, &mut keep)?;
        }

        found.sort_unstable_by_key(|row| (row.before[1], row.before[0]));
        let rows = found.into_iter().map(nouns::connection);
        Ok(self
            .budget
            .encode_rows(self.budget.admit(0, 0).then_some(rows)))
    }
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
