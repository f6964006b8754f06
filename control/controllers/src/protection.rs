//! Protection of PersistentVolumeClaims, PersistentVolumes and VolumeAttributesClasses: a finalizer
//! delays their deletion while they are in use.

mod unused;

use std::fmt::Debug;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use serde_json::{Value, json};
use skep_informer::Index;
use skep_reconcile::{Reconciler, WorkQueue};
use skep_registry::{attributes_classes, pod_claims};

use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name, namespace, with_keys_of};
use crate::pod;

/// A kind with such a finalizer.
pub(crate) trait Protected: Writable + Debug {
    const LOOP: &'static str;
    const FINALIZER: &'static str;
}

impl Protected for PersistentVolumeClaim {
    const LOOP: &'static str = "pvcprotection";
    const FINALIZER: &'static str = "kubernetes.io/pvc-protection";
}

impl Protected for PersistentVolume {
    const LOOP: &'static str = "pvprotection";
    const FINALIZER: &'static str = "kubernetes.io/pv-protection";
}

impl Protected for VolumeAttributesClass {
    const LOOP: &'static str = "vacprotection";
    const FINALIZER: &'static str = "kubernetes.io/vac-protection";
}

/// Pods without a node do not count: they are not started with a claim that is being deleted.
fn is_used_by(claim: &PersistentVolumeClaim, pods: &[Arc<Pod>]) -> bool {
    pods.iter()
        .filter(|pod| pod::node_name(pod).is_some() && !is_removed(pod))
        .any(|pod| pod_claims(pod).any(|used| used.name == name(claim)))
}

fn is_bound(volume: &PersistentVolume) -> bool {
    volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        == Some("Bound")
}

/// Whether the node has removed all of the pod. Only finalizers keep the object. One of them may
/// wait for the pod's own claims to be deleted.
fn is_removed(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
        && pod.metadata.deletion_grace_period_seconds == Some(0)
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
        for (pod, claim) in gone
            .into_iter()
            .flat_map(|pod| pod_claims(pod).map(move |claim| (pod, claim)))
        {
            keys.add(ObjectKey::new(namespace(pod.as_ref()), &claim.name), "Pod");
        }
    });
    let objects = Objects::<PersistentVolumeClaim>::namespaced(&context.informers);
    objects.enqueue_on_change(&queue, "PersistentVolumeClaim");
    let is_in_use =
        move |claim: &PersistentVolumeClaim| is_used_by(claim, &pods.list(namespace(claim)));
    let protect = context.run(
        Controller {
            objects,
            is_in_use: Box::new(is_in_use),
        },
        queue,
    );
    tokio::join!(protect, unused::run(&context));
}

/// Runs the controller for volumes until it is stopped.
pub(crate) async fn run_volumes(context: Context) {
    let queue = context.queue::<Controller<PersistentVolume>>(PersistentVolume::LOOP);
    let objects = Objects::<PersistentVolume>::cluster(&context.informers);
    objects.enqueue_on_change(&queue, "PersistentVolume");
    context
        .run(
            Controller {
                objects,
                is_in_use: Box::new(is_bound),
            },
            queue,
        )
        .await;
}

/// Runs the controller for VolumeAttributesClasses until it is stopped.
pub(crate) async fn run_classes(context: Context) {
    let queue = context.queue::<Controller<VolumeAttributesClass>>(VolumeAttributesClass::LOOP);
    let claims = class_users(
        &Objects::<PersistentVolumeClaim>::namespaced(&context.informers),
        &queue,
        |claim| attributes_classes(claim).map(str::to_owned).collect(),
    );
    let volumes = class_users(
        &Objects::<PersistentVolume>::cluster(&context.informers),
        &queue,
        |volume| {
            volume
                .spec
                .iter()
                .filter_map(|spec| spec.volume_attributes_class_name.clone())
                .collect()
        },
    );
    let objects = Objects::<VolumeAttributesClass>::cluster(&context.informers);
    objects.enqueue_on_change(&queue, "VolumeAttributesClass");
    let is_in_use =
        move |class: &VolumeAttributesClass| claims.len(name(class)) + volumes.len(name(class)) > 0;
    context
        .run(
            Controller {
                objects,
                is_in_use: Box::new(is_in_use),
            },
            queue,
        )
        .await;
}

/// Indexes objects by the classes that they use, and enqueues a class when one stops using it.
fn class_users<K: Writable>(
    users: &Objects<K>,
    queue: &WorkQueue<ObjectKey>,
    classes: fn(&K) -> Vec<String>,
) -> Index<K> {
    let queue = queue.clone();
    users.informer().on_change(move |change| {
        let used = change.new.as_deref().map(classes).unwrap_or_default();
        for class in change
            .old
            .as_deref()
            .into_iter()
            .flat_map(classes)
            .filter(|class| !used.contains(class))
        {
            queue.add(ObjectKey::new("", &class), "claim or volume");
        }
    });
    users.informer().index("attributesclass", classes)
}

