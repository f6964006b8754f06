//! Warnings for claims, volumes and their classes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIStorageCapacity, StorageClass};

use super::{annotations, deprecated, each, fractional_bytes, selector_term, those};
use crate::volume_binding;
use crate::volume_claim::data_source_warnings;

const CLASS: (&str, &str) = (
    volume_binding::CLASS,
    "deprecated since v1.8; use \"storageClassName\" attribute instead",
);
const MOUNT_OPTIONS: (&str, &str) = (
    "volume.beta.kubernetes.io/mount-options",
    "deprecated since v1.31; use \"mountOptions\" attribute instead",
);

pub(crate) fn claim(new: &PersistentVolumeClaim, _: Option<&PersistentVolumeClaim>) -> Vec<String> {
    let mut found = annotations("", &new.metadata, &[CLASS]);
    found.extend(new.spec.iter().flat_map(|spec| claim_spec("spec", spec)));
    found
}

pub(crate) fn claim_spec(path: &str, spec: &PersistentVolumeClaimSpec) -> Vec<String> {
    let mut found = data_source_warnings(path, spec);
    if let Some(resources) = &spec.resources {
        found.extend(fractional_bytes(
            format_args!("{path}.resources.requests"),
            resources.requests.as_ref(),
        ));
        found.extend(fractional_bytes(
            format_args!("{path}.resources.limits"),
            resources.limits.as_ref(),
        ));
    }
    found
}

pub(crate) fn volume(new: &PersistentVolume, _: Option<&PersistentVolume>) -> Vec<String> {
    let mut found = annotations("", &new.metadata, &[CLASS, MOUNT_OPTIONS]);
    let Some(spec) = &new.spec else { return found };
    found.extend(those([(
        spec.persistent_volume_reclaim_policy.as_deref() == Some("Recycle"),
        "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, \
         the recommended approach is to use dynamic provisioning.",
    )]));
    let required = spec
        .node_affinity
        .as_ref()
        .and_then(|affinity| affinity.required.as_ref());
    for (i, term) in required
        .into_iter()
        .flat_map(|required| &required.node_selector_terms)
        .enumerate()
    {
        found.extend(selector_term(
            format_args!("spec.nodeAffinity.required.nodeSelectorTerms[{i}]"),
            term,
        ));
    }
    found.extend(those([
        (
            spec.cephfs.is_some(),
            "spec.cephfs: deprecated in v1.28, non-functional in v1.31+",
        ),
        (
            spec.photon_persistent_disk.is_some(),
            "spec.photonPersistentDisk: deprecated in v1.11, non-functional in v1.16+",
        ),
        (
            spec.scale_io.is_some(),
            "spec.scaleIO: deprecated in v1.16, non-functional in v1.22+",
        ),
        (
            spec.storageos.is_some(),
            "spec.storageOS: deprecated in v1.22, non-functional in v1.25+",
        ),
        (
            spec.glusterfs.is_some(),
            "spec.glusterfs: deprecated in v1.25, non-functional in v1.26+",
        ),
        (
            spec.rbd.is_some(),
            "spec.rbd: deprecated in v1.28, non-functional in v1.31+",
        ),
    ]));
    found
}

pub(crate) fn storage_class(new: &StorageClass, _: Option<&StorageClass>) -> Vec<String> {
    let mut found = Vec::new();
    for (i, term) in each(&new.allowed_topologies) {
        found.extend(
            each(&term.match_label_expressions).filter_map(|(j, expression)| {
                Some(format!(
                    "allowedTopologies[{i}].matchLabelExpressions[{j}].key: {}",
                    deprecated(&expression.key)?
                ))
            }),
        );
    }
    found
}

pub(crate) fn storage_capacity(
    new: &CSIStorageCapacity,
    _: Option<&CSIStorageCapacity>,
) -> Vec<String> {
    let Some(selector) = &new.node_topology else {
        return Vec::new();
    };
    let expressions = each(&selector.match_expressions).filter_map(|(i, expression)| {
        let key = &expression.key;
        Some(format!(
            "nodeTopology.matchExpressions[{i}].key: {key} is {}",
            deprecated(key)?
        ))
    });
    let labels = selector.match_labels.iter().flat_map(BTreeMap::keys);
    let labels = labels.filter_map(|key| {
        Some(format!(
            "nodeTopology.matchLabels.{key}: {}",
            deprecated(key)?
        ))
    });
    expressions.chain(labels).collect()
}

pub(crate) fn csi_driver(new: &CSIDriver, old: Option<&CSIDriver>) -> Vec<String> {
    let requests = &new.spec.token_requests;
    let is_new = each(requests).next().is_some()
        && old.is_none_or(|old| old.spec.token_requests != *requests);
    those([(
        is_new && new.spec.service_account_token_in_secrets.is_none(),
        "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible \
         logging of tokens in volume attributes",
    )])
}
