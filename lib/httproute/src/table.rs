//! All parts of a proxy, by socket, hostname and path.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use http::StatusCode;
use http::request::Parts;
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;

use crate::certificate::suits;
use crate::compiled::{Compiled, Entry};
use crate::hostname::{candidates, key};
use crate::matched::Matched;
use crate::matcher::{PATH_BYTES_MAX, Request};
use crate::part::{Listener, Mode, Socket};

/// A proxy's routing table. `T` is the proxy's state for each part.
pub struct Table<T> {
    parts: HashMap<String, Arc<Compiled<T>>>,
    servers: HashMap<Socket, Server<T>>,
    /// By hostname.
    routes: HashMap<Listener, HashMap<String, Host<T>>>,
}

/// A listener, and the part that opens it.
pub struct Open<T> {
    /// The part.
    pub compiled: Arc<Compiled<T>>,
    index: usize,
}

/// The configuration of one socket, by hostname. Each list is sorted, the winner first.
struct Server<T> {
    listeners: HashMap<String, Vec<Open<T>>>,
    certificates: HashMap<String, Vec<(Arc<Compiled<T>>, Arc<CertifiedKey>)>>,
}

/// The rules of one hostname on one listener. Each list is sorted, the winner first.
struct Host<T> {
    /// By [`Entry::key`].
    indexed: HashMap<String, Vec<Entry<T>>>,
    others: Vec<Entry<T>>,
    /// The namespaces of the entries, except canaries, and their number of lists.
    owners: Vec<(String, usize)>,
    canaries: usize,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { parts: HashMap::new(), servers: HashMap::new(), routes: HashMap::new() }
    }
}

impl<T> Clone for Open<T> {
    fn clone(&self) -> Self {
        Self { compiled: Arc::clone(&self.compiled), index: self.index }
    }
}

impl<T> Open<T> {
    /// The listener.
    pub fn listener(&self) -> &Listener {
        &self.compiled.part.listeners[self.index]
    }

    /// The index of its entry in the part's `frontend.validations`.
    pub fn validation(&self) -> Option<usize> {
        let (listener, mut all) = (self.listener(), self.compiled.part.frontend.validations.iter());
        all.position(|it| listener.tls && listener.mode == Mode::Http && it.ports.contains(&listener.socket.port))
    }
}

impl<T> Table<T> {
    /// Adds or replaces a part. Returns the former one, which may take time to drop.
    pub fn insert(&mut self, name: &str, compiled: Compiled<T>) -> Option<Arc<Compiled<T>>> {
        let (former, compiled) = (self.remove(name), Arc::new(compiled));
        let part = &compiled.part;
        for (index, listener) in part.listeners.iter().enumerate() {
            let all = self.server(&listener.socket).listeners.entry(key(&listener.hostname).to_owned()).or_default();
            all.push(Open { compiled: Arc::clone(&compiled), index });
            all.sort_by_key(|open| (!open.listener().owner.is_empty(), open.compiled.part.rank.clone()));
        }
        for (certificate, certified) in part.certificates.iter().zip(&compiled.keys) {
            let Some(certified) = certified else { continue };
            for (socket, hostname) in &certificate.hosts {
                let all = self.server(socket).certificates.entry(key(hostname).to_owned()).or_default();
                let at = all.partition_point(|(held, _)| held.part.rank <= part.rank);
                all.insert(at, (Arc::clone(&compiled), Arc::clone(certified)));
            }
        }
        for ((listener, hostname, key), entries) in entries(&compiled) {
            let hosts = self.routes.entry(listener.clone()).or_default();
            let empty = || Host { indexed: HashMap::new(), others: Vec::new(), owners: Vec::new(), canaries: 0 };
            hosts.entry(hostname.to_owned()).or_insert_with(empty).insert(key, entries);
        }
        self.parts.insert(name.to_owned(), compiled);
        former
    }

