//! The controller. Its keys are claims and volumes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Resource;
use skep_informer::{Index, Recorder, reference};
use skep_reconcile::{Options, Reconciler, Requeue, WorkQueue};
use skep_registry::{
    claim_class, claim_ref, default_class, is_fully_bound, volume_class, volume_name,
};
use skep_scheduler::VolumeIndex;

use super::claim::{ClaimState, is_delayed};
use super::plan::{self, Change, Observed, Plan, Subject};
use super::volume::VolumeState;
use crate::context::Context;
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, Writable, name};
use crate::pod;

/// The interval at which a pending claim's event is repeated: upstream's resync period.
const REPEAT: Duration = Duration::from_secs(15);

pub(crate) async fn run(context: Context) {
    let volumes = Objects::cluster(&context.informers);
    let claims = Objects::namespaced(&context.informers);
    let controller = Controller {
        volume_index: VolumeIndex::new(volumes.informer()),
        claims_by_volume: claims.informer().index("volume", claim_keys),
        pods_by_claim: pod::by_claim(&Objects::namespaced(&context.informers)),
        classes: Objects::cluster(&context.informers),
        recorder: context.recorder("persistentvolume-controller"),
        volumes,
        claims,
    };
    let queue = context.queue::<Controller>("persistentvolume");
    controller.watch_claims(&queue);
    controller.watch_volumes(&queue);
    controller.watch_classes(&queue);
    // Two workers could choose the same volume for two claims. One write would fail.
    let options = Options {
        workers: 1,
        ..context.reconcile.clone()
    };
    context.run_with(controller, queue, options).await;
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Claim(ObjectKey),
    Volume(String),
}

impl skep_reconcile::Key for Key {
    fn namespace(&self) -> &str {
        match self {
            Self::Claim(claim) => &claim.namespace,
            Self::Volume(_) => "",
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(claim) => claim.fmt(f),
            Self::Volume(volume) => f.write_str(volume),
        }
    }
}

struct Controller {
    claims: Objects<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    classes: Objects<StorageClass>,
    volume_index: VolumeIndex,
    /// Claims by the volume that they name, or else by class.
    claims_by_volume: Index<PersistentVolumeClaim>,
    pods_by_claim: Index<Pod>,
    recorder: Recorder,
}

fn claim_keys(claim: &PersistentVolumeClaim) -> Vec<String> {
    vec![match volume_name(claim) {
        Some(volume) => of_volume(volume),
        None => of_class(claim_class(claim).unwrap_or_default()),
    }]
}

fn claim_key(reference: &ObjectReference) -> ObjectKey {
    ObjectKey::new(
        reference.namespace.as_deref().unwrap_or_default(),
        reference.name.as_deref().unwrap_or_default(),
    )
}

fn of_volume(volume: &str) -> String {
    format!("volume/{volume}")
}

fn of_class(class: &str) -> String {
    format!("class/{class}")
}

impl Controller {
    fn watch_claims(&self, queue: &WorkQueue<Key>) {
        let volumes = self.volume_index.clone();
        let queue = queue.clone();
        self.claims.informer().on_change(move |change| {
            let Some(claim) = change.latest() else { return };
            let key = ObjectKey::of(claim.as_ref());
            for volume in volumes.reserved(&key.namespace, &key.name) {
                queue.add(
                    Key::Volume(name(volume.as_ref()).to_owned()),
                    "PersistentVolumeClaim",
                );
            }
            queue.add(Key::Claim(key), "PersistentVolumeClaim");
        });
    }

    fn watch_volumes(&self, queue: &WorkQueue<Key>) {
        let claims = self.claims_by_volume.clone();
        let classes = self.classes.clone();
        let queue = queue.clone();
        self.volumes.informer().on_change(move |change| {
            let Some(volume) = change.latest() else {
                return;
            };
            queue.add(
                Key::Volume(name(volume.as_ref()).to_owned()),
                "PersistentVolume",
            );
            for reference in change.each().filter_map(|volume| claim_ref(volume)) {
                queue.add(Key::Claim(claim_key(reference)), "PersistentVolume");
            }
            let class = volume_class(volume);
            let serves_all = claim_ref(volume).is_none()
                && change.new.is_some()
                && !is_delayed(classes.get(&ObjectKey::new("", class)).as_deref());
            let of_class = serves_all.then(|| claims.get(&of_class(class)));
            for claim in claims
                .get(&of_volume(name(volume.as_ref())))
                .iter()
                .chain(of_class.iter().flatten())
            {
                queue.add(
                    Key::Claim(ObjectKey::of(claim.as_ref())),
                    "PersistentVolume",
                );
            }
        });
    }

