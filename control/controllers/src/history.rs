//! ControllerRevisions: the history of a workload's pod template. They match those of upstream's
//! `pkg/controller/history`, so that `kubectl rollout` finds them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::api::DeleteParams;
use serde_json::{Value, json};

use crate::error::Error;
use crate::hash::name_hash;
use crate::objects::{Writable, name, namespace, uid};
use crate::owned::Owned;
use crate::owner::{claim, controller_reference, is_controlled_by};

/// The pod label with the revision.
pub(crate) const REVISION: &str = "controller-revision-hash";
/// A revision's name is also a label value, so this prefix, a dash and the hash must fit into 63
/// characters.
const PREFIX_LEN_MAX: usize = 52;

/// A workload whose pod templates are kept as ControllerRevisions.
pub(crate) trait Versioned: Writable {
    /// The label of a revision that contains its hash.
    const HASH: &'static str;

    fn selector(&self) -> &LabelSelector;
    fn template(&self) -> &PodTemplateSpec;
    /// `spec.revisionHistoryLimit`
    fn history_limit(&self) -> Option<i32>;
    /// `status.collisionCount`
    fn collisions(&self) -> Option<i32>;
    /// The value of [`REVISION`] in the pods of a revision.
    fn pod_label(revision: &ControllerRevision) -> &str;
}

/// [`Versioned::selector`], for [`Owned::enqueue_controllers`].
pub(crate) fn selector<W: Versioned>(workload: &W) -> Cow<'_, LabelSelector> {
    Cow::Borrowed(workload.selector())
}

/// The revisions of a workload, and the planned changes to them.
pub(crate) struct History {
    /// The revision of the current template, as it is after the changes.
    pub(crate) update: ControllerRevision,
    change: Change,
    adopt: Vec<Arc<ControllerRevision>>,
    release: Vec<Arc<ControllerRevision>>,
    /// Revisions above the limit.
    delete: Vec<Arc<ControllerRevision>>,
}

/// The change to [`History::update`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    None,
    Create,
    /// The template matches an older revision, which becomes the newest.
    Renumber,
}

/// Plans the revisions of a workload. `candidates` are its revisions, and those of its namespace
/// without a controller. Revisions with a [`Versioned::pod_label`] in `live` are in use.
pub(crate) fn plan<W: Versioned>(
    workload: &W,
    candidates: &[Arc<ControllerRevision>],
    live: &BTreeSet<&str>,
) -> History {
    let claims = claim(workload.meta(), workload.selector(), candidates);
    let mut old = claims.owned;
    old.sort_by(|a, b| age_order(a).cmp(&age_order(b)));
    let is_same = |revision: &Arc<ControllerRevision>| {
        template(revision).as_ref() == Some(workload.template())
    };
    let known = old.iter().rposition(is_same).map(|index| old.remove(index));
    let next = old
        .last()
        .map_or(0, |newest| number(newest))
        .saturating_add(1);
    let (update, change) = match known {
        Some(known) if number(&known) >= next => (ControllerRevision::clone(&known), Change::None),
        Some(known) => (
            ControllerRevision {
                revision: Some(next),
                ..ControllerRevision::clone(&known)
            },
            Change::Renumber,
        ),
        None => (new_revision(workload, next), Change::Create),
    };
    old.retain(|revision| !live.contains(W::pod_label(revision)));
    let limit = workload
        .history_limit()
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX);
    old.truncate(old.len().saturating_sub(limit));
    History {
        update,
        change,
        adopt: claims.adopt,
        release: claims.release,
        delete: old,
    }
}

/// The pod template of a revision.
pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    skep_codec::from_value(revision.data.0.get("spec")?.get("template")?.clone()).ok()
}

/// The value of [`REVISION`] of a pod, or empty.
pub(crate) fn revision_of(pod: &Pod) -> &str {
    pod.metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(REVISION))
        .map_or("", String::as_str)
}

fn number(revision: &ControllerRevision) -> i64 {
    revision.revision.unwrap_or(0)
}

fn age_order(revision: &ControllerRevision) -> (i64, Option<jiff::Timestamp>, &str) {
    (
        number(revision),
        revision
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0),
        name(revision),
    )
}

fn new_revision<W: Versioned>(workload: &W, number: i64) -> ControllerRevision {
    let data = patch(workload.template());
    // With the UID, workloads of the same name do not compete for names.
    let content = format!("{}{data}", uid(workload));
    let hash = name_hash(content.as_bytes(), workload.collisions().unwrap_or(0));
    let prefix: String = name(workload).chars().take(PREFIX_LEN_MAX).collect();
    let mut labels = workload
        .template()
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.clone())
        .unwrap_or_default();
    labels.insert(W::HASH.to_owned(), hash.clone());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", prefix.trim_end_matches(['-', '.']))),
            namespace: Some(namespace(workload).to_owned()),
            labels: Some(labels),
            // `kubectl rollout history` shows the cause of a change, which is an annotation.
            annotations: workload.meta().annotations.clone(),
            owner_references: Some(vec![controller_reference(workload)]),
            ..ObjectMeta::default()
        },
        data: RawExtension(data),
        revision: Some(number),
    }
}

