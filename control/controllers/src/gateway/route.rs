//! HTTPRoutes: their rules for the proxies, and their statuses.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_httproute::{Backend, Filter, Match, Part, Route, Rule, Target};

use super::api::{GROUP, HTTPRoute, Reference, RouteRule};
use super::budget::Budget;
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, items};
use super::key::Key;
use super::write::{Write, changed, plan_part};
use super::{GATEWAY_CONTROLLER, listeners};
use crate::objects::{ObjectKey, namespace};

/// This condition is present only while it is true.
const PARTIALLY_INVALID: &str = "PartiallyInvalid";

/// The references to Gateways.
pub(super) fn parents(route: &HTTPRoute) -> impl Iterator<Item = &Reference> {
    route.spec.parent_refs.iter().filter(|parent| parent.is(GROUP, "Gateway"))
}

fn is_own(parent_status: &Value) -> bool {
    parent_status["controllerName"] == GATEWAY_CONTROLLER
}

/// Whether the status reports valid rules that some Gateway has accepted.
pub(super) fn is_accepted(route: &HTTPRoute) -> bool {
    let own = items(&route.status["parents"]).filter(|parent| is_own(parent));
    own.flat_map(|parent| items(&parent["conditions"])).any(|one| one["type"] == "Accepted" && one["status"] == "True")
}

pub(super) fn plan(caches: &Caches, object: &ObjectKey, now: Timestamp) -> Vec<Write> {
    let key = Key::Route(object.clone());
    let Some(route) = caches.routes.get(object) else { return plan_part(caches, &key, None) };
    let (mut unresolved, mut budget) = (Vec::new(), Budget::default());
    let rules = route.spec.rules.iter().enumerate().map(|(index, rule)| {
        let at = |problem: Problem| Problem::new(problem.reason, format!("spec.rules[{index}].{}", problem.message));
        let rule = translate(caches, &object.namespace, rule, &mut |problem| unresolved.push(at(problem)));
        let rule = rule.map_err(|why| at(Problem::new("UnsupportedValue", why)))?;
        budget.spend(&rule).map(|()| rule).map_err(|problem| problem.at(format!("spec.rules[{index}]")))
    });
    let mut dropped = Vec::new();
    let rules: Vec<Rule> = rules.filter_map(|rule| rule.map_err(|problem| dropped.push(problem)).ok()).collect();
    let unserved = dropped.first().filter(|_| rules.is_empty());
    let (mut attached, mut own) = (Vec::new(), Vec::new());
    for parent in parents(&route) {
        let Some(gateway) = caches.own_gateway(&parent.key(namespace(route.as_ref()))) else { continue };
        let taken = listeners::attach(caches, &gateway, &route, parent);
        for listener in taken.iter().flatten().map(|listener| listeners::for_proxy(&gateway, listener)) {
            if !attached.contains(&listener) {
                attached.push(listener);
            }
        }
        let reference = parent_ref(parent);
        let held = items(&route.status["parents"]).find(|held| is_own(held) && held["parentRef"] == reference);
        let conditions = Conditions { held: held.unwrap_or(&Value::Null), generation: route.metadata.generation, now };
        let refusal = taken.as_ref().err().or(unserved);
        let partly = dropped.first().filter(|_| refusal.is_none()).map(|problem| {
            conditions.with(PARTIALLY_INVALID, true, problem.reason, &format!("Dropped Rule: {}", problem.message))
        });
        let mut conditions = conditions
            .list(vec![conditions.unless("Accepted", refusal), conditions.unless("ResolvedRefs", unresolved.first())]);
        conditions.retain(|one| one["type"] != PARTIALLY_INVALID);
        conditions.extend(partly);
        own.push(json!({"parentRef": reference, "controllerName": GATEWAY_CONTROLLER, "conditions": conditions}));
    }
    let part = (unserved.is_none() && !attached.is_empty()).then(|| {
        let hostnames =
            if route.spec.hostnames.is_empty() { vec![String::new()] } else { route.spec.hostnames.clone() };
        let routes = vec![Route { listeners: attached, hostnames, single_label: false, rules }];
        Part { rank: rank(&route.metadata), routes, ..Part::default() }
    });
    let mut writes = plan_part(caches, &key, part.as_ref());
    // Other controllers also have entries, and may order them differently.
    let (held, others): (Vec<Value>, Vec<Value>) = items(&route.status["parents"]).cloned().partition(is_own);
    if held != own {
        let status = changed(&route.status, json!({"parents": ([others, own].concat())}));
        writes.extend(status.map(|status| Write::RouteStatus(route.clone(), status)));
    }
    writes
}

/// The reference as written in the route.
fn parent_ref(parent: &Reference) -> Value {
    let mut reference = json!({"group": parent.group, "kind": parent.kind, "namespace": parent.namespace,
        "name": parent.name, "sectionName": parent.section_name, "port": parent.port});
    if let Some(fields) = reference.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    reference
}

/// References that do not resolve go to `unresolved`, and their requests get errors.
fn translate(
    caches: &Caches,
    namespace: &str,
    rule: &RouteRule,
    unresolved: &mut dyn FnMut(Problem),
) -> Result<Rule, String> {
    let matches = if rule.matches.is_empty() { vec![Match::default()] } else { rule.matches.clone() };
    let mut translated = Rule { matches, ..Rule::default() };
    let mut filters = rule.filters.iter().chain(rule.backend_refs.iter().flat_map(|backend| &backend.filters));
    if filters.any(|filter: &Filter| filter.r#type == "ExtensionRef") {
        // The filter may protect the backends, so it is not skipped.
        unresolved(Problem::new("InvalidKind", "filters: extensionRef is not supported"));
        return translated.check().map(|()| translated);
    }
    for (index, backend) in rule.backend_refs.iter().enumerate() {
        let target =
            target(caches, namespace, backend).map_err(|it| unresolved(it.at(format!("backendRefs[{index}]"))));
        translated.backends.push(Backend {
            weight: backend.weight,
            target: target.ok(),
            filters: backend.filters.clone(),
        });
    }
    translated.filters.clone_from(&rule.filters);
    for text in [&rule.timeouts.request, &rule.timeouts.backend_request].into_iter().flatten() {
        let limit = text.parse::<SignedDuration>().ok().and_then(|limit| Duration::try_from(limit).ok());
        let limit = limit.ok_or_else(|| format!("timeouts: invalid duration {text:?}, expected e.g. 1m30s"))?;
        translated.timeout = translated.timeout.into_iter().chain((!limit.is_zero()).then_some(limit)).min();
    }
    translated.check().map(|()| translated)
}

fn target(caches: &Caches, namespace: &str, backend: &Reference) -> Result<Target, Problem> {
    if !backend.is("", "Service") {
        return Err(Problem::new("InvalidKind", format!("the kind is {}, but must be Service", backend.kind)));
    }
    let service = caches.permitted("HTTPRoute", namespace, backend)?;
    let port = backend.port.ok_or_else(|| Problem::new("BackendNotFound", "port is required"))?;
    caches.target(&service, Some(port.into()), None)
}