    /// Removes and returns a part.
    pub fn remove(&mut self, name: &str) -> Option<Arc<Compiled<T>>> {
        let compiled = self.parts.remove(name)?;
        let is_other = |held: &Arc<Compiled<T>>| !Arc::ptr_eq(held, &compiled);
        let listeners = compiled.part.listeners.iter().map(|listener| (&listener.socket, &listener.hostname));
        let hosts = compiled.part.certificates.iter().flat_map(|one| &one.hosts).map(|(socket, name)| (socket, name));
        for (socket, hostname) in listeners.chain(hosts) {
            let Some(server) = self.servers.get_mut(socket) else { continue };
            retain(&mut server.listeners, key(hostname), |open| is_other(&open.compiled));
            retain(&mut server.certificates, key(hostname), |(held, _)| is_other(held));
            if server.listeners.is_empty() && server.certificates.is_empty() {
                self.servers.remove(socket);
            }
        }
        for ((listener, hostname, key), entries) in entries(&compiled) {
            let Some(hosts) = self.routes.get_mut(listener) else { continue };
            if hosts.get_mut(hostname).is_some_and(|host| host.remove(key, &entries)) {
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
        let open = self.servers.iter().filter(|(_, server)| !server.listeners.is_empty());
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
        candidates(host).find_map(|name| listeners.get(name))?.first()
    }

    /// The certificate for a client.
    #[must_use]
    pub fn certificate(&self, socket: &Socket, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = &self.servers.get(socket)?.certificates;
        let keys = candidates(hello.server_name().unwrap_or_default()).find_map(|name| certificates.get(name))?;
        let suited = keys.iter().find(|(_, key)| keys.len() == 1 || suits(key, hello));
        suited.or(keys.first()).map(|(_, key)| Arc::clone(key))
    }

    /// Whether a namespace has a certificate for a host, or for its wildcard.
    #[must_use]
    pub fn has_certificate(&self, socket: &Socket, host: &str, namespace: &str) -> bool {
        let lists = candidates(host).take(2).filter(|name| !name.is_empty());
        let mut keys = lists.filter_map(|name| self.servers.get(socket)?.certificates.get(name)).flatten();
        keys.any(|(held, _)| held.part.namespace() == namespace)
    }

    /// Finds the listener and the rule for a request with a normalized path. `host` is in lower
    /// case and has no port. `server_name` is the client's SNI, or empty; `None` without TLS.
    ///
    /// # Errors
    /// The HTTP status to return if no rule matches, or the connection belongs to another listener.
    pub fn route(
        &self,
        socket: &Socket,
        server_name: Option<&str>,
        host: &str,
        request: &Parts,
    ) -> Result<(&Open<T>, Matched<T>), StatusCode> {
        let open = self.listener(socket, host).ok_or(StatusCode::NOT_FOUND)?;
        let is_other = |name| name != host && self.listener(socket, name).map(Open::listener) != Some(open.listener());
        let Listener { tls, mode, .. } = open.listener();
        if *tls != server_name.is_some() || *mode != Mode::Http || server_name.is_some_and(is_other) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let hosts = self.routes.get(open.listener()).ok_or(StatusCode::NOT_FOUND)?;
        let request = Request::new(request);
        // The Ingresses of the most specific host. Other namespaces get none of its requests.
        let mut closest: &[(String, usize)] = &[];
        let matched = candidates(host).enumerate().find_map(|(labels, hostname)| {
            let (is_deep, rules) = (labels > 1 && !hostname.is_empty(), hosts.get(hostname)?);
            let owners = closest;
            if closest.is_empty() && !is_deep {
                closest = &rules.owners;
            }
            let is_owner = |namespace| owners.is_empty() || owners.iter().any(|(owner, _)| owner == namespace);
            let entry = rules.find(&request.path, |entry| {
                entry.matcher().matches(&request)
                    && (!entry.is_ingress() || (!is_deep && is_owner(entry.compiled.part.namespace())))
            })?;
            Some(Matched::new(entry.clone(), rules.canary(entry).cloned()))
        });
        Ok((open, matched.ok_or(StatusCode::NOT_FOUND)?))
    }

    /// Finds the rule for a connection to a listener that is not for HTTP.
    #[must_use]
    pub fn route_connection(&self, listener: &Listener, server_name: &str) -> Option<Matched<T>> {
        let hosts = self.routes.get(listener)?;
        let entry = candidates(server_name).find_map(|hostname| hosts.get(hostname)?.others.first())?;
        Some(Matched::new(entry.clone(), None))
    }

    fn server(&mut self, socket: &Socket) -> &mut Server<T> {
        let empty = || Server { listeners: HashMap::new(), certificates: HashMap::new() };
        self.servers.entry(socket.clone()).or_insert_with(empty)
    }
}

/// Each match of a part, for each of its listeners and hostnames. They are grouped by their list,
/// so that a change goes through each list once.
fn entries<T>(compiled: &Arc<Compiled<T>>) -> HashMap<(&Listener, &str, Option<String>), Vec<Entry<T>>> {
    let mut lists = HashMap::<_, Vec<_>>::new();
    for (number, (route, rules)) in compiled.part.routes.iter().zip(&compiled.rules).enumerate() {
        let places =
            rules.iter().enumerate().flat_map(|(rule, it)| (0..it.matchers.len()).map(move |one| [number, rule, one]));
        for entry in places.map(|place| Entry { compiled: Arc::clone(compiled), place }) {
            for (listener, hostname) in
                route.listeners.iter().flat_map(|on| route.hostnames.iter().map(move |name| (on, name)))
            {
                lists.entry((listener, key(hostname), entry.key())).or_default().push(entry.clone());
            }
        }
    }
    lists
}

fn retain<V>(lists: &mut HashMap<String, Vec<V>>, key: &str, keeps: impl Fn(&V) -> bool) {
    let Some(list) = lists.get_mut(key) else { return };
    list.retain(keeps);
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
        self.matcher().key().filter(|_| !self.rule().matches.is_empty()).map(str::to_owned)
    }
}

impl<T> Host<T> {
    /// `entries` are those of one part with this key, and at least one.
    fn insert(&mut self, key: Option<String>, entries: Vec<Entry<T>>) {
        let namespace = entries[0].compiled.part.namespace();
        match self.owners.iter_mut().find(|(owner, _)| owner == namespace) {
            _ if entries[0].is_canary() => self.canaries += 1,
            Some((_, count)) => *count += 1,
            None => self.owners.push((namespace.to_owned(), 1)),
        }
        let list = match key {
            Some(key) => self.indexed.entry(key).or_default(),
            None => &mut self.others,
        };
        list.reserve_exact(entries.len());
        list.extend(entries);
        list.sort_by(|a, b| a.order().cmp(&b.order()));
    }

