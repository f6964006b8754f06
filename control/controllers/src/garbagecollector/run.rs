//! The controller. Its keys are namespaces and UIDs.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Api;
use kube::Client;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_informer::Recorder;
use skep_reconcile::{Reconciler, Requeue, WorkQueue};
use tracing::info;

use super::graph::{FOREGROUND, Graph, Node};
use super::monitors::{ResourcesByKind, ServedResource, Unlisted, run_monitors};
use super::plan::{self, Observed, OwnerState, Plan};
use crate::context::{Context, warning};
use crate::error::Error;
use crate::objects::ObjectKey;

pub(crate) async fn run(context: Context) {
    let options = skep_reconcile::Options {
        workers: 20,
        ..context.reconcile.clone()
    };
    let queue = WorkQueue::new("garbagecollector", &options);
    let controller = Controller {
        client: context.client.clone(),
        graph: Arc::default(),
        resources: Arc::default(),
        queue: queue.clone(),
        recorder: context.recorder("garbage-collector-controller"),
    };
    let unlisted = Unlisted::new();
    let monitors = run_monitors(
        context.client.clone(),
        Arc::clone(&controller.graph),
        Arc::clone(&controller.resources),
        queue.clone(),
        unlisted.clone(),
        context.stop.clone(),
    );
    let work = async {
        if context
            .stop
            .run_until_cancelled(unlisted.synced())
            .await
            .is_some()
        {
            context.run_with(controller, queue, options).await;
        }
    };
    tokio::join!(monitors, work);
}

struct Controller {
    client: Client,
    graph: Arc<Mutex<Graph>>,
    resources: Arc<Mutex<ResourcesByKind>>,
    queue: WorkQueue<ObjectKey>,
    recorder: Recorder,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<ObjectKey> {
        self.with_graph(|graph| graph.keys())
    }

    fn regarding(&self, key: &ObjectKey) -> Option<ObjectReference> {
        self.with_graph(|graph| graph.get(&key.name))
            .map(|node| reference(&node))
    }