/// The strategic merge patch that restores a template. Its keys are sorted, because some clients
/// compare it as text with their own.
fn patch(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    template["$patch"] = json!("replace");
    let mut patch = json!({"spec": {"template": template}});
    patch.sort_all_objects();
    patch
}

impl Owned<ControllerRevision> {
    /// Applies the planned changes. Returns [`Error::NameTaken`] if another object has the new
    /// revision's name; the caller must then increment `status.collisionCount`.
    pub(crate) async fn apply<W: Versioned>(
        &self,
        workload: &W,
        history: &History,
    ) -> Result<(), Error> {
        self.adopt_and_release(workload, &history.adopt, &history.release)
            .await?;
        let update = &history.update;
        match history.change {
            Change::None => {}
            Change::Create => {
                let is_ours = |known: &ControllerRevision| {
                    is_controlled_by(&known.metadata, uid(workload)) && known.data == update.data
                };
                self.create_hashed(update, is_ours).await?;
            }
            Change::Renumber => {
                let patch = json!({"metadata": {"uid": uid(update)}, "revision": update.revision});
                self.objects.merge(update, &patch).await?;
            }
        }
        for revision in &history.delete {
            self.objects
                .delete(revision, DeleteParams::default())
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use k8s_openapi::api::apps::v1::DaemonSet;
    use skep_codec::from_value;

    use super::*;

    impl History {
        /// Applies the planned changes in memory.
        pub(crate) fn play(&self, revisions: &mut Vec<Arc<ControllerRevision>>) -> bool {
            let gone: Vec<_> = self
                .delete
                .iter()
                .map(|revision| name(revision.as_ref()))
                .collect();
            revisions.retain(|revision| !gone.contains(&name(revision.as_ref())));
            if self.change != Change::None {
                revisions.retain(|revision| name(revision.as_ref()) != name(&self.update));
                revisions.push(Arc::new(self.update.clone()));
            }
            self.change != Change::None || !gone.is_empty()
        }
    }

    fn daemon_set(image: &str) -> DaemonSet {
        from_value(json!({
            "metadata": {
                "name": "logs",
                "namespace": "default",
                "uid": "d",
                "annotations": {"cause": image},
            },
            "spec": {
                "revisionHistoryLimit": 1,
                "selector": {"matchLabels": {"app": "logs"}},
                "template": {
                    "metadata": {"labels": {"app": "logs"}},
                    "spec": {"containers": [{"name": "c", "image": image, "resources": {}}]},
                },
            },
        }))
        .unwrap()
    }

    fn numbers(revisions: &[Arc<ControllerRevision>]) -> Vec<(String, i64)> {
        let image = |revision| {
            template(revision).unwrap().spec.unwrap().containers[0]
                .image
                .clone()
                .unwrap()
        };
        revisions
            .iter()
            .map(|revision| (image(revision), number(revision)))
            .collect()
    }

    #[test]
    fn a_revision_is_the_patch_that_kubectl_expects() {
        let history = plan(&daemon_set("a"), &[], &BTreeSet::new());
        assert_eq!(history.change, Change::Create);
        assert_eq!(
            history.update.data.0.to_string(),
            r#"{"spec":{"template":{"$patch":"replace","metadata":{"labels":{"app":"logs"}},"spec":{"containers":[{"image":"a","name":"c","resources":{}}]}}}}"#
        );
        let meta = &history.update.metadata;
        assert_eq!(meta.annotations.as_ref().unwrap()["cause"], "a");
        assert_eq!(
            meta.name.as_ref().unwrap(),
            &format!("logs-{}", meta.labels.as_ref().unwrap()[REVISION])
        );
    }

    #[test]
    fn old_revisions_are_reused_and_those_above_the_limit_go_unless_pods_have_them() {
        let mut revisions = Vec::new();
        let mut step = |image: &str, live: &[&str]| {
            let history = plan(
                &daemon_set(image),
                &revisions,
                &live.iter().copied().collect(),
            );
            history.play(&mut revisions);
            (
                DaemonSet::pod_label(&history.update).to_owned(),
                numbers(&revisions),
            )
        };
        let one = |image: &str, number| (image.to_owned(), number);
        let (a, _) = step("a", &[]);
        assert_eq!(step("a", &[]).1, [one("a", 1)]);
        assert_eq!(step("b", &[]).1, [one("a", 1), one("b", 2)]);
        assert_eq!(step("a", &[]), (a.clone(), vec![one("b", 2), one("a", 3)]));
        assert_eq!(step("c", &[&a]).1, [one("b", 2), one("a", 3), one("c", 4)]);
        assert_eq!(step("d", &[&a]).1, [one("a", 3), one("c", 4), one("d", 5)]);
    }

    #[test]
    fn a_collision_gives_another_name_and_other_workloads_have_others() {
        let mut set = daemon_set("a");
        let name_of = |set: &DaemonSet| plan(set, &[], &BTreeSet::new()).update.metadata.name;
        let first = name_of(&set);
        assert_eq!(first, name_of(&set));
        set.status.get_or_insert_default().collision_count = Some(1);
        assert_ne!(first, name_of(&set));
        set.status = None;
        set.metadata.uid = Some("another".to_owned());
        assert_ne!(first, name_of(&set));
        set.metadata.name = Some("x".repeat(253));
        assert_eq!(name_of(&set).unwrap().len(), 63);
    }
}