    /// Returns whether the host is empty afterwards.
    fn remove(&mut self, key: Option<String>, entries: &[Entry<T>]) -> bool {
        let (compiled, is_canary) = (&entries[0].compiled, entries[0].is_canary());
        self.canaries -= usize::from(is_canary);
        self.owners.retain_mut(|(owner, count)| {
            *count -= usize::from(!is_canary && owner == compiled.part.namespace());
            *count > 0
        });
        let keeps = |held: &Entry<T>| !Arc::ptr_eq(&held.compiled, compiled);
        match key {
            Some(key) => retain(&mut self.indexed, &key, keeps),
            None => self.others.retain(keeps),
        }
        self.indexed.is_empty() && self.others.is_empty()
    }

    /// The best entry that `matches` accepts. `path` is in canonical form.
    fn find<'a>(&'a self, path: &str, matches: impl Fn(&'a Entry<T>) -> bool) -> Option<&'a Entry<T>> {
        let ends = std::iter::once(path.len()).chain(path.rmatch_indices('/').map(|(at, _)| at));
        let mut lists = ends.filter(|end| *end <= PATH_BYTES_MAX).filter_map(|end| self.indexed.get(&path[..end]));
        let indexed = lists.find_map(|list| list.iter().find(|entry| matches(entry)));
        let mut better =
            self.others.iter().take_while(|entry| indexed.is_none_or(|found| entry.order() < found.order()));
        better.find(|entry| matches(entry)).or(indexed)
    }

    fn canary(&self, entry: &Entry<T>) -> Option<&Entry<T>> {
        (self.canaries > 0).then(|| self.indexed.get(&entry.canary_key())?.first())?
    }
}
