//! Protection of PersistentVolumeClaims and PersistentVolumes: a finalizer delays their deletion
//! while they are in use.

use std::fmt::Debug;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};
use skep_reconcile::Reconciler;
use skep_registry::pod_claims;

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name, namespace, with_keys_of};
use crate::pod;

/// A kind with such a finalizer.
pub(crate) trait Protected: Writable + Debug {
    const LOOP: &'static str;
    const FINALIZER: &'static str;

    /// Whether it is in use. `pods` are the pods of its namespace.
    fn is_in_use(&self, pods: &[Arc<Pod>]) -> bool;
}

impl Protected for PersistentVolumeClaim {
    const LOOP: &'static str = "pvcprotection";
    const FINALIZER: &'static str = "kubernetes.io/pvc-protection";

    // Pods without a node do not count: they are not started with a claim that is being deleted.
    fn is_in_use(&self, pods: &[Arc<Pod>]) -> bool {
        pods.iter()
            .filter(|pod| pod::node_name(pod).is_some() && !is_removed(pod))
            .any(|pod| pod_claims(pod).any(|claim| claim.name == name(self)))
    }
}

impl Protected for PersistentVolume {
    const LOOP: &'static str = "pvprotection";
    const FINALIZER: &'static str = "kubernetes.io/pv-protection";

    fn is_in_use(&self, _: &[Arc<Pod>]) -> bool {
        self.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
    }
}

/// Whether the node has removed all of the pod. Only finalizers keep the object. One of them may
/// wait for the pod's own claims to be deleted.
fn is_removed(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Runs the controller for claims until it is stopped.
pub(crate) async fn run_claims(context: Context) {
    let pods = Objects::<Pod>::namespaced(&context.informers);
    let queue = context.queue::<Controller<PersistentVolumeClaim>>(PersistentVolumeClaim::LOOP);
    let keys = queue.clone();
    pods.informer().on_change(move |change| {
        let gone = match &change.new {
            Some(new) => Some(new).filter(|new| is_removed(new)),
            None => change.old.as_ref(),
        };
        for (pod, claim) in gone.into_iter().flat_map(|pod| pod_claims(pod).map(move |claim| (pod, claim))) {
            keys.add(ObjectKey::new(namespace(pod.as_ref()), &claim.name), "Pod");
        }
    });
    let objects = Objects::<PersistentVolumeClaim>::namespaced(&context.informers);
    objects.enqueue_on_change(&queue, "PersistentVolumeClaim");
    context.run(Controller { objects, pods: Some(pods) }, queue).await;
}

/// Runs the controller for volumes until it is stopped.
pub(crate) async fn run_volumes(context: Context) {
    let queue = context.queue::<Controller<PersistentVolume>>(PersistentVolume::LOOP);
    let objects = Objects::<PersistentVolume>::cluster(&context.informers);
    objects.enqueue_on_change(&queue, "PersistentVolume");
    context.run(Controller { objects, pods: None }, queue).await;
}

struct Controller<K> {
    objects: Objects<K>,
    pods: Option<Objects<Pod>>,
}

struct Observed<K> {
    object: Arc<K>,
    pods: Vec<Arc<Pod>>,
}

/// The new finalizers; `None` if they do not change.
fn plan<K: Protected>(observed: &Observed<K>) -> Option<Vec<String>> {
    let meta = observed.object.meta();
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    let held = finalizers.iter().any(|finalizer| finalizer == K::FINALIZER);
    match meta.deletion_timestamp.is_some() {
        false if !held => finalizers.push(K::FINALIZER.to_owned()),
        true if held && !observed.object.is_in_use(&observed.pods) => finalizers.retain(|own| own != K::FINALIZER),
        _ => return None,
    }
    Some(finalizers)
}

fn patch<K: Protected>(object: &K, finalizers: &[String]) -> Value {
    json!({"metadata": {"resourceVersion": object.meta().resource_version, "finalizers": finalizers}})
}

impl<K: Protected> Reconciler for Controller<K> {
    type Key = ObjectKey;
    type Observed = Observed<K>;
    type Plan = Option<Vec<String>>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(objects);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed<K>>, Error> {
        let Some(object) = self.objects.get(key) else { return Ok(None) };
        let goes = object.meta().deletion_timestamp.is_some();
        let pods = self.pods.as_ref().filter(|_| goes).map(|pods| pods.list(&key.namespace)).unwrap_or_default();
        Ok(Some(Observed { object, pods }))
    }

    fn plan(observed: &Observed<K>) -> Option<Vec<String>> {
        plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed<K>, plan: &Self::Plan) -> Result<(), Error> {
        let Some(finalizers) = plan else { return Ok(()) };
        let object = observed.object.as_ref();
        self.objects.merge(object, &patch(object, finalizers)).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn claim(meta: Value) -> Arc<PersistentVolumeClaim> {
        let mut claim = json!({"metadata": {"name": "data", "namespace": "a"}});
        for (key, value) in meta.as_object().unwrap() {
            claim["metadata"][key] = value.clone();
        }
        Arc::new(from_value(claim).unwrap())
    }

    fn pod(node: &str) -> Arc<Pod> {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"containers": [], "nodeName": node, "volumes": volumes});
        Arc::new(from_value(json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec})).unwrap())
    }

    #[test]
    fn a_claim_is_protected_while_in_use() {
        let planned = |object: &Arc<PersistentVolumeClaim>, pods: Vec<Arc<Pod>>| {
            plan(&Observed { object: Arc::clone(object), pods })
        };
        let own = "kubernetes.io/pvc-protection".to_owned();
        assert_eq!(planned(&claim(json!({})), Vec::new()), Some(vec![own.clone()]));
        let held = json!({"finalizers": ["x/y", own]});
        assert_eq!(planned(&claim(held.clone()), Vec::new()), None);
        let mut deleting = held;
        deleting["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let deleting = claim(deleting);
        assert_eq!(planned(&deleting, vec![pod("n")]), None);
        assert_eq!(planned(&deleting, vec![pod("")]), Some(vec!["x/y".to_owned()]));
        let with_finalizer = |grace_s: i64| {
            let mut pod = pod("n").as_ref().clone();
            pod.metadata.deletion_timestamp = deleting.metadata.deletion_timestamp.clone();
            pod.metadata.deletion_grace_period_seconds = Some(grace_s);
            Arc::new(pod)
        };
        assert_eq!(planned(&deleting, vec![with_finalizer(30)]), None);
        assert_eq!(planned(&deleting, vec![with_finalizer(0)]), Some(vec!["x/y".to_owned()]));
        assert_eq!(planned(&deleting, Vec::new()), Some(vec!["x/y".to_owned()]));
    }

    #[test]
    fn a_volume_is_held_while_it_is_bound() {
        let volume = |phase: &str| -> Arc<PersistentVolume> {
            let meta = json!({
                "name": "v", "finalizers": ["kubernetes.io/pv-protection"], "deletionTimestamp": "2026-01-01T00:00:00Z",
            });
            Arc::new(from_value(json!({"metadata": meta, "status": {"phase": phase}})).unwrap())
        };
        assert_eq!(plan(&Observed { object: volume("Bound"), pods: Vec::new() }), None);
        assert_eq!(plan(&Observed { object: volume("Released"), pods: Vec::new() }), Some(Vec::new()));
    }
}
