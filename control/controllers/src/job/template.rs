//! The pods that a Job creates, and their metadata.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::tally::{Member, Outcome};
use crate::objects::name;
use crate::pod;

/// The finalizer of pods that are not counted yet.
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The API server appends five characters to `generateName`.
const PREFIX_BYTES_MAX: usize = 58;

pub(super) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == TRACKING)
}

/// An object's finalizers with or without the tracking finalizer, for a merge patch.
pub(super) fn finalizers(meta: &ObjectMeta, tracked: bool) -> Value {
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    finalizers.retain(|finalizer| finalizer != TRACKING);
    if tracked {
        finalizers.push(TRACKING.to_owned());
    }
    if finalizers.is_empty() {
        Value::Null
    } else {
        json!(finalizers)
    }
}

/// The merge patch that adds or removes the finalizer. It fails with a conflict if the pod has
/// changed.
pub(super) fn tracking_patch(meta: &ObjectMeta, tracked: bool) -> Value {
    let finalizers = finalizers(meta, tracked);
    json!({
        "metadata": {
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
            "finalizers": finalizers,
        },
    })
}

fn annotation(pod: &Pod, key: &str) -> Option<i32> {
    let value = pod.metadata.annotations.as_ref()?.get(key)?.parse().ok()?;
    Some(value).filter(|value| *value >= 0)
}

pub(super) fn completion_index(pod: &Pod) -> Option<i32> {
    annotation(pod, INDEX)
}

/// How often an index had failed before this pod.
#[derive(Clone, Copy, Default)]
pub(super) struct IndexFailures {
    pub(super) counted: i32,
    ignored: i32,
}

impl IndexFailures {
    pub(super) fn total(self) -> i32 {
        self.counted.saturating_add(self.ignored)
    }
}

pub(super) fn failures(pod: &Pod) -> IndexFailures {
    IndexFailures {
        counted: annotation(pod, FAILURES).unwrap_or(0),
        ignored: annotation(pod, IGNORED_FAILURES).unwrap_or(0),
    }
}

/// A pod for a Job that is not indexed.
pub(super) fn plain_pod(job: &Job) -> Pod {
    let template = job
        .spec
        .as_ref()
        .map(|spec| spec.template.clone())
        .unwrap_or_default();
    let mut pod = pod::from_template(job, &template);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING) {
        finalizers.push(TRACKING.to_owned());
    }
    pod
}

/// A pod for a completion index. With `backoffLimitPerIndex`, it continues the count of the last
/// pod that failed.
pub(super) fn indexed_pod(job: &Job, index: i32, last: Option<&Member<'_>>) -> Pod {
    let mut pod = plain_pod(job);
    let suffix = format!("-{index}-");
    let mut prefix = name(job).to_owned();
    prefix.truncate(PREFIX_BYTES_MAX.saturating_sub(suffix.len()));
    pod.metadata.generate_name = Some(prefix + &suffix);
    pod.metadata
        .labels
        .get_or_insert_default()
        .insert(INDEX.to_owned(), index.to_string());
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), index.to_string());
    if job
        .spec
        .as_ref()
        .is_some_and(|spec| spec.backoff_limit_per_index.is_some())
    {
        let mut failures = last.map(|last| failures(&last.pod)).unwrap_or_default();
        match last.map(|last| last.outcome) {
            Some(Some(Outcome::Ignored)) => failures.ignored = failures.ignored.saturating_add(1),
            Some(_) => failures.counted = failures.counted.saturating_add(1),
            None => {}
        }
        annotations.insert(FAILURES.to_owned(), failures.counted.to_string());
        if failures.ignored > 0 {
            annotations.insert(IGNORED_FAILURES.to_owned(), failures.ignored.to_string());
        }
    }
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{}-{index}", name(job)));
    spec.containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
        .for_each(add_variable);
    pod
}

fn add_variable(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables
        .iter()
        .any(|variable| variable.name == INDEX_VARIABLE)
    {
        return;
    }
    let field = ObjectFieldSelector {
        api_version: None,
        field_path: format!("metadata.labels['{INDEX}']"),
    };
    variables.push(EnvVar {
        name: INDEX_VARIABLE.to_owned(),
        value: None,
        value_from: Some(EnvVarSource {
            field_ref: Some(field),
            ..EnvVarSource::default()
        }),
    });
}
