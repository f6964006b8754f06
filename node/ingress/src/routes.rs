//! Decides which parts fit into the routing table.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::ObjectReference;
use skep_httproute::{Match, Part, Route, Table};
use skep_netmodel::{ObjectName, Quota};

/// The entries that the Ingresses, HTTPRoutes and Gateways of one namespace have in the ingress
/// proxy: matches times hostnames times listeners. A regular expression or a Gateway's listener
/// counts as 1,024. Beyond the limit, the largest objects are not served and get an Event.
#[doc(alias = "limit")]
const NAMESPACE_ROUTE_ENTRIES_MAX: u64 = 1 << 19;
/// The entries of all namespaces in the ingress proxy. Beyond the limit, the largest objects are
/// not served and get an Event.
#[doc(alias = "limit")]
const PROXY_ROUTE_ENTRIES_MAX: u64 = 1 << 22;
/// A compiled regular expression takes as much memory as this many entries.
const HEAVY_ENTRIES: usize = 1_024;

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

    /// Sets or removes the part of a Secret, and updates those that gain or lose room by that.
    pub(crate) fn set(&mut self, table: &mut Table, name: &str, part: Option<Part>) -> Vec<Skipped> {
        let former = self.parts.remove(name);
        let Some(key) = part.as_ref().or(former.as_ref()).map(|part| key(name, part)) else { return Vec::new() };
        let others = self.quota.set(&key, part.as_ref().map_or(0, entries));
        self.parts.extend(part.map(|part| (name.to_owned(), part)));
        let names = others.iter().map(|other| other.name.as_str()).chain([name]);
        names.filter_map(|name| self.apply(table, name)).collect()
    }

    fn apply(&mut self, table: &mut Table, name: &str) -> Option<Skipped> {
        let panic = match skep_supervisor::catch(|| self.write(table, name)) {
            Ok(skipped) => return skipped,
            Err(panic) => panic,
        };
        // The table may be half updated, so it is built anew without this part.
        let part = self.parts.remove(name);
        *table = Table::default();
        self.parts.keys().for_each(|other| drop(self.write(table, other)));
        let message = format!("the ingress proxy {panic}, which is a bug in Skep");
        part.map(|part| {
            // Others get the room when they change.
            self.quota.set(&key(name, &part), 0);
            skipped(name, &part, "NodePanicked", &message)
        })
    }

    fn write(&self, table: &mut Table, name: &str) -> Option<Skipped> {
        match self.parts.get(name).map(|part| (part, self.quota.refusal(&key(name, part)))) {
            Some((part, None)) => {
                for problem in table.insert(name, part.clone()) {
                    tracing::warn!(secret = name, problem, "ignoring a part of the routes");
                }
                None
            }
            Some((part, Some(refusal))) => {
                table.remove(name);
                let message = format!("spec: for its rules, hostnames and listeners, {refusal}");
                Some(skipped(name, part, "LimitExceeded", &message))
            }
            None => {
                table.remove(name);
                None
            }
        }
    }
}

fn key(name: &str, part: &Part) -> ObjectName {
    ObjectName::new(part.rank.1.split('/').next().unwrap_or_default(), name)
}

fn entries(part: &Part) -> u64 {
    let regexes = |one: &Match| {
        let values = one.path.iter().chain(&one.headers).chain(&one.query_params);
        values.filter(|value| value.r#type == "RegularExpression").count()
    };
    let of_route = |route: &Route| {
        let matches: usize = route.rules.iter().map(|rule| rule.matches.len().max(1)).sum();
        let regexes: usize = route.rules.iter().flat_map(|rule| &rule.matches).map(regexes).sum();
        matches * route.hostnames.len() * route.listeners.len() + regexes * HEAVY_ENTRIES
    };
    (part.routes.iter().map(of_route).sum::<usize>() + part.certificates.len() + part.listeners.len() * HEAVY_ENTRIES)
        as u64
}

/// The Secret's name begins with the kind. A node cannot read the object, so the UID is missing.
fn skipped(secret: &str, part: &Part, reason: &'static str, why: &str) -> Skipped {
    let (api_version, kind) = match secret.split('-').next() {
        Some("httproute") => ("gateway.networking.k8s.io/v1", "HTTPRoute"),
        Some("gateway") => ("gateway.networking.k8s.io/v1", "Gateway"),
        _ => ("networking.k8s.io/v1", "Ingress"),
    };
    let (namespace, name) = part.rank.1.split_once('/').unzip();
    let object = ObjectReference {
        api_version: Some(api_version.to_owned()),
        kind: Some(kind.to_owned()),
        namespace: namespace.map(str::to_owned),
        name: name.map(str::to_owned),
        ..ObjectReference::default()
    };
    Skipped { object, reason, message: format!("{why}; {kind} {} is not served", part.rank.1) }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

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
        let (mut routes, mut table) = (Routes::new(), Table::default());
        let most = NAMESPACE_ROUTE_ENTRIES_MAX as usize / HEAVY_ENTRIES;
        assert!(routes.set(&mut table, "httproute-1", part("a/large", "RegularExpression", most)).is_empty());
        assert!(routes.set(&mut table, "ingress-2", part("b/other", "Exact", 1)).is_empty());
        let skipped = routes.set(&mut table, "ingress-3", part("a/small", "Exact", 1));
        assert!(skipped[0].message.ends_with("is 524288 in total; HTTPRoute a/large is not served"), "{skipped:?}");
        assert_eq!(Vec::from_iter(table.names()), ["ingress-2", "ingress-3"]);
        assert!(routes.set(&mut table, "ingress-3", None).is_empty());
        assert_eq!(Vec::from_iter(table.names()), ["httproute-1", "ingress-2"]);
    }
}
