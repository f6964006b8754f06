//! Validates the listeners of Gateways and ListenerSets, and attaches routes to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use serde_json::{Value, json};
use skep_httproute::{Mode, Part, Socket, intersects};
use skep_ingress_annotations::Edge;
use skep_kubernetes::selector;

use super::api::{GROUP, Gateway, Listener, ListenerSet, Namespaces, Reference, Route};
use super::budget::{Budget, Certificates};
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, items};
use super::routes::RouteKind;
use super::{exposure, frontend, route};
use crate::objects::{ObjectKey, namespace};

/// The ports of a Gateway and its ListenerSets, each of which takes a node port. Listeners with
/// further ones are not accepted.
#[doc(alias = "limit")]
const PORTS_MAX: usize = 128;
/// This condition is present only while it is true.
const OVERLAPPING: &str = "OverlappingTLSConfig";

/// A Gateway of this controller, or a ListenerSet that names one.
#[derive(Clone)]
pub(super) struct Parent {
    pub(super) gateway: Arc<Gateway>,
    pub(super) set: Option<Arc<ListenerSet>>,
}

/// Listeners can share a port only if this is the same, or if one has UDP.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Http,
    Tls,
    Tcp,
    Udp,
}

/// A listener's validation result, by condition type.
pub(super) struct Checked {
    unaccepted: Option<Problem>,
    conflict: Option<Problem>,
    unresolved: Option<Problem>,
    pub(super) is_open: bool,
}

/// The ports and hostnames of the listeners with a higher precedence.
#[derive(Default)]
pub(super) struct Claims(HashMap<(u16, bool), (Transport, BTreeSet<String>)>);

/// The conflict of each listener of an object.
pub(super) type Conflicts = Vec<Option<Problem>>;

/// The statuses of listeners, and what they mean for their parent.
pub(super) struct Summary<'a> {
    pub(super) listeners: Vec<Value>,
    /// The names of those that are not open.
    pub(super) invalid: Vec<&'a str>,
    /// Set if an open one has no proxy yet.
    pub(super) pending: Option<Problem>,
    /// The first reference that does not resolve.
    pub(super) unresolved: Option<Problem>,
}

/// Why a whole Gateway is not served.
pub(super) fn refusal(caches: &Caches, gateway: &Gateway) -> Option<Problem> {
    let spec = &gateway.spec;
    let class_has_parameters = caches
        .own_class(&spec.gateway_class_name)?
        .spec
        .parameters_ref
        .is_some();
    if class_has_parameters || spec.infrastructure.parameters_ref.is_some() {
        return Some(Problem::new(
            "InvalidParameters",
            "neither a Gateway nor its class can have a parametersRef",
        ));
    }
    if let Err(why) = Edge::parse(gateway.annotations()) {
        return Some(Problem::new("InvalidParameters", why));
    }
    let other = spec
        .addresses
        .iter()
        .position(|address| address.r#type != "IPAddress")?;
    Some(Problem::new(
        "UnsupportedAddress",
        format!("spec.addresses[{other}].type must be IPAddress"),
    ))
}

impl Listener {
    /// `None` if the protocol is not supported.
    pub(super) fn transport(&self) -> Option<Transport> {
        match self.protocol.as_str() {
            "HTTP" => Some(Transport::Http),
            "HTTPS" if self.mode() == Mode::Passthrough => None,
            "HTTPS" | "TLS" => Some(Transport::Tls),
            "TCP" => Some(Transport::Tcp),
            "UDP" => Some(Transport::Udp),
            _ => None,
        }
    }

    /// Whether the kernel serves it, without a proxy.
    pub(super) fn is_forwarded(&self) -> bool {
        matches!(self.transport(), Some(Transport::Tcp | Transport::Udp))
    }

    fn mode(&self) -> Mode {
        match (self.protocol.as_str(), self.tls.mode.as_str()) {
            ("HTTPS" | "TLS", "Passthrough") => Mode::Passthrough,
            ("TLS", _) => Mode::Terminate,
            _ => Mode::Http,
        }
    }

    /// The kinds that its protocol can have.
    fn possible_kinds(&self) -> &'static [RouteKind] {
        match (self.transport(), self.mode()) {
            (None, _) => &[],
            (Some(Transport::Tcp), _) => &[RouteKind::Tcp],
            (Some(Transport::Udp), _) => &[RouteKind::Udp],
            (_, Mode::Http) => &[RouteKind::Http, RouteKind::Grpc],
            _ => &[RouteKind::Tls],
        }
    }

    fn kinds(&self) -> impl Iterator<Item = RouteKind> {
        let allowed = &self.allowed_routes.kinds;
        let is_allowed = |kind: &RouteKind| {
            allowed.is_empty() || allowed.iter().any(|it| it.is(GROUP, kind.name()))
        };
        self.possible_kinds().iter().copied().filter(is_allowed)
    }

    fn invalid_kind(&self) -> Option<Problem> {
        let is_possible = |it: &&Reference| {
            self.possible_kinds()
                .iter()
                .any(|kind| it.is(GROUP, kind.name()))
        };
        let other = self
            .allowed_routes
            .kinds
            .iter()
            .find(|it| !is_possible(it))?;
        let message = format!(
            "allowedRoutes.kinds has {}, which the protocol {} cannot have",
            other.kind, self.protocol
        );
        Some(Problem::new("InvalidRouteKinds", message))
    }

    fn claim(&self) -> Option<((u16, bool), Transport, &str)> {
        let hostname = if self.is_forwarded() {
            ""
        } else {
            &self.hostname
        };
        self.transport().map(|transport| {
            (
                (self.port, transport == Transport::Udp),
                transport,
                hostname,
            )
        })
    }
}

