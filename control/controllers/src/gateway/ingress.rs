//! Ingresses. They share two listeners and one address.

pub(super) mod tls;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressSpec, IngressTLS,
};
use kube::ResourceExt as _;
use serde_json::{Value, json};
use skep_httproute::{
    Backend, Filter, Listener, Match, Mode, PART_KEY, Part, Route, Rule, Socket, normalize,
};
use skep_informer::reference;
use skep_ingress_annotations::{Annotations, AuthSecret, BasicAuth, Edge, Policy, Verdict};

use super::GATEWAY_CONTROLLER;
use super::api::Reference;
use super::backend::Backends;
use super::budget::{self, Certificates};
use super::caches::{Caches, ON_DEMAND, rank};
use super::condition::Problem;
use super::exposure::{self, Exposure};
use super::hosts::{self, Owners};
use super::key::Key;
use super::routes::RouteKind;
use super::write::{Write, changed, current_part, plan_part};
use crate::objects::{ObjectKey, namespace};

const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
/// The annotation that came before `spec.ingressClassName`.
const CLASS: &str = "kubernetes.io/ingress.class";

/// The paths of ACME's HTTP-01 challenge, which no annotation affects, as in ingress-nginx.
const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// The maximum number of warning Events per reconcile of an Ingress.
const WARNINGS_MAX: usize = 16;

fn listener(tls: bool) -> Listener {
    let socket = Socket {
        gateway: Socket::INGRESSES.to_owned(),
        port: if tls { 443 } else { 80 },
    };
    Listener {
        socket,
        hostname: String::new(),
        tls,
        mode: Mode::Http,
        owner: String::new(),
    }
}

fn route(hostnames: Vec<String>, rules: Vec<Rule>) -> Route {
    Route {
        listeners: [false, true].map(listener).into(),
        hostnames,
        single_label: true,
        rules,
    }
}

/// The Ingress's class; empty if it has none.
pub(super) fn class(ingress: &Ingress) -> &str {
    let named = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_ref());
    ingress
        .annotations()
        .get(CLASS)
        .or(named)
        .map_or("", String::as_str)
}

/// The names of our classes. They include the empty one if the newest default class is ours.
fn own_classes(caches: &Caches) -> Vec<String> {
    let is_own = |class: &&Arc<IngressClass>| {
        class
            .spec
            .as_ref()
            .is_some_and(|spec| spec.controller.as_deref() == Some(GATEWAY_CONTROLLER))
    };
    let all = caches.ingress_classes.all();
    let newest = default_class(&all);
    all.iter()
        .filter(is_own)
        .map(|class| class.name_any())
        .chain(newest.filter(is_own).map(|_| String::new()))
        .collect()
}

fn default_class(all: &[Arc<IngressClass>]) -> Option<&Arc<IngressClass>> {
    let defaults = all.iter().filter(|class| {
        class
            .annotations()
            .get(DEFAULT_CLASS)
            .is_some_and(|it| it == "true")
    });
    defaults.min_by_key(|class| {
        (
            std::cmp::Reverse(class.creation_timestamp()),
            class.name_any(),
        )
    })
}

/// The Ingress's annotations, with the settings of its class. [`edge`] reports invalid settings.
fn annotations(caches: &Caches, ingress: &Ingress) -> Annotations {
    let class = match class(ingress) {
        "" => default_class(&caches.ingress_classes.all()).cloned(),
        name => caches.ingress_classes.get(&ObjectKey::new("", name)),
    };
    let mut annotations = Annotations::parse(ingress.annotations());
    if let Some(class) = class {
        annotations.inherit(class.annotations());
    }
    annotations
}

