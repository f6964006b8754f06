//! Decides which parts fit into the routing table.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::ObjectReference;
use skep_httproute::{Match, Part, Route};
use skep_netmodel::{ObjectName, Quota};

/// The entries that the Ingresses, routes and Gateways of one namespace have in the ingress
/// proxy: matches times hostnames times listeners. A match with more than a path counts as 32,
/// and a regular expression or a Gateway's listener as 1,024. Beyond the limit, the largest objects
/// are not served and get an Event.
#[doc(alias = "limit")]
const NAMESPACE_ROUTE_ENTRIES_MAX: u64 = 1 << 19;
/// The entries of all namespaces in the ingress proxy. Beyond the limit, the largest objects are
/// not served and get an Event.
#[doc(alias = "limit")]
const PROXY_ROUTE_ENTRIES_MAX: u64 = 1 << 22;
/// A compiled regular expression takes as much memory as this many entries.
const HEAVY_ENTRIES: usize = 1_024;

/// Matches that differ only in such conditions are tried one after the other.
const CONDITIONAL_ENTRIES: usize = 32;

/// The kinds of the Gateway API that have parts.
const KINDS: [&str; 5] = ["Gateway", "ListenerSet", "HTTPRoute", "GRPCRoute", "TLSRoute"];

/// All parts, including those that are not in the table.
pub(crate) struct Routes {
    /// Keyed by Secret name.
    parts: HashMap<String, Part>,
    quota: Quota,
}

/// Why an object is not served.
#[derive(Debug)]
pub(crate) struct Skipped {
    pub(crate) object: ObjectReference,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Routes {
    pub(crate) fn new() -> Self {
        Self { parts: HashMap::new(), quota: Quota::new(NAMESPACE_ROUTE_ENTRIES_MAX, PROXY_ROUTE_ENTRIES_MAX) }
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.parts.keys().cloned().collect()
    }

    /// Sets or removes the part of a Secret. Returns those that may have changed, or gained or lost
    /// room by that.
    pub(crate) fn set(&mut self, name: &str, part: Option<Part>) -> Vec<String> {
        if self.parts.get(name) == part.as_ref() {
            return Vec::new();
        }
        let former = self.parts.remove(name);
        let Some(key) = part.as_ref().or(former.as_ref()).map(|part| key(name, part)) else { return Vec::new() };
        let others = self.quota.set(&key, part.as_ref().map_or(0, entries));
        self.parts.extend(part.map(|part| (name.to_owned(), part)));
        others.iter().map(|other| other.name.as_str()).chain([name]).map(str::to_owned).collect()
    }

    /// The part of a Secret, if it has room. Otherwise a restricted one is closed.
    pub(crate) fn served(&self, name: &str) -> Option<Part> {
        let part = self.parts.get(name)?;
        if self.quota.refusal(&key(name, part)).is_none() {
            return Some(part.clone());
        }
        let mut closed = part.is_restricted.then(|| part.clone())?;
        closed.close();
        Some(closed)
    }

    /// Why the part of a Secret has no room.
    pub(crate) fn refusal(&self, name: &str) -> Option<Skipped> {
        let refusal = self.quota.refusal(&key(name, self.parts.get(name)?))?;
        self.skipped(name, "LimitExceeded", &format!("spec: for its rules, hostnames and listeners, {refusal}"))
    }

    /// The kind, the namespace and the name of the object of a Secret, whose name begins with the
    /// kind.
    pub(crate) fn labels(&self, secret: &str) -> Option<[&str; 3]> {
        let (namespace, name) = self.parts.get(secret)?.rank.1.split_once('/')?;
        let kind =
            KINDS.into_iter().find(|kind| secret.split('-').next().is_some_and(|it| it.eq_ignore_ascii_case(kind)));
        Some([kind.unwrap_or("Ingress"), namespace, name])
    }

    /// A node cannot read the object, so the UID is missing.
    pub(crate) fn skipped(&self, secret: &str, reason: &'static str, why: &str) -> Option<Skipped> {
        let [kind, namespace, name] = self.labels(secret)?;
        let api_version = if kind == "Ingress" { "networking.k8s.io/v1" } else { "gateway.networking.k8s.io/v1" };
        let [api_version, own_kind, own_namespace, own_name] =
            [api_version, kind, namespace, name].map(|it| Some(it.to_owned()));
        let object = ObjectReference {
            api_version,
            kind: own_kind,
            namespace: own_namespace,
            name: own_name,
            ..Default::default()
        };
        Some(Skipped { object, reason, message: format!("{why}; {kind} {namespace}/{name} is not served") })
    }
}

fn key(name: &str, part: &Part) -> ObjectName {
    ObjectName::new(part.namespace(), name)
}

fn entries(part: &Part) -> u64 {
    let of_route = |route: &Route| {
        let weight = |it: &Match| match it.method.is_none() && it.headers.is_empty() && it.query_params.is_empty() {
            true => 1,
            false => CONDITIONAL_ENTRIES,
        };
        let matches: usize = route.rules.iter().map(|rule| rule.matches.iter().map(weight).sum::<usize>().max(1)).sum();
        let regexes: usize = route.rules.iter().flat_map(|rule| &rule.matches).map(Match::regexes).sum();
        matches * route.hostnames.len() * route.listeners.len() + regexes * HEAVY_ENTRIES
    };
    let heavy = part.listeners.len() + usize::from(part.policy.canary.is_some());
    (part.routes.iter().map(of_route).sum::<usize>()
        + part.certificates.len()
        + part.backend_tls.len()
        + heavy * HEAVY_ENTRIES) as u64
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn part(object: &str, path_type: &str, matches: usize) -> Option<Part> {
        let listener = json!({"socket": {"gateway": "g", "port": 80}, "hostname": "", "tls": false});
        let rule = json!({"matches": vec![json!({"path": {"type": path_type, "value": "/"}}); matches]});
        // Without a hostname, only regular expressions count.
        let hostnames = Vec::from_iter((path_type == "Exact").then_some("a"));
        from_value(json!({"rank": [0, object], "routes": [{"listeners": [listener], "hostnames": hostnames, "rules": [rule]}]})).unwrap()
    }

    #[test]
    fn the_largest_part_of_a_full_namespace_is_left_out_until_there_is_room() {
        let mut routes = Routes::new();
        let served =
            |routes: &Routes| Vec::from_iter(routes.names().into_iter().filter(|it| routes.served(it).is_some()));
        let most = NAMESPACE_ROUTE_ENTRIES_MAX as usize / HEAVY_ENTRIES;
        routes.set("httproute-1", part("a/large", "RegularExpression", most));
        routes.set("ingress-2", part("b/other", "Exact", 1));
        assert!(routes.set("ingress-3", part("a/small", "Exact", 1)).contains(&"httproute-1".to_owned()));
        let skipped = routes.refusal("httproute-1").unwrap();
        assert!(skipped.message.ends_with("is 524288 in total; HTTPRoute a/large is not served"), "{skipped:?}");
        assert_eq!(served(&routes), ["ingress-2", "ingress-3"]);
        assert!(routes.set("ingress-3", None).contains(&"httproute-1".to_owned()));
        assert_eq!(served(&routes), ["httproute-1", "ingress-2"]);
    }
}
