//! Creates the claims of `ephemeral` volumes (KEP-1698). The pod owns its claims, so the garbage
//! collector deletes them with it.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_informer::{Recorder, reference};
use skep_reconcile::Reconciler;
use skep_registry::{check_owner, ephemeral_claim, pod_claims};

use crate::context::{Context, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, with_keys_of};
use crate::owner::controller_reference;
use crate::pod;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        pods: Objects::namespaced(&context.informers),
        claims: Objects::namespaced(&context.informers),
        recorder: context.recorder("ephemeral_volume"),
    };
    let queue = context.queue::<Controller>("ephemeral_volume");
    let keys = queue.clone();
    controller.pods.informer().on_change(move |change| {
        // The volumes of a pod never change.
        if let (None, Some(pod)) = (&change.old, &change.new)
            && pod_claims(pod).any(|claim| claim.is_ephemeral)
        {
            keys.add(ObjectKey::of(pod.as_ref()), "Pod");
        }
    });
    let keys = queue.clone();
    let pods = pod::by_claim(&controller.pods);
    controller.claims.informer().on_change(move |change| {
        // The claim may have been the pod's own, or another that had the name.
        let (Some(claim), None) = (&change.old, &change.new) else {
            return;
        };
        for pod in pods.get(&ObjectKey::of(claim.as_ref()).to_string()) {
            keys.add(ObjectKey::of(pod.as_ref()), "PersistentVolumeClaim");
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    pods: Objects<Pod>,
    claims: Objects<PersistentVolumeClaim>,
    recorder: Recorder,
}

struct Observed {
    pod: Arc<Pod>,
    /// The claims with the names that the pod uses.
    claims: HashMap<String, Arc<PersistentVolumeClaim>>,
}

/// For each volume without a claim: its name, and the claim to create or an error.
type Plan = Vec<(String, Result<PersistentVolumeClaim, String>)>;

fn plan(observed: &Observed) -> Plan {
    let pod = &observed.pod;
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let missing = volumes.filter_map(|volume| {
        let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
        let claim_name = ephemeral_claim(pod, &volume.name);
        if let Some(claim) = observed.claims.get(&claim_name) {
            return check_owner(pod, claim)
                .err()
                .map(|reason| (volume.name.clone(), Err(reason)));
        }
        let meta = template.metadata.clone().unwrap_or_default();
        let metadata = ObjectMeta {
            name: Some(claim_name),
            namespace: pod.metadata.namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            owner_references: Some(vec![controller_reference(pod.as_ref())]),
            ..ObjectMeta::default()
        };
        let claim = PersistentVolumeClaim {
            metadata,
            spec: Some(template.spec.clone()),
            status: None,
        };
        Some((volume.name.clone(), Ok(claim)))
    });
    missing.collect()
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(pods);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(pod) = self
            .pods
            .get(key)
            .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        else {
            return Ok(None);
        };
        let current = |name: String| {
            Some((
                name.clone(),
                self.claims.get(&ObjectKey::new(&key.namespace, &name))?,
            ))
        };
        let claims = pod_claims(&pod)
            .filter_map(|claim| current(claim.name))
            .collect();
        Ok(Some(Observed { pod, claims }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let mut outcome = Ok(());
        for (volume, claim) in plan {
            let failure = match claim {
                Ok(claim) => match self.claims.create(claim).await {
                    Ok(_) => continue,
                    Err(error) => {
                        let name = claim.metadata.name.as_deref().unwrap_or_default();
                        let reason = format!("create PVC {name}: {}", error.answer());
                        outcome = Err(error);
                        reason
                    }
                },
                Err(reason) => reason.clone(),
            };
            let message = format!("ephemeral volume {volume}: {failure}");
            warning(
                &self.recorder,
                reference(observed.pod.as_ref()),
                "FailedBinding",
                message,
            );
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn a_claim_is_made_once_and_only_its_own_is_used() {
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let volumes = json!([{"name": "tmp", "ephemeral": {"volumeClaimTemplate": template}}]);
        let meta = json!({"name": "p", "namespace": "n", "uid": "u"});
        let pod: Arc<Pod> = Arc::new(
            from_value(json!({"metadata": meta, "spec": {"containers": [], "volumes": volumes}}))
                .unwrap(),
        );
        let planned = |claim: Option<&PersistentVolumeClaim>| {
            let claims = claim
                .map(|claim| ("p-tmp".to_owned(), Arc::new(claim.clone())))
                .into_iter()
                .collect();
            plan(&Observed {
                pod: Arc::clone(&pod),
                claims,
            })
            .pop()
        };
        let claim = planned(None).unwrap().1.unwrap();
        assert_eq!(ObjectKey::of(&claim).to_string(), "n/p-tmp");
        assert_eq!(claim.metadata.labels.as_ref().unwrap()["a"], "b");
        assert_eq!(planned(Some(&claim)), None);
        let mut foreign = claim;
        foreign.metadata.owner_references = None;
        assert_eq!(
            planned(Some(&foreign)).unwrap().1.unwrap_err(),
            "PVC n/p-tmp was not created for pod n/p (pod is not owner)"
        );
    }
}
