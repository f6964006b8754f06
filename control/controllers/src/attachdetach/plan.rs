//! Decides which volumes to attach to a node and which to detach. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::{
    VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest, Sha256};

use crate::node::is_out_of_service;
use crate::objects::name;

/// How long an unused volume stays attached to an unresponsive node.
const LOST: SignedDuration = SignedDuration::from_mins(6);

/// A volume that a pod on the node uses, and that has to be attached.
pub(super) struct Wanted {
    pub(super) volume: Arc<PersistentVolume>,
    pub(super) pod: Arc<Pod>,
    /// The volume is attached to another node.
    pub(super) is_elsewhere: bool,
}

pub(super) struct Observed {
    pub(super) node_name: String,
    /// `None` if the node is gone.
    pub(super) node: Option<Arc<Node>>,
    pub(super) wanted: Vec<Wanted>,
    /// The attachments to the node, with their volumes if these still exist.
    pub(super) attached: Vec<(Arc<VolumeAttachment>, Option<Arc<PersistentVolume>>)>,
    pub(super) now: Timestamp,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) attach: Vec<VolumeAttachment>,
    pub(super) detach: Vec<Arc<VolumeAttachment>>,
    /// Pods whose volume is still attached to another node, with the volume's name.
    pub(super) blocked: Vec<(Arc<Pod>, String)>,
    /// The time of the next forced detach, which does not wait for the node to report the unmount.
    pub(super) wake_at: Option<Timestamp>,
}

pub(super) fn plan(observed: &Observed) -> Plan {
    let mut plan = Plan::default();
    let names: BTreeSet<&str> = observed
        .attached
        .iter()
        .map(|(it, _)| name(it.as_ref()))
        .collect();
    let mut wanted: BTreeMap<String, &Wanted> = BTreeMap::new();
    for use_ in &observed.wanted {
        if let Some(name) = attachment_name(&use_.volume, &observed.node_name) {
            wanted.entry(name).or_insert(use_);
        }
    }
    for (attachment, wanted) in &wanted {
        if names.contains(attachment.as_str()) {
            continue;
        }
        if wanted.is_elsewhere && is_exclusive(&wanted.volume) {
            plan.blocked.push((
                Arc::clone(&wanted.pod),
                name(wanted.volume.as_ref()).to_owned(),
            ));
            continue;
        }
        plan.attach.push(new_attachment(
            attachment,
            &wanted.volume,
            &observed.node_name,
        ));
    }
    for (entry, volume) in &observed.attached {
        let attachment = name(entry.as_ref());
        if entry.metadata.deletion_timestamp.is_some()
            || wanted.contains_key(attachment)
            || !is_ours(attachment)
        {
            continue;
        }
        let mounted_on = observed.node.as_ref().filter(|node| {
            volume
                .as_ref()
                .is_some_and(|volume| is_in_use(node, volume))
        });
        match mounted_on.map(|node| lost_at(node)) {
            None => plan.detach.push(Arc::clone(entry)),
            Some(Some(at)) if at <= observed.now => plan.detach.push(Arc::clone(entry)),
            Some(at) => plan.wake_at = at.or(plan.wake_at),
        }
    }
    plan
}

/// Whether the controller has created an attachment. Others may create some for their own purposes.
fn is_ours(attachment: &str) -> bool {
    let digest = attachment.strip_prefix("csi-").unwrap_or_default();
    digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The name that the kubelet expects.
fn attachment_name(volume: &PersistentVolume, node: &str) -> Option<String> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    let digest = Sha256::digest(format!("{}{}{node}", csi.volume_handle, csi.driver));
    Some(format!(
        "csi-{}",
        digest
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    ))
}

fn new_attachment(attachment: &str, volume: &PersistentVolume, node: &str) -> VolumeAttachment {
    let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
    VolumeAttachment {
        metadata: ObjectMeta {
            name: Some(attachment.to_owned()),
            ..ObjectMeta::default()
        },
        spec: VolumeAttachmentSpec {
            attacher: csi.map(|csi| csi.driver.clone()).unwrap_or_default(),
            node_name: node.to_owned(),
            source: VolumeAttachmentSource {
                persistent_volume_name: volume.metadata.name.clone(),
                ..VolumeAttachmentSource::default()
            },
        },
        status: None,
    }
}

/// Whether the volume can be attached to only one node.
fn is_exclusive(volume: &PersistentVolume) -> bool {
    let modes = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref())
        .unwrap_or_default();
    !modes
        .iter()
        .any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether the node reports that the volume is mounted.
fn is_in_use(node: &Node, volume: &PersistentVolume) -> bool {
    let Some(csi) = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref()) else {
        return false;
    };
    let unique = format!("kubernetes.io/csi/{}^{}", csi.driver, csi.volume_handle);
    let used = node
        .status
        .as_ref()
        .and_then(|status| status.volumes_in_use.as_deref())
        .unwrap_or_default();
    used.contains(&unique)
}

