//! The rule that a request has matched.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response};
use skep_ingress_annotations::{Policy, Variables, cookie};
use skep_regex::{Budget, Exhausted};

use crate::compiled::{Compiled, Entry};
use crate::filter::{Filter, Origin};
use crate::matcher::Request;
use crate::part::{Backend, Rule, Target};
use crate::path::prefix_len_in;
use crate::rewrite;

// Fractions of 2^64 for the golden ratio and the roots of 2 and 3. The multiples of each are spread
// evenly, also over a few requests, and independently of the others.
const BACKEND_STEP: u64 = 0x9E37_79B9_7F4A_7C15;
const MIRROR_STEP: u64 = 0x6A09_E667_F3BC_C909;
const CANARY_STEP: u64 = 0xBB67_AE85_84CA_A73B;

/// The matched rule and the selected backend of a request. It outlives changes of the table.
pub struct Matched<T> {
    entry: Entry<T>,
    canary: Option<Entry<T>>,
    /// Whether the canary's pattern matches its header.
    has_canary_header: bool,
    /// The groups of the path, if the policy rewrites it.
    groups: Option<Vec<String>>,
    /// The number of earlier requests of the rule.
    turn: u64,
    /// `None` also for a plain target.
    backend: Option<usize>,
}

/// Whether a request goes to a rule's canary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CanaryChoice {
    /// A header or a cookie says so.
    Forced(bool),
    /// The weight says so. Session affinity may overrule it.
    Weighted(bool),
}

/// A number below `total`.
fn point(turn: u64, step: u64, total: u64) -> u64 {
    u64::try_from((u128::from(turn.wrapping_mul(step)) * u128::from(total)) >> 64)
        .unwrap_or_default()
}

impl<T> Matched<T> {
    /// Evaluates the remaining regular expressions, so that all of a request share one budget.
    pub(crate) fn of_request(
        entry: &Entry<T>,
        canary: Option<&Entry<T>>,
        request: &Request<'_>,
        budget: &mut Budget,
    ) -> Result<Self, Exhausted> {
        let has_header = canary.and_then(|Entry { compiled, .. }| {
            let value = request
                .head
                .headers
                .get(compiled.part.policy.canary.as_ref()?.header.as_ref()?)?;
            Some(
                compiled
                    .canary_pattern
                    .as_ref()?
                    .is_match(value.to_str().ok()?.as_bytes(), budget),
            )
        });
        let has_canary_header = has_header.unwrap_or(Ok(false))?;
        // A default backend has no path to rewrite.
        let policy = entry
            .compiled_rule()
            .has_policy
            .then_some(&entry.compiled.part.policy);
        let policy =
            policy.filter(|it| it.rewrite_target.is_some() && !entry.rule().matches.is_empty());
        let template = policy.and_then(|it| it.rewrite_of(entry.path()));
        let groups = template
            .map(|_| entry.matcher().groups(&request.path, budget))
            .transpose()?;
        Ok(Self {
            canary: canary.cloned(),
            has_canary_header,
            groups,
            ..Self::new(entry.clone())
        })
    }

    pub(crate) fn new(entry: Entry<T>) -> Self {
        let turn = entry
            .compiled_rule()
            .requests
            .fetch_add(1, Ordering::Relaxed);
        let backends = entry.detailed_rule().map_or(&[][..], |rule| &rule.backends);
        let weights = || backends.iter().map(|backend| u64::from(backend.weight));
        let point = point(turn, BACKEND_STEP, weights().sum());
        let mut passed = 0;
        let backend = weights().position(|weight| {
            passed += weight;
            point < passed
        });
        Self {
            entry,
            canary: None,
            has_canary_header: false,
            groups: None,
            turn,
            backend,
        }
    }

    /// The part that has the rule.
    pub fn compiled(&self) -> &Arc<Compiled<T>> {
        &self.entry.compiled
    }

    /// The rule.
    pub fn rule(&self) -> &Rule {
        self.entry.rule()
    }

    /// The rule's timeout.
    pub fn timeout(&self) -> Option<Duration> {
        self.entry.compiled_rule().timeout
    }