struct Controller<K> {
    objects: Objects<K>,
    is_in_use: Box<dyn Fn(&K) -> bool + Send + Sync>,
}

struct Observed<K> {
    object: Arc<K>,
    /// Only known while the object is being deleted.
    is_in_use: bool,
}

/// The new finalizers; `None` if they do not change.
fn plan<K: Protected>(observed: &Observed<K>) -> Option<Vec<String>> {
    let meta = observed.object.meta();
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    let has_finalizer = finalizers.iter().any(|finalizer| finalizer == K::FINALIZER);
    match meta.deletion_timestamp.is_some() {
        false if !has_finalizer => finalizers.push(K::FINALIZER.to_owned()),
        true if has_finalizer && !observed.is_in_use => {
            finalizers.retain(|own| own != K::FINALIZER);
        }
        _ => return None,
    }
    Some(finalizers)
}

fn patch<K: Protected>(object: &K, finalizers: &[String]) -> Value {
    json!({
        "metadata": {
            "resourceVersion": object.meta().resource_version,
            "finalizers": finalizers,
        },
    })
}

impl<K: Protected> Reconciler for Controller<K> {
    type Key = ObjectKey;
    type Observed = Observed<K>;
    type Plan = Option<Vec<String>>;
    type Applied = ();
    type Error = Error;

    with_keys_of!(objects);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed<K>>, Error> {
        let Some(object) = self.objects.get(key) else {
            return Ok(None);
        };
        let is_in_use =
            object.meta().deletion_timestamp.is_some() && (self.is_in_use)(object.as_ref());
        Ok(Some(Observed { object, is_in_use }))
    }

    fn plan(observed: &Observed<K>) -> Option<Vec<String>> {
        plan(observed)
    }

    async fn apply(
        &self,
        _: &ObjectKey,
        observed: &Observed<K>,
        plan: &Self::Plan,
    ) -> Result<(), Error> {
        let Some(finalizers) = plan else {
            return Ok(());
        };
        let object = observed.object.as_ref();
        self.objects
            .merge(object, &patch(object, finalizers))
            .await
            .map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use skep_codec::from_value;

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
        Arc::new(
            from_value(json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec})).unwrap(),
        )
    }

    #[test]
    fn a_claim_is_protected_while_in_use() {
        let planned = |object: &Arc<PersistentVolumeClaim>, pods: Vec<Arc<Pod>>| {
            plan(&Observed {
                object: Arc::clone(object),
                is_in_use: is_used_by(object, &pods),
            })
        };
        let own = "kubernetes.io/pvc-protection".to_owned();
        assert_eq!(
            planned(&claim(json!({})), Vec::new()),
            Some(vec![own.clone()])
        );
        let current = json!({"finalizers": ["x/y", own]});
        assert_eq!(planned(&claim(current.clone()), Vec::new()), None);
        let mut deleting = current;
        deleting["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let deleting = claim(deleting);
        assert_eq!(planned(&deleting, vec![pod("n")]), None);
        assert_eq!(
            planned(&deleting, vec![pod("")]),
            Some(vec!["x/y".to_owned()])
        );
        let with_finalizer = |grace_s: i64| {
            let mut pod = pod("n").as_ref().clone();
            pod.metadata.deletion_timestamp = deleting.metadata.deletion_timestamp.clone();
            pod.metadata.deletion_grace_period_seconds = Some(grace_s);
            Arc::new(pod)
        };
        assert_eq!(planned(&deleting, vec![with_finalizer(30)]), None);
        assert_eq!(
            planned(&deleting, vec![with_finalizer(0)]),
            Some(vec!["x/y".to_owned()])
        );
        assert_eq!(planned(&deleting, Vec::new()), Some(vec!["x/y".to_owned()]));
    }

    #[test]
    fn a_volume_is_protected_while_it_is_bound() {
        let volume = |phase: &str| -> Arc<PersistentVolume> {
            let meta = json!({
                "name": "v",
                "finalizers": ["kubernetes.io/pv-protection"],
                "deletionTimestamp": "2026-01-01T00:00:00Z",
            });
            Arc::new(from_value(json!({"metadata": meta, "status": {"phase": phase}})).unwrap())
        };
        let planned = |object: Arc<PersistentVolume>| {
            plan(&Observed {
                is_in_use: is_bound(&object),
                object,
            })
        };
        assert_eq!(planned(volume("Bound")), None);
        assert_eq!(planned(volume("Released")), Some(Vec::new()));
    }
}