/// When the node counts as lost. `None` while it is ready.
fn lost_at(node: &Node) -> Option<Timestamp> {
    if is_out_of_service(node) {
        return Some(Timestamp::UNIX_EPOCH);
    }
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let ready = conditions
        .find(|condition| condition.type_ == "Ready")
        .filter(|ready| ready.status != "True")?;
    ready
        .last_transition_time
        .as_ref()?
        .0
        .checked_add(LOST)
        .ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skep_codec::from_value;

    use super::*;

    fn volume(mode: &str) -> Arc<PersistentVolume> {
        let csi = json!({"driver": "d", "volumeHandle": "h"});
        let spec = json!({"accessModes": [mode], "csi": csi});
        Arc::new(from_value(json!({"metadata": {"name": "v"}, "spec": spec})).unwrap())
    }

    fn observed(mode: &str, wanted: bool, is_elsewhere: bool) -> Observed {
        let pod: Pod = from_value(json!({"metadata": {"name": "p"}})).unwrap();
        let use_ = Wanted {
            volume: volume(mode),
            pod: Arc::new(pod),
            is_elsewhere,
        };
        Observed {
            node_name: "n".to_owned(),
            node: None,
            wanted: wanted.then_some(use_).into_iter().collect(),
            attached: Vec::new(),
            now: Timestamp::UNIX_EPOCH,
        }
    }

    fn node(in_use: Value) -> Option<Arc<Node>> {
        Some(Arc::new(
            from_value(json!({"status": {"volumesInUse": in_use}})).unwrap(),
        ))
    }

    #[test]
    fn a_volume_is_attached_while_it_is_used_or_mounted() {
        let once = "ReadWriteOnce";
        let attachment = plan(&observed(once, true, false)).attach.pop().unwrap();
        assert_eq!(
            (
                attachment.spec.attacher.as_str(),
                attachment.spec.node_name.as_str()
            ),
            ("d", "n")
        );
        let attached = (Arc::new(attachment), Some(volume(once)));
        let mut state = observed(once, true, false);
        state.attached.push(attached.clone());
        assert!(plan(&state).attach.is_empty() && plan(&state).detach.is_empty());
        let mut state = observed(once, false, false);
        state.attached.push(attached);
        state.node = node(json!(["kubernetes.io/csi/d^h"]));
        assert!(plan(&state).detach.is_empty());
        state.node = node(json!(["kubernetes.io/csi/d^other"]));
        assert_eq!(plan(&state).detach.len(), 1);
    }

    #[test]
    fn attachments_of_others_stay() {
        let mut attachment = plan(&observed("ReadWriteOnce", true, false))
            .attach
            .pop()
            .unwrap();
        let mut state = observed("ReadWriteOnce", false, false);
        state.attached.push((Arc::new(attachment.clone()), None));
        assert_eq!(plan(&state).detach.len(), 1);
        attachment.metadata.name = Some("csi-by-hand".to_owned());
        state.attached = vec![(Arc::new(attachment), None)];
        assert!(plan(&state).detach.is_empty());
    }

    #[test]
    fn a_lost_node_does_not_keep_its_volumes() {
        let attachment = plan(&observed("ReadWriteOnce", true, false))
            .attach
            .pop()
            .unwrap();
        let mut state = observed("ReadWriteOnce", false, false);
        state
            .attached
            .push((Arc::new(attachment), Some(volume("ReadWriteOnce"))));
        let lost = |spec: Value, ready: &str| {
            let conditions = json!([{
                "type": "Ready",
                "status": ready,
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]);
            let status =
                json!({"volumesInUse": ["kubernetes.io/csi/d^h"], "conditions": conditions});
            Some(Arc::new(
                from_value(json!({"spec": spec, "status": status})).unwrap(),
            ))
        };
        state.now = "2026-01-01T00:05:00Z".parse().unwrap();
        state.node = lost(json!({}), "Unknown");
        let early = plan(&state);
        assert!(early.detach.is_empty());
        assert_eq!(early.wake_at, Some("2026-01-01T00:06:00Z".parse().unwrap()));
        state.node = lost(
            json!({"taints": [{"key": crate::node::OUT_OF_SERVICE, "effect": "NoExecute"}]}),
            "Unknown",
        );
        assert_eq!(plan(&state).detach.len(), 1);
        state.now = "2026-01-01T00:06:00Z".parse().unwrap();
        state.node = lost(json!({}), "Unknown");
        assert_eq!(plan(&state).detach.len(), 1);
        state.node = lost(json!({}), "True");
        assert!(plan(&state).detach.is_empty() && plan(&state).wake_at.is_none());
    }

    #[test]
    fn only_some_volumes_are_on_two_nodes() {
        let blocked = plan(&observed("ReadWriteOnce", true, true));
        assert_eq!((blocked.attach.len(), blocked.blocked.len()), (0, 1));
        assert_eq!(plan(&observed("ReadWriteMany", true, true)).attach.len(), 1);
    }
}
