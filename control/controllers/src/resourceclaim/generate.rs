//! Creates a pod's claims from their templates, and reserves them if no scheduler does. The keys
//! are pods.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;
use skep_informer::{Index, Recorder, reference};
use skep_kubernetes::resourceclaim::{
    allocation, check_owner, claim_name, claim_names, consumer, is_reserved_for, pod_claims,
};
use skep_reconcile::Reconciler;

use crate::context::{Context, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, uid, with_keys_of};
use crate::owner::{controller_of, controller_reference};
use crate::pod;

/// The annotation that names the pod's entry for which a claim was created.
const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
/// The name length left after two dashes and the random suffix.
const NAMES_LEN_MAX: usize = 56;

pub(super) async fn run(context: &Context) {
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let claims: Objects<ResourceClaim> = Objects::namespaced(&context.informers);
    let by_template = pods.informer().index("claim-template", |pod| {
        let templates =
            pod_claims(pod).filter_map(|entry| entry.resource_claim_template_name.as_deref());
        templates
            .map(|template| ObjectKey::new(namespace(pod), template).to_string())
            .collect()
    });
    let by_claim = super::release::pods_by_claim(&pods);
    let controller = Controller {
        of_owner: claims.informer().index("owner", |claim| {
            Vec::from_iter(controller_of(&claim.metadata).map(|owner| owner.uid.clone()))
        }),
        templates: Objects::namespaced(&context.informers),
        recorder: context.recorder("resource_claim"),
        pods,
        claims,
    };
    let queue = context.queue::<Controller>("resource_claim_pod");
    controller
        .pods
        .enqueue_if(&queue, "Pod", |pod| pod_claims(pod).next().is_some());
    let keys = queue.clone();
    controller.templates.informer().on_change(move |change| {
        let waiting = change
            .new
            .iter()
            .flat_map(|template| by_template.get(&ObjectKey::of(template.as_ref()).to_string()));
        waiting.for_each(|pod| keys.add(ObjectKey::of(pod.as_ref()), "ResourceClaimTemplate"));
    });
    let keys = queue.clone();
    controller.claims.informer().on_change(move |change| {
        let is_allocated =
            |claim: &Option<Arc<ResourceClaim>>| claim.as_deref().and_then(allocation).is_some();
        let matters =
            change.new.is_none() || (is_allocated(&change.new) && !is_allocated(&change.old));
        let users = change
            .latest()
            .filter(|_| matters)
            .into_iter()
            .flat_map(|claim| by_claim.get(&ObjectKey::of(claim.as_ref()).to_string()));
        users.for_each(|pod| keys.add(ObjectKey::of(pod.as_ref()), "ResourceClaim"));
    });
    context.run(controller, queue).await;
}

struct Controller {
    pods: Objects<Pod>,
    claims: Objects<ResourceClaim>,
    of_owner: Index<ResourceClaim>,
    templates: Objects<ResourceClaimTemplate>,
    recorder: Recorder,
}

struct Observed {
    pod: Arc<Pod>,
    /// The claims that the pod names or owns, by name.
    claims: HashMap<String, Arc<ResourceClaim>>,
    templates: HashMap<String, Arc<ResourceClaimTemplate>>,
}

struct Plan {
    /// For each entry without a claim: its name, and where its claim comes from.
    entries: Vec<(String, Source)>,
    reserve: Vec<Arc<ResourceClaim>>,
}

enum Source {
    /// The claim was created, but the pod's status was not written.
    Existing(String),
    New(Box<ResourceClaim>),
    MissingTemplate(String),
}

/// The entries whose claims are to be created from templates: for the first time, or because they
/// were deleted.
fn missing(Observed { pod, claims, .. }: &Observed) -> impl Iterator<Item = &PodResourceClaim> {
    let is_missing = |entry: &&PodResourceClaim| match claim_name(pod, entry) {
        Ok(name) => {
            entry.resource_claim_name.is_none()
                && name.is_some_and(|name| !claims.contains_key(name))
        }
        Err(_) => true,
    };
    pod_claims(pod).filter(is_missing)
}

fn plan(observed: &Observed) -> Plan {
    let pod = observed.pod.as_ref();
    let source = |entry: &PodResourceClaim| {
        let is_own = |claim: &&Arc<ResourceClaim>| {
            let made_for = claim
                .metadata
                .annotations
                .as_ref()
                .and_then(|annotations| annotations.get(ENTRY));
            made_for == Some(&entry.name) && check_owner(pod, entry, claim).is_ok()
        };
        let template = entry
            .resource_claim_template_name
            .clone()
            .unwrap_or_default();
        match (
            observed.claims.values().find(is_own),
            observed.templates.get(&template),
        ) {
            (Some(claim), _) => Source::Existing(name(claim.as_ref()).to_owned()),
            (None, Some(template)) => {
                Source::New(Box::new(from_template(pod, &entry.name, template)))
            }
            (None, None) => Source::MissingTemplate(template),
        }
    };
    let unreserved = |entry: &PodResourceClaim| {
        let claim = observed.claims.get(claim_name(pod, entry).ok()??)?;
        let is_usable = allocation(claim).is_some() && claim.metadata.deletion_timestamp.is_none();
        (is_usable && check_owner(pod, entry, claim).is_ok() && !is_reserved_for(claim, pod))
            .then(|| Arc::clone(claim))
    };
    Plan {
        entries: missing(observed)
            .map(|entry| (entry.name.clone(), source(entry)))
            .collect(),
        reserve: pod_claims(pod)
            .filter(|_| pod::node_name(pod).is_some())
            .filter_map(unreserved)
            .collect(),
    }
}

