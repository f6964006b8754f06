//! Mirror pods represent static pods in the API. Their status comes from the node; deleting one
//! does not stop the pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Api, DeleteParams, PostParams, Preconditions};
use parking_lot::Mutex;

use super::report;

/// The annotations of static pods and their mirror pods.
pub(super) const SOURCE: &str = "kubernetes.io/config.source";
pub(super) const HASH: &str = "kubernetes.io/config.hash";
pub(super) const SEEN: &str = "kubernetes.io/config.seen";
const MIRROR: &str = "kubernetes.io/config.mirror";

/// The namespace and name of a static pod and its mirror.
pub(super) type Name = (String, String);

/// The mirror pods of this node, as the API last sent them.
#[derive(Default)]
pub(crate) struct Mirrors(Mutex<BTreeMap<Name, Arc<Pod>>>);

pub(super) fn name_of(pod: &Pod) -> Name {
    (
        pod.metadata.namespace.clone().unwrap_or_default(),
        pod.metadata.name.clone().unwrap_or_default(),
    )
}

/// The hash of the manifest that a pod mirrors.
fn mirrored(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR)
}

pub(super) fn is_mirror(pod: &Pod) -> bool {
    mirrored(pod).is_some()
}

impl Mirrors {
    pub(crate) fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub(super) fn insert(&self, pod: Arc<Pod>) {
        self.0.lock().insert(name_of(&pod), pod);
    }

    pub(super) fn remove(&self, pod: &Pod) {
        let mut guard = self.0.lock();
        if guard
            .get(&name_of(pod))
            .is_some_and(|mirror| mirror.metadata.uid == pod.metadata.uid)
        {
            guard.remove(&name_of(pod));
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Takes the mirror pods whose static pods no longer exist.
    pub(super) fn take_orphans(&self, is_there: impl Fn(&Name) -> bool) -> Vec<Arc<Pod>> {
        self.0
            .lock()
            .extract_if(.., |name, _| !is_there(name))
            .map(|(_, pod)| pod)
            .collect()
    }

    /// The mirror of a static pod, if it matches the manifest and is not being deleted.
    pub(super) fn of(&self, pod: &Pod) -> Option<Arc<Pod>> {
        let current = self.0.lock().get(&name_of(pod)).cloned();
        current.filter(|mirror| {
            mirrored(mirror) == pod.metadata.uid.as_ref()
                && mirror.metadata.deletion_timestamp.is_none()
        })
    }

    /// Writes the status of a static pod to its mirror. Recreates the mirror if it is missing, was
    /// deleted by a user, or shows an older manifest.
    ///
    /// # Errors
    /// An API request fails.
    pub(super) async fn report(
        &self,
        client: &kube::Client,
        node_uid: &str,
        pod: &Pod,
        status: &PodStatus,
    ) -> Result<(), kube::Error> {
        let api = Api::<Pod>::namespaced(
            client.clone(),
            pod.metadata.namespace.as_deref().unwrap_or_default(),
        );
        let mirror = match self.of(pod) {
            Some(mirror) => mirror,
            None => {
                let old = self.0.lock().remove(&name_of(pod));
                if let Some(old) = old {
                    delete(client, &old).await?;
                }
                Arc::new(
                    api.create(&PostParams::default(), &mirror(pod, node_uid))
                        .await?,
                )
            }
        };
        let reported = report::report(client, &mirror, status).await?;
        self.insert(reported.map_or(mirror, Arc::new));
        Ok(())
    }
}

/// Deletes a mirror pod at once.
pub(super) async fn delete(client: &kube::Client, mirror: &Pod) -> Result<(), kube::Error> {
    let (namespace, name) = name_of(mirror);
    let uid = Preconditions {
        uid: mirror.metadata.uid.clone(),
        resource_version: None,
    };
    let params = DeleteParams {
        preconditions: Some(uid),
        ..DeleteParams::default().grace_period(0)
    };
    match Api::<Pod>::namespaced(client.clone(), &namespace)
        .delete(&name, &params)
        .await
    {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        done => done.map(drop),
    }
}

fn mirror(pod: &Pod, node_uid: &str) -> Pod {
    let meta = &pod.metadata;
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.insert(MIRROR.to_owned(), meta.uid.clone().unwrap_or_default());
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: pod
            .spec
            .as_ref()
            .and_then(|spec| spec.node_name.clone())
            .unwrap_or_default(),
        uid: node_uid.to_owned(),
        controller: Some(true),
        ..OwnerReference::default()
    };
    // The API server computes the priority from the class.
    let spec = pod.spec.clone().map(|spec| PodSpec {
        priority: None,
        ..spec
    });
    Pod {
        metadata: ObjectMeta {
            name: meta.name.clone(),
            namespace: meta.namespace.clone(),
            labels: meta.labels.clone(),
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec,
        status: None,
    }
}
