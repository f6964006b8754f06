//! All parts of a proxy, by socket and hostname.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::request::Parts;
use http::{HeaderMap, Response, StatusCode};
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;

use crate::certificate::{certified_key, suits};
use crate::filter::{Filter, Origin};
use crate::hostname::candidates;
use crate::matcher::{Match, Matcher, Precedence};
use crate::part::{Backend, Listener, Part, Route, Rule, Socket, Target};
use crate::path::{canonical, prefix_len_in};

/// 2^64 divided by the golden ratio. Its multiples are spread evenly, also over a few requests.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

/// A proxy's routing table.
#[derive(Default)]
pub struct Table {
    parts: HashMap<String, Arc<Part>>,
    servers: HashMap<Socket, Server>,
}

/// The configuration of one socket. Each list is sorted, the winner first.
#[derive(Default)]
struct Server {
    listeners: Vec<Held<Listener>>,
    certificates: HashMap<String, Vec<Held<Arc<CertifiedKey>>>>,
    routes: HashMap<String, Vec<Held<Entry>>>,
}

type Held<T> = (Arc<Part>, T);

/// One match of a rule, on one listener.
struct Entry {
    listener: String,
    single_label: bool,
    precedence: Precedence,
    matcher: Arc<Matcher>,
    rule: Arc<Counted>,
}

struct Counted {
    rule: Rule,
    requests: AtomicU64,
}

/// The matched rule and the selected backend of a request. It outlives changes of the table.
pub struct Matched {
    rule: Arc<Counted>,
    backend: Option<usize>,
    prefix_len: usize,
}

impl Table {
    /// Adds or replaces a part. Returns errors for the entries that were skipped. The control plane
    /// validates parts, so that happens only with a part from another release.
    pub fn insert(&mut self, name: &str, part: Part) -> Vec<String> {
        if self.parts.get(name).is_some_and(|held| **held == part) {
            return Vec::new();
        }
        self.remove(name);
        let (part, mut problems) = (Arc::new(part), Vec::new());
        for listener in &part.listeners {
            let server = self.servers.entry(listener.socket.clone()).or_default();
            server.listeners.push((Arc::clone(&part), listener.clone()));
        }
        for certificate in &part.certificates {
            match certified_key(&certificate.chain, &certificate.key).map(Arc::new) {
                Ok(key) => {
                    for (socket, hostname) in &certificate.hosts {
                        let server = self.servers.entry(socket.clone()).or_default();
                        let keys = server.certificates.entry(hostname.clone()).or_default();
                        let at = keys.partition_point(|(held, _)| held.rank <= part.rank);
                        keys.insert(at, (Arc::clone(&part), Arc::clone(&key)));
                    }
                }
                Err(problem) => problems.push(problem),
            }
        }
        for route in &part.routes {
            problems.extend(route.rules.iter().filter_map(|rule| self.insert_rule(&part, route, rule).err()));
        }
        self.parts.insert(name.to_owned(), part);
        problems
    }

    fn insert_rule(&mut self, part: &Arc<Part>, route: &Route, rule: &Rule) -> Result<(), String> {
        let counted = Arc::new(Counted { rule: rule.clone(), requests: AtomicU64::new(0) });
        let is_default = rule.matches.is_empty();
        for one in rule.matches.iter().chain(is_default.then_some(&Match::default())) {
            let matcher = Arc::new(Matcher::new(one)?);
            let precedence = if is_default { Precedence::default() } else { matcher.precedence() };
            for listener in &route.listeners {
                let server = self.servers.entry(listener.socket.clone()).or_default();
                for hostname in &route.hostnames {
                    let entry = Entry {
                        listener: listener.hostname.clone(),
                        single_label: route.single_label,
                        precedence,
                        matcher: Arc::clone(&matcher),
                        rule: Arc::clone(&counted),
                    };
                    let entries = server.routes.entry(hostname.clone()).or_default();
                    let place = (Reverse(precedence), &part.rank);
                    let at = entries.partition_point(|(held, one)| (Reverse(one.precedence), &held.rank) <= place);
                    entries.insert(at, (Arc::clone(part), entry));
                }
            }
        }
        Ok(())
    }

    /// Removes a part, if the table has it.
    pub fn remove(&mut self, name: &str) {
        let Some(part) = self.parts.remove(name) else { return };
        let listeners = part.listeners.iter().chain(part.routes.iter().flat_map(|route| &route.listeners));
        let hosts = || part.certificates.iter().flat_map(|one| &one.hosts);
        let sockets = listeners.map(|one| &one.socket).chain(hosts().map(|(socket, _)| socket));
        for socket in sockets.collect::<BTreeSet<_>>() {
            let Some(server) = self.servers.get_mut(socket) else { continue };
            server.listeners.retain(|(held, _)| !Arc::ptr_eq(held, &part));
            take_out(&mut server.certificates, &part, hosts().map(|(_, hostname)| hostname));
            take_out(&mut server.routes, &part, part.routes.iter().flat_map(|route| &route.hostnames));
            if server.listeners.is_empty() && server.certificates.is_empty() && server.routes.is_empty() {
                self.servers.remove(socket);
            }
        }
    }

