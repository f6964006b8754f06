//! Ingresses. They share two listeners and one address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressSpec, IngressTLS,
};
use kube::ResourceExt as _;
use serde_json::{Value, json};
use skep_httproute::{Backend, Listener, Match, Part, Route, Rule, Socket, ValueMatch};

use super::GATEWAY_CONTROLLER;
use super::budget::{Budget, Certificates};
use super::caches::{Caches, rank};
use super::condition::Problem;
use super::exposure::{self, Exposure};
use super::hosts::{self, Owners};
use super::key::Key;
use super::write::{Write, changed, held_part, plan_part};
use crate::objects::{ObjectKey, namespace};

const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
/// The annotation that came before `spec.ingressClassName`.
const CLASS: &str = "kubernetes.io/ingress.class";

/// The maximum number of warning Events per reconcile of an Ingress.
const WARNINGS_MAX: usize = 16;

fn listener(tls: bool) -> Listener {
    let socket = Socket { gateway: "ingresses".to_owned(), port: if tls { 443 } else { 80 } };
    Listener { socket, hostname: String::new(), tls }
}

/// The Ingress's class; empty if it has none.
pub(super) fn class(ingress: &Ingress) -> &str {
    let named = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    ingress.annotations().get(CLASS).or(named).map_or("", String::as_str)
}

/// The names of our classes. They include the empty one if the newest default class is ours.
fn own_classes(caches: &Caches) -> Vec<String> {
    let is_own = |class: &&Arc<IngressClass>| {
        class.spec.as_ref().is_some_and(|spec| spec.controller.as_deref() == Some(GATEWAY_CONTROLLER))
    };
    let all = caches.ingress_classes.all();
    let defaults = all.iter().filter(|class| class.annotations().get(DEFAULT_CLASS).is_some_and(|it| it == "true"));
    let newest = defaults.min_by_key(|class| (std::cmp::Reverse(class.creation_timestamp()), class.name_any()));
    all.iter()
        .filter(is_own)
        .map(|class| class.name_any())
        .chain(newest.filter(is_own).map(|_| String::new()))
        .collect()
}

/// The index keys: the class, once more if it has TLS, the hosts, and the Secrets and Services.
pub(super) fn uses(ingress: &Ingress) -> Vec<String> {
    let (class, namespace) = (class(ingress), namespace(ingress));
    let mut keys = vec![format!("IngressClass/{class}")];
    keys.extend(hosts::index_keys(ingress));
    let Some(spec) = &ingress.spec else { return keys };
    for secret in spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_ref()) {
        keys.extend([format!("TLS/{class}"), format!("Secret/{namespace}/{secret}")]);
    }
    let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let services = paths.map(|path| &path.backend).chain(&spec.default_backend).flat_map(|backend| &backend.service);
    keys.extend(services.map(|service| format!("Service/{namespace}/{}", service.name)));
    keys
}

/// Opens port 80 while there is an Ingress, and port 443 while one has TLS.
pub(super) fn plan_listeners(caches: &Caches) -> Vec<Write> {
    let classes = own_classes(caches);
    let is_used = |kind| classes.iter().any(|class| caches.ingresses_using.len(&format!("{kind}/{class}")) > 0);
    let wanted = [("IngressClass", false), ("TLS", true)].into_iter().filter(|(kind, _)| is_used(*kind));
    let part = Part { listeners: wanted.map(|(_, tls)| listener(tls)).collect(), ..Part::default() };
    let exposure =
        Exposure { sockets: part.listeners.iter().map(|it| it.socket.clone()).collect(), ..Default::default() };
    let mut writes = plan_part(caches, &Key::Ingresses, Some(&part).filter(|part| !part.listeners.is_empty()));
    writes.extend(exposure::plan(caches, &Key::Ingresses, &exposure));
    writes
}

pub(super) fn plan(caches: &Caches, object: &ObjectKey) -> Vec<Write> {
    let key = Key::Ingress(object.clone());
    let Some(ingress) = caches.ingresses.get(object) else { return plan_part(caches, &key, None) };
    let status = |addresses: Vec<String>| {
        let entry =
            |it: &String| if it.parse::<IpAddr>().is_ok() { json!({"ip": it}) } else { json!({"hostname": it}) };
        let wanted = json!({"ingress": addresses.iter().map(entry).collect::<Value>()});
        let status = changed(&json!(ingress.status)["loadBalancer"], wanted)?;
        Some(Write::IngressStatus(Arc::clone(&ingress), json!({"loadBalancer": status})))
    };
    let classes = own_classes(caches);
    if !classes.iter().any(|own| own == class(&ingress)) {
        // Only the part records that this controller set the address, so it is removed last.
        let cleared = held_part(caches, &key).and_then(|_| status(Vec::new()));
        return cleared.into_iter().chain(plan_part(caches, &key, None)).collect();
    }
    let (budget, certificates) = Default::default();
    let owners = Owners { caches, classes: &classes, namespace: &object.namespace };
    let mut translator =
        Translator { caches, namespace: &object.namespace, owners, problems: Vec::new(), budget, certificates };
    let mut part = Part { rank: rank(&ingress.metadata), ..Part::default() };
    let exceeded = ingress.spec.as_ref().and_then(|spec| translator.translate(spec, &mut part).err());
    part.certificates = translator.certificates.into_used();
    let mut writes = plan_part(caches, &key, Some(&part));
    let unassigned = exposure::refusal(caches, &Key::Ingresses).map(|why| Problem::new("AddressNotAssigned", why));
    let problems = exceeded.into_iter().chain(translator.problems.into_iter().take(WARNINGS_MAX)).chain(unassigned);
    writes.extend(problems.map(|problem| Write::Warning(Arc::clone(&ingress), problem)));
    writes.extend(status(exposure::addresses(caches, &Key::Ingresses)));
    writes
}

