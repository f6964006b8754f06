//! Decides which parts fit into the routing table.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use skep_httproute::{Match, PART_ENTRIES_MAX, Part, Route};
use skep_netmodel::{ObjectName, Quota};
use skep_proxy::SetAside;

/// The entries that the Ingresses, routes and Gateways of one namespace have in the ingress
/// proxy: matches times hostnames times listeners. A match with more than a path counts as 32,
/// and a regular expression or a Gateway's listener as 1,024. Beyond the limit, the largest objects
/// answer 500 and get an Event.
#[doc(alias = "limit")]
const NAMESPACE_ROUTE_ENTRIES_MAX: u64 = 1 << 19;
/// The entries of all namespaces in the ingress proxy. Beyond the limit, the largest objects
/// answer 500 and get an Event.
#[doc(alias = "limit")]
const PROXY_ROUTE_ENTRIES_MAX: u64 = 1 << 22;
/// If the objects that answer 500 exceed the ingress proxy's entries too, the largest routes that
/// have both more hostnames and more listeners than this are left out.
#[doc(alias = "limit")]
const MERGED_WIDTH_MAX: usize = 4;
/// A compiled regular expression takes as much memory as this many entries.
const HEAVY_ENTRIES: usize = 1_024;

/// Matches that differ only in such conditions are tried one after the other.
const CONDITIONAL_ENTRIES: usize = 32;

/// The kinds of the Gateway API that have parts.
const KINDS: [&str; 5] = [
    "Gateway",
    "ListenerSet",
    "HTTPRoute",
    "GRPCRoute",
    "TLSRoute",
];