    fn watch_classes(&self, queue: &WorkQueue<Key>) {
        let claims = self.claims_by_volume.clone();
        let queue = queue.clone();
        self.classes.informer().on_change(move |change| {
            let Some(class) = change.latest() else { return };
            // The class may have become the default.
            for waiting in ["", name(class.as_ref())] {
                for claim in claims.get(&of_class(waiting)) {
                    queue.add(Key::Claim(ObjectKey::of(claim.as_ref())), "StorageClass");
                }
            }
        });
    }

    async fn observe_claim(&self, key: &ObjectKey) -> Result<Option<ClaimState>, Error> {
        let Some(claim) = self.claims.get(key) else {
            return Ok(None);
        };
        let class_name = claim_class(&claim).unwrap_or_default();
        let named = match volume_name(&claim).map(|name| ObjectKey::new("", name)) {
            None => None,
            Some(name) => match self.volumes.get(&name) {
                // The cache of volumes may be older than that of claims.
                None if is_fully_bound(&claim) => self.volumes.read(&name).await?,
                named => named,
            },
        };
        let mut state = ClaimState {
            named,
            volumes: Vec::new(),
            class: self.classes.get(&ObjectKey::new("", class_name)),
            default_class: None,
            pods: Vec::new(),
            claim: Arc::clone(&claim),
        };
        if volume_name(&claim).is_none() {
            state.volumes = self.volume_index.reserved(&key.namespace, &key.name);
            state.volumes.extend(self.volume_index.free(class_name));
            let classes = self.classes.all();
            state.default_class =
                default_class(classes.iter().map(Arc::as_ref)).map(|class| name(class).to_owned());
            let mut pods = self.pods_by_claim.get(&key.to_string());
            pods.retain(|pod| pod::node_name(pod).is_none() && !pod::is_terminal(pod));
            state.pods = pods
                .iter()
                .map(|pod| name(pod.as_ref()).to_owned())
                .collect();
            state.pods.sort();
        }
        Ok(Some(state))
    }

    async fn observe_volume(&self, volume: &str) -> Result<Option<VolumeState>, Error> {
        let Some(volume) = self.volumes.get(&ObjectKey::new("", volume)) else {
            return Ok(None);
        };
        let claim = match claim_ref(&volume) {
            None => None,
            Some(reference) => {
                let key = claim_key(reference);
                match self
                    .claims
                    .get(&key)
                    .filter(|claim| claim.metadata.uid == reference.uid)
                {
                    // A stale cache must not release the volume.
                    None if reference.uid.is_some() => self.claims.read(&key).await?,
                    claim => claim,
                }
            }
        };
        Ok(Some(VolumeState { volume, claim }))
    }
}

impl Reconciler for Controller {
    type Key = Key;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<Key> {
        let claims = self.claims.keys().into_iter().map(Key::Claim);
        claims
            .chain(
                self.volumes
                    .keys()
                    .into_iter()
                    .map(|volume| Key::Volume(volume.name)),
            )
            .collect()
    }

    fn regarding(&self, key: &Key) -> Option<ObjectReference> {
        match key {
            Key::Claim(claim) => self.claims.regarding(claim),
            Key::Volume(name) => self.volumes.regarding(&ObjectKey::new("", name)),
        }
    }

    async fn observe(&self, key: &Key) -> Result<Option<Observed>, Error> {
        match key {
            Key::Claim(key) => Ok(self.observe_claim(key).await?.map(Observed::Claim)),
            Key::Volume(volume) => Ok(self.observe_volume(volume).await?.map(Observed::Volume)),
        }
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, _: &Key, _: &Observed, plan: &Plan) -> Result<(), Error> {
        if let Some(change) = &plan.volume {
            write(&self.volumes, change, |volume| &mut volume.status).await?;
        }
        if let Some(change) = &plan.claim {
            write(&self.claims, change, |claim| &mut claim.status).await?;
        }
        for event in &plan.events {
            let about = match &event.subject {
                Subject::Claim(claim) => reference(claim.as_ref()),
                Subject::Volume(volume) => reference(volume.as_ref()),
            };
            self.recorder
                .event(event.kind, about, event.reason, event.message.clone());
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &Key,
        _: &Observed,
        plan: &Plan,
        _: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        Ok(if plan.waits {
            Requeue::After(REPEAT)
        } else {
            Requeue::No
        })
    }
}

/// Writes an object, and then its status, if they change.
async fn write<K, S>(
    objects: &Objects<K>,
    change: &Change<K>,
    status: fn(&mut K) -> &mut Option<S>,
) -> Result<(), Error>
where
    K: Writable + Resource<DynamicType = ()> + PartialEq,
    S: Send,
{
    let mut current = change.old.as_ref().clone();
    let mut new = change.new.clone();
    let wanted = std::mem::replace(status(&mut new), status(&mut current.clone()).take());
    if new != current {
        current = objects.replace(&new).await?;
    }
    objects
        .update_status(&current, |object| *status(object) = wanted)
        .await
}
