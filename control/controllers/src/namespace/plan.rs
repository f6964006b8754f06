//! Decides the next step in the deletion of a namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::core::ApiResource;

/// This controller's finalizer in `spec.finalizers`.
pub(crate) const FINALIZER: &str = "kubernetes";

/// The remaining objects of one resource.
#[derive(Clone, Debug)]
pub(crate) struct Content {
    pub(crate) resource: ApiResource,
    /// Objects that are not being deleted yet.
    pub(crate) untouched: usize,
    /// All objects.
    pub(crate) count: usize,
    /// The number of objects for each finalizer.
    pub(crate) finalizers: BTreeMap<String, usize>,
}

/// The remaining contents of a namespace, and any errors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Remains {
    /// Resources with remaining objects.
    pub(crate) contents: Vec<Content>,
    /// Why the resources could not be discovered.
    pub(crate) discovery_failure: Option<String>,
    /// Why the API version of a resource could not be parsed.
    pub(crate) version_failure: Option<String>,
    /// Why objects could not be listed or deleted.
    pub(crate) content_failures: Vec<String>,
    /// Whether the pods could not be listed.
    pub(crate) are_pods_unknown: bool,
}

impl Remains {
    /// Whether the namespace is known to be empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.contents.is_empty()
            && self.discovery_failure.is_none()
            && self.version_failure.is_none()
            && self.content_failures.is_empty()
    }
}

/// A terminating namespace and its remaining contents.
pub(crate) struct Observed {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) remains: Remains,
    pub(crate) now: Timestamp,
}

pub(crate) struct Plan {
    /// Resources whose objects are deleted.
    pub(crate) delete: Vec<ApiResource>,
    /// Whether the namespace is empty, and its conditions say so. Other finalizers can keep it.
    pub(crate) finalize: bool,
}

pub(crate) fn is_pods(resource: &ApiResource) -> bool {
    resource.group.is_empty() && resource.plural == "pods"
}

pub(crate) fn plan(observed: &Observed) -> Plan {
    let Observed {
        namespace,
        remains,
        now,
    } = observed;
    let pods_left = remains.are_pods_unknown
        || remains
            .contents
            .iter()
            .any(|content| is_pods(&content.resource));
    // Pods first: while they run, they need their policies, accounts and volumes.
    let turn = remains
        .contents
        .iter()
        .filter(|content| !pods_left || is_pods(&content.resource));
    Plan {
        delete: turn
            .filter(|content| content.untouched > 0)
            .map(|content| content.resource.clone())
            .collect(),
        finalize: remains.is_empty()
            && conditions(namespace, remains, *now) == known_conditions(namespace),
    }
}

fn known_conditions(namespace: &Namespace) -> &[NamespaceCondition] {
    namespace
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default()
}

/// The namespace conditions for these remaining contents.
pub(crate) fn conditions(
    namespace: &Namespace,
    remains: &Remains,
    now: Timestamp,
) -> Vec<NamespaceCondition> {
    let mut conditions = known_conditions(namespace).to_vec();
    let undeleted = format!(
        "Failed to delete all resource types, {} remaining",
        remains.content_failures.len()
    );
    for (type_, reason, problem, reason_without, message_without) in [
        (
            "NamespaceDeletionDiscoveryFailure",
            "DiscoveryFailed",
            remains.discovery_failure.clone(),
            "ResourcesDiscovered",
            "All resources successfully discovered",
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            "GroupVersionParsingFailed",
            remains.version_failure.clone(),
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed",
        ),
        (
            "NamespaceDeletionContentFailure",
            "ContentDeletionFailed",
            told(&undeleted, remains.content_failures.clone()),
            "ContentDeleted",
            "All content successfully deleted, may be waiting on finalization",
        ),
        (
            "NamespaceContentRemaining",
            "SomeResourcesRemain",
            told("Some resources are remaining", resources(&remains.contents)),
            "ContentRemoved",
            "All content successfully removed",
        ),
        (
            "NamespaceFinalizersRemaining",
            "SomeFinalizersRemain",
            told(
                "Some content in the namespace has finalizers remaining",
                finalizers(&remains.contents),
            ),
            "ContentHasNoFinalizers",
            "All content-preserving finalizers finished",
        ),
    ] {
        let (status, reason) = if problem.is_some() {
            ("True", reason)
        } else {
            ("False", reason_without)
        };
        let known = conditions
            .iter()
            .position(|condition| condition.type_ == type_);
        let since = known
            .and_then(|i| conditions.get(i))
            .filter(|known| known.status == status);
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(problem.unwrap_or_else(|| message_without.to_owned())),
            last_transition_time: since
                .and_then(|known| known.last_transition_time.clone())
                .or(Some(Time(now))),
        };
        match known.and_then(|i| conditions.get_mut(i)) {
            Some(known) => *known = condition,
            None => conditions.push(condition),
        }
    }
    conditions
}