/// All parts, including those that are not in the table.
pub(crate) struct Routes {
    /// Keyed by Secret name.
    parts: HashMap<String, Part>,
    quota: Quota,
    /// Room for the closed forms of the parts that are not served.
    closed: Quota,
    /// The parts that the proxy could not load, until they change.
    set_aside: HashMap<String, SetAside>,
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
        let quota = || Quota::new(NAMESPACE_ROUTE_ENTRIES_MAX, PROXY_ROUTE_ENTRIES_MAX);
        Self {
            parts: HashMap::new(),
            quota: quota(),
            closed: quota(),
            set_aside: HashMap::new(),
        }
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.parts.keys().cloned().collect()
    }

    /// Sets or removes the part of a Secret. Returns those that may have changed, or gained or lost
    /// room by that.
    pub(crate) fn set(&mut self, name: &str, part: Option<Part>) -> Vec<ObjectName> {
        // A new list repeats all parts, and must not retry those that are set aside.
        if self.parts.get(name) == part.as_ref() {
            return Vec::new();
        }

        let former = self.parts.remove(name);
        let Some(key) = part
            .as_ref()
            .or(former.as_ref())
            .map(|part| key(name, part))
        else {
            return Vec::new();
        };

        // A part that is too large is never served, so it takes no quota from others.
        let size = part
            .as_ref()
            .filter(|part| part.entries() <= PART_ENTRIES_MAX)
            .map_or(0, entries);
        let others = self.quota.set(&key, size);

        self.set_aside.remove(name);
        if let Some(part) = part {
            self.parts.insert(name.to_owned(), part);
        }

        let changed = others.into_iter().map(Arc::unwrap_or_clone).chain([key]);
        self.fit_closed(changed.collect())
    }

    /// Stops serving a part. Returns those that have changed by that.
    pub(crate) fn set_aside(&mut self, name: &str, why: SetAside) -> Vec<ObjectName> {
        if self.set_aside.contains_key(name) {
            return Vec::new();
        }
        let Some(part) = self.parts.get(name) else {
            return Vec::new();
        };
        // The listeners that all Ingresses share belong to no tenant.
        if part.namespace().is_empty() {
            return Vec::new();
        }

        self.set_aside.insert(name.to_owned(), why);
        self.fit_closed(vec![key(name, part)])
    }

    /// Updates the room that the closed forms of `changed` take, and adds those that this affects.
    fn fit_closed(&mut self, changed: Vec<ObjectName>) -> Vec<ObjectName> {
        let mut others = BTreeSet::new();
        for key in &changed {
            let size = self
                .closed_form(&key.name)
                .map_or(0, |part| part.entries() as u64);
            others.extend(self.closed.set(key, size));
        }
        others
            .into_iter()
            .map(Arc::unwrap_or_clone)
            .chain(changed)
            .collect()
    }

    /// `None` if the part is served.
    fn closed_form(&self, name: &str) -> Option<Part> {
        let mut part = self.problem(name).and(self.parts.get(name))?.clone();
        part.close();
        // A certificate may be what made the proxy fail.
        if self.set_aside.get(name) == Some(&SetAside::Failed) {
            part.certificates.clear();
        }
        Some(part)
    }

    /// The part of a Secret, or its closed form. If there is no room even for that, its rules are
    /// merged.
    pub(crate) fn served(&self, name: &str) -> Option<Part> {
        let Some(mut closed) = self.closed_form(name) else {
            return self.parts.get(name).cloned();
        };

        let has_room = self.closed.refusal(&key(name, &closed)).is_none();
        if !has_room {
            closed.close_hosts();
        }

        // Such entries are proportional to the size of the Secret, which the node holds anyway.
        let is_narrow =
            |route: &Route| route.hostnames.len().min(route.listeners.len()) <= MERGED_WIDTH_MAX;
        let fits = has_room || closed.routes.iter().all(is_narrow);
        (fits && !closed.routes.is_empty()).then_some(closed)
    }

    /// Why the part of a Secret is not served.
    pub(crate) fn refusal(&self, name: &str) -> Option<Skipped> {
        self.problem(name)
            .and_then(|(reason, why)| self.skipped(name, reason, &why))
    }

    fn problem(&self, name: &str) -> Option<(&'static str, String)> {
        let part = self.parts.get(name)?;
        let why = match self.set_aside.get(name) {
            Some(SetAside::Failed) => {
                return Some((
                    "NodePanicked",
                    "the ingress proxy failed to load it, which is a bug in Skep".to_owned(),
                ));
            }
            Some(SetAside::OverBudget) => {
                "its regular expressions are too expensive to compile".to_owned()
            }
            None if part.entries() > PART_ENTRIES_MAX => {
                format!(
                    "its matches times hostnames times listeners must be at most {PART_ENTRIES_MAX}"
                )
            }
            None => format!(
                "for its rules, hostnames and listeners, {}",
                self.quota.refusal(&key(name, part))?
            ),
        };
        Some(("LimitExceeded", format!("spec: {why}")))
    }

    /// The kind, the namespace and the name of the object of a Secret, whose name begins with the
    /// kind.
    pub(crate) fn labels(&self, secret: &str) -> Option<[&str; 3]> {
        let (namespace, name) = self.parts.get(secret)?.rank.1.split_once('/')?;
        let prefix = secret.split('-').next().unwrap_or_default();
        let kind = KINDS
            .into_iter()
            .find(|kind| prefix.eq_ignore_ascii_case(kind));
        Some([kind.unwrap_or("Ingress"), namespace, name])
    }

    /// A node cannot read the object, so the UID is missing.
    fn skipped(&self, secret: &str, reason: &'static str, why: &str) -> Option<Skipped> {
        let [kind, namespace, name] = self.labels(secret)?;
        let api_version = if kind == "Ingress" {
            "networking.k8s.io/v1"
        } else {
            "gateway.networking.k8s.io/v1"
        };
        let object = ObjectReference {
            api_version: Some(api_version.to_owned()),
            kind: Some(kind.to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            ..Default::default()
        };
        Some(Skipped {
            object,
            reason,
            message: format!("{why}; {kind} {namespace}/{name} is not served"),
        })
    }
}

fn key(name: &str, part: &Part) -> ObjectName {
    ObjectName::new(part.namespace(), name)
}

/// The weight of a part in the quota.
fn entries(part: &Part) -> u64 {
    let routes: usize = part.routes.iter().map(route_entries).sum();
    let hosts: usize = part.certificates.iter().map(|it| it.hosts.len()).sum();
    let heavy = part.listeners.len() + usize::from(part.policy.canary.is_some());
    (routes + hosts + part.backend_tls.len() + heavy * HEAVY_ENTRIES) as u64
}

fn route_entries(route: &Route) -> usize {
    let mut matches = 0;
    let mut regexes = 0;
    for rule in &route.rules {
        // A rule without matches applies to all paths, which takes one entry.
        matches += rule.matches.iter().map(match_entries).sum::<usize>().max(1);
        regexes += rule.matches.iter().map(Match::regexes).sum::<usize>();
    }
    matches * route.hostnames.len() * route.listeners.len() + regexes * HEAVY_ENTRIES
}

