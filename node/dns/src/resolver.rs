//! Answers queries from the zone, and forwards the rest.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::answer_cache::AnswerCache;
use crate::message::Reply;
use crate::policy::Policy;
use crate::upstream::{Stub, Upstreams};
use crate::zone::{Answer, CLUSTERSET, Found, Zone};

/// The maximum length of a CNAME chain.
const ALIASES_MAX: usize = 8;
/// The TTL of the CNAME for a name found through the search list, in seconds.
const SEARCH_TTL_S: u32 = 5;
/// The timeout for a whole search list. A client waits 5 s for one query, and has that time for
/// each domain if it searches by itself.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the queries of one namespace's pods, or of the node itself. It has its own caches.
pub(crate) struct Resolver {
    /// Empty for the node.
    pub(crate) namespace: String,
    zone: Arc<RwLock<Zone>>,
    domain: Name,
    /// The upstream servers of all namespaces.
    servers: Arc<Mutex<Servers>>,
    /// The resolvers that [`Resolver::for_namespace`] has returned.
    children: Mutex<Vec<Weak<Self>>>,
    /// Created on first use, and again when the servers have changed.
    upstreams: Mutex<Option<CurrentUpstreams>>,
    stubs: Vec<Stub>,
    /// Counts answers with several records, to rotate them round-robin.
    turn: AtomicUsize,
    answer_cache: Mutex<AnswerCache>,
    pub(crate) policy: Option<Arc<Policy>>,
}

type Servers = Arc<[SocketAddr]>;

/// Upstreams, with the list of servers that they were created for.
#[derive(Clone)]
struct CurrentUpstreams {
    servers: Servers,
    upstreams: Arc<Upstreams>,
}

/// What the zone has for one of its names.
#[allow(clippy::large_enum_variant, reason = "it lives as long as one query")]
enum Local {
    Reply(Reply),
    /// A CNAME record, whose target may be outside the zone.
    Alias {
        record: Record,
        target: Name,
    },
}

impl Resolver {
    /// Creates a resolver for `zone`, without upstream servers. `stubs` are domains with their own
    /// servers.
    pub(crate) fn new(zone: Arc<RwLock<Zone>>, stubs: Vec<Stub>) -> Self {
        let domain = zone.read().domain().clone();
        Self {
            namespace: String::new(),
            zone,
            domain,
            servers: Arc::default(),
            children: Mutex::default(),
            upstreams: Mutex::default(),
            stubs,
            turn: AtomicUsize::new(0),
            answer_cache: Mutex::default(),
            policy: None,
        }
    }

    /// A resolver with the same zone, servers and policy, and empty caches.
    pub(crate) fn for_namespace(&self, namespace: &str) -> Arc<Self> {
        let namespace = namespace.to_owned();
        let servers = Arc::clone(&self.servers);
        let policy = self.policy.clone();
        let child = Arc::new(Self {
            namespace,
            servers,
            policy,
            ..Self::new(Arc::clone(&self.zone), self.stubs.clone())
        });

        // A resolver is dropped with the last pod of its namespace.
        let mut children = self.children.lock();
        children.retain(|child| child.strong_count() > 0);
        children.push(Arc::downgrade(&child));
        child
    }

    /// Sets the servers for all names outside the zone, in all namespaces. This empties the caches.
    pub(crate) fn set_upstreams(&self, servers: &[SocketAddr]) {
        *self.servers.lock() = servers.into();
    }

    fn upstreams(&self) -> Arc<Upstreams> {
        let servers = Arc::clone(&self.servers.lock());
        let mut current = self.upstreams.lock();
        // Each namespace notices new servers at its next query.
        current.take_if(|current| !Arc::ptr_eq(&current.servers, &servers));

        let current = current.get_or_insert_with(|| CurrentUpstreams {
            upstreams: Arc::new(Upstreams::new(&servers, &self.stubs)),
            servers,
        });
        Arc::clone(&current.upstreams)
    }

