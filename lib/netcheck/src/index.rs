//! Lookups by name and label, and their budgets.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_kubernetes::selector;
use skep_netmodel::slice::Slice;

use crate::finding::Problem;
use crate::object::{Labels, Meta, Pod, Service, Time};
use crate::policy::Policy;
use crate::{Cluster, Finding, Kind, Severity};

/// The comparisons of labels and ports that `skep net check` makes for one namespace. Its remaining
/// objects are counted in a warning.
#[doc(alias = "limit")]
pub(crate) const CHECK_STEPS_MAX: usize = 20_000_000;

/// The labels that `skep net check` compares for one namespace to find the nearest pods. Further
/// findings name none.
#[doc(alias = "limit")]
const HINT_STEPS_MAX: usize = 2_000_000;

/// The findings of `skep net check` for one object. One more counts the others.
#[doc(alias = "limit")]
const OBJECT_FINDINGS_MAX: usize = 16;

/// The time that controllers get to act on a change.
const SETTLE_S: i64 = 30;

/// A namespace, and a label's key and value. An empty key stands for the whole namespace.
pub(crate) type LabelKey<'a> = (&'a str, &'a str, &'a str);

/// The state of one run of the checks.
pub(crate) struct Index<'a> {
    pub(crate) cluster: &'a Cluster,
    now: Timestamp,
    pub(crate) services: HashMap<(&'a str, &'a str), &'a Service>,
    /// By namespace and Service.
    pub(crate) slices: HashMap<(&'a str, &'a str), Vec<&'a Slice>>,
    pub(crate) namespaces: BTreeMap<&'a str, &'a Meta>,
    /// Under each of their labels. Templates come last.
    pods: HashMap<LabelKey<'a>, Vec<&'a Pod>>,
    /// The namespaces that have pods or templates.
    pod_namespaces: BTreeSet<&'a str>,
    /// By namespace and name.
    templates: HashMap<&'a str, HashMap<&'a str, Vec<&'a Pod>>>,
    /// The enforced ones, under the rarest label of their subject.
    policies: HashMap<LabelKey<'a>, Vec<&'a Policy>>,
    /// The account of the namespace that is being checked.
    account: Account,
    accounts: HashMap<String, Account>,
    pub(crate) findings: Vec<Finding>,
}

#[derive(Default)]
struct Account {
    steps: Cell<usize>,
    hint_steps: Cell<usize>,
    skipped: usize,
}

