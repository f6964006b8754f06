//! Runs the plans in a simulated cluster, whose controller can crash between any two writes.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_registry::{available_volumes, claim_class, claim_ref, is_bound_to, volume_name};

use super::*;

/// A class that delays binding until the pod is scheduled.
const LATE: &str = "late";

#[derive(Default)]
struct World {
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
    created: usize,
}

impl World {
    fn add_claim(&mut self, name: &str, size: u8, class: &str, spec: Value) {
        self.created += 1;
        let mut claim = json!({
            "metadata": {"name": name, "namespace": "n", "uid": format!("uid-{}", self.created)},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": class,
                "resources": {"requests": {"storage": size.to_string()}}},
            "status": {"phase": "Pending"},
        });
        spec.as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| claim["spec"][key] = value.clone());
        self.claims
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(from_value(claim).unwrap()));
    }

    fn add_volume(&mut self, name: &str, size: u8, class: &str, spec: Value) {
        let mut volume = json!({
            "metadata": {"name": name},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": class,
                "capacity": {"storage": size.to_string()},
            },
            "status": {"phase": "Pending"},
        });
        spec.as_object()
            .into_iter()
            .flatten()
            .for_each(|(key, value)| volume["spec"][key] = value.clone());
        self.volumes
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(from_value(volume).unwrap()));
    }

    fn observe_claim(&self, name: &str) -> Option<Observed> {
        let claim = self.claims.get(name)?;
        let class = claim_class(claim).unwrap();
        let late =
            json!({"provisioner": "example.com/x", "volumeBindingMode": "WaitForFirstConsumer"});
        Some(Observed::Claim(ClaimState {
            claim: Arc::clone(claim),
            named: volume_name(claim)
                .and_then(|name| self.volumes.get(name))
                .cloned(),
            volumes: self.volumes.values().cloned().collect(),
            class: (class == LATE).then(|| Arc::new(from_value(late).unwrap())),
            default_class: None,
            pods: Vec::new(),
        }))
    }

    fn observe_volume(&self, name: &str) -> Option<Observed> {
        let volume = Arc::clone(self.volumes.get(name)?);
        let claim = claim_ref(&volume)
            .and_then(|claim| self.claims.get(claim.name.as_ref().unwrap()))
            .cloned();
        Some(Observed::Volume(VolumeState { volume, claim }))
    }

    /// Applies the first writes of a plan. Returns their number.
    fn apply(&mut self, plan: Plan, writes_max: usize) -> usize {
        let mut writes = 0;
        if let Some(Change { old, new }) = plan.volume {
            self.check_release(&old, &new);
            let mut first = new.clone();
            first.status.clone_from(&old.status);
            for volume in [first, new].into_iter().take(writes_max) {
                self.volumes
                    .insert(old.metadata.name.clone().unwrap(), Arc::new(volume));
                writes += 1;
            }
        }
        if let Some(Change { old, new }) = plan.claim {
            let mut first = new.clone();
            first.status.clone_from(&old.status);
            for claim in [first, new].into_iter().take(writes_max - writes) {
                self.claims
                    .insert(old.metadata.name.clone().unwrap(), Arc::new(claim));
                writes += 1;
            }
        }
        writes
    }

    /// A volume that a claim is bound to must not be given to another one.
    fn check_release(&self, old: &PersistentVolume, new: &PersistentVolume) {
        let owner = self.claims.values().find(|claim| {
            claim_ref(old).is_some_and(|reference| {
                reference.uid.is_some() && reference.uid == claim.metadata.uid
            }) && volume_name(claim) == old.metadata.name.as_deref()
        });
        if let Some(owner) = owner {
            assert!(is_bound_to(new, owner), "{old:?} {new:?}");
        }
    }

    /// Reconciles everything once. Returns the number of writes.
    fn sync_all(&mut self) -> usize {
        let mut writes = 0;
        for name in self.claims.keys().cloned().collect::<Vec<_>>() {
            let plan = plan(&self.observe_claim(&name).unwrap());
            writes += self.apply(plan, usize::MAX);
        }
        for name in self.volumes.keys().cloned().collect::<Vec<_>>() {
            let plan = plan(&self.observe_volume(&name).unwrap());
            writes += self.apply(plan, usize::MAX);
        }
        writes
    }

    fn settle(&mut self) {
        let rounds = (0..10).take_while(|_| self.sync_all() > 0).count();
        assert!(
            rounds < 10,
            "it does not converge: {:?} {:?}",
            self.claims,
            self.volumes
        );
    }

    fn phase(&self, claim: &str) -> &str {
        self.claims[claim]
            .status
            .as_ref()
            .unwrap()
            .phase
            .as_deref()
            .unwrap()
    }

    fn volume_phase(&self, volume: &str) -> &str {
        self.volumes[volume]
            .status
            .as_ref()
            .unwrap()
            .phase
            .as_deref()
            .unwrap()
    }

    fn reason(&self, claim: &str) -> String {
        let plan = plan(&self.observe_claim(claim).unwrap());
        plan.events
            .iter()
            .map(|event| format!("{}: {}", event.reason, event.message))
            .collect()
    }
}

