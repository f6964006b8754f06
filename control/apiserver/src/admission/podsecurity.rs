//! PodSecurity (KEP-2579): rejects pods that violate their namespace's level, and warns about
//! workloads whose pods would.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Namespace, Pod, PodSpec, PodTemplate, PodTemplateSpec, ReplicationController,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_admission::podsecurity::{self, Level, LevelVersion, Policy};
use skep_registry::{Object, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::response::status::ApiError;

/// How many pods of a namespace are checked when its level changes.
const PODS_MAX: usize = 3_000;

/// Subresources that do not change a pod's spec.
const UNCHANGING: [&str; 8] = [
    "exec",
    "attach",
    "binding",
    "eviction",
    "log",
    "portforward",
    "proxy",
    "status",
];

/// Audit annotations with upstream's keys.
const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
const EXEMPT: &str = "pod-security.kubernetes.io/exempt";
const VIOLATIONS: &str = "pod-security.kubernetes.io/audit-violations";

pub(super) fn check(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let Some(object) = object else { return Ok(()) };
    let served = &attributes.target.served;
    match (&*served.group, &*served.plural) {
        ("", "namespaces") => check_namespace(admission, attributes, object),
        ("", "pods") => match typed_ref::<Pod>(object) {
            Some(pod) if !UNCHANGING.contains(&attributes.request.subresource) => {
                check_pod(admission, attributes, pod)
            }
            _ => Ok(()),
        },
        _ => {
            if attributes.request.subresource.is_empty()
                && let Some((meta, spec)) = template(object)
                && !is_exempt(admission, attributes, spec)
            {
                check_template(admission, attributes, meta, spec);
            }
            Ok(())
        }
    }
}

/// The policy in the labels of the request's namespace.
fn policy(admission: &Admission, attributes: &Attributes<'_>) -> Policy {
    let namespace = attributes.target.namespace.as_deref().unwrap_or_default();
    let found = admission
        .namespaces
        .as_ref()
        .and_then(|served| admission.storage.cache.get(served, namespace));
    let labels = found
        .iter()
        .flat_map(|namespace| namespace.selectable.labels.iter());
    admission
        .pod_security
        .defaults
        .with_labels(
            &labels
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        )
        .0
}

/// Whether the request is exempt. If so, the audit log gets the reason.
fn is_exempt(admission: &Admission, attributes: &Attributes<'_>, spec: &PodSpec) -> bool {
    let exemptions = &admission.pod_security.exemptions;
    let reason = if exemptions
        .namespaces
        .contains(attributes.target.namespace.as_deref().unwrap_or_default())
    {
        "namespace"
    } else if exemptions.usernames.contains(&attributes.request.user.name) {
        "user"
    } else if has_exempt_runtime(admission, spec) {
        "runtimeClass"
    } else {
        return false;
    };
    attributes.request.annotations.add(EXEMPT, reason);
    true
}

fn has_exempt_runtime(admission: &Admission, spec: &PodSpec) -> bool {
    spec.runtime_class_name.as_ref().is_some_and(|name| {
        admission
            .pod_security
            .exemptions
            .runtime_classes
            .contains(name)
    })
}

fn check_pod(
    admission: &Admission,
    attributes: &Attributes<'_>,
    pod: &Pod,
) -> Result<(), ApiError> {
    let Some(spec) = pod
        .spec
        .as_ref()
        .filter(|spec| !is_exempt(admission, attributes, spec))
    else {
        return Ok(());
    };
    let policy = policy(admission, attributes);
    let old = attributes.old.and_then(|old| typed_ref::<Pod>(old));
    if policy.is_privileged() || old.is_some_and(|old| !podsecurity::is_significant(pod, old)) {
        return Ok(());
    }
    attributes
        .request
        .annotations
        .add(ENFORCED, policy.enforce.to_string());
    audit(attributes, policy.audit, Some(&pod.metadata), spec);
    let violations = evaluate(policy.enforce, Some(&pod.metadata), spec);
    if !violations.is_empty() {
        let details = podsecurity::details(&violations);
        return Err(attributes.forbidden(&format!(
            "violates PodSecurity \"{}\": {details}",
            policy.enforce
        )));
    }
    warn(attributes, policy.warn, Some(&pod.metadata), spec);
    Ok(())
}

fn check_template(
    admission: &Admission,
    attributes: &Attributes<'_>,
    meta: Option<&ObjectMeta>,
    spec: &PodSpec,
) {
    let policy = policy(admission, attributes);
    audit(attributes, policy.audit, meta, spec);
    warn(attributes, policy.warn, meta, spec);
}

/// Adds violations to the audit log.
fn audit(
    attributes: &Attributes<'_>,
    level: LevelVersion,
    meta: Option<&ObjectMeta>,
    spec: &PodSpec,
) {
    let annotations = &attributes.request.annotations;
    if annotations.are_kept() {
        let violations = evaluate(level, meta, spec);
        if !violations.is_empty() {
            let details = podsecurity::details(&violations);
            annotations.add(
                VIOLATIONS,
                format!("would violate PodSecurity \"{level}\": {details}"),
            );
        }
    }
}

fn warn(
    attributes: &Attributes<'_>,
    level: LevelVersion,
    meta: Option<&ObjectMeta>,
    spec: &PodSpec,
) {
    let violations = evaluate(level, meta, spec);
    if !violations.is_empty() {
        let details = podsecurity::details(&violations);
        attributes
            .request
            .warnings
            .add(format!("would violate PodSecurity \"{level}\": {details}"));
    }
}

fn evaluate(
    level: LevelVersion,
    meta: Option<&ObjectMeta>,
    spec: &PodSpec,
) -> Vec<podsecurity::Violation> {
    let annotations = meta.and_then(|meta| meta.annotations.as_ref());
    podsecurity::evaluate(level, annotations.unwrap_or(&BTreeMap::new()), spec)
}

/// The pod template of a workload.
fn template(object: &dyn Object) -> Option<(Option<&ObjectMeta>, &PodSpec)> {
    let template: &PodTemplateSpec = if let Some(workload) = typed_ref::<Deployment>(object) {
        &workload.spec.template
    } else if let Some(workload) = typed_ref::<ReplicaSet>(object) {
        workload.spec.template.as_ref()?
    } else if let Some(workload) = typed_ref::<StatefulSet>(object) {
        &workload.spec.template
    } else if let Some(workload) = typed_ref::<DaemonSet>(object) {
        &workload.spec.template
    } else if let Some(workload) = typed_ref::<Job>(object) {
        &workload.spec.as_ref()?.template
    } else if let Some(workload) = typed_ref::<CronJob>(object) {
        &workload.spec.job_template.spec.as_ref()?.template
    } else if let Some(workload) = typed_ref::<ReplicationController>(object) {
        workload.spec.as_ref()?.template.as_ref()?
    } else {
        typed_ref::<PodTemplate>(object)?.template.as_ref()?
    };
    Some((template.metadata.as_ref(), template.spec.as_ref()?))
}

/// Refuses invalid labels. Warns about existing pods that violate a stricter level.
fn check_namespace(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &dyn Object,
) -> Result<(), ApiError> {
    let Some(namespace) =
        typed_ref::<Namespace>(object).filter(|_| attributes.request.subresource.is_empty())
    else {
        return Ok(());
    };
    let none = BTreeMap::new();
    let config = &admission.pod_security;
    let name = &attributes.target.name;
    let labels = namespace.metadata.labels.as_ref().unwrap_or(&none);
    let (policy, errors) = config.defaults.with_labels(labels);
    let is_exempt = config.exemptions.namespaces.contains(name);
    let warn_if_ignored = || {
        if is_exempt && !policy.is_privileged() && policy != config.defaults {
            let modes = policy.labeled_modes(labels).join(", ");
            let text = format!(
                "namespace \"{name}\" is exempt from Pod Security, and the policy ({modes}) will be ignored"
            );
            attributes.request.warnings.add(text);
        }
    };
    let invalid = || ApiError::invalid("Namespace", "", name, &errors);
    let old = attributes.old.and_then(|old| typed_ref::<Namespace>(old));
    let Some(old) = old.filter(|_| attributes.operation == Operation::Update) else {
        return errors.is_empty().then(warn_if_ignored).ok_or_else(invalid);
    };
    let (was, old_errors) = config
        .defaults
        .with_labels(old.metadata.labels.as_ref().unwrap_or(&none));
    if !errors.is_empty() && errors != old_errors {
        return Err(invalid());
    }
    let new = policy.enforce;
    let old = was.enforce;
    let relaxed = new.version == old.version && new.level <= old.level;
    if new.level != Level::Privileged && !relaxed {
        if is_exempt {
            warn_if_ignored();
        } else {
            warn_of_pods(admission, attributes, new);
        }
    }
    Ok(())
}

fn warn_of_pods(admission: &Admission, attributes: &Attributes<'_>, level: LevelVersion) {
    let Some(served) = &admission.pods else {
        return;
    };
    let namespace = &attributes.target.name;
    let pods = admission
        .storage
        .cache
        .list(served, &format!("{namespace}/"))
        .items;
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for pod in pods
        .iter()
        .take(PODS_MAX)
        .filter_map(|pod| skep_codec::from_slice::<Pod>(pod.bytes()).ok())
    {
        let Some(spec) = pod
            .spec
            .as_ref()
            .filter(|spec| !has_exempt_runtime(admission, spec))
        else {
            continue;
        };
        let reasons = podsecurity::reasons(&evaluate(level, Some(&pod.metadata), spec));
        if !reasons.is_empty() {
            // Pods are sorted by name.
            let name = pod.metadata.name.clone().unwrap_or_default();
            found.entry(reasons).or_insert((name, 0)).1 += 1;
        }
    }
    let warnings = &attributes.request.warnings;
    if pods.len() > PODS_MAX {
        let all = pods.len();
        warnings.add(format!(
            "new PodSecurity enforce level only checked against the first {PODS_MAX} of {all} \
             existing pods"
        ));
    }
    if found.is_empty() {
        return;
    }
    warnings.add(format!(
        "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \
         \"{level}\""
    ));
    let mut texts: Vec<String> = found
        .into_iter()
        .map(|(reasons, (name, count))| match count {
            1 => format!("{name}: {reasons}"),
            2 => format!("{name} (and 1 other pod): {reasons}"),
            _ => format!("{name} (and {} other pods): {reasons}", count - 1),
        })
        .collect();
    texts.sort();
    warnings.extend(texts);
}
