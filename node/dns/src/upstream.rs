//! Names outside the cluster: the node's own DNS servers, and those of stub domains.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::{DnsError, NetError, NoRecords};
use serde::{Deserialize, Serialize};
use skep_fair::FairPool;
use skep_https::within_file_limit;
use skep_netreport::dns as report;
use skep_shares::DNS_QUERIES;

use crate::health::CountingProvider;
use crate::message::Reply;
use crate::metrics;
use crate::pressure::CacheUsage;
use crate::query_log::describe;

/// The timeout for all attempts together. Clients wait for 5 s.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout while the servers are unresponsive.
const TIMEOUT_BROKEN: Duration = Duration::from_millis(300);
/// The answers of upstream DNS servers that a node caches for one namespace. Beyond this, rarely
/// used ones are dropped.
#[doc(alias = "limit")]
pub(crate) const CACHE_LEN_MAX: u64 = 4_096;
/// The maximum cache TTL, for positive and for negative answers.
const TTL_MAX: Duration = Duration::from_secs(3_600);
const NEGATIVE_TTL_MAX: Duration = Duration::from_secs(30);

static QUERIES: LazyLock<FairPool> = LazyLock::new(|| {
    let permits = within_file_limit(DNS_QUERIES.permits, 4);
    FairPool::new(DNS_QUERIES.with_permits(permits))
});

/// The servers for a domain and all names below it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stub {
    /// The domain.
    #[serde(with = "crate::process::name")]
    pub domain: Name,
    /// Its DNS servers.
    pub servers: Vec<SocketAddr>,
}

/// The DNS servers for all names outside the cluster, with a cache for each group. Each namespace
/// has its own, since a client can fill the cache, and ask for names that time out.
pub(crate) struct Upstreams {
    default: Group,
    /// The longest domain first.
    stubs: Vec<(Name, Group)>,
}

/// DNS servers for the same set of names.
struct Group {
    /// The servers, as text.
    id: String,
    /// `None` without servers.
    resolver: Option<Resolver<CountingProvider>>,
    /// Whether the last query got no response.
    is_broken: Arc<AtomicBool>,
    usage: CacheUsage,
}

impl Upstreams {
    pub(crate) fn new(servers: &[SocketAddr], stubs: &[Stub]) -> Self {
        let mut stubs: Vec<(Name, Group)> = stubs
            .iter()
            .map(|stub| (stub.domain.clone(), Group::new(&stub.servers)))
            .collect();
        stubs.sort_by_key(|(domain, _)| std::cmp::Reverse(domain.iter().len()));
        Self {
            default: Group::new(servers),
            stubs,
        }
    }

    pub(crate) fn pressure(&self) -> f64 {
        self.sweep().max().unwrap_or(0) as f64 / CACHE_LEN_MAX as f64
    }

    /// Forgets the expired answers, and returns the number of others in each cache.
    pub(crate) fn sweep(&self) -> impl Iterator<Item = usize> {
        self.usages().map(CacheUsage::sweep)
    }

    /// The cached answers, as rows of a namespace.
    pub(crate) fn list(&self, namespace: &str, len_max: usize) -> Vec<report::Cached> {
        let row = |(answer, ttl_s)| report::Cached {
            namespace: namespace.to_owned(),
            ttl_s,
            answer: Arc::unwrap_or_clone(answer),
        };
        self.usages()
            .flat_map(CacheUsage::list)
            .take(len_max)
            .map(row)
            .collect()
    }

    fn usages(&self) -> impl Iterator<Item = &CacheUsage> {
        self.stubs
            .iter()
            .map(|(_, group)| &group.usage)
            .chain([&self.default.usage])
    }

    /// Asks the servers of a name, or the cache. If they do not answer, the code is `ServFail`.
    pub(crate) async fn lookup(&self, namespace: &str, name: &Name, kind: RecordType) -> Reply {
        let stub = self.stubs.iter().find(|(domain, _)| domain.zone_of(name));
        let group = stub.map_or(&self.default, |(_, group)| group);
        let reply = group.lookup(namespace, name, kind).await;

        // A negative answer has its TTL in the authority section. A failure has none.
        let records = reply.answers.iter().chain(&reply.authorities);
        if let Some(ttl_s) = records.map(|record| record.ttl).min() {
            let ttl_max = if reply.answers.is_empty() {
                NEGATIVE_TTL_MAX
            } else {
                TTL_MAX
            };
            let answer = || describe(name, kind, reply.code.into(), &reply.answers);
            let ttl = ttl_max.min(Duration::from_secs(ttl_s.into()));
            group.usage.record((name, kind), ttl, answer);
        }

        // Some servers fail for record types that they do not know. A client would treat that as a
        // failure of the whole name, and musl waits for 5 s.
        if kind == RecordType::AAAA
            && reply.code == ResponseCode::ServFail
            && group.lookup(namespace, name, RecordType::A).await.code == ResponseCode::NoError
        {
            return Reply::default();
        }
        Reply {
            forwarded: Some(name.clone()),
            ..reply
        }
    }
}