#[test]
fn a_claim_and_its_volume_go_through_their_phases() {
    let mut world = World::default();
    world.add_volume("v", 5, "", json!({}));
    world.add_volume("larger", 6, "", json!({}));
    world.settle();
    assert_eq!(world.volume_phase("v"), "Available");
    world.add_claim("c", 4, "", json!({}));
    world.settle();
    assert_eq!(
        (world.phase("c"), world.volume_phase("v")),
        ("Bound", "Bound")
    );
    let claim = &world.claims["c"];
    assert_eq!(volume_name(claim), Some("v"));
    assert_eq!(
        claim.status.as_ref().unwrap().capacity.as_ref().unwrap()["storage"].0,
        "5"
    );
    for key in [
        "pv.kubernetes.io/bind-completed",
        "pv.kubernetes.io/bound-by-controller",
    ] {
        assert_eq!(claim.metadata.annotations.as_ref().unwrap()[key], "yes");
    }
    world.claims.clear();
    world.settle();
    assert_eq!(world.volume_phase("v"), "Released");
    world.add_claim("c", 5, "", json!({"volumeName": "v"}));
    world.settle();
    assert_eq!(
        world.phase("c"),
        "Pending",
        "another claim of the same name"
    );
    assert_eq!(
        world.reason("c"),
        "FailedBinding: volume \"v\" already bound to a different claim."
    );
    world.volumes.clear();
    world.add_volume("v", 5, "", json!({}));
    world.settle();
    assert_eq!(world.phase("c"), "Bound");
    world.volumes.clear();
    world.settle();
    assert_eq!(world.phase("c"), "Lost");
}

#[test]
fn a_waiting_claim_says_why() {
    let mut world = World::default();
    world.add_volume("v", 1, "", json!({}));
    for (name, class, spec, why) in [
        (
            "none",
            "",
            json!({}),
            "FailedBinding: no persistent volumes available for this claim and no storage class is set",
        ),
        (
            "late",
            LATE,
            json!({}),
            "WaitForFirstConsumer: waiting for first consumer to be created before binding",
        ),
        (
            "wrong",
            "x",
            json!({}),
            "ProvisioningFailed: storageclass.storage.k8s.io \"x\" not found",
        ),
        (
            "small",
            "",
            json!({"volumeName": "v"}),
            "VolumeMismatch: Cannot bind to requested volume \"v\": requested PV is too small",
        ),
        (
            "lost",
            "",
            json!({"volumeName": "w"}),
            "FailedBinding: volume \"w\" not found",
        ),
    ] {
        world.add_claim(name, 2, class, spec);
        assert_eq!(world.reason(name), why);
    }
}

#[test]
fn a_claim_that_calls_itself_bound_gets_no_volume_of_another_class() {
    let mut world = World::default();
    world.add_volume("v", 1, LATE, json!({}));
    world.add_claim("c", 1, "", json!({"volumeName": "v"}));
    let claim = Arc::make_mut(world.claims.get_mut("c").unwrap());
    claim.metadata.annotations =
        Some([(skep_registry::BIND_COMPLETED.to_owned(), "yes".to_owned())].into());
    assert!(world.reason("c").starts_with("VolumeMismatch"));
}

#[test]
fn a_selected_node_calls_the_provisioner() {
    let mut world = World::default();
    world.add_claim("c", 1, LATE, json!({}));
    let mut claim = world.claims["c"].as_ref().clone();
    let selected = (
        "volume.kubernetes.io/selected-node".to_owned(),
        "a".to_owned(),
    );
    claim.metadata.annotations = Some([selected].into());
    world.claims.insert("c".to_owned(), Arc::new(claim));
    assert!(
        world
            .reason("c")
            .starts_with("ExternalProvisioning: Waiting for a volume to be created either by the")
    );
    world.settle();
    let annotations = world.claims["c"].metadata.annotations.as_ref().unwrap();
    assert_eq!(
        annotations["volume.kubernetes.io/storage-provisioner"],
        "example.com/x"
    );
}