/// `None` if there is nothing to report.
fn told(what: &str, mut list: Vec<String>) -> Option<String> {
    list.sort();
    (!list.is_empty()).then(|| format!("{what}: {}", list.join(", ")))
}

fn resources(contents: &[Content]) -> Vec<String> {
    let text = |Content {
                    resource, count, ..
                }: &Content| {
        format!(
            "{}.{} has {count} resource instances",
            resource.plural, resource.group
        )
    };
    contents.iter().map(text).collect()
}

fn finalizers(contents: &[Content]) -> Vec<String> {
    let mut finalizers: BTreeMap<&str, usize> = BTreeMap::new();
    for (finalizer, count) in contents.iter().flat_map(|content| &content.finalizers) {
        *finalizers.entry(finalizer).or_default() += count;
    }
    finalizers
        .iter()
        .map(|(finalizer, count)| format!("{finalizer} in {count} resource instances"))
        .collect()
}

#[cfg(test)]
mod tests {
    use kube::core::GroupVersionKind;
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    fn content(group: &str, kind: &str, untouched: usize, count: usize) -> Content {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
        let finalizers = if untouched < count {
            BTreeMap::from([("example.com/hold".to_owned(), count)])
        } else {
            BTreeMap::new()
        };
        Content {
            resource,
            untouched,
            count,
            finalizers,
        }
    }

    fn namespace() -> Namespace {
        from_value(json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes"]}}))
            .unwrap()
    }

    fn decide(contents: Vec<Content>) -> Plan {
        let remains = Remains {
            contents,
            ..Default::default()
        };
        plan(&Observed {
            namespace: Arc::new(namespace()),
            remains,
            now: Timestamp::UNIX_EPOCH,
        })
    }

    #[test]
    fn pods_go_first() {
        let plan = decide(vec![
            content("", "Pod", 2, 2),
            content("apps", "Deployment", 1, 1),
        ]);
        assert_eq!(
            plan.delete
                .iter()
                .map(|resource| resource.plural.as_str())
                .collect::<Vec<_>>(),
            ["pods"]
        );
        assert!(!plan.finalize);
        let plan = decide(vec![
            content("apps", "Deployment", 1, 1),
            content("", "Secret", 3, 3),
        ]);
        assert_eq!(plan.delete.len(), 2);
        assert!(
            decide(vec![content("", "Pod", 0, 1), content("", "Secret", 3, 3)])
                .delete
                .is_empty()
        );
        let contents = vec![content("", "Secret", 3, 3)];
        let remains = Remains {
            contents,
            are_pods_unknown: true,
            ..Default::default()
        };
        let observed = Observed {
            namespace: Arc::new(namespace()),
            remains,
            now: Timestamp::UNIX_EPOCH,
        };
        assert!(super::plan(&observed).delete.is_empty());
    }

    #[test]
    fn conditions_report_remaining_content() {
        let contents = vec![
            content("apps", "Deployment", 0, 2),
            content("", "Secret", 1, 1),
        ];
        let remains = Remains {
            contents,
            content_failures: vec!["no".to_owned()],
            ..Default::default()
        };
        let conditions = conditions(&namespace(), &remains, Timestamp::UNIX_EPOCH);
        let told: Vec<_> = conditions
            .iter()
            .map(|c| (c.status.as_str(), c.message.as_deref().unwrap()))
            .collect();
        assert_eq!(
            told,
            [
                ("False", "All resources successfully discovered"),
                ("False", "All legacy kube types successfully parsed"),
                (
                    "True",
                    "Failed to delete all resource types, 1 remaining: no"
                ),
                (
                    "True",
                    "Some resources are remaining: deployments.apps has 2 resource instances, \
                     secrets. has 1 resource instances"
                ),
                (
                    "True",
                    "Some content in the namespace has finalizers remaining: example.com/hold in 2 resource instances"
                ),
            ]
        );
    }

    #[test]
    fn an_empty_namespace_is_finalized_once_its_conditions_say_so() {
        assert!(!decide(vec![]).finalize);
        let mut namespace = namespace();
        let conditions = conditions(&namespace, &Remains::default(), Timestamp::UNIX_EPOCH);
        namespace.status.get_or_insert_default().conditions = Some(conditions);
        let now = Timestamp::from_second(9).unwrap();
        let observed = Observed {
            namespace: Arc::new(namespace),
            remains: Remains::default(),
            now,
        };
        assert!(plan(&observed).finalize);
    }
}