fn from_template(pod: &Pod, entry: &str, template: &ResourceClaimTemplate) -> ResourceClaim {
    let template = template.spec.clone().unwrap_or_default();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations.unwrap_or_default();
    annotations.insert(ENTRY.to_owned(), entry.to_owned());
    // Both names are shortened in proportion, so that each can still be recognized.
    let length = (name(pod).len() + entry.len()).max(NAMES_LEN_MAX);
    let short = |name: &str| {
        name[..name.len() * NAMES_LEN_MAX / length]
            .trim_end_matches('.')
            .to_owned()
    };
    let prefix = format!("{}-{}-", short(name(pod)), short(entry));
    let metadata = ObjectMeta {
        namespace: pod.metadata.namespace.clone(),
        generate_name: Some(prefix.trim_start_matches('-').to_owned()),
        labels: meta.labels,
        annotations: Some(annotations),
        owner_references: Some(vec![OwnerReference {
            block_owner_deletion: None,
            ..controller_reference(pod)
        }]),
        ..ObjectMeta::default()
    };
    ResourceClaim {
        metadata,
        spec: template.spec,
        status: None,
    }
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(pods);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let is_relevant = |pod: &Arc<Pod>| pod::is_active(pod) && pod_claims(pod).next().is_some();
        let Some(pod) = self.pods.get(key).filter(is_relevant) else {
            return Ok(None);
        };
        let beside = |name: &str| ObjectKey::new(&key.namespace, name);
        let named = claim_names(&pod).filter_map(|name| self.claims.get(&beside(name)));
        let claims = named
            .chain(self.of_owner.get(uid(pod.as_ref())))
            .filter(|claim| namespace(claim.as_ref()) == key.namespace);
        let claims = claims
            .map(|claim| (name(claim.as_ref()).to_owned(), claim))
            .collect();
        let templates =
            pod_claims(&pod).filter_map(|entry| entry.resource_claim_template_name.as_ref());
        let templates = templates
            .filter_map(|name| Some((name.clone(), self.templates.get(&beside(name))?)))
            .collect();
        Ok(Some(Observed {
            pod,
            claims,
            templates,
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let pod = observed.pod.as_ref();
        let mut statuses = pod
            .status
            .as_ref()
            .and_then(|status| status.resource_claim_statuses.clone())
            .unwrap_or_default();
        let known = statuses.clone();
        for (entry, source) in &plan.entries {
            let failed = |why: String| {
                warning(
                    &self.recorder,
                    reference(pod),
                    "FailedResourceClaimCreation",
                    format!("PodResourceClaim {entry}: {why}"),
                );
            };
            let claim = match source {
                Source::Existing(name) => name.clone(),
                Source::New(claim) => {
                    let created = self.claims.create(claim).await;
                    name(&created.inspect_err(|error| {
                        failed(format!("create ResourceClaim: {}", error.answer()));
                    })?)
                    .to_owned()
                }
                Source::MissingTemplate(template) => {
                    failed(format!("resource claim template \"{template}\" not found"));
                    continue;
                }
            };
            statuses.retain(|status| status.name != *entry);
            statuses.push(PodResourceClaimStatus {
                name: entry.clone(),
                resource_claim_name: Some(claim),
            });
        }
        if statuses != known {
            let meta = json!({"uid": uid(pod), "resourceVersion": pod.metadata.resource_version});
            self.pods
                .merge_status(
                    pod,
                    &json!({"metadata": meta, "status": {"resourceClaimStatuses": statuses}}),
                )
                .await?;
        }
        for claim in &plan.reserve {
            let reserve = |claim: &mut ResourceClaim| {
                claim
                    .status
                    .get_or_insert_default()
                    .reserved_for
                    .get_or_insert_default()
                    .push(consumer(pod));
            };
            self.claims.update_status(claim, reserve).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn long_names_leave_room_for_each_other() {
        let prefix = |pod: String, entry: String| {
            let pod = from_value(json!({"metadata": {"name": pod}})).unwrap();
            from_template(&pod, &entry, &ResourceClaimTemplate::default())
                .metadata
                .generate_name
                .unwrap()
        };
        assert_eq!(prefix("web".to_owned(), "gpu".to_owned()), "web-gpu-");
        assert_eq!(
            prefix("p".repeat(63), "c".repeat(63)),
            format!("{}-{}-", "p".repeat(28), "c".repeat(28))
        );
        assert_eq!(
            prefix("p.".repeat(31) + "p", "c".repeat(63)),
            format!("{}p-{}-", "p.".repeat(13), "c".repeat(28))
        );
        assert_eq!(
            prefix("p".to_owned(), "c".repeat(63)),
            format!("{}-", "c".repeat(55))
        );
    }
}
