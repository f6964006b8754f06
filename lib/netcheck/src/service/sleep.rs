//! The checks of Services that scale to zero.

use k8s_openapi::api::core::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_netmodel::sleep::{PAUSED, Phase, State, TARGET};

use crate::Kind;
use crate::Severity::{Error, Note};
use crate::finding::Problem;
use crate::index::Index;
use crate::object::Service;

/// A result explains why the Service has no pods, or will have none.
pub(super) fn check(
    index: &Index<'_>,
    service: &Service,
    selector: &LabelSelector,
) -> Option<Problem> {
    let status = service
        .status
        .conditions
        .as_ref()
        .map(|_| service.status.clone());
    let State { target, phase, .. } = State::of(&api::Service {
        status,
        ..api::Service::default()
    })?;
    let kind = match (target.group.as_str(), target.resource.as_str()) {
        ("apps", "deployments") => Some(Kind::Deployment),
        ("apps", "statefulsets") => Some(Kind::StatefulSet),
        _ => None,
    };
    let namespace = &service.metadata.namespace;
    let mut written = selector.clone();
    written
        .match_labels
        .get_or_insert_default()
        .retain(|key, _| !super::GENERATED_LABELS.contains(&key.as_str()));
    let mut named = index
        .select(namespace, &written)
        .filter(|pod| pod.metadata.name == target.name);
    if kind.is_some_and(|kind| index.cluster.knows(kind, namespace))
        && !named.any(|pod| pod.template.as_ref().map(|template| template.kind) == kind)
    {
        let cause = format!("{target} does not exist, or the Service does not select its pods");
        return Some(Error.of(
            "ScaleTargetMismatch",
            &cause,
            &format!("correct the annotation {TARGET}"),
        ));
    }
    let remedy = match service.annotation(PAUSED) {
        Some("true") => format!("remove the annotation {PAUSED}, so that connections wake it"),
        _ => "connect to wake it".to_owned(),
    };
    (phase == Phase::Asleep)
        .then(|| Note.of("Asleep", &format!("{target} is scaled to zero"), &remedy))
}
