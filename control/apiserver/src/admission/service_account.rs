//! ServiceAccount (`plugin/pkg/admission/serviceaccount`): gives pods the name of their service
//! account, its image pull secrets, and a volume with a token for the API.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    ConfigMapProjection, DownwardAPIProjection, DownwardAPIVolumeFile, KeyToPath,
    ObjectFieldSelector, Pod, PodSpec, ProjectedVolumeSource, ServiceAccount,
    ServiceAccountTokenProjection, Volume, VolumeMount, VolumeProjection,
};
use skep_registry::{Object, typed_mut, typed_ref};

use super::{Admission, Attributes, Operation};
use crate::object::pod_references::{account_of, is_mirror, references, token_audiences};
use crate::object::{Cached, generate_name};
use crate::response::status::ApiError;

/// How long a pod's creation waits for its service account. A controller creates one in each new
/// namespace.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(1);

const DEFAULT: &str = "default";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// A volume's name is a DNS label (RFC 1123).
const VOLUME_NAME_LEN_MAX: usize = 63;
/// A little more than an hour. The odd value distinguishes these tokens from those that a user
/// requested.
const EXPIRATION_S: i64 = 3_607;
const MODE: i32 = 0o644;

/// Fills in a pod, or refuses it if its service account does not exist.
pub(super) fn admit(
    admission: &Admission,
    attributes: &Attributes<'_>,
    object: &mut dyn Object,
) -> Result<(), ApiError> {
    if attributes.operation != Operation::Create || !attributes.is_for("", "pods") {
        return Ok(());
    }
    let Some(pod) = typed_mut::<Pod>(object) else {
        return Ok(());
    };
    if let Some(why) = refusal_of_mirror(pod) {
        return Err(attributes.forbidden(why));
    }
    let Some(name) = account_of(pod).map(str::to_owned) else {
        return Ok(());
    };
    let found = find(admission, attributes, &name);
    let account = found
        .as_ref()
        .and_then(|found| found.typed::<ServiceAccount>());
    let namespace = attributes.target.namespace.as_deref().unwrap_or_default();
    let account = account.ok_or_else(|| {
        let why = format!(
            "error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not \
             found"
        );
        attributes.forbidden(&why)
    })?;
    fill(pod, account, generate_name);
    Ok(())
}

/// Waits for a pod's service account. In a new namespace it appears shortly after the namespace.
pub(super) async fn wait(admission: &Admission, attributes: &Attributes<'_>, object: &dyn Object) {
    let name = typed_ref::<Pod>(object)
        .filter(|_| attributes.is_for("", "pods"))
        .and_then(account_of);
    let Some(name) = name.filter(|name| *name == DEFAULT) else {
        return;
    };
    let (cache, Some(accounts)) = (&admission.storage.cache, &admission.service_accounts) else {
        return;
    };
    let mut revisions = cache.revisions(cache.shard(accounts));
    let there = async {
        while find(admission, attributes, name).is_none() {
            if revisions.changed().await.is_err() {
                return;
            }
        }
    };
    // After a timeout, `admit` refuses the pod.
    let _ = tokio::time::timeout(ACCOUNT_TIMEOUT, there).await;
}

fn find(admission: &Admission, attributes: &Attributes<'_>, name: &str) -> Option<Arc<Cached>> {
    let namespace = attributes.target.namespace.as_deref().unwrap_or_default();
    let accounts = admission.service_accounts.as_ref()?;
    admission
        .storage
        .cache
        .get(accounts, &format!("{namespace}/{name}"))
}

/// Fills in a pod from its service account. `make_name` makes a volume name from a prefix.
fn fill(pod: &mut Pod, account: &ServiceAccount, make_name: impl FnOnce(&str) -> String) {
    let Some(spec) = &mut pod.spec else { return };
    let name = account.metadata.name.clone();
    spec.service_account_name.clone_from(&name);
    spec.service_account = name;
    let wanted = spec
        .automount_service_account_token
        .or(account.automount_service_account_token);
    if wanted.unwrap_or(true) {
        mount(spec, make_name);
    }
    if spec.image_pull_secrets.iter().flatten().next().is_none() {
        spec.image_pull_secrets
            .clone_from(&account.image_pull_secrets);
    }
}

/// Why a mirror pod is rejected, in upstream's wording.
fn refusal_of_mirror(pod: &Pod) -> Option<&'static str> {
    let named = is_mirror(pod).then(|| references(pod))?;
    let names = |resource| named.iter().any(|(named, _)| *named == resource);
    let refusals = [
        (
            names("serviceaccounts"),
            "a mirror pod may not reference service accounts",
        ),
        (names("secrets"), "a mirror pod may not reference secrets"),
        (
            token_audiences(pod).next().is_some(),
            "a mirror pod may not use ServiceAccountToken volume projections",
        ),
    ];
    refusals
        .into_iter()
        .find_map(|(holds, why)| holds.then_some(why))
}

