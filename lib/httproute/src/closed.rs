//! Sets aside a part that exceeds a limit, without leaving its requests to other parts.

use std::collections::BTreeSet;

use crate::matcher::Match;
use crate::part::{Part, Route, Rule};

/// The matches times hostnames times listeners of one Ingress or route. A path counts once more for
/// each 64 bytes. With more, its paths get 500, and it gets an Event.
#[doc(alias = "limit")]
pub const PART_ENTRIES_MAX: usize = 1 << 16;
/// Beyond this size, a closed part whose rules all have hosts gets one match instead of its own.
const CLOSED_ENTRIES_MAX: usize = 1_024;

impl Part {
    /// The work of adding the routes to a table; see [`PART_ENTRIES_MAX`].
    #[must_use]
    pub fn entries(&self) -> usize {
        let of_rule = |rule: &Rule| {
            rule.matches
                .iter()
                .map(|it| 1 + it.path().len() / 64)
                .sum::<usize>()
                .max(1)
        };
        let of_route = |it: &Route| {
            it.rules.iter().map(of_rule).sum::<usize>() * it.hostnames.len() * it.listeners.len()
        };
        self.routes.iter().map(of_route).sum()
    }

    /// Replaces the rules by cheap ones that answer 500, and match at least the same requests with
    /// the same precedence. Many matches are merged as in [`Part::close_hosts`].
    pub fn close(&mut self) {
        // The requests of a canary belong to its main Ingress.
        self.routes
            .retain(|route| !route.rules.is_empty() && self.policy.canary.is_none());
        (self.policy, self.auth_target, self.backend_tls) = Default::default();
        if self.entries()
            > if self.routes.iter().any(is_hostless) {
                PART_ENTRIES_MAX
            } else {
                CLOSED_ENTRIES_MAX
            }
        {
            return self.close_hosts();
        }
        for route in &mut self.routes {
            // One rule for each match, so that an invalid one does not take the others with it.
            let matches = route.rules.iter().flat_map(|rule| {
                rule.matches
                    .iter()
                    .map(|one| vec![one.without_regexes()])
                    .chain(rule.matches.is_empty().then(Vec::new))
            });
            route.rules = matches
                .map(|matches| Rule {
                    matches,
                    ..Rule::default()
                })
                .collect();
        }
    }

    /// Replaces the rules of a closed part by one for the common start of the paths on its hosts,
    /// and one for those without a host. They outrank the rules of their own namespace. Those of
    /// other namespaces win if they are exact, or without a host if they are more specific.
    pub fn close_hosts(&mut self) {
        let (hostless, named) = std::mem::take(&mut self.routes)
            .into_iter()
            .partition(is_hostless);
        self.routes
            .extend([named, hostless].into_iter().filter_map(merge));
        self.is_merged = true;
    }
}

/// All namespaces share the empty hostname.
fn is_hostless(route: &Route) -> bool {
    route.hostnames.iter().any(String::is_empty)
}

fn merge(routes: Vec<Route>) -> Option<Route> {
    let starts = routes
        .iter()
        .flat_map(|route| &route.rules)
        .flat_map(|rule| {
            rule.matches
                .iter()
                .map(Match::path_start)
                .chain(rule.matches.is_empty().then(String::new))
        });
    let common = starts.reduce(|a, b| {
        a.chars()
            .zip(b.chars())
            .map_while(|(a, b)| (a == b).then_some(a))
            .collect()
    })?;
    let hostnames: BTreeSet<String> = routes
        .iter()
        .flat_map(|route| route.hostnames.clone())
        .collect();
    // All routes of a part have the same listeners, except those of `ssl-passthrough` at the end.
    let first = routes.into_iter().next()?;
    let rules = vec![Rule {
        matches: vec![Match::of_start(&common, !is_hostless(&first))],
        ..Rule::default()
    }];
    Some(Route {
        hostnames: hostnames.into_iter().collect(),
        rules,
        ..first
    })
}

/// Text with which all matches of an anchored regular expression begin, apart from its case.
pub(crate) fn literal_start(pattern: &str) -> &str {
    // Escapes, classes and comments can hold parentheses.
    let mut depth = 0;
    let is_uncertain = pattern.contains(['\\', '[', '#']);
    let has_branches = pattern.bytes().any(|byte| {
        depth += i32::from(byte == b'(') - i32::from(byte == b')');
        byte == b'|' && (depth <= 0 || is_uncertain)
    });
    let pattern = if has_branches {
        ""
    } else {
        pattern.trim_start_matches('^')
    };
    let rest = pattern.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "/-_".contains(c));
    let is_repeated = rest.starts_with(['?', '*', '+', '{']);
    &pattern[..(pattern.len() - rest.len()).saturating_sub(usize::from(is_repeated))]
}