impl Group {
    fn new(servers: &[SocketAddr]) -> Self {
        let id = format!("{servers:?}");
        let mut options = ResolverOpts::default();
        options.timeout = TIMEOUT;
        // Clients retry by themselves.
        options.attempts = 0;
        options.cache_size = CACHE_LEN_MAX;
        options.positive_max_ttl = Some(TTL_MAX);
        options.negative_max_ttl = Some(NEGATIVE_TTL_MAX);
        // The node's `/etc/hosts` does not apply to pods.
        options.use_hosts_file = ResolveHosts::Never;

        let servers: Vec<NameServerConfig> = servers.iter().map(name_server).collect();
        let build = |servers| {
            let config = ResolverConfig::from_name_servers(servers);
            let builder = Resolver::builder_with_config(config, CountingProvider::default());
            builder.with_options(options).build().inspect_err(|error| {
                tracing::error!(
                    %error,
                    "failed to create a resolver; external names cannot be resolved"
                );
            })
        };
        let resolver = if servers.is_empty() {
            None
        } else {
            build(servers).ok()
        };
        Self {
            id,
            resolver,
            is_broken: Arc::default(),
            usage: CacheUsage::default(),
        }
    }

    async fn lookup(&self, namespace: &str, name: &Name, kind: RecordType) -> Reply {
        // Without servers, no other names exist. An error would make clients try for seconds.
        let Some(resolver) = self.resolver.clone() else {
            return Reply::empty(ResponseCode::NXDomain);
        };

        let timeout = if self.is_broken.load(Ordering::Relaxed) {
            TIMEOUT_BROKEN
        } else {
            TIMEOUT
        };
        let name = name.clone();
        let is_broken = Arc::clone(&self.is_broken);
        let mut lookup = Box::pin(async move { resolver.lookup(name, kind).await });

        // A cached answer needs no permit.
        let polled =
            std::future::poll_fn(|context| Poll::Ready(lookup.as_mut().poll(context))).await;
        if let Poll::Ready(found) = polled {
            metrics::count(&metrics::CACHE_HITS);
            return reply(found);
        }
        metrics::count(&metrics::CACHE_MISSES);

        // With a share for each group, dead servers of a stub domain do not block other names.
        let tenant = format!("{namespace} {}", self.id);
        let Ok(Ok(permit)) = tokio::time::timeout(TIMEOUT_BROKEN, QUERIES.acquire(&tenant)).await
        else {
            metrics::count(&metrics::REJECTS);
            return Reply::empty(ResponseCode::ServFail);
        };

        // A task of its own: a late answer still shows that the servers work, and gets into the
        // cache.
        let asked = tokio::spawn(async move {
            let found = lookup.await;
            drop(permit);
            let silent = matches!(
                found,
                Err(NetError::Timeout | NetError::NoConnections | NetError::Io(_))
            );
            is_broken.store(silent, Ordering::Relaxed);
            found
        });

        match tokio::time::timeout(timeout, asked).await {
            Ok(Ok(found)) => reply(found),
            // The task has panicked, which says nothing about the servers.
            Ok(_) => Reply::empty(ResponseCode::ServFail),
            Err(_) => {
                self.is_broken.store(true, Ordering::Relaxed);
                Reply::empty(ResponseCode::ServFail)
            }
        }
    }
}

fn reply(found: Result<Lookup, NetError>) -> Reply {
    match found {
        Ok(found) => Reply {
            answers: found.answers().to_vec(),
            ..Reply::default()
        },
        // The resolver reports NXDOMAIN and an empty answer as errors.
        Err(NetError::Dns(DnsError::NoRecordsFound(NoRecords {
            response_code, soa, ..
        }))) => {
            let authorities = soa
                .into_iter()
                .map(|soa| soa.into_record_of_rdata())
                .collect();
            Reply {
                code: response_code,
                authorities,
                ..Reply::default()
            }
        }
        Err(_) => Reply::empty(ResponseCode::ServFail),
    }
}

fn name_server(address: &SocketAddr) -> NameServerConfig {
    let mut config = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut config.connections {
        connection.port = address.port();
    }
    config
}