struct Translator<'a> {
    caches: &'a Caches,
    namespace: &'a str,
    owners: Owners<'a>,
    problems: Vec<Problem>,
    budget: Budget,
    certificates: Certificates,
}

impl Translator<'_> {
    /// Adds the routes to `part`, up to the first that exceeds the budget.
    fn translate(&mut self, spec: &IngressSpec, part: &mut Part) -> Result<(), Problem> {
        let rules = spec.rules.as_deref().unwrap_or_default();
        // The default backend and certificates without hosts are for the hosts of this Ingress.
        let mut hosts: BTreeSet<String> = rules.iter().map(|rule| rule.host.clone().unwrap_or_default()).collect();
        hosts.extend(hosts.is_empty().then(String::new));
        hosts.retain(|host| {
            self.permit(host).inspect(|owns| part.owned_hosts.extend(owns.then(|| host.clone()))).is_some()
        });
        let hosts = Vec::from_iter(hosts);
        // First, so that no route is served without its certificate.
        for (index, tls) in spec.tls.iter().flatten().enumerate() {
            self.tls(tls, &hosts).map_err(|problem| problem.at(format!("spec.tls[{index}]")))?;
        }
        let route = |hostnames, rules| Route {
            listeners: [false, true].map(listener).into(),
            hostnames,
            single_label: true,
            rules,
        };
        for (index, rule) in rules.iter().enumerate() {
            let host = rule.host.clone().unwrap_or_default();
            if hosts.binary_search(&host).is_err() {
                continue;
            }
            let paths = rule.http.iter().flat_map(|http| &http.paths).filter_map(|path| self.rule(path)).collect();
            let route = route(vec![host], paths);
            self.budget.spend(&route).map_err(|problem| problem.at(format!("spec.rules[{index}]")))?;
            part.routes.push(route);
        }
        if let Some(backend) = &spec.default_backend {
            let route = route(hosts, vec![Rule { backends: self.backend(backend), ..Rule::default() }]);
            self.budget.spend(&route).map_err(|problem| problem.at("spec.defaultBackend"))?;
            part.routes.push(route);
        }
        Ok(())
    }

    /// Whether the namespace owns a host. Records a problem and returns `None` if it may not use
    /// it.
    fn permit(&mut self, host: &str) -> Option<bool> {
        self.owners.check(host).map_err(|problem| self.problems.push(problem)).ok()
    }

    /// Fails only if the budget is exhausted.
    fn tls(&mut self, tls: &IngressTLS, all_hosts: &[String]) -> Result<(), Problem> {
        let message = "spec.tls: secretName is required, as there is no default certificate";
        let secret = tls.secret_name.as_ref().ok_or_else(|| Problem::new("InvalidCertificateRef", message));
        let secret = secret.map(|name| ObjectKey::new(self.namespace, name));
        match secret.and_then(|secret| self.certificates.load(self.caches, &mut self.budget, &secret)) {
            Ok(number) => {
                let named: BTreeSet<&String> =
                    tls.hosts.as_deref().filter(|named| !named.is_empty()).unwrap_or(all_hosts).iter().collect();
                // Many namespaces may have a certificate for a wildcard. Each host gets its
                // owner's.
                let covered =
                    all_hosts.iter().filter(|host| hosts::wildcard(host).is_some_and(|it| named.contains(&it)));
                let mut served: BTreeSet<&String> = covered.collect();
                served.extend(named.iter().filter(|host| self.owners.check(host).is_ok()));
                for host in served {
                    self.certificates.serve(&mut self.budget, number, (listener(true).socket, host.clone()))?;
                }
            }
            Err(problem) if self.budget.is_spent() => return Err(problem),
            Err(problem) => self.problems.push(problem),
        }
        Ok(())
    }

    fn rule(&mut self, path: &HTTPIngressPath) -> Option<Rule> {
        let kind = if path.path_type == "Exact" { "Exact" } else { "PathPrefix" };
        let value = path.path.clone().filter(|value| !value.is_empty()).unwrap_or_else(|| "/".to_owned());
        let matched = Some(ValueMatch { r#type: kind.to_owned(), value, name: String::new() });
        let matches = vec![Match { path: matched, ..Match::default() }];
        let rule = Rule { matches, backends: self.backend(&path.backend), ..Rule::default() };
        rule.check().map_err(|why| self.problems.push(Problem::new("UnsupportedValue", why))).ok().map(|()| rule)
    }

    fn backend(&mut self, backend: &IngressBackend) -> Vec<Backend> {
        let service =
            backend.service.as_ref().ok_or_else(|| Problem::new("InvalidKind", "a backend must be a Service"));
        let target = service.and_then(|service| {
            let port = service.port.clone().unwrap_or_default();
            let number = port.number.filter(|number| *number != 0);
            self.caches.target(&ObjectKey::new(self.namespace, &service.name), number, port.name.as_deref())
        });
        vec![Backend {
            weight: 1,
            target: target.map_err(|problem| self.problems.push(problem)).ok(),
            filters: Vec::new(),
        }]
    }
}
