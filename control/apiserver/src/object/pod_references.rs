//! The objects that a pod refers to. The node authorizer, the admission of mirror pods and token
//! requests all use this module, so that they cannot disagree.

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume, VolumeProjection};

/// Marks a pod that its node has created.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

/// An object that a pod refers to: the resource, and `namespace/name`.
pub(crate) type Reference = (&'static str, String);

pub(crate) fn is_mirror(pod: &Pod) -> bool {
    pod.metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(MIRROR))
}

/// The service account that a pod runs as. Mirror pods have none.
pub(crate) fn account_of(pod: &Pod) -> Option<&str> {
    let name = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref());
    (!is_mirror(pod)).then(|| name.filter(|name| !name.is_empty()).unwrap_or("default"))
}

/// The objects that the pod's node may read for it. A mirror pod grants none.
pub(crate) fn granted(pod: &Pod) -> Vec<Reference> {
    if is_mirror(pod) {
        Vec::new()
    } else {
        references(pod)
    }
}

/// The Secrets, ConfigMaps, claims and the service account that a pod names, without duplicates.
pub(crate) fn references(pod: &Pod) -> Vec<Reference> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let account = account_of(pod).or(spec
        .service_account_name
        .as_deref()
        .filter(|name| !name.is_empty()));
    let mut names = Vec::from_iter(account.map(|name| ("serviceaccounts", name.to_owned())));
    let secrets = spec
        .image_pull_secrets
        .iter()
        .flatten()
        .map(|secret| ("secrets", secret.name.clone()));
    names.extend(secrets);
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    for volume in spec.volumes.iter().flatten() {
        of_volume(&mut names, volume, pod_name);
    }
    of_containers(&mut names, spec);
    let claims = spec
        .resource_claims
        .iter()
        .flatten()
        .filter_map(|claim| claim.resource_claim_name.clone());
    // Claims that were made from templates.
    let made = pod
        .status
        .iter()
        .flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let made = made.filter_map(|claim| claim.resource_claim_name.clone());
    let extended = pod
        .status
        .iter()
        .flat_map(|status| &status.extended_resource_claim_status);
    let made = made.chain(extended.map(|claim| claim.resource_claim_name.clone()));
    names.extend(claims.chain(made).map(|name| ("resourceclaims", name)));
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    names.sort();
    names.dedup();
    names
        .into_iter()
        .map(|(kind, name)| (kind, format!("{namespace}/{name}")))
        .collect()
}

fn of_volume(names: &mut Vec<(&'static str, String)>, volume: &Volume, pod: &str) {
    let secret = volume
        .secret
        .as_ref()
        .and_then(|source| source.secret_name.clone());
    names.extend(secret.map(|name| ("secrets", name)));
    names.extend(
        volume
            .config_map
            .iter()
            .map(|source| ("configmaps", source.name.clone())),
    );
    let claim = volume
        .persistent_volume_claim
        .iter()
        .map(|source| source.claim_name.clone());
    // The name of an ephemeral claim consists of the pod's name and the volume's. The former may
    // not be validated yet, so it is cut to the length of a valid one.
    let own = volume
        .ephemeral
        .iter()
        .map(|_| format!("{pod:.253}-{}", volume.name));
    names.extend(
        claim
            .chain(own)
            .map(|name| ("persistentvolumeclaims", name)),
    );
    for source in volume
        .projected
        .iter()
        .flat_map(|projected| projected.sources.iter().flatten())
    {
        names.extend(
            source
                .secret
                .iter()
                .map(|source| ("secrets", source.name.clone())),
        );
        names.extend(
            source
                .config_map
                .iter()
                .map(|source| ("configmaps", source.name.clone())),
        );
    }
    let drivers = [
        volume
            .csi
            .as_ref()
            .and_then(|source| source.node_publish_secret_ref.as_ref()),
        volume
            .flex_volume
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume
            .iscsi
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume
            .rbd
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume
            .cephfs
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume
            .cinder
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume
            .storageos
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref()),
        volume.scale_io.as_ref().map(|source| &source.secret_ref),
    ];
    names.extend(
        volume
            .azure_file
            .iter()
            .map(|source| ("secrets", source.secret_name.clone())),
    );
    names.extend(
        drivers
            .into_iter()
            .flatten()
            .map(|secret| ("secrets", secret.name.clone())),
    );
}

fn of_containers(names: &mut Vec<(&'static str, String)>, spec: &PodSpec) {
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .map(|it| (&it.env_from, &it.env));
    let ephemeral = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|it| (&it.env_from, &it.env));
    for (env_from, env) in containers.chain(ephemeral) {
        for source in env_from.iter().flatten() {
            names.extend(
                source
                    .secret_ref
                    .iter()
                    .map(|secret| ("secrets", secret.name.clone())),
            );
            names.extend(
                source
                    .config_map_ref
                    .iter()
                    .map(|map| ("configmaps", map.name.clone())),
            );
        }
        for source in env
            .iter()
            .flatten()
            .filter_map(|variable| variable.value_from.as_ref())
        {
            names.extend(
                source
                    .secret_key_ref
                    .iter()
                    .map(|key| ("secrets", key.name.clone())),
            );
            names.extend(
                source
                    .config_map_key_ref
                    .iter()
                    .map(|key| ("configmaps", key.name.clone())),
            );
        }
    }
}

/// The sources of all projected volumes.
pub(crate) fn projections(pod: &Pod) -> impl Iterator<Item = &VolumeProjection> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .flat_map(|volume| &volume.projected)
        .flat_map(|projected| projected.sources.iter().flatten())
}

/// The audiences of the pod's projected tokens. An empty one stands for the API server's.
pub(crate) fn token_audiences(pod: &Pod) -> impl Iterator<Item = &str> {
    let tokens = projections(pod).flat_map(|source| &source.service_account_token);
    tokens.map(|token| token.audience.as_deref().unwrap_or_default())
}