    /// The resolver of one namespace, or those of all.
    pub(crate) fn children(&self, namespace: Option<&str>) -> Vec<Arc<Self>> {
        let is_wanted =
            |child: &Arc<Self>| namespace.is_none_or(|namespace| child.namespace == namespace);
        self.children
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(is_wanted)
            .collect()
    }

    /// The caches of external names, if they are in use.
    pub(crate) fn caches(&self) -> Option<Arc<Upstreams>> {
        let CurrentUpstreams { servers, upstreams } = self.upstreams.lock().clone()?;
        Arc::ptr_eq(&servers, &self.servers.lock()).then_some(upstreams)
    }

    /// Empties the caches of external names. Responses that are under way go to the old ones.
    pub(crate) fn flush(&self) {
        let _dropped_unlocked = self.upstreams.lock().take();
    }

    /// The zone's version, and the answers cached for it.
    pub(crate) fn answer_cache(&self) -> (u32, MutexGuard<'_, AnswerCache>) {
        let version = self.zone.read().version();
        (version, self.answer_cache.lock())
    }

    /// How full the fullest caches are: of the zone's answers, and of external names.
    pub(crate) fn pressure(&self) -> [f64; 2] {
        let (version, answers) = self.answer_cache();
        let current = self.upstreams.lock();
        let external = current.as_ref().map_or(0.0, |it| it.upstreams.pressure());
        let own = [answers.pressure(version), external];

        let children = self.children.lock();
        let others = children
            .iter()
            .filter_map(Weak::upgrade)
            .map(|child| child.pressure());
        others.fold(own, |[a, b], [c, d]| [a.max(c), b.max(d)])
    }

    /// The answer, if the zone alone gives it. `search` is the client's search list.
    pub(crate) fn answer(&self, query: &Query, search: &[Name]) -> Option<Reply> {
        let Local::Reply(reply) = self.local(query.name(), query.query_type())? else {
            return None;
        };
        // A missing name may exist in a later search domain, which can be external.
        let is_final =
            reply.code != ResponseCode::NXDomain || self.candidates(query, search).is_none();
        is_final.then_some(reply)
    }

    /// Resolves a query from the zone or through upstream servers.
    ///
    /// A client asks for a name with each domain of its search list in turn. If the name does not
    /// exist in the first one, the answer is the one that the client would find in the end, with an
    /// alias that leads to it. In any doubt it is the plain answer, and the client searches by
    /// itself.
    pub(crate) async fn resolve(&self, query: &Query, search: &[Name]) -> Reply {
        let reply = self.chase(query.name(), query.query_type()).await;
        if reply.code != ResponseCode::NXDomain {
            return reply;
        }

        let Some(candidates) = self.candidates(query, search) else {
            return reply;
        };
        let found = tokio::time::timeout(SEARCH_TIMEOUT, self.search(query, candidates)).await;
        found.ok().flatten().unwrap_or(reply)
    }

    /// The answer from the first candidate that exists, if it has an address. Clients disagree on a
    /// name without one: glibc and Go try the next domain, and musl stops.
    async fn search(&self, query: &Query, candidates: Vec<Name>) -> Option<Reply> {
        let kind = query.query_type();
        let has = |reply: &Reply, kind| {
            reply
                .answers
                .iter()
                .any(|record| record.record_type() == kind)
        };

        for candidate in candidates {
            let mut found = self.chase(&candidate, kind).await;
            match found.code {
                ResponseCode::NXDomain => {}
                ResponseCode::NoError if has(&found, kind) => {
                    let alias = RData::CNAME(CNAME(candidate));
                    let alias = Record::from_rdata(query.name().clone(), SEARCH_TTL_S, alias);
                    found.answers.insert(0, alias);
                    return Some(found);
                }
                ResponseCode::NoError => {
                    // Without the alias, which would end the search of a client that wants only
                    // this family.
                    let other = if kind == RecordType::A {
                        RecordType::AAAA
                    } else {
                        RecordType::A
                    };
                    return has(&self.chase(&candidate, other).await, other).then(Reply::default);
                }
                // The name may exist here, so a later domain must not answer for it.
                _ => return None,
            }
        }
        None
    }

