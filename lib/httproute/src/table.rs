//! All parts of a proxy, by socket, hostname and path.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use compact_str::CompactString;
use http::StatusCode;
use http::request::Parts;
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;
use skep_regex::{Budget, Exhausted};
use smallvec::SmallVec;

use crate::certificate::matches_hello;
use crate::compiled::{Compiled, Entry};
use crate::hostname::{candidates, key};
use crate::matched::Matched;
use crate::matcher::{BYTES_PER_STEP, Matcher, PATH_BYTES_MAX, Request};
use crate::part::{Listener, Mode, Socket};

/// The steps for matching one request against the rules of Ingresses or routes. A regular
/// expression takes a few for each byte that it reads. With more, the response is 500.
#[doc(alias = "limit")]
pub const MATCH_STEPS_MAX: usize = 1 << 20;
/// The certificates for one hostname among which an ingress proxy chooses. Newer ones are not used.
#[doc(alias = "limit")]
const HOST_CERTIFICATES_MAX: usize = 256;

/// Short keys and single values are inline, so that a lookup has few cache misses.
type Lists<V> = HashMap<CompactString, List<V>>;
type List<V> = SmallVec<V, 1>;

/// Why a request has no rule.
#[derive(Debug, PartialEq, Eq)]
pub enum Unrouted {
    /// No rule matches, or the connection belongs to another listener.
    Status(StatusCode),
    /// The steps ran out at the rules of this namespace. It is empty if several had a part in that,
    /// so that none can spend the share of another.
    Exhausted(String),
}

/// A proxy's routing table. `T` is the proxy's state for each part.
pub struct Table<T> {
    parts: HashMap<String, Arc<Compiled<T>>>,
    servers: HashMap<Socket, Server<T>>,
    /// By hostname.
    routes: HashMap<Listener, HashMap<CompactString, Host<T>>>,
}

/// A listener, and the part that opens it.
pub struct Open<T> {
    /// The part.
    pub compiled: Arc<Compiled<T>>,
    index: usize,
}

/// The configuration of one socket, by hostname. Each list is sorted, the winner first.
struct Server<T> {
    listeners: Lists<Open<T>>,
    /// An entry without a key asks for the default certificate.
    certificates: Lists<(Arc<Compiled<T>>, Option<Arc<CertifiedKey>>)>,
}

/// The rules of one hostname on one listener. Each list is sorted, the winner first.
struct Host<T> {
    /// By [`Entry::key`].
    indexed: Lists<Entry<T>>,
    others: List<Entry<T>>,
    /// The entries of merged parts once more, by namespace.
    merged: Lists<Entry<T>>,
    /// The namespaces of the entries, except canaries, and their number of lists.
    owners: List<(CompactString, usize)>,
    canaries: usize,
    /// A listener has either Ingresses or routes.
    is_ingress: bool,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            parts: HashMap::new(),
            servers: HashMap::new(),
            routes: HashMap::new(),
        }
    }
}

impl<T> Clone for Open<T> {
    fn clone(&self) -> Self {
        Self {
            compiled: Arc::clone(&self.compiled),
            index: self.index,
        }
    }
}

impl<T> Open<T> {
    /// The listener.
    pub fn listener(&self) -> &Listener {
        &self.compiled.part.listeners[self.index]
    }

    /// The index of its entry in the part's `frontend.validations`.
    pub fn validation(&self) -> Option<usize> {
        let listener = self.listener();
        let mut all = self.compiled.part.frontend.validations.iter();
        all.position(|it| {
            listener.tls && listener.mode == Mode::Http && it.ports.contains(&listener.socket.port)
        })
    }
}

