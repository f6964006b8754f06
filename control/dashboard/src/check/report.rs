//! The result of a check, indexed for the pages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use skep_balancing::sleep::Phase;
use skep_netcheck::{Backends, Cluster, Finding, Kind, ServiceState, Severity};

use crate::turns::in_turns;

/// The findings that the dashboard keeps for one object, the worst first. It counts the others.
#[doc(alias = "limit")]
const SHOWN_FINDINGS_MAX: usize = 3;

/// The findings in a namespace or in the cluster.
pub(crate) struct Report {
    pub checked_at: Timestamp,
    /// Those that `skep net check` prints by default. Namespaces take turns, each with its worst.
    pub findings: Vec<Arc<Finding>>,
    /// The number of Services in each class of [`Health`].
    pub counts: BTreeMap<&'static str, usize>,
    /// The kinds that were not read, for lack of permission.
    pub forbidden: BTreeSet<Kind>,
    /// The kinds that could not be listed.
    pub failed: BTreeSet<Kind>,
    /// Whether the cluster was too large for one check, so that findings span no namespaces.
    pub is_by_namespace: bool,
    /// The namespaces that were too large to check.
    pub too_large: Vec<String>,
    /// By kind, namespace and name.
    subjects: BTreeMap<(Kind, String, String), Subject>,
}

/// An object that was checked.
#[derive(Default)]
pub(crate) struct Subject {
    /// With notes, the worst first.
    pub findings: Vec<Arc<Finding>>,
    /// The number of further findings.
    pub omitted: usize,
    /// `None` for other kinds.
    pub service: Option<ServiceState>,
}

/// The state of an object in a few words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// The class that it is counted in, which also decides its tone.
    pub class: &'static str,
    /// The reason of its worst finding, or else its state.
    pub label: &'static str,
}

impl Report {
    pub(super) fn new(checked_at: Timestamp) -> Self {
        Self {
            checked_at,
            findings: Vec::new(),
            counts: BTreeMap::new(),
            forbidden: BTreeSet::new(),
            failed: BTreeSet::new(),
            is_by_namespace: false,
            too_large: Vec::new(),
            subjects: BTreeMap::new(),
        }
    }

    /// Checks the objects of a namespace or of the cluster, and adds the result.
    pub(super) fn add(&mut self, cluster: &Cluster, namespace: Option<&str>) {
        for (kind, namespace, name) in cluster.names() {
            self.entry(kind, namespace, name);
        }
        for (namespace, name, state) in cluster.service_states() {
            self.entry(Kind::Service, namespace, name).service = Some(state);
        }

        let mut findings = cluster.check(Timestamp::now());
        // A namespace's report leaves out cluster-scoped policies, as the command does.
        findings.retain(|it| {
            namespace.is_none() || it.kind.is_namespaced() || it.kind == Kind::Namespace
        });
        for finding in findings.into_iter().map(Arc::new) {
            let subject = self.entry(finding.kind, &finding.namespace, &finding.name);
            if subject.findings.len() == SHOWN_FINDINGS_MAX {
                subject.omitted += 1;
                continue;
            }
            subject.findings.push(Arc::clone(&finding));
            if finding.is_prominent() {
                self.findings.push(finding);
            }
        }
    }

    /// Orders the findings and counts the Services, after the last [`Report::add`].
    pub(super) fn sorted(mut self) -> Self {
        self.findings.sort();
        self.findings = in_turns(self.findings, |finding| &finding.namespace);
        for service in self.subjects.values().filter(|it| it.service.is_some()) {
            *self.counts.entry(service.health().class).or_default() += 1;
        }
        self
    }

    /// `None` if the object was not checked, for example because it is new.
    pub(crate) fn subject(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Subject> {
        self.subjects
            .get(&(kind, namespace.to_owned(), name.to_owned()))
    }

    fn entry(&mut self, kind: Kind, namespace: &str, name: &str) -> &mut Subject {
        let key = (kind, namespace.to_owned(), name.to_owned());
        self.subjects.entry(key).or_default()
    }
}

impl Subject {
    pub(crate) fn health(&self) -> Health {
        let health = |class, label| Health { class, label };
        match self.findings.first().map(|it| (it.severity, it.reason)) {
            Some((Severity::Error, reason)) => return health("Broken", reason),
            Some((Severity::Warning, reason)) => return health("Suspect", reason),
            Some((Severity::Note, _)) | None => {}
        }
        let Some(ServiceState { phase, backends }) = self.service else {
            return health("Other", "No problems");
        };

        let is_scaled_to_zero = self.findings.iter().any(|it| it.reason == "ScaledToZero");
        match (phase, backends) {
            (Some(Phase::Waking), _) => health("Starting", Phase::Waking.name()),
            (Some(phase @ (Phase::Asleep | Phase::Draining)), _) => health("Asleep", phase.name()),
            (_, Backends::Endpoints(counts)) if counts.ready > 0 => health("Ready", "Ready"),
            _ if is_scaled_to_zero => health("Scaled to zero", "Scaled to zero"),
            (_, Backends::Endpoints(_)) => health("No backends", "No backends"),
            (_, Backends::Unknown | Backends::ExternalName | Backends::NodeDns) => {
                health("Other", "No problems")
            }
        }
    }
}
