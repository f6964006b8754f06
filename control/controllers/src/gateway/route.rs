//! Routes of all kinds: their rules for the proxies, and their statuses.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_httproute::{Backend, Filter, Listener, Match, Mirror, Part, Rule, intersects};
use skep_ingress_annotations::Limits;

use super::GATEWAY_CONTROLLER;
use super::api::{Reference, Route, RouteFilter, RouteMatch, RouteRule};
use super::backend::Backends;
use super::budget;
use super::caches::{Caches, rank};
use super::condition::{Conditions, Problem, holds, is_own, items, with_entries};
use super::key::Key;
use super::listeners::Parent;
use super::routes::RouteKind;
use super::write::{Write, plan_part};
use crate::objects::ObjectKey;

/// This condition is present only while it is true.
const PARTIALLY_INVALID: &str = "PartiallyInvalid";
/// The limit of the CRDs.
const PARENTS_MAX: usize = 32;
/// The filters of one rule of a route, or of one of its backends, as JSON. With more, the route's
/// paths get 500.
#[doc(alias = "limit")]
const FILTERS_BYTES_MAX: usize = 64 << 10;

struct Translator<'a> {
    kind: RouteKind,
    namespace: &'a str,
    backends: Backends<'a>,
    /// The references of the current rule that do not resolve. Their requests get errors.
    unresolved: Vec<Problem>,
}

/// Whether the status reports valid rules that some parent has accepted.
pub(super) fn is_accepted(route: &Route) -> bool {
    items(&route.status["parents"]).any(|parent| is_own(parent) && holds(parent, "Accepted"))
}

/// A search for the routes of the other kind for HTTP that name one of a route's parents and
/// hostnames.
pub(super) struct CompetingRoutes {
    pub(super) kind: RouteKind,
    /// The index keys of the parents.
    parents: BTreeSet<String>,
    hostnames: Vec<String>,
}

impl CompetingRoutes {
    pub(super) fn of(kind: RouteKind, route: &Route) -> Option<Self> {
        let kind = match kind {
            _ if route.spec.hostnames.is_empty() => return None,
            RouteKind::Http => RouteKind::Grpc,
            RouteKind::Grpc => RouteKind::Http,
            _ => return None,
        };
        let parents = route
            .spec
            .parent_refs
            .iter()
            .map(|it| format!("{}/{}", it.kind, it.key(route.namespace())));
        Some(Self {
            kind,
            parents: parents.collect(),
            hostnames: route.spec.hostnames.clone(),
        })
    }

    /// The number of routes that the search reads.
    pub(super) fn candidates(&self, caches: &Caches) -> usize {
        self.parents
            .iter()
            .map(|used| caches.routes.of(self.kind).count_using(used))
            .sum()
    }

    pub(super) fn find(
        &self,
        caches: &Caches,
        is_wanted: impl Fn(&Route) -> bool,
    ) -> Vec<Arc<Route>> {
        let mut seen = HashSet::new();
        let all = self
            .parents
            .iter()
            .flat_map(|used| caches.routes.of(self.kind).using(used));
        all.filter(|other| seen.insert(other.key()) && is_wanted(other))
            .filter(|other| {
                other
                    .spec
                    .hostnames
                    .iter()
                    .any(|a| self.hostnames.iter().any(|b| intersects(a, b)))
            })
            .collect()
    }
}

/// The listeners of a reference, unless it has an error. `None` if the parent is not ours.
fn attach(
    caches: &Caches,
    kind: RouteKind,
    route: &Route,
    reference: &Reference,
) -> Option<Result<Vec<Listener>, Problem>> {
    let parent = Parent::of(caches, reference, route.namespace())?;
    let taken = parent.attach(caches, (kind, route), reference);
    Some(taken.map(|listeners| {
        listeners
            .into_iter()
            .map(|listener| parent.for_proxy(listener))
            .collect()
    }))
}