/// The index keys: the class, once more if it has TLS, the hosts, and the Secrets and Services.
pub(super) fn uses(ingress: &Ingress) -> Vec<String> {
    let class = class(ingress);
    let namespace = namespace(ingress);
    let mut keys = vec![format!("IngressClass/{class}")];
    keys.extend(hosts::index_keys(ingress));
    let parsed = Annotations::parse(ingress.annotations());
    keys.extend(tls::index_keys(ingress, &parsed));
    let Annotations {
        auth_secret,
        policy,
        ssl_passthrough,
        ..
    } = parsed;
    if let Some(secret) = auth_secret {
        keys.extend([
            ON_DEMAND.to_owned(),
            format!("Secret/{}", secret_key(&secret, namespace)),
        ]);
    }
    let server = policy
        .external_auth
        .as_ref()
        .and_then(|auth| auth.service());
    keys.extend(server.map(|(name, namespace)| format!("Service/{namespace}/{name}")));
    keys.extend(server.map(|(_, namespace)| format!("ReferenceGrant/{namespace}")));
    let Some(spec) = &ingress.spec else {
        return keys;
    };
    keys.extend(
        (ssl_passthrough || spec.tls.iter().flatten().next().is_some())
            .then(|| format!("TLS/{class}")),
    );
    for secret in spec
        .tls
        .iter()
        .flatten()
        .filter_map(|tls| tls.secret_name.as_ref())
    {
        keys.push(format!("Secret/{namespace}/{secret}"));
    }
    let paths = spec
        .rules
        .iter()
        .flatten()
        .flat_map(|rule| &rule.http)
        .flat_map(|http| &http.paths);
    let services = paths
        .map(|path| &path.backend)
        .chain(&spec.default_backend)
        .flat_map(|backend| &backend.service);
    keys.extend(services.map(|service| format!("Service/{namespace}/{}", service.name)));
    keys
}

fn secret_key(secret: &AuthSecret, own: &str) -> ObjectKey {
    let (namespace, name) = secret.name.split_once('/').unwrap_or((own, &secret.name));
    ObjectKey::new(namespace, name)
}

/// All classes share the ports, so the oldest one with settings decides.
fn edge(caches: &Caches, classes: &[String], writes: &mut Vec<Write>) -> Edge {
    let mut classes: Vec<_> = classes
        .iter()
        .filter_map(|it| caches.ingress_classes.get(&ObjectKey::new("", it)))
        .collect();
    classes.sort_by_cached_key(|class| rank(&class.metadata));
    for class in &classes {
        for why in Annotations::default().inherit(class.annotations()) {
            let problem = Problem::new(
                "InvalidParameters",
                format!("{why}; the setting is ignored"),
            );
            writes.push(Write::Warning(Box::new(reference(&**class)), problem));
        }
    }
    let parse = |class: &Arc<IngressClass>| {
        Edge::parse(class.annotations()).unwrap_or_else(|why| {
            let problem = Problem::new(
                "InvalidParameters",
                format!("{why}; the former settings stay"),
            );
            writes.push(Write::Warning(Box::new(reference(&**class)), problem));
            // Without its trusted proxies, all clients would have their addresses.
            let current = current_part(caches, &Key::Ingresses).and_then(|it| {
                serde_json::from_slice::<Part>(&it.data.as_ref()?.get(PART_KEY)?.0).ok()
            });
            current.unwrap_or_default().frontend.edge
        })
    };
    classes
        .iter()
        .map(parse)
        .find(|edge| *edge != Edge::default())
        .unwrap_or_default()
}

/// Opens port 80 while there is an Ingress, and port 443 while one has TLS.
pub(super) fn plan_listeners(caches: &Caches) -> Vec<Write> {
    let classes = own_classes(caches);
    let is_used = |kind| {
        classes
            .iter()
            .any(|class| caches.ingresses_using.len(&format!("{kind}/{class}")) > 0)
    };
    let wanted = [("IngressClass", false), ("TLS", true)]
        .into_iter()
        .filter(|(kind, _)| is_used(*kind));
    let mut writes = Vec::new();
    let mut part = Part {
        listeners: wanted.map(|(_, tls)| listener(tls)).collect(),
        ..Part::default()
    };
    part.frontend.edge = edge(caches, &classes, &mut writes);
    writes.extend(tls::plan_default_certificate(caches, &classes, &mut part));
    let exposure = Exposure {
        sockets: part.listeners.iter().map(|it| it.socket.clone()).collect(),
        ..Default::default()
    };
    writes.extend(plan_part(
        caches,
        &Key::Ingresses,
        Some(&part).filter(|part| !part.listeners.is_empty()),
    ));
    writes.extend(exposure::plan(caches, &Key::Ingresses, &exposure));
    writes
}