impl<T> Table<T> {
    /// Adds or replaces a part.
    pub fn insert(&mut self, name: &str, compiled: impl Into<Arc<Compiled<T>>>) {
        self.remove(name);
        let compiled = compiled.into();
        let part = &compiled.part;
        for (index, listener) in part.listeners.iter().enumerate() {
            let all = self
                .server(&listener.socket)
                .listeners
                .entry(key(&listener.hostname).into())
                .or_default();
            all.push(Open {
                compiled: Arc::clone(&compiled),
                index,
            });
            all.sort_by_key(|open| {
                (
                    !open.listener().owner.is_empty(),
                    open.compiled.part.rank.clone(),
                )
            });
        }
        let certificates = part.certificates.iter().zip(&compiled.keys);
        for (certificate, certified) in
            certificates.filter(|(it, key)| key.is_some() || it.is_default())
        {
            for (socket, hostname) in &certificate.hosts {
                let all = self
                    .server(socket)
                    .certificates
                    .entry(key(hostname).into())
                    .or_default();
                let at = all.partition_point(|(it, _)| it.part.rank <= part.rank);
                all.insert(at, (Arc::clone(&compiled), certified.clone()));
            }
        }
        for ((listener, hostname, key), entries) in entries(&compiled) {
            let hosts = self.routes.entry(listener.clone()).or_default();
            let is_ingress = entries[0].is_ingress();
            let (indexed, others, merged, owners) = Default::default();
            let empty = || Host {
                indexed,
                others,
                merged,
                owners,
                canaries: 0,
                is_ingress,
            };
            hosts
                .entry(hostname.into())
                .or_insert_with(empty)
                .insert(key, entries);
        }
        self.parts.insert(name.to_owned(), compiled);
    }

    /// Removes and returns a part.
    pub fn remove(&mut self, name: &str) -> Option<Arc<Compiled<T>>> {
        let compiled = self.parts.remove(name)?;
        let is_other = |it: &Arc<Compiled<T>>| !Arc::ptr_eq(it, &compiled);
        let listeners = compiled
            .part
            .listeners
            .iter()
            .map(|listener| (&listener.socket, &listener.hostname));
        let hosts = compiled
            .part
            .certificates
            .iter()
            .flat_map(|one| &one.hosts)
            .map(|(socket, name)| (socket, name));
        for (socket, hostname) in listeners.chain(hosts).collect::<BTreeSet<_>>() {
            let Some(server) = self.servers.get_mut(socket) else {
                continue;
            };
            retain(&mut server.listeners, key(hostname), |open| {
                is_other(&open.compiled)
            });
            retain(&mut server.certificates, key(hostname), |(it, _)| {
                is_other(it)
            });
            if server.listeners.is_empty() && server.certificates.is_empty() {
                self.servers.remove(socket);
            }
        }
        for ((listener, hostname, key), entries) in entries(&compiled) {
            let Some(hosts) = self.routes.get_mut(listener) else {
                continue;
            };
            if hosts
                .get_mut(hostname)
                .is_some_and(|host| host.remove(key, &entries))
            {
                hosts.remove(hostname);
            }
            if hosts.is_empty() {
                self.routes.remove(listener);
            }
        }
        Some(compiled)
    }