impl Claims {
    fn add(&mut self, listener: &Listener) {
        let Some((port, transport, hostname)) = listener.claim() else {
            return;
        };
        self.0
            .entry(port)
            .or_insert((transport, BTreeSet::new()))
            .1
            .insert(hostname.to_owned());
    }

    fn conflict(&self, listener: &Listener) -> Option<Problem> {
        let (port, transport, hostname) = listener.claim()?;
        let (previous, hostnames) = self.0.get(&port)?;
        let problem = |reason, what| {
            Some(Problem::new(
                reason,
                format!("another listener has the same port and {what}"),
            ))
        };
        match (*previous == transport, hostnames.contains(hostname)) {
            (false, _) => problem("ProtocolConflict", "another protocol"),
            (true, true) => problem("HostnameConflict", "hostname"),
            (true, false) => None,
        }
    }

    /// Adds the listeners of one object, and returns the conflict of each. Among those, none wins.
    pub(super) fn add_all(&mut self, listeners: &[Listener]) -> Conflicts {
        let mut new = BTreeSet::new();
        let beyond_limit = |listener: &Listener| {
            let (port, ..) = listener
                .claim()
                .filter(|(port, ..)| !self.0.contains_key(port) && !new.contains(port))?;
            let has_room = self.0.len() + new.len() < PORTS_MAX && new.insert(port);
            (!has_room).then(|| {
                Problem::new(
                    "PortUnavailable",
                    format!("the Gateway has {PORTS_MAX} ports"),
                )
            })
        };
        let earlier: Vec<_> = listeners
            .iter()
            .map(beyond_limit)
            .zip(listeners)
            .map(|(full, it)| full.or_else(|| self.conflict(it)))
            .collect();
        let left = || {
            listeners
                .iter()
                .zip(&earlier)
                .filter(|(_, lost)| lost.is_none())
                .map(|(listener, _)| listener)
        };
        let mutual = |listener: &Listener| {
            let mut others =
                left().filter(|other| other.port == listener.port && other.name != listener.name);
            others.find_map(|other| {
                let mut claims = Self::default();
                claims.add(other);
                claims.conflict(listener)
            })
        };
        let all = listeners
            .iter()
            .zip(&earlier)
            .map(|(it, lost)| lost.clone().or_else(|| mutual(it)))
            .collect();
        left().for_each(|listener| self.add(listener));
        all
    }
}

/// Whether `allowed`, in an object of the namespace `own`, includes another namespace.
fn includes(caches: &Caches, allowed: &Namespaces, own: &str, other: &str) -> bool {
    match allowed.from.as_str() {
        "All" => true,
        "Selector" => {
            let other = caches.namespaces.get(&ObjectKey::new("", other));
            other
                .zip(allowed.selector.as_ref())
                .is_some_and(|(it, by)| selector::matches(by, it.metadata.labels.as_ref()))
        }
        "None" => false,
        _ => own == other,
    }
}

/// Whether a Gateway allows a ListenerSet.
fn allows(caches: &Caches, gateway: &Gateway, set: &ListenerSet) -> bool {
    let allowed = &gateway.spec.allowed_listeners.namespaces;
    !allowed.from.is_empty() && includes(caches, allowed, namespace(gateway), namespace(set))
}