impl<'a> Index<'a> {
    pub(crate) fn new(cluster: &'a Cluster, now: Timestamp) -> Self {
        let key = |service: &'a Service| {
            (
                service.metadata.namespace.as_str(),
                service.metadata.name.as_str(),
            )
        };
        let mut index = Self {
            cluster,
            now,
            services: cluster
                .services
                .iter()
                .map(|service| (key(service), service))
                .collect(),
            namespaces: cluster
                .namespaces
                .iter()
                .map(|it| (it.metadata.name.as_str(), &it.metadata))
                .collect(),
            slices: HashMap::new(),
            pods: HashMap::new(),
            pod_namespaces: BTreeSet::new(),
            templates: HashMap::new(),
            policies: HashMap::new(),
            account: Account::default(),
            accounts: HashMap::new(),
            findings: Vec::new(),
        };
        for slice in &cluster.slices {
            if let Some(service) = &slice.service {
                let namespace = slice.metadata.namespace.as_deref().unwrap_or_default();
                index
                    .slices
                    .entry((namespace, service))
                    .or_default()
                    .push(slice);
            }
        }
        for pod in cluster
            .pods
            .iter()
            .chain(&cluster.templates)
            .chain([&cluster.dns])
        {
            index.pod_namespaces.insert(&pod.metadata.namespace);
            for key in keys(&pod.metadata.namespace, Some(&pod.metadata.labels)) {
                index.pods.entry(key).or_default().push(pod);
            }
        }
        for template in &cluster.templates {
            let meta = &template.metadata;
            let named = index.templates.entry(&meta.namespace).or_default();
            named.entry(&meta.name).or_default().push(template);
        }
        for policy in cluster
            .policies
            .iter()
            .filter(|it| !it.is_audit && it.kind != Kind::NodeNetworkPolicy)
        {
            let key = index.rarest(&policy.metadata.namespace, policy.subject.pod_selector());
            index.policies.entry(key).or_default().push(policy);
        }
        index
    }

    /// Checks one object on the budget of its namespace.
    pub(crate) fn check(
        &mut self,
        kind: Kind,
        meta: &Meta,
        check: impl FnOnce(&Self) -> Vec<Problem>,
    ) {
        self.account = self.accounts.remove(&meta.namespace).unwrap_or_default();
        let mut problems = if self.charge(1) && meta.deletion_timestamp.is_none() {
            check(self)
        } else {
            Vec::new()
        };
        // A search that was cut short proves nothing.
        if !self.charge(0) {
            problems.clear();
            self.account.skipped += 1;
        }
        self.accounts
            .insert(meta.namespace.clone(), std::mem::take(&mut self.account));
        problems.sort_by_key(|problem| problem.severity);
        if let Some(severity) = problems.get(OBJECT_FINDINGS_MAX).map(|next| next.severity) {
            let cause = format!(
                "{} more findings are not shown",
                problems.len() - OBJECT_FINDINGS_MAX
            );
            problems.truncate(OBJECT_FINDINGS_MAX);
            problems.push(severity.of("Truncated", &cause, "fix the others, and check again"));
        }
        self.findings
            .extend(problems.into_iter().map(|problem| problem.at(kind, meta)));
    }

    pub(crate) fn into_findings(mut self) -> Vec<Finding> {
        for (name, account) in self
            .accounts
            .into_iter()
            .filter(|(_, account)| account.skipped > 0)
        {
            let cause = format!(
                "{} objects were not checked, because they need too many comparisons",
                account.skipped
            );
            let problem = Severity::Warning.of(
                "NotChecked",
                &cause,
                "use fewer or narrower selectors and ports",
            );
            let kind = if name.is_empty() {
                Kind::ClusterNetworkPolicy
            } else {
                Kind::Namespace
            };
            self.findings.push(problem.at(
                kind,
                &Meta {
                    name,
                    ..Meta::default()
                },
            ));
        }
        self.findings.sort();
        self.findings.dedup();
        self.findings
    }

    /// Returns whether the work may be done.
    pub(crate) fn charge(&self, steps: usize) -> bool {
        add(&self.account.steps, steps) <= CHECK_STEPS_MAX
    }

    /// Like [`Index::charge`], for work that only improves a message.
    pub(crate) fn charge_hint(&self, steps: usize) -> bool {
        add(&self.account.hint_steps, steps) <= HINT_STEPS_MAX
    }

    /// The seconds since a time. A missing one is long ago.
    pub(crate) fn age_s(&self, time: &Time) -> i64 {
        let time = time
            .as_ref()
            .and_then(|text| text.parse::<Timestamp>().ok());
        time.map_or(i64::MAX, |time| self.now.as_second() - time.as_second())
    }

    /// Whether controllers may still be acting on a change at this time.
    pub(crate) fn is_recent(&self, time: &Time) -> bool {
        self.age_s(time) < SETTLE_S
    }

    pub(crate) fn matches(&self, selector: &LabelSelector, meta: &Meta) -> bool {
        self.charge(0)
            && self.charge(cost(selector))
            && selector::matches(selector, Some(&meta.labels))
    }

    /// All pods and templates of a namespace.
    pub(crate) fn pods_in<'s>(&'s self, namespace: &'s str) -> &'s [&'s Pod] {
        self.pods_with((namespace, "", ""))
    }

    /// The pods and templates of a namespace that match.
    pub(crate) fn select<'s>(
        &'s self,
        namespace: &'s str,
        selector: &'s LabelSelector,
    ) -> Box<dyn Iterator<Item = &'s Pod> + 's> {
        let pods = if self.charge(cost(selector)) {
            self.pods_with(self.rarest(namespace, selector))
        } else {
            &[]
        };
        let pods = pods
            .iter()
            .copied()
            .take_while(move |pod| self.charge(pod.cost()));
        Box::new(pods.filter(move |pod| self.matches(selector, &pod.metadata)))
    }

    /// A pod or template of any namespace that matches. The search only improves a message.
    pub(crate) fn find_anywhere<'s>(&'s self, selector: &'s LabelSelector) -> Option<&'s Pod> {
        let cost = cost(selector);
        let namespaces = self.pod_namespaces.iter();
        namespaces
            .take_while(|_| self.charge_hint(cost))
            .flat_map(|namespace| self.pods_with(self.rarest(namespace, selector)))
            .copied()
            .take_while(|_| self.charge_hint(cost))
            .find(|pod| selector::matches(selector, Some(&pod.metadata.labels)))
    }

    /// The enforced policies whose subject includes a pod.
    pub(crate) fn policies_of<'s>(&'s self, pod: &'s Pod) -> Vec<&'s Policy> {
        let Meta {
            namespace, labels, ..
        } = &pod.metadata;
        if self.policies.is_empty() || pod.spec.host_network || !self.charge(labels.len()) {
            return Vec::new();
        }
        let policies: &HashMap<LabelKey<'s>, Vec<&'s Policy>> = &self.policies;
        let lists = keys(namespace, Some(labels))
            .chain(keys("", Some(labels)))
            .filter_map(|key| policies.get(&key));
        lists
            .flatten()
            .copied()
            .filter(|policy| policy.may_include(self, &policy.subject, pod))
            .collect()
    }

    /// The template of a workload.
    pub(crate) fn template(&self, kind: Kind, namespace: &str, name: &str) -> Option<&'a Pod> {
        let named = self.templates.get(namespace)?.get(name)?;
        let is_of_kind = |pod: &&Pod| pod.template.as_ref().is_some_and(|it| it.kind == kind);
        named.iter().copied().find(is_of_kind)
    }

    /// The pods and templates with a label.
    pub(crate) fn pods_with<'s>(&'s self, key: LabelKey<'s>) -> &'s [&'s Pod] {
        let pods: &HashMap<LabelKey<'s>, Vec<&'s Pod>> = &self.pods;
        pods.get(&key).map(Vec::as_slice).unwrap_or_default()
    }

    fn rarest<'k>(&self, namespace: &'k str, selector: &'k LabelSelector) -> LabelKey<'k> {
        let required = selector
            .match_expressions
            .iter()
            .flatten()
            .filter_map(|it| match it.values.as_deref() {
                Some([value]) if it.operator == "In" => {
                    Some((namespace, it.key.as_str(), value.as_str()))
                }
                _ => None,
            });
        let all = required.chain(keys(namespace, selector.match_labels.as_ref()));
        all.min_by_key(|key| self.pods_with(*key).len())
            .unwrap_or((namespace, "", ""))
    }
}

/// The steps of matching a selector once.
pub(crate) fn cost(selector: &LabelSelector) -> usize {
    let values = selector
        .match_expressions
        .iter()
        .flatten()
        .map(|it| 1 + it.values.as_ref().map_or(0, Vec::len));
    1 + selector.match_labels.as_ref().map_or(0, Labels::len) + values.sum::<usize>()
}

fn keys<'k>(namespace: &'k str, labels: Option<&'k Labels>) -> impl Iterator<Item = LabelKey<'k>> {
    let labels = labels
        .into_iter()
        .flatten()
        .map(move |(key, value)| (namespace, key.as_str(), value.as_str()));
    labels.chain([(namespace, "", "")])
}

fn add(counter: &Cell<usize>, steps: usize) -> usize {
    counter.set(counter.get().saturating_add(steps));
    counter.get()
}