    /// The zone's answer. `None` if the name is not in the zone.
    fn local(&self, name: &Name, kind: RecordType) -> Option<Local> {
        // Another implementation of multi-cluster Services has servers of its own.
        if self
            .stubs
            .iter()
            .any(|stub| CLUSTERSET.zone_of(&stub.domain) && stub.domain.zone_of(name))
        {
            return None;
        }

        let zone = self.zone.read();
        let negative = |code| Reply {
            code,
            authoritative: true,
            authorities: zone.soa(name).into_iter().collect(),
            ..Reply::default()
        };

        let reply = match zone.find(name, kind)? {
            Found::NoName => negative(ResponseCode::NXDomain),
            // A client would cache NXDOMAIN, but retries after a failure.
            Found::Unknown => Reply::empty(ResponseCode::ServFail),
            Found::Alias(record, target) => return Some(Local::Alias { record, target }),
            Found::Answer(answer) if answer.records.is_empty() => negative(ResponseCode::NoError),
            Found::Answer(Answer {
                records: mut answers,
                additionals,
            }) => {
                // Most clients connect to the first address.
                if answers.len() > 1 {
                    let turn = self.turn.fetch_add(1, Ordering::Relaxed) % answers.len();
                    answers.rotate_left(turn);
                }
                Reply {
                    authoritative: true,
                    answers,
                    additionals,
                    ..Reply::default()
                }
            }
        };
        Some(Local::Reply(reply))
    }

    /// Follows CNAMEs in the zone. Upstream servers follow their own.
    async fn chase(&self, name: &Name, kind: RecordType) -> Reply {
        let mut name = name.clone();
        let mut aliases = Vec::new();
        while aliases.len() < ALIASES_MAX {
            let mut reply = match self.local(&name, kind) {
                Some(Local::Alias { record, target }) => {
                    aliases.push(record);
                    name = target;
                    continue;
                }
                Some(Local::Reply(reply)) => reply,
                None => self.upstreams().lookup(&self.namespace, &name, kind).await,
            };
            reply.answers.splice(0..0, aliases);
            return reply;
        }

        // ExternalName Services can point at each other in a loop.
        Reply::empty(ResponseCode::ServFail)
    }

    /// The names that a client would try after this one, if it is in the first domain of its search
    /// list. Clients search only for addresses.
    fn candidates(&self, query: &Query, search: &[Name]) -> Option<Vec<Name>> {
        let (first, rest) = search.split_first()?;
        let is_address = matches!(query.query_type(), RecordType::A | RecordType::AAAA);
        if !is_address || !first.zone_of(query.name()) {
            return None;
        }
        // The client may mean this very name, and must not get another host instead.
        if self.zone.read().is_service_name(query.name()) {
            return None;
        }

        let own = query.name().iter().len() - first.iter().len();
        let bare = Name::from_labels(query.name().iter().take(own))
            .ok()
            .filter(|_| own > 0)?;

        // musl ignores an alias whose target is not a host name, and reports the wrong canonical
        // name.
        let is_host_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-';
        if !bare.iter().flatten().all(is_host_name_byte) {
            return None;
        }

        if self.domain.zone_of(&bare) || CLUSTERSET.zone_of(&bare) {
            // The name was already fully qualified, so other search domains do not apply.
            return Some(vec![bare]);
        }
        let searched = rest
            .iter()
            .filter_map(|domain| bare.clone().append_domain(domain).ok());
        Some(searched.chain([bare.clone()]).collect())
    }
}

#[cfg(test)]
mod coredns;
#[cfg(test)]
mod tests;
