//! Parts that are ready for a table. Compiling takes time, so it needs no access to the table.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use rustls::sign::CertifiedKey;
use skep_regex::Regex;

use crate::certificate::certified_key;
use crate::matcher::{Match, Matcher, compile_budget};
use crate::part::{Part, Rule};

/// A part with its keys and regular expressions.
pub struct Compiled<T> {
    /// The source.
    pub part: Part,
    /// The proxy's state for the part.
    pub state: T,
    /// Why entries were skipped. The control plane validates parts, so that happens only with a
    /// part from another release.
    pub problems: Vec<String>,
    /// Whether the part was closed because its regular expressions exceed their budget.
    pub is_over_budget: bool,
    /// One for each certificate.
    pub(crate) keys: Vec<Option<Arc<CertifiedKey>>>,
    /// By route and rule.
    pub(crate) rules: Vec<Vec<CompiledRule>>,
    pub(crate) canary_pattern: Option<Regex>,
}

pub(crate) struct CompiledRule {
    /// One for each match, or one for a rule without matches. None if the rule is invalid.
    pub(crate) matchers: Vec<Matcher>,
    pub(crate) requests: AtomicU64,
}

/// One match of a rule.
pub(crate) struct Entry<T> {
    pub(crate) compiled: Arc<Compiled<T>>,
    /// The indices of the route, the rule and the match.
    pub(crate) place: [usize; 3],
}

impl<T> Compiled<T> {
    /// Compiles a part, and skips its invalid entries.
    pub fn new(mut part: Part, state: T) -> Self {
        let (mut problems, mut budget) = (Vec::new(), compile_budget());
        for certificate in &mut part.certificates {
            certificate.hosts.sort_unstable();
            certificate.hosts.dedup();
        }
        let keys = part.certificates.iter().map(|one| certified_key(&one.chain, &one.key).map(Arc::new));
        let keys = keys.map(|key| key.map_err(|why| problems.push(why)).ok()).collect();
        let mut compile = |rule: &Rule| {
            let all = rule.matches.is_empty().then(Match::default);
            let matchers: Result<Vec<_>, _> =
                rule.matches.iter().chain(&all).map(|it| Matcher::new(it, &mut budget)).collect();
            let matchers = matchers.map_err(|why| problems.push(why)).unwrap_or_default();
            CompiledRule { matchers, requests: AtomicU64::new(0) }
        };
        let rules = part.routes.iter().map(|route| route.rules.iter().map(&mut compile).collect()).collect();
        if budget.is_exhausted() {
            // A closed part has no regular expressions.
            part.close();
            return Self { is_over_budget: true, ..Self::new(part, state) };
        }
        let pattern = part.policy.canary.as_ref().and_then(|canary| canary.header_pattern.as_deref());
        let canary_pattern = pattern.and_then(|pattern| skep_ingress_annotations::header_pattern(pattern).ok());
        Self { part, state, problems, is_over_budget: false, keys, rules, canary_pattern }
    }
}

impl<T> Clone for Entry<T> {
    fn clone(&self) -> Self {
        Self { compiled: Arc::clone(&self.compiled), place: self.place }
    }
}

impl<T> Entry<T> {
    pub(crate) fn rule(&self) -> &Rule {
        &self.compiled.part.routes[self.place[0]].rules[self.place[1]]
    }

    pub(crate) fn compiled_rule(&self) -> &CompiledRule {
        &self.compiled.rules[self.place[0]][self.place[1]]
    }

    pub(crate) fn matcher(&self) -> &Matcher {
        &self.compiled_rule().matchers[self.place[2]]
    }

    /// The path as it was written. Empty for a rule without matches.
    pub(crate) fn path(&self) -> &str {
        self.rule().matches.get(self.place[2]).map_or("", Match::path)
    }

    pub(crate) fn is_ingress(&self) -> bool {
        self.compiled.part.routes[self.place[0]].single_label
    }

    /// The lowest wins.
    pub(crate) fn order(&self) -> impl Ord + '_ {
        let precedence = (!self.rule().matches.is_empty()).then(|| self.matcher().precedence());
        (std::cmp::Reverse(precedence), &self.compiled.part.rank, self.place)
    }
}
