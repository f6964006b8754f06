//! The counters and the health of each upstream server.
//!
//! A missing response proves nothing: another server may have been faster, or a pod may have asked
//! for a name that times out. It only causes a health check, which is a query for the root.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use hickory_proto::op::{DnsRequest, DnsResponse, Message, Query};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::config::ConnectionConfig;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::DnsExchange;
use hickory_resolver::net::{DnsHandle, NetError};
use hickory_resolver::{ConnectionProvider, PoolContext};
use parking_lot::Mutex;
use skep_netreport::dns as report;
use tokio::net::UdpSocket;

use crate::Stub;
use crate::tally::{Tally, micros};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The configured servers.
static SERVERS: Mutex<BTreeMap<SocketAddr, Health>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Default)]
pub(crate) struct Health {
    domains: Vec<String>,
    /// Whether no response has come since the last request.
    is_suspect: bool,
    pub(crate) is_up: Option<bool>,
    pub(crate) requests: u64,
    pub(crate) failed_checks: u64,
    pub(crate) responses: Tally,
}

/// Opens connections that count their requests and responses.
#[derive(Clone, Default)]
pub(crate) struct CountingProvider(TokioRuntimeProvider);

#[derive(Clone)]
pub(crate) struct CountingConnection {
    server: SocketAddr,
    inner: DnsExchange<TokioRuntimeProvider>,
}

/// Forgets all servers but these, and checks the suspect ones in the background.
pub(crate) fn check(defaults: impl Iterator<Item = SocketAddr>, stubs: &[Stub]) {
    let of_stubs = stubs.iter().flat_map(|stub| {
        stub.servers
            .iter()
            .map(|server| (*server, stub.domain.to_ascii()))
    });
    let of_root = defaults.map(|server| (server, ".".to_owned()));

    // Servers are updated in place, so that those that remain keep their counters.
    let mut servers = SERVERS.lock();
    for health in servers.values_mut() {
        health.domains.clear();
    }
    for (server, domain) in of_root.chain(of_stubs) {
        servers.entry(server).or_default().domains.push(domain);
    }
    servers.retain(|_, health| !health.domains.is_empty());

    for (&server, _) in servers.iter().filter(|(_, health)| health.is_suspect) {
        tokio::spawn(check_server(server));
    }
}

async fn check_server(server: SocketAddr) {
    let probed = tokio::time::timeout(CHECK_TIMEOUT, probe(server)).await;
    let has_answered = matches!(probed, Ok(Ok(())));
    update(server, |health| {
        health.failed_checks += u64::from(!has_answered);
        // A response to a real query during the check also clears the suspicion.
        health.is_suspect &= !has_answered;
        health.is_up = Some(!health.is_suspect);
    });
}

pub(crate) fn servers() -> BTreeMap<SocketAddr, Health> {
    SERVERS.lock().clone()
}

pub(crate) fn report() -> Vec<report::Upstream> {
    let row = |(server, health): (SocketAddr, Health)| report::Upstream {
        server: server.to_string(),
        health: health
            .is_up
            .map_or("unknown", |is_up| if is_up { "up" } else { "down" })
            .to_owned(),
        requests: health.requests,
        failed_checks: health.failed_checks,
        responses: health.responses.report(),
        domains: health.domains,
    };
    servers().into_iter().map(row).collect()
}

fn update(server: SocketAddr, change: impl FnOnce(&mut Health)) {
    // The server may have been removed while a request was in flight.
    if let Some(health) = SERVERS.lock().get_mut(&server) {
        change(health);
    }
}

/// Waits for any response, because the server of a stub domain may refuse the query.
async fn probe(server: SocketAddr) -> io::Result<()> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let query = Message::query()
        .add_query(Query::query(Name::root(), RecordType::NS))
        .to_vec();

    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query.map_err(io::Error::other)?).await?;
    socket.recv(&mut [0; 2]).await.map(drop)
}

impl ConnectionProvider for CountingProvider {
    type Conn = CountingConnection;
    type FutureConn = BoxFuture<'static, Result<CountingConnection, NetError>>;
    type RuntimeProvider = TokioRuntimeProvider;

    fn new_connection(
        &self,
        ip: IpAddr,
        config: &ConnectionConfig,
        context: &PoolContext,
    ) -> Result<Self::FutureConn, NetError> {
        let server = SocketAddr::new(ip, config.port);
        let connecting = self.0.new_connection(ip, config, context)?;
        let counting = connecting.map_ok(move |inner| CountingConnection { server, inner });
        Ok(counting.boxed())
    }

    fn runtime_provider(&self) -> &TokioRuntimeProvider {
        &self.0
    }
}

impl DnsHandle for CountingConnection {
    type Response = BoxStream<'static, Result<DnsResponse, NetError>>;
    type Runtime = TokioRuntimeProvider;

    fn send(&self, request: DnsRequest) -> Self::Response {
        let server = self.server;
        let began = Instant::now();
        update(server, |health| {
            health.requests += 1;
            health.is_suspect = true;
        });

        let count = move |response: &DnsResponse| {
            update(server, |health| {
                let code = response.response_code.into();
                health.responses.count(code, micros(began.elapsed()), true);
                health.is_suspect = false;
                health.is_up = Some(true);
            });
        };
        self.inner.send(request).inspect_ok(count).boxed()
    }
}