/// The listeners on which an older route of the other kind has one of the hostnames.
fn taken_listeners(caches: &Caches, kind: RouteKind, route: &Route) -> HashSet<Listener> {
    let is_attached = |_: &CompetingRoutes| {
        route
            .spec
            .parent_refs
            .iter()
            .any(|it| matches!(attach(caches, kind, route, it), Some(Ok(_))))
    };
    let Some(competing) = CompetingRoutes::of(kind, route).filter(is_attached) else {
        return HashSet::new();
    };
    let older = competing.find(caches, |it| {
        is_accepted(it) && rank(&it.metadata) < rank(&route.metadata)
    });
    let listeners = |rival: &Arc<Route>| {
        Vec::from_iter(
            rival
                .spec
                .parent_refs
                .iter()
                .filter_map(|it| attach(caches, competing.kind, rival, it)?.ok())
                .flatten(),
        )
    };
    older.iter().flat_map(listeners).collect()
}

pub(super) fn plan(
    caches: &Caches,
    kind: RouteKind,
    object: &ObjectKey,
    now: Timestamp,
) -> Vec<Write> {
    let key = Key::Route(kind, object.clone());
    let Some(route) = caches.routes.of(kind).get(object) else {
        return plan_part(caches, &key, None);
    };
    let taken = taken_listeners(caches, kind, &route);
    let mut listeners = Vec::new();
    let mut parents = Vec::new();
    for reference in &route.spec.parent_refs {
        let Some(attached) = attach(caches, kind, &route, reference) else {
            continue;
        };
        let refusal = attached.and_then(|mut own| {
            own.retain(|listener| !taken.contains(listener));
            let message = "an older HTTPRoute or GRPCRoute of the other kind has one of the \
                           hostnames on this listener";
            let checked = if own.is_empty() {
                Err(Problem::new("HostnameConflict", message))
            } else {
                Ok(())
            };
            own.retain(|listener| !listeners.contains(listener));
            listeners.extend(own);
            checked
        });
        parents.push((parent_ref(reference), refusal.err()));
    }
    let hostnames = if route.spec.hostnames.is_empty() {
        vec![String::new()]
    } else {
        route.spec.hostnames.clone()
    };
    let mut translated = skep_httproute::Route {
        listeners,
        hostnames,
        single_label: false,
        rules: Vec::new(),
    };
    let mut translator = Translator {
        kind,
        namespace: &object.namespace,
        backends: Backends::new(caches),
        unresolved: Vec::new(),
    };
    let _exceeded = translator.backends.budget.spend(&translated);
    let problems = translator.rules(&route.spec.rules, &mut translated.rules);
    let exceeded = problems.as_ref().err().cloned();
    let [unresolved, dropped] = problems.unwrap_or_else(|_| {
        translated.rules = route
            .spec
            .rules
            .iter()
            .map(|rule| translator.matches(rule))
            .collect();
        [None, None]
    });
    let limits = Limits::parse(
        route
            .metadata
            .annotations
            .as_ref()
            .unwrap_or(&Default::default()),
    );
    let invalid = limits
        .as_ref()
        .err()
        .map(|why| Problem::new("UnsupportedValue", why));
    let unserved = invalid
        .as_ref()
        .or(dropped.as_ref().filter(|_| translated.rules.is_empty()));
    let part = (unserved.is_none() && !translated.listeners.is_empty() && !kind.is_forwarded())
        .then(|| {
            let routes = vec![translated];
            let backend_tls = translator.backends.tls;
            let mut part = Part {
                rank: rank(&route.metadata),
                routes,
                backend_tls,
                ..Part::default()
            };
            part.policy.limits = limits.unwrap_or_default();
            if exceeded.is_some() {
                budget::close(&mut part);
            }
            part
        });
    let unserved = unserved.or(exceeded.as_ref());
    let own = parents.into_iter().map(|(reference, refusal)| {
        parent_status(
            &route,
            reference,
            [
                refusal.as_ref().or(unserved),
                unresolved.as_ref(),
                dropped.as_ref(),
            ],
            now,
        )
    });
    let status = with_entries(&route.status, "parents", own.collect(), PARENTS_MAX);
    let mut writes = plan_part(caches, &key, part.as_ref());
    let warning = caches
        .routes
        .of(kind)
        .regarding(object)
        .zip(exceeded)
        .filter(|_| part.is_some());
    writes.extend(warning.map(|(route, problem)| Write::Warning(Box::new(route), problem)));
    writes.extend(status.map(|status| Write::RouteStatus(kind, route, status)));
    writes
}

