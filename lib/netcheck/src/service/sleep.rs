//! The checks of Services that scale to zero.

mod selection;
mod settings;

use k8s_openapi::api::core::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_balancing::Invalid;
use skep_balancing::sleep::{ANNOTATIONS, PAUSED, Phase, Settings, State, TARGET};

pub(super) use self::selection::Relations;
use super::ports;
use crate::Severity::{Error, Note, Warning};
use crate::finding::Problem;
use crate::index::Index;
use crate::object::{Pod, Service};

/// The problems of a Service's annotations, whether it is awake or asleep.
pub(super) fn check(
    index: &Index<'_>,
    relations: &Relations<'_>,
    service: &Service,
) -> Vec<Problem> {
    let settings = match parse(service) {
        Ok(Some(settings)) => settings,
        Ok(None) => return Vec::new(),
        Err(invalid) => return vec![invalid_annotation(&invalid)],
    };
    let mut problems = Vec::from_iter(inactive(index, service, &settings));
    problems.extend(relations.backup(service));
    problems.extend(relations.caller(service));

    // An operator's workload shows its containers only in its pods.
    let pods = selection::active_pods(index, service);
    let template = selection::template(index, service, &settings.target);
    let sample = template.or(pods.first().copied());
    if let Some(template) = template {
        problems.extend(selection::other_workload(index, service, template, &pods));
        problems.extend(relations.unselected_pod(index, &settings.target, template));
    }
    if let Some(sample) = sample {
        problems.extend(relations.bystanders(index, service, sample));
        problems.extend(settings::probes(service, &settings, sample));
    }

    problems.extend(
        pods.first()
            .copied()
            .into_iter()
            .chain(template)
            .find_map(mesh),
    );
    problems.extend(settings::all_ignored(index, service, &settings, sample));
    problems.extend(settings::outside(service, &settings));
    problems
}

/// Explains why the Service has no pods, or will have none. Empty if sleep is not the cause.
pub(super) fn absence(index: &Index<'_>, service: &Service) -> Vec<Problem> {
    let Some(State { target, phase, .. }) = state(service) else {
        return Vec::new();
    };
    let template = selection::template(index, service, &target);
    let is_listed = selection::kind(&target)
        .is_some_and(|kind| index.cluster.knows(kind, &service.metadata.namespace));
    if is_listed && template.is_none() {
        let cause = format!("{target} does not exist, or the Service does not select its pods");
        let remedy = format!("correct the annotation {TARGET}");
        return vec![Error.of("ScaleTargetMismatch", &cause, &remedy)];
    }
    if phase != Phase::Asleep {
        return Vec::new();
    }

    let remedy = match service.annotation(PAUSED) {
        Some("true") => format!("remove the annotation {PAUSED}, so that connections wake it"),
        _ => "connect to wake it".to_owned(),
    };
    let mut problems = vec![Note.of("Asleep", &format!("{target} is scaled to zero"), &remedy)];
    if let Some(template) = template.filter(|it| index.charge(service.ports().len() * it.cost())) {
        problems.extend(ports::check(service, &[template]));
    }
    problems
}

fn parse(service: &Service) -> Result<Option<Settings>, Invalid> {
    if ANNOTATIONS
        .iter()
        .all(|key| service.annotation(key).is_none())
    {
        return Ok(None);
    }
    Settings::parse(&api::Service {
        metadata: ObjectMeta {
            annotations: Some(service.metadata.annotations.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(service.spec.clone()),
        ..api::Service::default()
    })
}

pub(super) fn state(service: &Service) -> Option<State> {
    service.status.conditions.as_ref()?;
    State::of(&api::Service {
        status: Some(service.status.clone()),
        ..api::Service::default()
    })
}

/// Only Skep's API server refuses these.
fn invalid_annotation(invalid: &Invalid) -> Problem {
    let cause = format!(
        "the Service does not scale to zero, because {} is {:?}",
        invalid.annotation, invalid.value
    );
    Error.of(
        "InvalidScaleToZero",
        &cause,
        &format!("it {}", invalid.detail),
    )
}

fn inactive(index: &Index<'_>, service: &Service, settings: &Settings) -> Option<Problem> {
    if state(service).is_some_and(|state| state.target == settings.target) {
        return None;
    }
    let cause = format!(
        "the Service has no condition Asleep for {}, so nothing acts on its annotations",
        settings.target
    );
    let remedy = "with the chart skep-network, enable scale to zero for this namespace; otherwise \
                  remove the annotations and add them again";
    let severity = Warning.unless(index.is_recent(&service.metadata.creation_timestamp));
    Some(severity.of("ScaleToZeroInactive", &cause, remedy))
}

/// A sidecar is usually injected, so a template has at most a label for it.
fn mesh(pod: &Pod) -> Option<Problem> {
    const SIDECARS: [&str; 4] = [
        "istio-proxy",
        "linkerd-proxy",
        "kuma-sidecar",
        "consul-dataplane",
    ];

    let label = pod.metadata.labels.get("sidecar.istio.io/inject");
    let has_sidecar = pod
        .containers()
        .any(|it| SIDECARS.contains(&it.name.as_str()));
    (has_sidecar || label.is_some_and(|it| it == "true")).then(|| {
        let cause = format!(
            "{pod} is in a service mesh, whose sidecars call endpoints directly and cannot wake it"
        );
        let remedy = "exclude the Service's cluster IP from the clients' sidecars, or do not scale \
                      it to zero";
        Warning.of("MeshCannotWake", &cause, remedy)
    })
}