#[test]
fn only_its_creator_deletes_a_volume() {
    let mut world = World::default();
    let reference = json!({"name": "gone", "namespace": "n", "uid": "u"});
    let policy =
        |policy: &str| json!({"persistentVolumeReclaimPolicy": policy, "claimRef": reference});
    let mut csi = policy("Delete");
    csi["csi"] = json!({"driver": "example.com", "volumeHandle": "h"});
    for (name, spec) in [
        ("retain", policy("Retain")),
        ("delete", policy("Delete")),
        ("recycle", policy("Recycle")),
        ("csi", csi),
    ] {
        world.add_volume(name, 1, "", spec);
    }
    world.settle();
    let phases = ["retain", "delete", "recycle", "csi"].map(|name| world.volume_phase(name));
    assert_eq!(phases, ["Released", "Failed", "Failed", "Released"]);
}

#[derive(Clone, Debug)]
enum Step {
    AddClaim {
        name: u8,
        size: u8,
        late: bool,
        volume: Option<u8>,
    },
    AddVolume {
        name: u8,
        size: u8,
        late: bool,
        claim: Option<u8>,
    },
    RemoveClaim(u8),
    RemoveVolume(u8),
    SyncClaim {
        name: u8,
        writes: usize,
    },
    SyncVolume {
        name: u8,
        writes: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let name = 0..4u8;
    let size = 1..4u8;
    let other = prop_oneof![3 => Just(None), 1 => (0..4u8).prop_map(Some)];
    prop_oneof![
        3 => (name.clone(), size.clone(), any::<bool>(), other.clone())
            .prop_map(|(name, size, late, volume)| Step::AddClaim { name, size, late, volume }),
        3 => (name.clone(), size, any::<bool>(), other)
            .prop_map(|(name, size, late, claim)| Step::AddVolume { name, size, late, claim }),
        1 => name.clone().prop_map(Step::RemoveClaim),
        1 => name.clone().prop_map(Step::RemoveVolume),
        4 => (name.clone(), 1..5usize).prop_map(|(name, writes)| Step::SyncClaim { name, writes }),
        4 => (name, 1..5usize).prop_map(|(name, writes)| Step::SyncVolume { name, writes }),
    ]
}

fn take(world: &mut World, step: Step) {
    let class = |late| if late { LATE } else { "" };
    let claim = |name: u8| format!("c{name}");
    let volume = |name: u8| format!("v{name}");
    match step {
        Step::AddClaim {
            name,
            size,
            late,
            volume: other,
        } => {
            world.add_claim(
                &claim(name),
                size,
                class(late),
                json!({"volumeName": other.map(volume)}),
            );
        }
        Step::AddVolume {
            name,
            size,
            late,
            claim: other,
        } => {
            let reference = other.map(|other| json!({"name": claim(other), "namespace": "n"}));
            world.add_volume(
                &volume(name),
                size,
                class(late),
                json!({"claimRef": reference}),
            );
        }
        Step::RemoveClaim(name) => drop(world.claims.remove(&claim(name))),
        Step::RemoveVolume(name) => drop(world.volumes.remove(&volume(name))),
        Step::SyncClaim { name, writes } => {
            if let Some(observed) = world.observe_claim(&claim(name)) {
                world.apply(plan(&observed), writes);
            }
        }
        Step::SyncVolume { name, writes } => {
            if let Some(observed) = world.observe_volume(&volume(name)) {
                world.apply(plan(&observed), writes);
            }
        }
    }
}

proptest! {
    #[test]
    fn every_volume_has_one_claim_at_most(steps in prop::collection::vec(step(), 1..40)) {
        let mut world = World::default();
        steps.into_iter().for_each(|step| take(&mut world, step));
        world.settle();
        let volumes: Vec<_> = world.volumes.values().cloned().collect();
        for (name, claim) in &world.claims {
            match world.phase(name) {
                "Bound" => {
                    let volume = &world.volumes[volume_name(claim).unwrap()];
                    prop_assert!(is_bound_to(volume, claim) && claim_ref(volume).unwrap().uid.is_some());
                    prop_assert_eq!(world.volume_phase(volume.metadata.name.as_ref().unwrap()), "Bound");
                }
                "Pending" if volume_name(claim).is_none() && claim_class(claim) == Some("") => {
                    prop_assert!(available_volumes(claim, &volumes).is_empty(), "{claim:?} could have a volume");
                }
                _ => {}
            }
        }
    }
}