    /// The part's policy, unless it does nothing or the rule is exempt.
    pub fn policy(&self) -> Option<&Policy> {
        self.entry
            .compiled_rule()
            .has_policy
            .then_some(&self.entry.compiled.part.policy)
    }

    /// The path that all requests of the match have, or begin with.
    pub fn common_path(&self) -> &str {
        self.entry
            .matcher()
            .key()
            .filter(|path| !path.is_empty() && !path.contains(';'))
            .unwrap_or("/")
    }

    /// The request's destination. `None` if its backend is invalid, or if the rule has none.
    pub fn target(&self) -> Option<&Target> {
        self.entry
            .compiled_rule()
            .plain_target
            .as_ref()
            .or_else(|| self.backend()?.target.as_ref())
    }

    /// The destinations for copies of this request.
    pub fn mirrors(&self) -> impl Iterator<Item = &Target> {
        let own = self
            .entry
            .detailed_rule()
            .into_iter()
            .flat_map(|rule| &rule.mirrors);
        let all = own.chain(
            self.backend()
                .into_iter()
                .flat_map(|backend| &backend.mirrors),
        );
        let chosen = all.filter(|it| {
            point(self.turn, MIRROR_STEP, it.fraction.1.into()) < it.fraction.0.into()
        });
        chosen.map(|mirror| &mirror.target)
    }

    /// The target and the part of the rule's canary, and whether the request is for it.
    pub fn canary(&self, headers: &HeaderMap) -> Option<(&Target, &Compiled<T>, CanaryChoice)> {
        let entry = self.canary.as_ref()?;
        let canary = entry.compiled.part.policy.canary.as_ref()?;
        let target = entry.rule().backends.first()?;
        let word = |value: &[u8]| {
            [(&b"always"[..], true), (b"never", false)]
                .into_iter()
                .find(|it| it.0 == value)
        };
        let by_header = canary
            .header
            .as_ref()
            .and_then(|name| headers.get(name))
            .and_then(
                |value| match (&canary.header_value, &entry.compiled.canary_pattern) {
                    (Some(wanted), _) => (value == wanted).then_some(true),
                    (None, Some(_)) => self.has_canary_header.then_some(true),
                    (None, None) => Some(word(value.as_bytes())?.1),
                },
            );
        let by_cookie = || Some(word(cookie(headers, canary.cookie.as_ref()?)?)?.1);
        let by_weight =
            point(self.turn, CANARY_STEP, canary.weight_total.into()) < canary.weight.into();
        let choice = by_header
            .or_else(by_cookie)
            .map_or(CanaryChoice::Weighted(by_weight), CanaryChoice::Forced);
        Some((target.target.as_ref()?, &entry.compiled, choice))
    }

    /// Applies the policy's `rewrite_target`. Returns a response if the request is not forwarded.
    pub fn rewrite(&self, request: &mut Parts, variables: &Variables<'_>) -> Option<Response<()>> {
        let groups = self.groups.as_ref()?;
        rewrite::apply(self.policy()?, groups, request, variables)
    }

    /// Applies the filters to a request. Returns a response if the request is not forwarded.
    pub fn filter_request(&self, request: &mut Parts, origin: Origin<'_>) -> Option<Response<()>> {
        self.filters().next()?;
        let prefix_len = prefix_len_in(request.uri.path(), self.entry.matcher().prefix_len());
        self.filters()
            .find_map(|filter| filter.on_request(request, origin, prefix_len))
    }

    /// Applies the filters to the response headers. `origin` is the request's `Origin` header.
    pub fn filter_response(&self, headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
        self.filters()
            .for_each(|filter| filter.on_response(headers, origin));
    }

    fn backend(&self) -> Option<&Backend> {
        self.entry.detailed_rule()?.backends.get(self.backend?)
    }

    fn filters(&self) -> impl Iterator<Item = &Filter> {
        let own = self
            .entry
            .detailed_rule()
            .into_iter()
            .flat_map(|rule| &rule.filters);
        own.chain(
            self.backend()
                .into_iter()
                .flat_map(|backend| &backend.filters),
        )
    }
}