fn match_entries(it: &Match) -> usize {
    let has_only_path = it.method.is_none() && it.headers.is_empty() && it.query_params.is_empty();
    if has_only_path {
        1 + it.path().len() / 64
    } else {
        CONDITIONAL_ENTRIES
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn part(object: &str, path_type: &str, matches: usize) -> Option<Part> {
        let listener =
            json!({"socket": {"gateway": "g", "port": 80}, "hostname": "", "tls": false});
        let rule =
            json!({"matches": vec![json!({"path": {"type": path_type, "value": "/"}}); matches]});
        // Without a hostname, only regular expressions count.
        let hostnames = Vec::from_iter((path_type == "Exact").then_some("a"));
        from_value(json!({
            "rank": [0, object],
            "routes": [{"listeners": [listener], "hostnames": hostnames, "rules": [rule]}],
        }))
        .unwrap()
    }

    #[test]
    fn the_largest_part_of_a_full_namespace_is_closed_until_there_is_room() {
        let mut routes = Routes::new();
        let served = |routes: &Routes| {
            Vec::from_iter(
                routes
                    .names()
                    .into_iter()
                    .filter(|it| routes.served(it).as_ref() == routes.parts.get(it)),
            )
        };
        let most = NAMESPACE_ROUTE_ENTRIES_MAX as usize / HEAVY_ENTRIES;
        routes.set("httproute-1", part("a/large", "RegularExpression", most));
        routes.set("ingress-2", part("b/other", "Exact", 1));
        assert!(
            routes
                .set("ingress-3", part("a/small", "Exact", 1))
                .contains(&ObjectName::new("a", "httproute-1"))
        );
        let skipped = routes.refusal("httproute-1").unwrap();
        assert!(
            skipped
                .message
                .ends_with("is 524288 in total; HTTPRoute a/large is not served"),
            "{skipped:?}"
        );
        assert_eq!(served(&routes), ["ingress-2", "ingress-3"]);
        assert!(
            routes
                .set("ingress-3", None)
                .contains(&ObjectName::new("a", "httproute-1"))
        );
        assert_eq!(served(&routes), ["httproute-1", "ingress-2"]);
    }

    #[test]
    fn a_part_that_is_too_large_or_fails_is_closed_until_it_changes() {
        let mut routes = Routes::new();
        let name = "httproute-1";
        let mut large = part("a/web", "Exact", 257).unwrap();
        large.routes[0].hostnames = (0..PART_ENTRIES_MAX / 256)
            .map(|it| it.to_string())
            .collect();
        routes.set(name, Some(large));
        assert_eq!(
            (
                routes.refusal(name).unwrap().reason,
                routes.served(name).unwrap().entries()
            ),
            ("LimitExceeded", 256)
        );

        routes.set(name, part("a/web", "RegularExpression", 1));
        assert_eq!(
            [(); 2].map(|()| routes.set_aside(name, SetAside::Failed).len()),
            [1, 0]
        );
        assert_eq!(routes.refusal(name).unwrap().reason, "NodePanicked");
        assert_eq!(
            routes.served(name).unwrap().routes[0].rules[0].matches[0].regexes(),
            0
        );
        routes.set(name, part("a/web", "Exact", 1));
        assert!(routes.refusal(name).is_none());
    }

    #[test]
    fn a_closed_part_without_room_is_merged() {
        let mut routes = Routes {
            quota: Quota::new(1, 1),
            closed: Quota::new(1, 1),
            ..Routes::new()
        };
        for (hosts, listeners, entries) in [
            (1, 1, Some(1)),
            (100, 2, Some(200)),
            (4, 5, Some(20)),
            (5, 5, None),
        ] {
            let mut part = part("a/web", "Exact", 2).unwrap();
            part.routes[0].hostnames = (0..hosts).map(|it| format!("h{it}")).collect();
            part.routes[0].listeners = vec![part.routes[0].listeners[0].clone(); listeners];
            routes.set("httproute-1", Some(part));
            assert_eq!(routes.served("httproute-1").map(|it| it.entries()), entries);
        }
    }
}