    /// The part with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Compiled<T>>> {
        self.parts.get(name)
    }

    /// The sockets that have a listener.
    #[must_use]
    pub fn sockets(&self) -> BTreeSet<Socket> {
        let open = self
            .servers
            .iter()
            .filter(|(_, server)| !server.listeners.is_empty());
        open.map(|(socket, _)| socket.clone()).collect()
    }

    /// Some listener of a socket, for the settings that all of them share.
    #[must_use]
    pub fn any_listener(&self, socket: &Socket) -> Option<&Open<T>> {
        self.servers.get(socket)?.listeners.values().next()?.first()
    }

    /// The listener for a host, which is in lower case and has no port.
    #[must_use]
    pub fn listener(&self, socket: &Socket, host: &str) -> Option<&Open<T>> {
        let listeners = &self.servers.get(socket)?.listeners;
        candidates(host)
            .find_map(|name| listeners.get(name))?
            .first()
    }

    /// The certificate for a client. The default one of the Ingresses has no namespace. No tenant
    /// can replace it for all hosts, or for a host of another that asks for it.
    #[must_use]
    pub fn certificate(
        &self,
        socket: &Socket,
        hello: &ClientHello<'_>,
    ) -> Option<Arc<CertifiedKey>> {
        let certificates = &self.servers.get(socket)?.certificates;
        let mut asking = None;
        for list in candidates(hello.server_name().unwrap_or_default())
            .filter_map(|name| certificates.get(name))
        {
            let first = list.first()?.0.part.namespace();
            let only = if first.is_empty() {
                Some(first)
            } else {
                asking
            };
            let usable = list
                .iter()
                .filter(|(it, _)| only.is_none_or(|only| it.part.namespace() == only));
            let mut keys = usable
                .filter_map(|(_, key)| key.as_ref())
                .take(HOST_CERTIFICATES_MAX);
            if let Some(key) = keys
                .clone()
                .find(|key| list.len() == 1 || matches_hello(key, hello))
                .or_else(|| keys.next())
            {
                return Some(Arc::clone(key));
            }
            let default = certificates.get("").and_then(|list| list.first());
            asking = asking.or(default
                .is_some_and(|(it, _)| it.part.namespace().is_empty())
                .then_some(first));
        }
        None
    }

    /// Whether a namespace has a certificate for a host, or for its wildcard.
    #[must_use]
    pub fn has_certificate(&self, socket: &Socket, host: &str, namespace: &str) -> bool {
        let lists = candidates(host).take(2).filter(|name| !name.is_empty());
        let mut keys = lists
            .filter_map(|name| self.servers.get(socket)?.certificates.get(name))
            .flatten();
        keys.any(|(it, _)| it.part.namespace() == namespace)
    }

    /// Finds the listener and the rule for a request with a normalized path. `host` is in lower
    /// case and has no port. `server_name` is the client's SNI, or empty; `None` without TLS.
    ///
    /// # Errors
    /// No rule is found within `steps`.
    pub fn route(
        &self,
        socket: &Socket,
        server_name: Option<&str>,
        host: &str,
        request: &Parts,
        steps: usize,
    ) -> Result<(&Open<T>, Matched<T>), Unrouted> {
        const NOT_FOUND: Unrouted = Unrouted::Status(StatusCode::NOT_FOUND);
        let open = self.listener(socket, host).ok_or(NOT_FOUND)?;
        // A browser reuses a connection for all hosts of its certificate, until it gets 421.
        let is_other = |name: &str| {
            name != host
                && (self.listener(socket, name).map(Open::listener) != Some(open.listener())
                    || (!name.is_empty()
                        && self.route_passthrough(open.listener(), host).is_some()))
        };
        let Listener { tls, mode, .. } = open.listener();
        if *tls != server_name.is_some() || *mode != Mode::Http || server_name.is_some_and(is_other)
        {
            return Err(Unrouted::Status(StatusCode::MISDIRECTED_REQUEST));
        }
        let hosts = self.routes.get(open.listener()).ok_or(NOT_FOUND)?;
        let request = Request::new(request);
        let mut budget = Budget::new(steps);
        // The Ingresses of the most specific host. Other namespaces get none of its requests.
        let mut closest: &[(CompactString, usize)] = &[];
        let mut payer: Option<&str> = None;
        for (labels, hostname) in candidates(host).enumerate() {
            let Some(rules) = hosts.get(hostname) else {
                continue;
            };
            let is_deep = labels > 1 && !hostname.is_empty();
            let owners = closest;
            if closest.is_empty() && !is_deep {
                closest = &rules.owners;
            }
            let is_owner = |namespace: &str| {
                owners.is_empty() || owners.iter().any(|(owner, _)| owner == namespace)
            };
            let may_serve =
                |namespace: &str| !rules.is_ingress || (!is_deep && is_owner(namespace));
            // Rules that may not serve the request are not evaluated.
            let Some((first, _)) = rules.owners.iter().find(|(owner, _)| may_serve(owner)) else {
                continue;
            };
            let is_alone =
                rules.owners.len() == 1 && payer.is_none_or(|earlier| earlier == first.as_str());
            let payer: &str = payer.insert(if is_alone { first.as_str() } else { "" });
            let exhausted = |_: Exhausted| Unrouted::Exhausted(payer.to_owned());
            let found = rules.find(&request.path, &mut budget, |entry, budget| {
                budget.spend(1)?;
                let is_permitted =
                    rules.owners.len() == 1 || may_serve(entry.compiled.part.namespace());
                Ok(is_permitted
                    && (entry.is_prefix_only || entry.matcher().matches(&request, budget)?))
            });
            let Some(entry) = found.map_err(exhausted)? else {
                continue;
            };
            let matched = Matched::of_request(entry, rules.canary(entry), &request, &mut budget);
            return Ok((open, matched.map_err(exhausted)?));
        }
        Err(NOT_FOUND)
    }

    /// Finds the rule for a connection to a listener that is not for HTTP.
    #[must_use]
    pub fn route_connection(&self, listener: &Listener, server_name: &str) -> Option<Matched<T>> {
        let hosts = self.routes.get(listener)?;
        let entry =
            candidates(server_name).find_map(|hostname| hosts.get(hostname)?.others.first())?;
        Some(Matched::new(entry.clone()))
    }

    /// Finds the Ingress with `ssl-passthrough` for a connection to an HTTPS listener. No wildcard
    /// applies, since the hosts below it may belong to other namespaces.
    #[must_use]
    pub fn route_passthrough(&self, https: &Listener, server_name: &str) -> Option<Matched<T>> {
        let host = self
            .routes
            .get(&Listener {
                mode: Mode::Passthrough,
                ..https.clone()
            })?
            .get(server_name)?;
        host.others
            .first()
            .filter(|_| host.is_ingress)
            .cloned()
            .map(Matched::new)
    }

    fn server(&mut self, socket: &Socket) -> &mut Server<T> {
        let empty = || Server {
            listeners: HashMap::new(),
            certificates: HashMap::new(),
        };
        self.servers.entry(socket.clone()).or_insert_with(empty)
    }
}