pub(super) fn plan(caches: &Caches, object: &ObjectKey) -> Vec<Write> {
    let key = Key::Ingress(object.clone());
    let Some(ingress) = caches.ingresses.get(object) else {
        return plan_part(caches, &key, None);
    };
    let status = |addresses: Vec<String>| {
        let entry = |it: &String| {
            if it.parse::<IpAddr>().is_ok() {
                json!({"ip": it})
            } else {
                json!({"hostname": it})
            }
        };
        let wanted = json!({"ingress": addresses.iter().map(entry).collect::<Value>()});
        let status = changed(&json!(ingress.status)["loadBalancer"], wanted)?;
        Some(Write::IngressStatus(
            Arc::clone(&ingress),
            json!({"loadBalancer": status}),
        ))
    };
    let classes = own_classes(caches);
    if !classes.iter().any(|own| own == class(&ingress)) {
        // Only the part records that this controller set the address, so it is removed last.
        let cleared = current_part(caches, &key).and_then(|_| status(Vec::new()));
        return cleared
            .into_iter()
            .chain(plan_part(caches, &key, None))
            .collect();
    }
    let mut translator = Translator {
        caches,
        namespace: &object.namespace,
        owners: Owners {
            caches,
            classes: &classes,
            namespace: &object.namespace,
        },
        annotations: annotations(caches, &ingress),
        is_refused: false,
        problems: Vec::new(),
        backends: Backends::new(caches),
        certificates: Certificates::default(),
    };
    let mut part = Part {
        rank: rank(&ingress.metadata),
        ..Part::default()
    };
    let exceeded = ingress
        .spec
        .as_ref()
        .and_then(|spec| translator.translate(spec, &mut part).err());
    part.is_restricted = translator.annotations.restricts();
    let unserved = ingress
        .spec
        .as_ref()
        .filter(|_| exceeded.is_some())
        .map(|spec| translator.unserved(spec));
    (part.certificates, part.backend_tls) =
        (translator.certificates.into_used(), translator.backends.tls);
    if let Some(routes) = unserved {
        (part.routes, part.policy.canary) = (routes, translator.annotations.policy.canary.clone());
        budget::close(&mut part);
        translator.is_refused = true;
    }
    let exceeded = exceeded.map(|it| {
        Problem::new(
            it.reason,
            format!("{}; this Ingress is not served", it.message),
        )
    });
    let mut writes = plan_part(caches, &key, Some(&part));
    let unassigned = exposure::refusal(caches, &Key::Ingresses)
        .map(|why| Problem::new("AddressNotAssigned", why));
    let ignored = translator
        .annotations
        .findings
        .iter()
        .filter(|finding| finding.verdict == Verdict::Ignored);
    let ignored =
        ignored.filter_map(|finding| Some(Problem::new("AnnotationIgnored", finding.warning()?)));
    let problems = exceeded.into_iter().chain(
        translator
            .problems
            .into_iter()
            .chain(ignored)
            .take(WARNINGS_MAX),
    );
    writes.extend(
        problems
            .chain(unassigned)
            .map(|problem| Write::Warning(Box::new(reference(&*ingress)), problem)),
    );
    writes.extend(status(if translator.is_refused {
        Vec::new()
    } else {
        exposure::addresses(caches, &Key::Ingresses)
    }));
    writes
}

struct Translator<'a> {
    caches: &'a Caches,
    namespace: &'a str,
    owners: Owners<'a>,
    annotations: Annotations,
    /// Then the rules have no backends. Without them, another Ingress would get their requests.
    is_refused: bool,
    problems: Vec<Problem>,
    backends: Backends<'a>,
    certificates: Certificates,
}