    async fn observe(
        &self,
        ObjectKey { name: uid, .. }: &ObjectKey,
    ) -> Result<Option<Observed>, Error> {
        let Some((node, mut dependents)) =
            self.with_graph(|graph| Some((graph.get(uid)?, graph.dependents(uid))))
        else {
            return Ok(None);
        };
        dependents.retain(|dependent| node.can_own(dependent));
        let mut owners = Vec::with_capacity(node.owners().len());
        if !node.is_deleting() {
            for owner in node.owners() {
                owners.push((Arc::clone(owner), self.owner_state(&node, owner).await?));
            }
        }
        Ok(Some(Observed {
            node,
            owners,
            dependents,
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let node = observed.node.as_ref();
        match plan {
            Plan::Nothing => Ok(()),
            Plan::EnqueueDependents => {
                observed
                    .dependents
                    .iter()
                    .for_each(|dependent| self.queue.add(dependent.key(), "owner"));
                Ok(())
            }
            Plan::Delete(policy) => {
                info!(
                    object = %describe(node),
                    policy = ?policy,
                    "deleting an object whose owners no longer exist"
                );
                self.delete(node, *policy).await
            }
            Plan::RemoveOwners(uids) => {
                self.set_owners(node, |owner| !uids.contains(&owner.uid))
                    .await
            }
            Plan::RemoveFinalizer(finalizer) => {
                let rest: Vec<_> = node
                    .finalizers()
                    .iter()
                    .filter(|name| name != finalizer)
                    .collect();
                self.patch(node, json!({"finalizers": rest})).await
            }
            Plan::OrphanDependents => {
                for dependent in &observed.dependents {
                    self.set_owners(dependent, |owner| owner.uid != node.uid())
                        .await?;
                }
                Ok(())
            }
            Plan::UnblockOwners => {
                let mut owners: Vec<_> = node
                    .owners()
                    .iter()
                    .map(|owner| OwnerReference::clone(owner))
                    .collect();
                owners
                    .iter_mut()
                    .for_each(|owner| owner.block_owner_deletion = Some(false));
                self.patch(node, json!({"ownerReferences": owners})).await
            }
        }
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        for (owner, _) in observed
            .owners
            .iter()
            .filter(|(_, state)| *state == OwnerState::InvalidNamespace)
        {
            let message = invalid_namespace(&observed.node, owner);
            warning(
                &self.recorder,
                reference(&observed.node),
                "OwnerRefInvalidNamespace",
                message,
            );
        }
        // The watch reports the change, and that enqueues the next step.
        Ok(match (plan, applied) {
            (Plan::OrphanDependents, Ok(())) => {
                Requeue::RateLimited("dependents lost their references")
            }
            _ => Requeue::No,
        })
    }
}

impl Controller {
    fn with_graph<T>(&self, f: impl FnOnce(&mut Graph) -> T) -> T {
        f(&mut self.graph.lock())
    }

    fn api(&self, node: &Node) -> Api<DynamicObject> {
        match node.namespace() {
            Some(namespace) => {
                Api::namespaced_with(self.client.clone(), namespace, node.resource.as_ref())
            }
            None => Api::all_with(self.client.clone(), node.resource.as_ref()),
        }
    }

    /// Looks up the owner in the graph, or else in the API: the watch of its resource may not have
    /// started yet.
    async fn owner_state(&self, node: &Node, owner: &OwnerReference) -> Result<OwnerState, Error> {
        if let Some(known) = self.with_graph(|graph| graph.get(&owner.uid)) {
            return Ok(match known.can_own(node) {
                false => OwnerState::InvalidNamespace,
                true if known.is_foreground() => OwnerState::WaitingForDependents,
                true => OwnerState::Solid,
            });
        }
        let kind = (owner.api_version.clone(), owner.kind.clone());
        let served = self.resources.lock().get(&kind).cloned();
        let Some(ServedResource {
            resource,
            namespaced,
        }) = served
        else {
            let message = format!(
                "the kind of the owner is not served: {} {}",
                owner.api_version, owner.kind
            );
            return Err(Error::Unusable {
                object: describe(node),
                message,
            });
        };
        let namespace = node.namespace();
        let api: Api<DynamicObject> = match (namespaced, namespace) {
            (true, Some(namespace)) => {
                Api::namespaced_with(self.client.clone(), namespace, resource.as_ref())
            }
            (true, None) => return Ok(OwnerState::InvalidNamespace),
            (false, _) => Api::all_with(self.client.clone(), resource.as_ref()),
        };
        let found = api
            .get_metadata_opt(&owner.name)
            .await
            .map_err(|source| error("get owner of", node, source))?;
        Ok(match found {
            Some(found) if found.metadata.uid.as_deref() == Some(&owner.uid) => {
                let meta = found.metadata;
                let waits = meta
                    .finalizers
                    .iter()
                    .flatten()
                    .any(|finalizer| finalizer == FOREGROUND);
                if waits && meta.deletion_timestamp.is_some() {
                    OwnerState::WaitingForDependents
                } else {
                    OwnerState::Solid
                }
            }
            _ => OwnerState::Dangling,
        })
    }

    async fn delete(&self, node: &Node, policy: plan::Policy) -> Result<(), Error> {
        let params = DeleteParams {
            propagation_policy: Some(policy.into()),
            preconditions: Some(Preconditions {
                uid: Some(node.uid().to_owned()),
                resource_version: Some(node.version().to_owned()),
            }),
            ..DeleteParams::default()
        };
        self.ignore_not_found(
            node,
            "delete",
            self.api(node)
                .delete(node.name(), &params)
                .await
                .map(|_| ()),
        )
    }

    async fn set_owners(
        &self,
        node: &Node,
        keep: impl Fn(&OwnerReference) -> bool,
    ) -> Result<(), Error> {
        let owners: Vec<&OwnerReference> = node
            .owners()
            .iter()
            .map(|owner| &**owner)
            .filter(|owner| keep(owner))
            .collect();
        let owners = if owners.is_empty() {
            Value::Null
        } else {
            json!(owners)
        };
        self.patch(node, json!({"ownerReferences": owners})).await
    }

    /// Sends a merge patch of the metadata. It fails with a conflict if the object has changed.
    async fn patch(&self, node: &Node, mut metadata: Value) -> Result<(), Error> {
        metadata["uid"] = json!(node.uid());
        metadata["resourceVersion"] = json!(node.version());
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let patched = self
            .api(node)
            .patch_metadata(node.name(), &PatchParams::default(), &patch)
            .await;
        self.ignore_not_found(node, "patch", patched.map(|_| ()))
    }

    fn ignore_not_found(
        &self,
        node: &Node,
        verb: &'static str,
        answer: kube::Result<()>,
    ) -> Result<(), Error> {
        match answer.map_err(|source| error(verb, node, source)) {
            // The object is already gone; its watch will report that.
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }
}

fn reference(node: &Node) -> ObjectReference {
    ObjectReference {
        api_version: Some(node.resource.api_version.clone()),
        kind: Some(node.resource.kind.clone()),
        namespace: node.namespace().map(str::to_owned),
        name: Some(node.name().to_owned()),
        uid: Some(node.uid().to_owned()),
        ..ObjectReference::default()
    }
}

/// The event's message, in upstream's words.
fn invalid_namespace(node: &Node, owner: &OwnerReference) -> String {
    let OwnerReference {
        api_version,
        kind,
        name,
        uid,
        ..
    } = owner;
    let namespace = node.namespace().unwrap_or_default();
    let owner = format!("[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]");
    format!("ownerRef {owner} does not exist in namespace {namespace:?}")
}

fn describe(node: &Node) -> String {
    match node.namespace() {
        Some(namespace) => format!("{} {namespace}/{}", node.resource.kind, node.name()),
        None => format!("{} {}", node.resource.kind, node.name()),
    }
}

fn error(verb: &'static str, node: &Node, source: kube::Error) -> Error {
    Error::api(verb, describe(node), source)
}