impl Parent {
    /// Resolves a reference of an object in `namespace`.
    pub(super) fn of(caches: &Caches, reference: &Reference, namespace: &str) -> Option<Self> {
        let key = reference.key(namespace);
        match reference.kind.as_str() {
            _ if reference.group != GROUP => None,
            "Gateway" => Some(Self {
                gateway: caches.own_gateway(&key)?,
                set: None,
            }),
            "ListenerSet" => Self::of_set(caches, caches.sets.get(&key)?),
            _ => None,
        }
    }

    pub(super) fn of_set(caches: &Caches, set: Arc<ListenerSet>) -> Option<Self> {
        let parent = Some(&set.spec.parent_ref).filter(|parent| parent.is(GROUP, "Gateway"))?;
        Some(Self {
            gateway: caches.own_gateway(&parent.key(namespace(&*set)))?,
            set: Some(set),
        })
    }

    /// `false` for a ListenerSet that its Gateway does not allow.
    pub(super) fn is_allowed(&self, caches: &Caches) -> bool {
        self.set
            .as_deref()
            .is_none_or(|set| allows(caches, &self.gateway, set))
    }

    /// A forwarded port changes the whole Service, which another namespace must not cause.
    fn unavailable(&self, listener: &Listener) -> Option<Problem> {
        let is_guest = self
            .set
            .as_deref()
            .is_some_and(|set| namespace(set) != namespace(&*self.gateway));
        let is_refused = is_guest
            && listener.is_forwarded()
            && !self
                .gateway
                .spec
                .listeners
                .iter()
                .any(Listener::is_forwarded);
        let message =
            "TCP and UDP need a Gateway that has such a listener itself, or is in this namespace";
        is_refused.then(|| Problem::new("UnsupportedProtocol", message))
    }

    /// Whether a client could reuse a connection of another listener for this one.
    fn overlaps(&self, listener: &Listener) -> bool {
        let has_tls =
            |it: &Listener| it.port == listener.port && it.transport() == Some(Transport::Tls);
        let mut others = self
            .listeners()
            .iter()
            .filter(|other| other.name != listener.name && has_tls(other));
        has_tls(listener) && others.any(|other| intersects(&other.hostname, &listener.hostname))
    }

    pub(super) fn listeners(&self) -> &[Listener] {
        self.set
            .as_ref()
            .map_or(&self.gateway.spec.listeners, |set| &set.spec.listeners)
    }

