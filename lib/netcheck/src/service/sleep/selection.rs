//! Compares the pods that Services select with those of a workload that scales to zero.

use std::collections::HashMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_balancing::BACKUP;
use skep_balancing::sleep::{IDLE, TARGET, Target};

use crate::Kind;
use crate::Severity::Warning;
use crate::finding::{CANNOT_WAKE, Problem, some_of};
use crate::index::{Index, LabelKey};
use crate::object::{Labels, Pod, Service};
use crate::service::GENERATED_LABELS;

const POD_NAME: &str = GENERATED_LABELS[0];
const POD_TEMPLATE_HASH: &str = GENERATED_LABELS[2];
/// The name of a ReplicaSet is cut to this length.
const NAME_LEN_MAX: usize = 253;

/// The Services that matter to one that scales to zero.
#[derive(Default)]
pub(crate) struct Relations<'a> {
    /// Those with valid annotations, by namespace and workload.
    by_target: HashMap<(&'a str, Target), Vec<&'a Service>>,
    /// The others, under the rarest label of their selector.
    by_label: HashMap<LabelKey<'a>, Vec<&'a Service>>,
    /// By the namespace and name of their backup.
    by_backup: HashMap<(&'a str, &'a str), &'a Service>,
    /// The kind and name of an object that calls each Service's endpoints.
    callers: HashMap<(&'a str, &'a str), (Kind, &'a str)>,
}

impl<'a> Relations<'a> {
    pub(crate) fn new(index: &Index<'a>) -> Self {
        let mut relations = Self::default();
        let cluster = index.cluster;
        for service in &cluster.services {
            let namespace = service.metadata.namespace.as_str();
            if let Some(backup) = service.annotation(BACKUP) {
                relations.by_backup.insert((namespace, backup), service);
            }
            if let Ok(Some(settings)) = super::parse(service) {
                let key = (namespace, settings.target);
                relations.by_target.entry(key).or_default().push(service);
            } else if let Some(key) = rarest_label(index, service) {
                relations.by_label.entry(key).or_default().push(service);
            }
        }
        for (kind, caller) in &cluster.callers {
            let name = caller.metadata.name.as_str();
            let called = caller.services().map(|service| (service, (*kind, name)));
            relations.callers.extend(called);
        }
        relations
    }

    pub(super) fn caller(&self, service: &Service) -> Option<Problem> {
        let meta = &service.metadata;
        let (kind, name) = self.callers.get(&(&meta.namespace, &meta.name))?;
        let cause = format!(
            "requests for {kind:?} {name} may go to the Service's endpoints directly, and then \
             cannot wake it"
        );
        let remedy = format!("remove the annotation {IDLE} and the others for scaling to zero");
        Some(Warning.of("CallerCannotWake", &cause, &remedy))
    }

    pub(super) fn backup(&self, service: &Service) -> Option<Problem> {
        let meta = &service.metadata;
        let key = (meta.namespace.as_str(), meta.name.as_str());
        let name = &self.by_backup.get(&key)?.metadata.name;
        let cause = format!("the Service never sleeps, because it is the backup of Service {name}");
        let remedy = format!("remove {BACKUP} from {name}, or do not scale this Service to zero");
        Some(Warning.of("ServiceIsBackup", &cause, &remedy))
    }

    /// Reports a pod of the workload that none of its Services selects.
    pub(super) fn unselected_pod(
        &self,
        index: &Index<'_>,
        target: &Target,
        template: &Pod,
    ) -> Option<Problem> {
        let namespace = template.metadata.namespace.as_str();
        let services = self.by_target.get(&(namespace, target.clone()))?;
        let is_selected = |pod: &Pod| {
            let mut services = services.iter();
            services.any(|it| index.matches(&selector(it), &pod.metadata))
        };
        let own = matching(template.metadata.labels.clone());
        let pod = index
            .select(namespace, &own)
            .find(|pod| pod.is_active() && belongs_to(pod, template) && !is_selected(pod))?;

        let cause =
            format!("{template} never sleeps, because no Service that names it selects {pod}");
        let remedy =
            "widen the selector, or give the annotations to a Service for each of its pods";
        Some(Warning.of("ScaleTargetMismatch", &cause, remedy))
    }

    /// Reports the Services that lead to the same pods, and cannot wake them.
    pub(super) fn bystanders(
        &self,
        index: &Index<'_>,
        service: &Service,
        sample: &Pod,
    ) -> Vec<Problem> {
        let namespace = service.metadata.namespace.as_str();
        let labels = sample.metadata.labels.iter();
        let keys = labels
            .map(|(key, value)| (namespace, key.as_str(), value.as_str()))
            .chain([(namespace, POD_NAME, sample.metadata.name.as_str())]);
        let (headless, others): (Vec<&Service>, Vec<&Service>) = keys
            .filter_map(|key| self.by_label.get(&key))
            .flatten()
            .copied()
            .take_while(|_| index.charge(1))
            .filter(|other| selects(index, other, sample))
            .partition(|other| other.is_headless());
        let cause = |what: &str, services: &[&Service]| {
            let names = some_of(services.iter().map(|it| &it.metadata.name));
            format!("traffic through {what} {names} keeps {sample} awake, but cannot wake it")
        };

        let mut problems = Vec::new();
        if !others.is_empty() {
            let remedy = format!("add {IDLE} and {TARGET} there too");
            problems.push(Warning.of(CANNOT_WAKE, &cause("Service", &others), &remedy));
        }
        if !headless.is_empty() {
            // A StatefulSet needs one for the names of its pods.
            let is_usual = headless.iter().all(|other| {
                let template = sample.template.as_ref();
                template.is_some_and(|it| it.service_name == other.metadata.name)
            });
            let cause = cause("the headless Service", &headless);
            let remedy = format!("have clients connect to Service {}", service.metadata.name);
            problems.push(Warning.unless(is_usual).of(CANNOT_WAKE, &cause, &remedy));
        }
        problems
    }
}

/// `None` for a workload that the checks do not read.
pub(super) fn kind(target: &Target) -> Option<Kind> {
    match (target.group.as_str(), target.resource.as_str()) {
        ("apps", "deployments") => Some(Kind::Deployment),
        ("apps", "statefulsets") => Some(Kind::StatefulSet),
        _ => None,
    }
}

/// The target's template, if the Service selects pods of it.
pub(super) fn template<'a>(
    index: &Index<'a>,
    service: &Service,
    target: &Target,
) -> Option<&'a Pod> {
    let found = index.template(kind(target)?, &service.metadata.namespace, &target.name);
    found.filter(|template| index.charge(template.cost()) && selects(index, service, template))
}

