//! Job.

mod policy;
mod spec;
mod status;
mod table;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as ApiSelector;

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations, with_status};
use crate::metadata::validate_label_selector;
use crate::selector::LabelSelector;
use crate::strategy::{Cell, Column, Subresource};
use crate::warning;
use crate::workload;

pub(super) use spec::{default_template, validate_spec};

const UID: &str = "batch.kubernetes.io/controller-uid";
const NAME: &str = "batch.kubernetes.io/job-name";
const OLD_UID: &str = "controller-uid";
const OLD_NAME: &str = "job-name";

pub(crate) struct Jobs;

impl Kind for Jobs {
    type Object = Job;

    const CATEGORIES: &'static [&'static str] = &["all"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const COLUMNS: &'static [Column] = table::COLUMNS;
    const FIELDS: &'static [&'static str] =
        &["metadata.name", "metadata.namespace", "status.successful"];
    const ORPHANS_BY_DEFAULT: Option<&'static str> = Some(
        "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or \
         set propagationPolicy=Orphan to suppress this warning",
    );

    with_status!(Job);
    with_generations!(Job);

    fn default(object: &mut Job) {
        spec::default(object.spec.get_or_insert_default());
    }

    fn prepare_for_create(object: &mut Job) {
        Self::set_status(object, None);
        let uid = object.metadata.uid.clone();
        let name = object.metadata.name.clone();
        let spec = object.spec.get_or_insert_default();
        if spec.manual_selector != Some(true) {
            generate_selector(spec, &uid.unwrap_or_default(), &name.unwrap_or_default());
        }
        inherit_labels(object);
    }

    fn prepare_for_update(new: &mut Job, old: &Job) {
        Self::set_status(new, Some(old));
        inherit_labels(new);
    }

    fn validate(errors: &mut Errors, object: &Job) {
        let path = Path::root("spec");
        let spec = object.spec.clone().unwrap_or_default();
        spec::validate_hostnames(errors, object);
        validate_own_selection(errors, object, &spec);
        validate_spec(errors, &path, &spec);
        let Some(selector) = &spec.selector else {
            errors.required(&path.child("selector"), "");
            return;
        };
        validate_label_selector(errors, &path.child("selector"), selector);
        let selector = LabelSelector::from_api(selector).ok();
        workload::validate_selection(
            errors,
            &path.child("template"),
            selector.as_ref(),
            &spec.template,
        );
    }

    fn warnings(new: &Job, old: Option<&Job>) -> Vec<String> {
        let mut found = warning::workload_name(&new.metadata, old);
        let changed = new
            .spec
            .iter()
            .filter(|_| old.is_none_or(|old| old.spec != new.spec));
        found.extend(changed.flat_map(|spec| warning::job("spec", spec)));
        found
    }

    fn validate_update(errors: &mut Errors, new: &Job, old: &Job) {
        Self::validate(errors, new);
        spec::validate_update(errors, new, old);
    }

    fn validate_status_update(errors: &mut Errors, new: &Job, old: &Job) {
        status::validate_update(errors, new, old);
    }

    fn validate_name(name: &str, prefix: bool) -> Vec<String> {
        crate::names::dns1123_subdomain(crate::names::without_suffix_dash(name, prefix))
    }

    fn row(object: &Job, now: Timestamp) -> Vec<Cell> {
        table::row(object, now)
    }

    fn fields(object: &Job) -> Vec<(&'static str, String)> {
        let succeeded = object
            .status
            .as_ref()
            .and_then(|status| status.succeeded)
            .unwrap_or(0);
        vec![("status.successful", succeeded.to_string())]
    }
}

/// Sets labels that no other Job's pods have, and a selector for them.
fn generate_selector(spec: &mut JobSpec, uid: &str, name: &str) {
    let labels = spec
        .template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    for (key, value) in [(UID, uid), (OLD_UID, uid), (NAME, name), (OLD_NAME, name)] {
        labels
            .entry(key.to_owned())
            .or_insert_with(|| value.to_owned());
    }
    let selector = spec.selector.get_or_insert_default();
    selector
        .match_labels
        .get_or_insert_default()
        .entry(UID.to_owned())
        .or_insert_with(|| uid.to_owned());
}

/// Checks that selector and labels are those of [`generate_selector`].
fn validate_own_selection(errors: &mut Errors, job: &Job, spec: &JobSpec) {
    let Some(selector) = spec
        .selector
        .as_ref()
        .filter(|_| spec.manual_selector != Some(true))
    else {
        return;
    };
    let uid = job.metadata.uid.as_deref().unwrap_or_default();
    let name = job.metadata.name.as_deref().unwrap_or_default();
    errors.not_empty(&Path::root("metadata.uid"), uid);
    let path = Path::root("spec.template.metadata.labels");
    let labels = spec
        .template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    for (key, expected) in [(OLD_UID, uid), (OLD_NAME, name), (UID, uid), (NAME, name)] {
        let detail = format!("must be '{expected}'");
        match labels.and_then(|labels| labels.get(key)) {
            None => errors.required(&path.key(key), &detail),
            Some(value) if value != expected => {
                errors.invalid(&path.key(key), value.as_str(), &detail);
            }
            Some(_) => {}
        }
    }
    let expected: BTreeMap<String, String> =
        [(OLD_UID, uid), (OLD_NAME, name), (UID, uid), (NAME, name)]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
    if LabelSelector::from_api(selector).is_ok_and(|selector| !selector.matches(Some(&expected))) {
        let json = |selector: &ApiSelector| serde_json::to_value(selector).unwrap_or_default();
        errors.invalid(
            &Path::root("spec.selector"),
            json(selector),
            "`selector` not auto-generated",
        );
    }
}

/// A Job without labels gets those of its template, including the generated `job-name`.
fn inherit_labels(job: &mut Job) {
    if job.metadata.labels.as_ref().is_none_or(BTreeMap::is_empty) {
        job.metadata.labels = job
            .spec
            .as_ref()
            .and_then(|spec| spec.template.metadata.as_ref()?.labels.clone());
    }
}

#[cfg(test)]
mod tests;