/// Each match of a part, for each of its listeners and hostnames. They are grouped by their list,
/// so that a change goes through each list once.
fn entries<T>(
    compiled: &Arc<Compiled<T>>,
) -> HashMap<(&Listener, &str, Option<String>), Vec<Entry<T>>> {
    let mut lists = HashMap::<_, Vec<_>>::new();
    for (number, rule) in compiled.rules.iter().enumerate() {
        let route = &compiled.part.routes[rule.source[0]];
        for (index, is_prefix_only) in rule
            .matchers
            .iter()
            .map(Matcher::is_prefix_only)
            .enumerate()
        {
            let entry = Entry {
                compiled: Arc::clone(compiled),
                place: [number, index],
                is_prefix_only,
            };
            for (listener, hostname) in route
                .listeners
                .iter()
                .flat_map(|on| route.hostnames.iter().map(move |name| (on, name)))
            {
                lists
                    .entry((listener, key(hostname), entry.key()))
                    .or_default()
                    .push(entry.clone());
            }
        }
    }
    lists
}

fn retain<V>(lists: &mut Lists<V>, key: &str, keeps: impl Fn(&V) -> bool) {
    let Some(list) = lists.get_mut(key) else {
        return;
    };
    list.retain(|value| keeps(value));
    if list.is_empty() {
        lists.remove(key);
    }
}

impl<T> Entry<T> {
    fn is_canary(&self) -> bool {
        self.compiled.part.policy.canary.is_some()
    }

    /// No path begins like this.
    fn canary_key(&self) -> String {
        format!("?{} {}", self.compiled.part.namespace(), self.path())
    }

    fn key(&self) -> Option<String> {
        if self.is_canary() {
            return Some(self.canary_key());
        }
        self.matcher()
            .key()
            .filter(|_| !self.rule().matches.is_empty())
            .map(str::to_owned)
    }
}

