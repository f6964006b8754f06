//! HorizontalPodAutoscaler. `autoscaling/v2` is stored, and `autoscaling/v1` is converted from it.

mod default;
mod metrics;
mod v1;
mod validate;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::workload::not_negative;

pub(crate) use v1::HorizontalPodAutoscalersV1;

pub(crate) struct HorizontalPodAutoscalers;

impl Kind for HorizontalPodAutoscalers {
    type Object = HorizontalPodAutoscaler;

    const SHORT_NAMES: &'static [&'static str] = &["hpa"];
    const CATEGORIES: &'static [&'static str] = &["all"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Reference", "Target resource to scale."),
        table::text("Targets", "Current and target metric values."),
        table::text("MinPods", "Minimum number of replicas."),
        table::text("MaxPods", "Maximum number of replicas."),
        table::text("Replicas", "Current number of pods."),
        table::AGE,
    ];

    with_status!(HorizontalPodAutoscaler);
    with_generations!(HorizontalPodAutoscaler);

    fn default(object: &mut HorizontalPodAutoscaler) {
        default::spec(&mut object.spec);
    }

    fn validate(errors: &mut Errors, object: &HorizontalPodAutoscaler) {
        validate::spec(errors, &Path::root("spec"), &object.spec);
    }

    fn validate_status_update(
        errors: &mut Errors,
        new: &HorizontalPodAutoscaler,
        _old: &HorizontalPodAutoscaler,
    ) {
        let status = new.status.clone().unwrap_or_default();
        let path = Path::root("status");
        not_negative(
            errors,
            &path.child("currentReplicas"),
            status.current_replicas.map(i64::from),
        );
        not_negative(
            errors,
            &path.child("desiredReplicas"),
            Some(i64::from(status.desired_replicas)),
        );
    }

    fn row(object: &HorizontalPodAutoscaler, now: Timestamp) -> Vec<Cell> {
        let spec = &object.spec;
        let status = object.status.clone().unwrap_or_default();
        let reference = format!(
            "{}/{}",
            spec.scale_target_ref.kind, spec.scale_target_ref.name
        );
        let targets = metrics::text(
            spec.metrics.as_deref().unwrap_or_default(),
            status.current_metrics.as_deref().unwrap_or_default(),
        );
        vec![
            table::name(&object.metadata),
            Cell::from(reference),
            Cell::from(targets),
            Cell::from(
                spec.min_replicas
                    .map_or_else(|| "<unset>".to_owned(), |least| least.to_string()),
            ),
            Cell::from(spec.max_replicas),
            Cell::from(status.current_replicas.unwrap_or(0)),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests;