    /// The names of all parts.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.parts.keys().cloned().collect()
    }

    /// The sockets that have a listener.
    #[must_use]
    pub fn sockets(&self) -> BTreeSet<Socket> {
        let open = self.servers.iter().filter(|(_, server)| !server.listeners.is_empty());
        open.map(|(socket, _)| socket.clone()).collect()
    }

    /// Whether connections to a socket begin with TLS. `None` if it has no listener.
    #[must_use]
    pub fn has_tls(&self, socket: &Socket) -> Option<bool> {
        Some(self.servers.get(socket)?.listeners.first()?.1.tls)
    }

    /// The certificate for a client.
    #[must_use]
    pub fn certificate(&self, socket: &Socket, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = &self.servers.get(socket)?.certificates;
        let keys = candidates(hello.server_name().unwrap_or_default()).find_map(|name| certificates.get(&name))?;
        let suited = keys.iter().find(|(_, key)| keys.len() == 1 || suits(key, hello));
        suited.or(keys.first()).map(|(_, key)| Arc::clone(key))
    }

    /// Finds the rule for a request with a normalized path. `host` is in lower case and has no
    /// port. `server_name` is the client's SNI, or empty; `None` without TLS.
    ///
    /// # Errors
    /// The HTTP status to return if no rule matches, or the connection belongs to another listener.
    pub fn route(
        &self,
        socket: &Socket,
        server_name: Option<&str>,
        host: &str,
        request: &Parts,
    ) -> Result<Matched, StatusCode> {
        let server = self.servers.get(socket).ok_or(StatusCode::NOT_FOUND)?;
        let listener = server.listener(host).ok_or(StatusCode::NOT_FOUND)?;
        if listener.tls != server_name.is_some() || server.listener(server_name.unwrap_or(host)) != Some(listener) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let path = canonical(request.uri.path());
        // The Ingresses of the most specific host. Other namespaces get none of its requests.
        let mut closest: &[Held<Entry>] = &[];
        let entry = candidates(host).enumerate().find_map(|(labels, hostname)| {
            let (is_deep, entries) = (labels > 1 && !hostname.is_empty(), server.routes.get(&hostname)?);
            let owners = closest;
            if closest.is_empty() && !is_deep {
                closest = entries;
            }
            let is_owner = |part: &Part| {
                owners.is_empty() || owners.iter().any(|(owner, _)| owner.namespace() == part.namespace())
            };
            entries.iter().find(|(part, entry)| {
                entry.listener == listener.hostname
                    && entry.matcher.matches(&path, request)
                    && (!entry.single_label || (!is_deep && is_owner(part)))
            })
        });
        let (_, entry) = entry.ok_or(StatusCode::NOT_FOUND)?;
        let (backend, prefix_len) =
            (entry.rule.next_backend(), prefix_len_in(request.uri.path(), entry.matcher.prefix_len()));
        Ok(Matched { rule: Arc::clone(&entry.rule), backend, prefix_len })
    }
}

fn take_out<'a, T>(
    lists: &mut HashMap<String, Vec<Held<T>>>,
    part: &Arc<Part>,
    hostnames: impl Iterator<Item = &'a String>,
) {
    for hostname in hostnames {
        let Some(list) = lists.get_mut(hostname) else { continue };
        list.retain(|(held, _)| !Arc::ptr_eq(held, part));
        if list.is_empty() {
            lists.remove(hostname);
        }
    }
}

impl Server {
    fn listener(&self, host: &str) -> Option<&Listener> {
        candidates(host).find_map(|name| self.listeners.iter().map(|(_, one)| one).find(|one| one.hostname == name))
    }
}

impl Counted {
    fn next_backend(&self) -> Option<usize> {
        let weights = || self.rule.backends.iter().map(|backend| u128::from(backend.weight));
        let turn = self.requests.fetch_add(1, Ordering::Relaxed).wrapping_mul(GOLDEN);
        let (point, mut passed) = ((u128::from(turn) * weights().sum::<u128>()) >> 64, 0);
        weights().position(|weight| {
            passed += weight;
            point < passed
        })
    }
}

impl Matched {
    /// The rule.
    #[must_use]
    pub fn rule(&self) -> &Rule {
        &self.rule.rule
    }

    /// The request's destination. `None` if its backend is invalid, or if the rule has none.
    #[must_use]
    pub fn target(&self) -> Option<&Target> {
        self.backend()?.target.as_ref()
    }

    /// Applies the filters to a request. Returns a response if the request is not forwarded.
    pub fn filter_request(&self, request: &mut Parts, origin: Origin<'_>) -> Option<Response<()>> {
        self.filters().find_map(|filter| filter.on_request(request, origin, self.prefix_len))
    }

    /// Applies the filters to the response headers.
    pub fn filter_response(&self, headers: &mut HeaderMap) {
        self.filters().for_each(|filter| filter.on_response(headers));
    }

    fn backend(&self) -> Option<&Backend> {
        self.rule().backends.get(self.backend?)
    }

    fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.rule().filters.iter().chain(self.backend().into_iter().flat_map(|backend| &backend.filters))
    }
}