    fn kind(&self) -> &'static str {
        if self.set.is_some() {
            "ListenerSet"
        } else {
            "Gateway"
        }
    }

    fn key(&self) -> ObjectKey {
        self.set
            .as_deref()
            .map_or_else(|| ObjectKey::of(&*self.gateway), ObjectKey::of)
    }

    fn object(&self) -> (&ObjectMeta, &Value) {
        self.set
            .as_ref()
            .map_or((&self.gateway.metadata, &self.gateway.status), |set| {
                (&set.metadata, &set.status)
            })
    }

    pub(super) fn socket(&self, listener: &Listener) -> Socket {
        Socket {
            gateway: ObjectKey::of(&*self.gateway).to_string(),
            port: listener.port,
        }
    }

    pub(super) fn for_proxy(&self, listener: &Listener) -> skep_httproute::Listener {
        skep_httproute::Listener {
            socket: self.socket(listener),
            hostname: listener.hostname.clone(),
            tls: listener.transport() == Some(Transport::Tls),
            mode: listener.mode(),
            owner: self
                .set
                .as_deref()
                .map(|set| ObjectKey::of(set).to_string())
                .unwrap_or_default(),
        }
    }

    /// Checks the listeners, and builds the part with the open ones. Also returns why the
    /// certificate for backends is not used. Without `conflicts`, no other object has precedence.
    pub(super) fn check(
        &self,
        caches: &Caches,
        conflicts: Option<Conflicts>,
        may_open: bool,
    ) -> (Vec<Checked>, Part, Option<Problem>) {
        let mut budget = Budget::default();
        let mut certificates = Certificates::default();
        let mut settings = frontend::Builder::new(caches, &self.gateway, &mut budget);
        let mut all = Vec::new();
        let mut part = Part {
            rank: rank(self.object().0),
            ..Part::default()
        };
        let conflicts = conflicts.unwrap_or_else(|| Claims::default().add_all(self.listeners()));
        for (listener, conflict) in self.listeners().iter().zip(conflicts) {
            let own = self.for_proxy(listener);
            let message = "the protocol must be HTTP, HTTPS, TLS, TCP or UDP; only TLS can have the mode Passthrough";
            let mut unaccepted = listener
                .transport()
                .is_none()
                .then(|| Problem::new("UnsupportedProtocol", message));
            unaccepted =
                unaccepted.or_else(|| self.unavailable(listener).filter(|_| conflict.is_none()));
            let (is_validated, unresolved) = if own.tls && own.mode == Mode::Http {
                settings.validate(listener.port, &mut budget)
            } else {
                (true, None)
            };
            if !is_validated {
                unaccepted = Some(Problem::new(
                    "NoValidCACertificate",
                    "no CA certificate for clients is usable",
                ));
            }
            let is_valid = may_open && unaccepted.is_none() && conflict.is_none();
            let terminates = own.tls && own.mode != Mode::Passthrough;
            let loaded = if terminates {
                self.load(caches, listener, &mut budget, &mut certificates)
            } else {
                Ok(Vec::new())
            };
            let serve = |number| {
                certificates.serve(
                    &mut budget,
                    number,
                    (own.socket.clone(), own.hostname.clone()),
                )
            };
            let found = loaded
                .and_then(|numbers| numbers.into_iter().filter(|_| is_valid).try_for_each(serve));
            let is_open = is_valid && found.is_ok();
            part.listeners
                .extend((is_open && !listener.is_forwarded()).then_some(own));
            let unresolved = found
                .err()
                .or(unresolved)
                .or_else(|| listener.invalid_kind());
            all.push(Checked {
                unaccepted,
                conflict,
                unresolved,
                is_open,
            });
        }
        (part.certificates, part.frontend) = (certificates.into_used(), settings.frontend);
        (all, part, settings.unresolved)
    }

    fn load(
        &self,
        caches: &Caches,
        listener: &Listener,
        budget: &mut Budget,
        certificates: &mut Certificates,
    ) -> Result<Vec<usize>, Problem> {
        let references = &listener.tls.certificate_refs;
        let own = self.key().namespace;
        if references.is_empty()
            || references
                .iter()
                .any(|reference| !reference.is("", "Secret"))
        {
            return Err(Problem::new(
                "InvalidCertificateRef",
                "tls.certificateRefs must name one or more Secrets",
            ));
        }
        references
            .iter()
            .map(|it| certificates.load(caches, budget, &caches.permitted(self.kind(), &own, it)?))
            .collect()
    }

    /// The listeners to which a reference of a route attaches it.
    pub(super) fn attach(
        &self,
        caches: &Caches,
        (kind, route): (RouteKind, &Route),
        reference: &Reference,
    ) -> Result<Vec<&Listener>, Problem> {
        let is_allowed = self.is_allowed(caches);
        let own = self.key().namespace;
        let is_named = |listener: &Listener| {
            reference
                .section_name
                .as_ref()
                .is_none_or(|name| *name == listener.name)
                && reference.port.is_none_or(|port| port == listener.port)
        };
        let allows = |listener: &Listener| {
            listener.kinds().any(|allowed| allowed == kind)
                && includes(
                    caches,
                    &listener.allowed_routes.namespaces,
                    &own,
                    route.namespace(),
                )
        };
        let hostnames = &route.spec.hostnames;
        let shares_host = |listener: &Listener| {
            hostnames.is_empty()
                || hostnames
                    .iter()
                    .any(|name| intersects(name, &listener.hostname))
        };
        let steps: [(&dyn Fn(&Listener) -> bool, _, _); 4] = [
            (
                &|_| is_allowed,
                "NoMatchingParent",
                "the Gateway does not allow this ListenerSet",
            ),
            (
                &is_named,
                "NoMatchingParent",
                "no listener has this sectionName and port",
            ),
            (
                &allows,
                "NotAllowedByListeners",
                "no listener allows routes of this kind and namespace",
            ),
            (
                &shares_host,
                "NoMatchingListenerHostname",
                "no listener's hostname matches spec.hostnames",
            ),
        ];
        let mut listeners: Vec<&Listener> = self.listeners().iter().collect();
        for (keeps, reason, message) in steps {
            listeners.retain(|listener| keeps(listener));
            if listeners.is_empty() {
                return Err(Problem::new(reason, message));
            }
        }
        Ok(listeners)
    }

    /// The accepted routes of these kinds, by the name of each listener.
    pub(super) fn attached(
        &self,
        caches: &Caches,
        kinds: &[RouteKind],
    ) -> BTreeMap<&str, Vec<(RouteKind, Arc<Route>)>> {
        let key = self.key();
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for &kind in kinds {
            let routes = caches
                .routes
                .of(kind)
                .using(&format!("{}/{key}", self.kind()));
            for route in routes.into_iter().filter(|route| route::is_accepted(route)) {
                let is_own =
                    |it: &&Reference| it.is(GROUP, self.kind()) && it.key(route.namespace()) == key;
                let references = route.spec.parent_refs.iter().filter(is_own);
                let listeners = references
                    .flat_map(|it| self.attach(caches, (kind, &route), it).unwrap_or_default());
                for name in listeners
                    .map(|listener| listener.name.as_str())
                    .collect::<BTreeSet<_>>()
                {
                    all.entry(name)
                        .or_default()
                        .push((kind, Arc::clone(&route)));
                }
            }
        }
        all
    }

    pub(super) fn summarize(
        &self,
        caches: &Caches,
        checked: &[Checked],
        now: Timestamp,
    ) -> Summary<'_> {
        let (metadata, status) = self.object();
        let attached = self.attached(caches, &RouteKind::ALL);
        let mut summary = Summary {
            listeners: Vec::new(),
            invalid: Vec::new(),
            pending: None,
            unresolved: None,
        };
        for (listener, one) in self.listeners().iter().zip(checked) {
            let previous =
                items(&status["listeners"]).find(|it| it["name"] == listener.name.as_str());
            let conditions = Conditions {
                previous: previous.unwrap_or(&Value::Null),
                generation: metadata.generation,
                now,
            };
            let unprogrammed = match one.is_open {
                true if listener.is_forwarded()
                    || exposure::is_served(caches, &self.socket(listener)) =>
                {
                    None
                }
                true => Some(
                    summary
                        .pending
                        .insert(Problem::new("Pending", "no proxy is listening yet"))
                        .clone(),
                ),
                false => {
                    summary.invalid.push(&listener.name);
                    one.conflict.clone().or_else(|| {
                        Some(Problem::new(
                            "Invalid",
                            "the listener or its parent is not valid",
                        ))
                    })
                }
            };
            let conflicted = match &one.conflict {
                Some(problem) => {
                    conditions.with("Conflicted", true, problem.reason, &problem.message)
                }
                None => conditions.with("Conflicted", false, "NoConflicts", ""),
            };
            let unresolved = || {
                one.unresolved
                    .clone()
                    .map(|it| it.at(format!("listener {}", listener.name)))
            };
            summary.unresolved = summary.unresolved.take().or_else(unresolved);
            let mut all = conditions.list(vec![
                conditions.unless(
                    "Accepted",
                    one.unaccepted.as_ref().or(one.conflict.as_ref()),
                ),
                conflicted,
                conditions.unless("ResolvedRefs", one.unresolved.as_ref()),
                conditions.unless("Programmed", unprogrammed.as_ref()),
            ]);
            all.retain(|one| one["type"] != OVERLAPPING);
            if one.is_open && self.overlaps(listener) {
                all.push(conditions.with(
                    OVERLAPPING,
                    true,
                    "OverlappingHostnames",
                    "another listener on this port matches some of its names",
                ));
            }
            summary.listeners.push(json!({
                "name": listener.name,
                "supportedKinds": listener.kinds().map(
                    |kind| json!({"group": GROUP, "kind": kind.name()})
                ).collect::<Value>(),
                "attachedRoutes": attached.get(listener.name.as_str()).map_or(0, Vec::len),
                "conditions": all,
            }));
        }
        summary
    }
}

impl Summary<'_> {
    pub(super) fn is_open(&self) -> bool {
        self.invalid.len() < self.listeners.len()
    }

    /// The parent's condition `Accepted`.
    pub(super) fn accepted(&self, conditions: &Conditions<'_>, refusal: Option<&Problem>) -> Value {
        if refusal.is_some() || self.invalid.is_empty() {
            return conditions.unless("Accepted", refusal);
        }
        conditions.with(
            "Accepted",
            self.is_open(),
            "ListenersNotValid",
            &format!("not valid: {}", self.invalid.join(", ")),
        )
    }
}