pub(super) fn active_pods<'a>(index: &'a Index<'_>, service: &'a Service) -> Vec<&'a Pod> {
    let selector = selector(service);
    let key = rarest(index, service, |_| true);
    let candidates = key.map(|key| index.pods_with(key)).unwrap_or_default();
    candidates
        .iter()
        .copied()
        .take_while(|pod| index.charge(pod.cost()))
        .filter(|pod| pod.is_active() && index.matches(&selector, &pod.metadata))
        .collect()
}

/// Reports a selected pod or template that is not the target's.
pub(super) fn other_workload(
    index: &Index<'_>,
    service: &Service,
    template: &Pod,
    pods: &[&Pod],
) -> Option<Problem> {
    let remedy = format!("add a label to the selector that only the pods of {template} have");
    if let Some(pod) = pods.iter().find(|pod| !belongs_to(pod, template)) {
        let cause = format!("{template} never sleeps, because the Service also selects {pod}");
        return Some(Warning.of("ScaleTargetMismatch", &cause, &remedy));
    }

    let selector = selector(service);
    let other = index
        .select(&service.metadata.namespace, &selector)
        .find(|pod| pod.template.is_some() && !std::ptr::eq(*pod, template))?;
    let cause =
        format!("{template} cannot sleep while {other} has pods, which the Service selects too");
    Some(Warning.of("ScaleTargetMismatch", &cause, &remedy))
}

fn matching(labels: Labels) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        match_expressions: None,
    }
}

fn selector(service: &Service) -> LabelSelector {
    matching(service.spec.selector.clone().unwrap_or_default())
}

/// The StatefulSet of which a Service selects one pod by name.
fn stateful_set(service: &Service) -> Option<&str> {
    let pod = service.spec.selector.as_ref()?.get(POD_NAME)?;
    Some(pod.rsplit_once('-')?.0)
}

/// Whether a Service selects a pod, or some pods of a template.
fn selects(index: &Index<'_>, service: &Service, pod: &Pod) -> bool {
    let mut labels = service.spec.selector.clone().unwrap_or_default();
    if pod.template.is_some() {
        if stateful_set(service).is_some_and(|name| name != pod.metadata.name) {
            return false;
        }
        labels.retain(|key, _| !GENERATED_LABELS.contains(&key.as_str()));
    }
    index.matches(&matching(labels), &pod.metadata)
}

/// A label that the template of each selected pod has. The name of a StatefulSet counts as one.
fn rarest_label<'a>(index: &Index<'_>, service: &'a Service) -> Option<LabelKey<'a>> {
    if service.spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    match stateful_set(service) {
        Some(name) => Some((service.metadata.namespace.as_str(), POD_NAME, name)),
        None => rarest(index, service, |key| !GENERATED_LABELS.contains(&key)),
    }
}

fn rarest<'a>(
    index: &Index<'_>,
    service: &'a Service,
    is_wanted: fn(&str) -> bool,
) -> Option<LabelKey<'a>> {
    let namespace = service.metadata.namespace.as_str();
    let labels = service.spec.selector.iter().flatten();
    labels
        .filter(|(key, _)| is_wanted(key))
        .map(|(key, value)| (namespace, key.as_str(), value.as_str()))
        .min_by_key(|key| index.pods_with(*key).len())
}

fn belongs_to(pod: &Pod, template: &Pod) -> bool {
    let name = template.metadata.name.as_str();
    let owners = &pod.metadata.owner_references;
    let owner = owners.iter().find(|it| it.controller);
    let owner = owner.map_or("", |it| it.name.as_str());
    let kind = template.template.as_ref().map(|it| it.kind);
    if kind != Some(Kind::Deployment) {
        return owner == name;
    }

    let hash = pod.metadata.labels.get(POD_TEMPLATE_HASH);
    let stem = hash.and_then(|hash| owner.strip_suffix(hash.as_str())?.strip_suffix('-'));
    stem.is_some_and(|stem| stem == name || (owner.len() == NAME_LEN_MAX && name.starts_with(stem)))
}