impl<T> Host<T> {
    /// `entries` are those of one part with this key, and at least one.
    fn insert(&mut self, key: Option<String>, entries: Vec<Entry<T>>) {
        let namespace = entries[0].compiled.part.namespace();
        match self.owners.iter_mut().find(|(owner, _)| owner == namespace) {
            _ if entries[0].is_canary() => self.canaries += 1,
            Some((_, count)) => *count += 1,
            None => self.owners.push((namespace.into(), 1)),
        }
        if entries[0].compiled.part.is_merged {
            let merged = self.merged.entry(namespace.into()).or_default();
            merged.extend(entries.iter().map(|entry| Entry {
                is_prefix_only: false,
                ..entry.clone()
            }));
            merged.sort_by(|a, b| a.order().cmp(&b.order()));
        }
        let list = match key {
            Some(key) => self.indexed.entry(key.into()).or_default(),
            None => &mut self.others,
        };
        list.reserve_exact(entries.len());
        list.extend(entries);
        list.sort_by(|a, b| a.order().cmp(&b.order()));
    }

    /// Returns whether the host is empty afterwards.
    fn remove(&mut self, key: Option<String>, entries: &[Entry<T>]) -> bool {
        let compiled = &entries[0].compiled;
        let is_canary = entries[0].is_canary();
        self.canaries -= usize::from(is_canary);
        self.owners.retain_mut(|(owner, count)| {
            *count -= usize::from(!is_canary && *owner == compiled.part.namespace());
            *count > 0
        });
        let keeps = |it: &Entry<T>| !Arc::ptr_eq(&it.compiled, compiled);
        if compiled.part.is_merged {
            retain(&mut self.merged, compiled.part.namespace(), keeps);
        }
        match key {
            Some(key) => retain(&mut self.indexed, &key, keeps),
            None => self.others.retain(|entry| keeps(entry)),
        }
        self.indexed.is_empty() && self.others.is_empty()
    }

    /// The best entry that `matches` accepts. `path` is in canonical form.
    fn find<'a>(
        &'a self,
        path: &str,
        budget: &mut Budget,
        mut matches: impl FnMut(&'a Entry<T>, &mut Budget) -> Result<bool, Exhausted>,
    ) -> Result<Option<&'a Entry<T>>, Exhausted> {
        let mut first = |list: &'a [Entry<T>], budget: &mut Budget| {
            list.iter()
                .find_map(|it| {
                    matches(it, budget)
                        .map(|is_match| is_match.then_some(it))
                        .transpose()
                })
                .transpose()
        };
        let slashes = path
            .get(..=PATH_BYTES_MAX)
            .unwrap_or(path)
            .rmatch_indices('/')
            .map(|(at, _)| at);
        let mut indexed = None;
        for end in Some(path.len())
            .filter(|len| *len <= PATH_BYTES_MAX)
            .into_iter()
            .chain(slashes)
        {
            budget.spend(1 + end / BYTES_PER_STEP)?;
            indexed = first(
                self.indexed.get(&path[..end]).map_or(&[], List::as_slice),
                budget,
            )?;
            if indexed.is_some() {
                break;
            }
        }
        let better = self
            .others
            .partition_point(|entry| indexed.is_none_or(|found| entry.order() < found.order()));
        let found = first(&self.others[..better], budget)?.or(indexed);
        // A merged rule stands for rules of any precedence. ACME challenges still pass.
        let rival = found.filter(|it| !self.merged.is_empty() && !it.rule().is_exempt);
        let merged = rival.and_then(|it| self.merged.get(it.compiled.part.namespace()));
        Ok(first(merged.map_or(&[], List::as_slice), budget)?.or(found))
    }

    fn canary(&self, entry: &Entry<T>) -> Option<&Entry<T>> {
        (self.canaries > 0).then(|| self.indexed.get(entry.canary_key().as_str())?.first())?
    }
}