impl Translator<'_> {
    /// Adds the routes to `part`, up to the first that exceeds the budget.
    fn translate(&mut self, spec: &IngressSpec, part: &mut Part) -> Result<(), Problem> {
        let rules = spec.rules.as_deref().unwrap_or_default();
        // The default backend and certificates without hosts are for the hosts of this Ingress.
        let mut hosts: BTreeSet<String> = rules
            .iter()
            .map(|rule| rule.host.clone().unwrap_or_default())
            .collect();
        hosts.extend(hosts.is_empty().then(String::new));
        hosts.retain(|host| {
            self.permit(host)
                .inspect(|owns| part.owned_hosts.extend(owns.then(|| host.clone())))
                .is_some()
        });
        let hosts = Vec::from_iter(hosts);
        self.backends.budget.spend(&part.owned_hosts)?;
        self.policy(&hosts, part);
        let mut by_wildcard = HashMap::<_, Vec<_>>::new();
        for (wildcard, host) in hosts
            .iter()
            .filter_map(|host| Some((hosts::wildcard(host)?, host)))
        {
            by_wildcard.entry(wildcard).or_default().push(host);
        }
        // First, so that no route is served without its certificate.
        for (index, tls) in spec.tls.iter().flatten().enumerate() {
            self.tls(tls, &hosts, &by_wildcard)
                .map_err(|problem| problem.at(format!("spec.tls[{index}]")))?;
        }
        for (index, rule) in rules.iter().enumerate() {
            let host = rule.host.clone().unwrap_or_default();
            if hosts.binary_search(&host).is_err() {
                continue;
            }
            let mut route = route(vec![host], Vec::new());
            let paths = rule.http.iter().flat_map(|http| &http.paths);
            let spent = self
                .backends
                .budget
                .spend(&route)
                .and_then(|()| self.rules(paths, &mut route.rules));
            spent.map_err(|problem| problem.at(format!("spec.rules[{index}]")))?;
            part.routes.push(route);
        }
        // `app-root` is for the whole host, also if no path of this Ingress matches `/`.
        if part.policy.app_root.is_some() && part.policy.canary.is_none() {
            let root = Rule {
                matches: vec![Match::of_ingress_unchecked("/", "Exact", false, false)],
                ..Rule::default()
            };
            // Rules without a host are shared with other namespaces.
            let route = route(
                hosts
                    .iter()
                    .filter(|host| !host.is_empty())
                    .cloned()
                    .collect(),
                vec![root],
            );
            self.backends.budget.spend(&route)?;
            part.routes
                .extend(Some(route).filter(|route| !route.hostnames.is_empty()));
        }
        if let Some(backend) = &spec.default_backend {
            let route = route(hosts, vec![self.forward(Vec::new(), backend)]);
            self.backends
                .budget
                .spend(&route)
                .map_err(|problem| problem.at("spec.defaultBackend"))?;
            part.routes.push(route);
        }
        self.passthrough(spec, part)
    }

    /// The routes of an Ingress that exceeds a limit: its paths, unchecked and without backends.
    fn unserved(&self, spec: &IngressSpec) -> Vec<Route> {
        let restricts = self.annotations.restricts();
        let of_path = |path: &HTTPIngressPath| {
            let text = path.path.as_deref().unwrap_or_default();
            let use_regex = self.annotations.is_regex(text, restricts);
            let one = Match::of_ingress_unchecked(text, &path.path_type, use_regex, restricts);
            Rule {
                matches: vec![one],
                ..Rule::default()
            }
        };
        let rules = spec.rules.as_deref().unwrap_or_default();
        let hostless = [Default::default()];
        let mut routes = Vec::new();
        let mut permitted = HashMap::new();
        for rule in if rules.is_empty() {
            &hostless[..]
        } else {
            rules
        } {
            let host = rule.host.clone().unwrap_or_default();
            let paths = rule.http.iter().flat_map(|http| &http.paths).map(of_path);
            let all = paths.chain(spec.default_backend.iter().map(|_| Rule::default()));
            let is_permitted = *permitted
                .entry(host.clone())
                .or_insert_with(|| self.owners.check(&host).is_ok());
            routes.extend(is_permitted.then(|| route(vec![host], all.collect())));
        }
        routes
    }

    /// Whether the namespace owns a host. Records a problem and returns `None` if it may not use
    /// it.
    fn permit(&mut self, host: &str) -> Option<bool> {
        self.owners
            .check(host)
            .map_err(|problem| self.problems.push(problem))
            .ok()
    }

    /// Fails only if the budget is exhausted.
    fn tls(
        &mut self,
        tls: &IngressTLS,
        all_hosts: &[String],
        by_wildcard: &HashMap<String, Vec<&String>>,
    ) -> Result<(), Problem> {
        let secret = tls.secret_name.as_ref().filter(|name| !name.is_empty());
        let load = |name: &String| {
            self.certificates.load(
                self.caches,
                &mut self.backends.budget,
                &ObjectKey::new(self.namespace, name),
            )
        };
        let number = match secret.map(load) {
            Some(Ok(number)) => number,
            Some(Err(problem)) if self.backends.budget.is_spent() => return Err(problem),
            unusable => {
                self.problems.extend(unusable.and_then(Result::err));
                self.certificates.load_default()
            }
        };
        let named: BTreeSet<&String> = tls
            .hosts
            .as_deref()
            .filter(|named| !named.is_empty())
            .unwrap_or(all_hosts)
            .iter()
            .collect();
        // Many namespaces may have a certificate for a wildcard. Each host gets its owner's.
        let covered = named
            .iter()
            .filter_map(|name| by_wildcard.get(*name))
            .flatten()
            .copied();
        let mut served: BTreeSet<&String> = covered.collect();
        served.extend(named.iter().filter(|host| self.owners.check(host).is_ok()));
        for host in served {
            self.certificates.serve(
                &mut self.backends.budget,
                number,
                (listener(true).socket, host.clone()),
            )?;
        }
        Ok(())
    }

    /// Sets the part's policy, or refuses the Ingress.
    fn policy(&mut self, hosts: &[String], part: &mut Part) {
        let refused = self
            .annotations
            .findings
            .iter()
            .filter(|finding| finding.verdict == Verdict::Refused);
        let mut refusals: Vec<String> = refused.filter_map(|finding| finding.warning()).collect();
        part.policy = self.annotations.policy.clone();
        let resolved = self.authentication(hosts, part).and_then(|()| {
            self.backends
                .budget
                .spend(&part.policy)
                .map_err(|it| it.message)
        });
        refusals.extend(
            resolved
                .err()
                .map(|why| format!("{why}; this Ingress is not served")),
        );
        self.is_refused = !refusals.is_empty();
        if self.is_refused {
            part.policy = Policy {
                canary: part.policy.canary.take(),
                ..Policy::default()
            };
        }
        self.problems.splice(
            ..0,
            refusals
                .into_iter()
                .map(|why| Problem::new("IngressRefused", why)),
        );
    }

    /// Resolves the Secret and the Service of the authentication.
    fn authentication(&mut self, hosts: &[String], part: &mut Part) -> Result<(), String> {
        if let Some((auth, secret)) = part
            .policy
            .basic_auth
            .as_mut()
            .zip(self.annotations.auth_secret.as_ref())
        {
            let key = secret_key(secret, self.namespace);
            self.read_users(&key, secret.is_map, auth)
                .map_err(|why| format!("auth-secret: Secret {key}: {why}"))?;
        }
        let Some(auth) = &part.policy.external_auth else {
            return Ok(());
        };
        auth.check_hosts(hosts)?;
        let Some(key) = auth
            .service()
            .map(|(name, namespace)| ObjectKey::new(namespace, name))
        else {
            return Ok(());
        };
        // A name outside the cluster may look like that of a Service.
        let is_internal = auth
            .host
            .as_deref()
            .is_some_and(|host| host.ends_with(".svc") || host.ends_with(".local"));
        if is_internal || self.caches.services.get(&key).is_some() {
            let namespace = Some(key.namespace.clone());
            let name = key.name.clone();
            let service = Reference {
                kind: "Service".to_owned(),
                namespace,
                name,
                ..Reference::default()
            };
            self.caches
                .permitted("Ingress", self.namespace, &service)
                .map_err(|_| {
                    format!(
                        "auth-url: Service {key} needs a ReferenceGrant in its namespace, from \
                         {{group: networking.k8s.io, kind: Ingress, namespace: {}}}",
                        self.namespace
                    )
                })?;
            let target = self.backends.resolve(
                RouteKind::Http,
                &key,
                (Some(auth.port.into()), None),
                auth.tls,
            );
            part.auth_target = Some(target.map_err(|problem| problem.at("auth-url").message)?);
        }
        Ok(())
    }

    fn read_users(
        &self,
        key: &ObjectKey,
        is_map: bool,
        auth: &mut BasicAuth,
    ) -> Result<(), String> {
        if key.namespace != self.namespace {
            return Err("must be in the namespace of the Ingress".to_owned());
        }
        let secret = self
            .caches
            .passwords
            .get()
            .and_then(|all| all.get(&key.namespace, &key.name));
        let secret = secret.ok_or("does not exist, or its type is not Opaque")?;
        for (name, value) in secret
            .data
            .iter()
            .flatten()
            .filter(|(name, _)| is_map || *name == "auth")
        {
            let text = String::from_utf8_lossy(&value.0);
            let added = if is_map {
                auth.add_users(&format!("{name}:{}", text.trim()))
            } else {
                auth.add_users(&text)
            };
            added.map_err(|why| format!("key {name}, {why}"))?;
        }
        if auth.users.is_empty() {
            Err("has no users in the key auth".to_owned())
        } else {
            Ok(())
        }
    }

    fn rules<'a>(
        &mut self,
        paths: impl Iterator<Item = &'a HTTPIngressPath>,
        rules: &mut Vec<Rule>,
    ) -> Result<(), Problem> {
        for path in paths {
            let text = path.path.as_deref().unwrap_or_default();
            // With `/../` in it, a path is no challenge.
            let is_exempt = text.starts_with(CHALLENGES)
                && normalize(text).is_some_and(|normal| normal == text);
            let annotations = is_exempt.then(|| std::mem::take(&mut self.annotations));
            let rule = self.rule(text, path).map(|rule| Rule { is_exempt, ..rule });
            annotations
                .into_iter()
                .for_each(|annotations| self.annotations = annotations);
            // A path that has failed may have been compiled too.
            self.backends
                .budget
                .spend_regexes(rule.as_ref().map_or(1, |rule| rule.matches[0].regexes()))?;
            self.backends.budget.spend(&rule)?;
            rules.extend(rule);
        }
        Ok(())
    }

    fn rule(&mut self, text: &str, path: &HTTPIngressPath) -> Option<Rule> {
        match Match::of_ingress(
            text,
            &path.path_type,
            &self.annotations,
            &mut self.backends.budget.steps,
        ) {
            Ok(matched) => Some(self.forward(vec![matched], &path.backend)),
            Err(why) => {
                self.problems.push(
                    Problem::new("UnsupportedValue", why)
                        .at(text.chars().take(100).collect::<String>()),
                );
                // Another rule must not serve these paths without the restrictions.
                let start: String = text
                    .chars()
                    .take_while(|c| c.is_ascii_alphanumeric() || "/-_".contains(*c))
                    .take(200)
                    .collect();
                let closed = Match::of_ingress(
                    &start,
                    "ImplementationSpecific",
                    &self.annotations,
                    &mut self.backends.budget.steps,
                )
                .ok();
                closed
                    .filter(|_| self.annotations.restricts())
                    .map(|closed| Rule {
                        matches: vec![closed],
                        ..Rule::default()
                    })
            }
        }
    }

    fn forward(&mut self, matches: Vec<Match>, backend: &IngressBackend) -> Rule {
        let mut rule = Rule {
            matches,
            ..Rule::default()
        };
        if self.is_refused {
            return rule;
        }
        let Annotations {
            cors,
            backend_protocol,
            ..
        } = &self.annotations;
        let service = backend
            .service
            .as_ref()
            .ok_or_else(|| Problem::new("InvalidKind", "a backend must be a Service"));
        let target = service.and_then(|service| {
            let port = service.port.clone().unwrap_or_default();
            let key = ObjectKey::new(self.namespace, &service.name);
            let kind = if backend_protocol.http2 {
                RouteKind::Grpc
            } else {
                RouteKind::Http
            };
            self.backends.resolve(
                kind,
                &key,
                (port.number.filter(|it| *it != 0), port.name.as_deref()),
                backend_protocol.tls,
            )
        });
        rule.backends.push(Backend {
            weight: 1,
            target: target.map_err(|it| self.problems.push(it)).ok(),
            ..Backend::default()
        });
        let host = backend
            .service
            .as_ref()
            .and_then(|it| self.annotations.upstream_host_of(self.namespace, &it.name));
        rule.filters.extend(
            cors.clone()
                .map(Filter::of_cors)
                .into_iter()
                .chain(host.map(Filter::of_host)),
        );
        rule
    }
}