fn parent_status(
    route: &Route,
    reference: Value,
    [refusal, unresolved, dropped]: [Option<&Problem>; 3],
    now: Timestamp,
) -> Value {
    let previous =
        items(&route.status["parents"]).find(|it| is_own(it) && it["parentRef"] == reference);
    let conditions = Conditions {
        previous: previous.unwrap_or(&Value::Null),
        generation: route.metadata.generation,
        now,
    };
    let partly = dropped.filter(|_| refusal.is_none()).map(|problem| {
        conditions.with(
            PARTIALLY_INVALID,
            true,
            problem.reason,
            &format!("Dropped Rule: {}", problem.message),
        )
    });
    let mut all = conditions.list(vec![
        conditions.unless("Accepted", refusal),
        conditions.unless("ResolvedRefs", unresolved),
    ]);
    all.retain(|one| one["type"] != PARTIALLY_INVALID);
    all.extend(partly);
    json!({"parentRef": reference, "controllerName": GATEWAY_CONTROLLER, "conditions": all})
}

/// The reference as written in the route.
fn parent_ref(parent: &Reference) -> Value {
    let mut reference = json!({
        "group": parent.group,
        "kind": parent.kind,
        "namespace": parent.namespace,
        "name": parent.name,
        "sectionName": parent.section_name,
        "port": parent.port,
    });
    if let Some(fields) = reference.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    reference
}

