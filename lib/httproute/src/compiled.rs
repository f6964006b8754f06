//! Parts that are ready for a table. Compiling takes time, so it needs no access to the table.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use rustls::sign::CertifiedKey;
use skep_ingress_annotations::Policy;
use skep_regex::Regex;
use smallvec::SmallVec;

use crate::certificate::certified_key;
use crate::matcher::{Match, Matcher, compile_budget};
use crate::part::{Backend, Part, Rule, Target};

/// A part with its keys and regular expressions.
///
/// With thousands of routes, a part has left the CPU's caches before its next request, and each
/// pointer costs a miss. So the fields that all requests read are inline, and come first.
#[repr(C)]
pub struct Compiled<T> {
    /// Those of all routes, in order.
    pub(crate) rules: SmallVec<CompiledRule, 1>,
    /// A copy from the policy.
    pub connect_timeout: Option<Duration>,
    /// The proxy's state for the part.
    pub state: T,
    /// The source.
    pub part: Part,
    /// Why entries were skipped. The control plane validates parts, so that happens only with a
    /// part from another release.
    pub problems: Vec<String>,
    /// Whether the part was closed because its regular expressions exceed their budget.
    pub is_over_budget: bool,
    /// One for each certificate.
    pub(crate) keys: Vec<Option<Arc<CertifiedKey>>>,
    pub(crate) canary_pattern: Option<Regex>,
}

/// A rule, with copies that spare most requests from reading its source.
pub(crate) struct CompiledRule {
    /// The indices of the route, and of the rule in it.
    pub(crate) source: [usize; 2],
    /// One for each match, or one for a rule without matches. None if the rule is invalid.
    pub(crate) matchers: Box<[Matcher]>,
    pub(crate) requests: AtomicU64,
    /// The target of a rule with one backend, and without filters and mirrors.
    pub(crate) plain_target: Option<Target>,
    pub(crate) timeout: Option<Duration>,
    /// Whether the part has a policy that applies to the rule.
    pub(crate) has_policy: bool,
}

/// One match of a rule.
pub(crate) struct Entry<T> {
    pub(crate) compiled: Arc<Compiled<T>>,
    /// The indices of the compiled rule and the match.
    pub(crate) place: [usize; 2],
    /// Whether it matches all requests that find it by its key.
    pub(crate) is_prefix_only: bool,
}

fn plain_target(rule: &Rule) -> Option<Target> {
    let [
        Backend {
            weight: 1..,
            target,
            filters,
            mirrors,
        },
    ] = &rule.backends[..]
    else {
        return None;
    };
    let is_plain = filters.is_empty()
        && mirrors.is_empty()
        && rule.filters.is_empty()
        && rule.mirrors.is_empty();
    target.clone().filter(|_| is_plain)
}

impl<T> Compiled<T> {
    /// Compiles a part, and skips its invalid entries.
    pub fn new(mut part: Part, state: T) -> Self {
        let mut problems = Vec::new();
        let mut budget = compile_budget();
        for certificate in &mut part.certificates {
            certificate.hosts.sort_unstable();
            certificate.hosts.dedup();
        }
        let keys = part
            .certificates
            .iter()
            .map(|it| (!it.is_default()).then(|| certified_key(&it.chain, &it.key)));
        let keys = keys
            .map(|key| key?.map(Arc::new).map_err(|why| problems.push(why)).ok())
            .collect();
        let has_policy = part.policy != Policy::default();
        let compile = |(source, rule): (_, &Rule)| {
            let all = rule.matches.is_empty().then(Match::default);
            let matchers: Result<Box<[_]>, _> = rule
                .matches
                .iter()
                .chain(&all)
                .map(|it| Matcher::new(it, &mut budget))
                .collect();
            let matchers = matchers
                .map_err(|why| problems.push(why))
                .unwrap_or_default();
            CompiledRule {
                source,
                matchers,
                requests: AtomicU64::new(0),
                plain_target: plain_target(rule),
                timeout: rule.timeout,
                has_policy: has_policy && !rule.is_exempt,
            }
        };
        let rules = part.routes.iter().enumerate().flat_map(|(number, route)| {
            route
                .rules
                .iter()
                .enumerate()
                .map(move |(index, rule)| ([number, index], rule))
        });
        let rules = rules.map(compile).collect();
        if budget.is_exhausted() {
            // A closed part has no regular expressions.
            part.close();
            return Self {
                is_over_budget: true,
                ..Self::new(part, state)
            };
        }
        let pattern = part
            .policy
            .canary
            .as_ref()
            .and_then(|canary| canary.header_pattern.as_deref());
        let canary_pattern =
            pattern.and_then(|pattern| skep_ingress_annotations::header_pattern(pattern).ok());
        let connect_timeout = part.policy.connect_timeout;
        Self {
            part,
            state,
            connect_timeout,
            problems,
            is_over_budget: false,
            keys,
            rules,
            canary_pattern,
        }
    }
}

impl<T> Clone for Entry<T> {
    fn clone(&self) -> Self {
        Self {
            compiled: Arc::clone(&self.compiled),
            ..*self
        }
    }
}

impl<T> Entry<T> {
    pub(crate) fn rule(&self) -> &Rule {
        let [route, rule] = self.compiled_rule().source;
        &self.compiled.part.routes[route].rules[rule]
    }

    /// The rule, unless it only has a plain target.
    pub(crate) fn detailed_rule(&self) -> Option<&Rule> {
        self.compiled_rule()
            .plain_target
            .is_none()
            .then(|| self.rule())
    }

    pub(crate) fn compiled_rule(&self) -> &CompiledRule {
        &self.compiled.rules[self.place[0]]
    }

    pub(crate) fn matcher(&self) -> &Matcher {
        &self.compiled_rule().matchers[self.place[1]]
    }

    /// The path as it was written. Empty for a rule without matches.
    pub(crate) fn path(&self) -> &str {
        self.rule()
            .matches
            .get(self.place[1])
            .map_or("", Match::path)
    }

    pub(crate) fn is_ingress(&self) -> bool {
        self.compiled.part.routes[self.compiled_rule().source[0]].single_label
    }

    /// The lowest wins.
    pub(crate) fn order(&self) -> impl Ord + '_ {
        let precedence = (!self.rule().matches.is_empty()).then(|| self.matcher().precedence());
        (
            std::cmp::Reverse(precedence),
            &self.compiled.part.rank,
            self.place,
        )
    }
}