/// Mounts the token's volume in each container that mounts nothing at the same path.
fn mount(spec: &mut PodSpec, make_name: impl FnOnce(&str) -> String) {
    let current = spec
        .volumes
        .iter()
        .flatten()
        // Each container gets a copy of the name, and validation has not refused a long one yet.
        .filter(|volume| volume.name.len() <= VOLUME_NAME_LEN_MAX)
        .find(|volume| volume.name.starts_with(VOLUME_PREFIX));
    let current = current.map(|volume| volume.name.clone());
    let name = current.clone().unwrap_or_else(|| make_name(VOLUME_PREFIX));
    let mut needed = false;
    for container in spec
        .init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
    {
        let mounts = container.volume_mounts.get_or_insert_default();
        if mounts.iter().all(|mount| mount.mount_path != MOUNT_PATH) {
            needed = true;
            mounts.push(VolumeMount {
                name: name.clone(),
                read_only: Some(true),
                mount_path: MOUNT_PATH.to_owned(),
                ..VolumeMount::default()
            });
        }
    }
    if needed && current.is_none() {
        let projected = ProjectedVolumeSource {
            default_mode: Some(MODE),
            sources: Some(sources()),
            ..ProjectedVolumeSource::default()
        };
        spec.volumes.get_or_insert_default().push(Volume {
            name,
            projected: Some(projected),
            ..Volume::default()
        });
    }
}

/// The volume has a token, the API server's CA certificate and the pod's namespace.
fn sources() -> Vec<VolumeProjection> {
    let token = ServiceAccountTokenProjection {
        audience: None,
        expiration_seconds: Some(EXPIRATION_S),
        path: "token".to_owned(),
        ..ServiceAccountTokenProjection::default()
    };
    let ca_bundle = ConfigMapProjection {
        items: Some(vec![KeyToPath {
            key: "ca.crt".to_owned(),
            path: "ca.crt".to_owned(),
            ..KeyToPath::default()
        }]),
        name: "kube-root-ca.crt".to_owned(),
        optional: None,
    };
    let field = ObjectFieldSelector {
        api_version: Some("v1".to_owned()),
        field_path: "metadata.namespace".to_owned(),
    };
    let namespace = DownwardAPIVolumeFile {
        field_ref: Some(field),
        path: "namespace".to_owned(),
        ..DownwardAPIVolumeFile::default()
    };
    vec![
        VolumeProjection {
            service_account_token: Some(token),
            ..VolumeProjection::default()
        },
        VolumeProjection {
            config_map: Some(ca_bundle),
            ..VolumeProjection::default()
        },
        VolumeProjection {
            downward_api: Some(DownwardAPIProjection {
                items: Some(vec![namespace]),
            }),
            ..VolumeProjection::default()
        },
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json, to_value};
    use skep_codec::from_value;

    use super::*;
    use crate::object::pod_references::MIRROR;

    fn filled(pod: Value, account: Value) -> Pod {
        let mut pod: Pod = from_value(json!({"metadata": {"name": "p"}, "spec": pod})).unwrap();
        let mut account: ServiceAccount = from_value(account).unwrap();
        account.metadata.name = account_of(&pod).map(str::to_owned);
        fill(&mut pod, &account, |prefix| format!("{prefix}abcde"));
        pod
    }

    #[test]
    fn every_container_gets_the_token_once() {
        let own = json!([{"name": "mine", "mountPath": MOUNT_PATH}]);
        let pod = filled(
            json!({
                "containers": [{"name": "a"}, {"name": "b", "volumeMounts": own}],
                "initContainers": [{"name": "i"}],
            }),
            json!({"imagePullSecrets": [{"name": "pull"}]}),
        );
        let spec = to_value(pod.spec.unwrap()).unwrap();
        assert_eq!(spec["serviceAccountName"], "default");
        assert_eq!(spec["imagePullSecrets"], json!([{"name": "pull"}]));
        let mount =
            json!([{"name": "kube-api-access-abcde", "readOnly": true, "mountPath": MOUNT_PATH}]);
        assert_eq!(spec["containers"][0]["volumeMounts"], mount);
        assert_eq!(spec["initContainers"][0]["volumeMounts"], mount);
        assert_eq!(spec["containers"][1]["volumeMounts"], own);
        let volume = &spec["volumes"][0];
        assert_eq!(volume["projected"]["defaultMode"], 420);
        let token = json!({"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}});
        assert_eq!(volume["projected"]["sources"][0], token);
        assert_eq!(volume["projected"]["sources"].as_array().unwrap().len(), 3);
    }

    /// `[sig-auth] ServiceAccounts should allow opting out of API token automount`: the pod's
    /// setting takes precedence over the service account's.
    #[test]
    fn automounting_can_be_turned_off() {
        for (account, pod, mounted) in [
            (None, None, true),
            (Some(false), None, false),
            (Some(true), None, true),
            (None, Some(false), false),
            (Some(true), Some(false), false),
            (Some(false), Some(true), true),
        ] {
            let pod_spec =
                json!({"containers": [{"name": "a"}], "automountServiceAccountToken": pod});
            let filled = filled(pod_spec, json!({"automountServiceAccountToken": account}));
            assert_eq!(
                filled.spec.unwrap().volumes.is_some(),
                mounted,
                "{account:?} {pod:?}"
            );
        }
    }

    #[test]
    fn mirror_pods_have_no_account() {
        let meta = json!({"annotations": {MIRROR: "x"}});
        let mirror =
            |spec: Value| -> Pod { from_value(json!({"metadata": meta, "spec": spec})).unwrap() };
        assert_eq!(account_of(&mirror(json!({"containers": []}))), None);
        assert_eq!(refusal_of_mirror(&mirror(json!({"containers": []}))), None);
        for spec in [
            json!({"containers": [], "serviceAccountName": "a"}),
            json!({"containers": [], "volumes": [{"name": "a", "secret": {"secretName": "b"}}]}),
            json!({"containers": [{"name": "a", "envFrom": [{"secretRef": {"name": "b"}}]}]}),
        ] {
            assert!(refusal_of_mirror(&mirror(spec)).is_some());
        }
    }
}