impl Translator<'_> {
    /// Returns the first reference that does not resolve, and why the first rule was dropped.
    /// Fails if the route exceeds a limit.
    fn rules(
        &mut self,
        rules: &[RouteRule],
        translated: &mut Vec<Rule>,
    ) -> Result<[Option<Problem>; 2], Problem> {
        let [mut unresolved, mut dropped] = [None, None];
        for (index, rule) in rules.iter().enumerate() {
            let field = format!("spec.rules[{index}]");
            let below = |problem: Problem| {
                Problem::new(problem.reason, format!("{field}.{}", problem.message))
            };
            let regexes = rule
                .matches
                .iter()
                .map(|it| translate_match(it).regexes())
                .sum();
            self.backends
                .budget
                .spend_regexes(regexes)
                .map_err(|it| it.at(&field))?;
            let rule = self
                .rule(rule)
                .map_err(|why| below(Problem::new("UnsupportedValue", why)));
            self.backends
                .budget
                .spend(&rule.as_ref().ok())
                .map_err(|it| it.at(&field))?;
            rule.iter()
                .try_for_each(check_filters)
                .map_err(|it| it.at(&field))?;
            unresolved = unresolved.or(self.unresolved.drain(..).next().map(below));
            match rule {
                Ok(rule) => translated.push(rule),
                Err(problem) => dropped = dropped.or(Some(problem)),
            }
        }
        Ok([unresolved, dropped])
    }

    /// The rule without backends and filters.
    fn matches(&self, rule: &RouteRule) -> Rule {
        let mut translated = Rule {
            matches: rule.matches.iter().map(translate_match).collect(),
            ..Rule::default()
        };
        // A connection has nothing to match.
        if translated.matches.is_empty() && matches!(self.kind, RouteKind::Http | RouteKind::Grpc) {
            translated.matches.push(Match::default());
        }
        translated
    }

    fn rule(&mut self, rule: &RouteRule) -> Result<Rule, String> {
        let mut translated = self.matches(rule);
        if rule
            .all_filters()
            .any(|it| it.filter.r#type == "ExtensionRef")
        {
            // The filter may protect the backends, so it is not skipped.
            self.unresolved.push(Problem::new(
                "InvalidKind",
                "filters: extensionRef is not supported",
            ));
            return translated
                .check(&mut self.backends.budget.steps)
                .map(|()| translated);
        }
        for (index, backend) in rule.backend_refs.iter().enumerate() {
            let target = self.target(backend, &format!("backendRefs[{index}]"));
            let (filters, mirrors) =
                self.filters(&backend.filters, &format!("backendRefs[{index}].filters"))?;
            translated.backends.push(Backend {
                weight: backend.weight,
                target,
                filters,
                mirrors,
            });
        }
        (translated.filters, translated.mirrors) = self.filters(&rule.filters, "filters")?;
        for text in [&rule.timeouts.request, &rule.timeouts.backend_request]
            .into_iter()
            .flatten()
        {
            let limit = text
                .parse::<SignedDuration>()
                .ok()
                .and_then(|limit| Duration::try_from(limit).ok());
            let limit = limit.ok_or_else(|| {
                format!("timeouts: invalid duration {text:?}, expected e.g. 1m30s")
            })?;
            translated.timeout = translated
                .timeout
                .into_iter()
                .chain((!limit.is_zero()).then_some(limit))
                .min();
        }
        translated.check(&mut self.backends.budget.steps)?;
        // They were kept so that errors have the right index.
        let lists = translated
            .backends
            .iter_mut()
            .map(|backend| &mut backend.filters)
            .chain([&mut translated.filters]);
        lists.for_each(|filters| filters.retain(|filter| filter.r#type != Filter::MIRROR));
        Ok(translated)
    }

    fn filters(
        &mut self,
        filters: &[RouteFilter],
        field: &str,
    ) -> Result<(Vec<Filter>, Vec<Mirror>), String> {
        let mut mirrors = Vec::new();
        for (index, one) in filters
            .iter()
            .enumerate()
            .filter(|(_, it)| it.filter.r#type == Filter::MIRROR)
        {
            let field = format!("{field}[{index}].requestMirror");
            let mirror = one
                .request_mirror
                .as_ref()
                .ok_or_else(|| format!("{field}: must be set"))?;
            let fraction = mirror
                .fraction
                .as_ref()
                .map(|it| (it.numerator, it.denominator.unwrap_or(100)));
            let fraction = fraction.unwrap_or((mirror.percent.unwrap_or(100), 100));
            let target = self.target(&mirror.backend_ref, &format!("{field}.backendRef"));
            mirrors.extend(target.map(|target| Mirror { target, fraction }));
        }
        Ok((
            filters.iter().map(|it| it.filter.clone()).collect(),
            mirrors,
        ))
    }

    fn target(&mut self, backend: &Reference, field: &str) -> Option<skep_httproute::Target> {
        self.backends
            .of_route(self.kind, self.namespace, backend)
            .map_err(|it| self.unresolved.push(it.at(field)))
            .ok()
    }
}

/// Each request pays for the size of its filters.
fn check_filters(rule: &Rule) -> Result<(), Problem> {
    let mut lists = rule
        .backends
        .iter()
        .map(|backend| &backend.filters)
        .chain([&rule.filters]);
    if lists.any(|filters| json!(filters).to_string().len() > FILTERS_BYTES_MAX) {
        return Err(Problem::new(
            "LimitExceeded",
            format!("filters must have at most {FILTERS_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

fn translate_match(wanted: &RouteMatch) -> Match {
    let RouteMatch {
        path,
        headers,
        query_params,
        method,
    } = wanted.clone();
    if method.is_object() {
        let [kind, service, name] = ["type", "service", "method"]
            .map(|key| method[key].as_str().filter(|it| !it.is_empty()));
        return Match {
            headers,
            ..Match::of_grpc(kind.unwrap_or_default(), service, name)
        };
    }
    Match {
        path,
        headers,
        query_params,
        method: method.as_str().map(str::to_owned),
    }
}
